//! Shows a lost update that a lock alone cannot prevent, and how fencing tokens prevent it. Client A is
//! paused while it holds the lock. The lock expires, and client B acquires it and updates an account. Then A
//! resumes, still believes that it holds the lock, and writes to the account too.
//!
//! ```text
//! cargo run --example paused_writer
//! cargo run --example paused_writer -- redis://127.0.0.1:7001 redis://127.0.0.1:7002 redis://127.0.0.1:7003
//! cargo run --example paused_writer --features postgres -- --postgres postgres://user:password@127.0.0.1/test
//! ```
//!
//! The example runs this scenario twice. Without fencing tokens, A's late write overwrites B's deposit. With
//! fencing tokens, the store rejects the late write, and A repeats its deposit under a new lock. The scenario
//! itself is in `story.rs`.
//!
//! If you pass no server URLs, the lock uses in-memory nodes. With `--postgres`, the account is a row in a
//! PostgreSQL table, which the example creates and drops afterwards. The exit code is 0 if both runs end as
//! described, 1 if they do not, and 2 if an argument is invalid or the database is unavailable.

mod account;
#[cfg(feature = "postgres")]
mod postgres;
mod store;
mod story;
#[cfg(test)]
mod tests;
mod timeline;

use std::{env, error::Error, process::ExitCode};

use redlock_redis_rs::{MemoryBackend, RedisBackend, Redlock, TokioRuntime};

use crate::{
    store::Store,
    story::{BoxError, Client, DEPOSIT_A, DEPOSIT_B, INITIAL_BALANCE, Scenario, TTL, unique_name},
    timeline::Timeline,
};

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned());
    let (managers, store) = match prepare(arguments).await {
        Ok(prepared) => prepared,
        Err(error) => {
            print_error(&*error);
            return ExitCode::from(2);
        }
    };
    let outcome = run_both_scenarios(&managers, &store).await;
    let closed = store.close().await;
    match outcome.and_then(|as_expected| closed.map(|()| as_expected)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            print_error(&*error);
            ExitCode::FAILURE
        }
    }
}

async fn prepare(arguments: impl Iterator<Item = String>) -> Result<([Redlock; 2], Store), BoxError> {
    let Arguments { postgres, urls } = Arguments::parse(arguments)?;
    Ok((managers(&urls)?, Store::open(postgres.as_deref()).await?))
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Arguments {
    /// The URL of the PostgreSQL database that stores the account, or `None` to keep the account in memory.
    postgres: Option<String>,
    /// The URLs of the lock servers. If the list is empty, the example uses in-memory nodes.
    urls: Vec<String>,
}

impl Arguments {
    fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Self, String> {
        let mut parsed = Self::default();
        while let Some(argument) = arguments.next() {
            match argument.as_str() {
                "--postgres" => parsed.postgres = Some(arguments.next().ok_or("--postgres needs a URL")?),
                option if option.starts_with('-') => return Err(format!("unknown option {option}")),
                _ => parsed.urls.push(argument),
            }
        }
        Ok(parsed)
    }
}

/// Creates two lock managers on the same nodes, as if the two clients were separate processes.
fn managers(urls: &[String]) -> Result<[Redlock; 2], BoxError> {
    let runtime = TokioRuntime::current();
    let memory: Vec<MemoryBackend> =
        (0..if urls.is_empty() { 3 } else { 0 }).map(|_| MemoryBackend::new(runtime.clone())).collect();
    let manager = || -> Result<Redlock, BoxError> {
        let mut builder = Redlock::builder(runtime.clone()).nodes(memory.clone());
        for (position, url) in (1..).zip(urls) {
            // An error names the server by its position, because its URL may contain a password.
            let server = RedisBackend::open(url.as_str());
            builder = builder.node(server.map_err(|error| format!("server {position}: {error}"))?);
        }
        Ok(builder.build()?)
    };
    Ok([manager()?, manager()?])
}

/// Runs the scenario first without fencing tokens and then with them. Returns whether the first run lost B's
/// deposit and the second run kept it.
async fn run_both_scenarios(managers: &[Redlock; 2], store: &Store) -> Result<bool, BoxError> {
    let expected = INITIAL_BALANCE + DEPOSIT_A + DEPOSIT_B;
    println!(
        "Two clients deposit into one account: A adds {DEPOSIT_A}, and B adds {DEPOSIT_B}. \
         Each acquires the lock,\nreads the balance, and writes the sum. \
         The balance starts at {INITIAL_BALANCE}, so it should end at {expected}.\n\
         However, A is paused while it holds the lock, for longer than the lock's TTL of {} ms.",
        TTL.as_millis()
    );

    println!("\n1. Without fencing tokens\n");
    let lock_alone = new_scenario(managers, store, false).await?.run(&Timeline::begin()).await?;
    println!("\n{}", lock_alone.explain_unfenced_run());

    println!("\n2. With fencing tokens, which the store checks\n");
    let with_tokens = new_scenario(managers, store, true).await?.run(&Timeline::begin()).await?;
    println!("\n{}", with_tokens.explain_fenced_run());
    Ok(lock_alone.deposit_was_lost() && with_tokens.fencing_saved_deposit())
}

/// Sets up one run of the scenario, with a new account and a new lock name.
async fn new_scenario(managers: &[Redlock; 2], store: &Store, fenced: bool) -> Result<Scenario, BoxError> {
    let [a, b] = store.account(fenced).await?;
    let [redlock_a, redlock_b] = managers.clone();
    let (a, b) = (Client { redlock: redlock_a, account: a }, Client { redlock: redlock_b, account: b });
    Ok(Scenario { a, b, resource: unique_name("paused_writer:account"), fenced })
}

/// Prints `error` followed by all of its sources, because a database error's own message omits the cause.
fn print_error(error: &(dyn Error + 'static)) {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text = format!("{text}: {error}");
        source = error.source();
    }
    eprintln!("paused_writer: {text}");
}
