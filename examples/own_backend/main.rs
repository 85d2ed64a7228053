//! Shows how to use a Redis client library that has no adapter yet. `client.rs` contains a small client that
//! is written from scratch, and this file acquires a lock through that client.
//!
//! ```text
//! cargo run --example own_backend -- 127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003
//! ```
//!
//! To support your own client library, copy and adapt `client.rs`. Copy `tests.rs` too, which runs the
//! conformance suite against the backend.

mod client;
#[cfg(test)]
mod tests;

use std::{env, error::Error, time::Duration};

use redlock_core::{Redlock, TokioRuntime};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes: Vec<_> = env::args().skip(1).map(client::node).collect();
    if nodes.is_empty() {
        return Err("no servers given. Usage: own_backend HOST:PORT...".into());
    }
    let redlock = Redlock::builder(TokioRuntime::current()).nodes(nodes).build()?;
    let lock = redlock.lock("own-backend", Duration::from_secs(10)).await?;
    println!("locked, valid for another {:.1?}", lock.remaining());
    println!("unlocked: {:?}", lock.unlock().await?);
    Ok(())
}
