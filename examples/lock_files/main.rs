//! Locks a resource on three directories instead of three Redis servers. `backend.rs` implements the custom
//! backend. This file acquires a lock with that backend, and then runs the conformance suite, which checks
//! the backend against the `LockBackend` contract.
//!
//! ```text
//! cargo run --example lock_files                           # uses temporary directories
//! cargo run --example lock_files -- /mnt/a /mnt/b /mnt/c   # uses your directories, one per disk or mount
//! ```
//!
//! Run the second command twice at the same time to see one process wait for the other.

mod backend;
#[cfg(test)]
mod tests;

use std::{env, error::Error, fs, path::PathBuf, time::Duration};

use redlock_core::{Redlock, TokioRuntime, conformance::Suite};

use self::backend::LockDirectory;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let temporary = tempfile::tempdir()?;
    let mut directories: Vec<PathBuf> = env::args_os().skip(1).map(PathBuf::from).collect();
    if directories.is_empty() {
        directories = ["a", "b", "c"].map(|name| temporary.path().join(name)).into();
    }
    directories.iter().try_for_each(fs::create_dir_all)?;

    let runtime = TokioRuntime::current();
    let redlock =
        Redlock::builder(runtime.clone()).nodes(directories.iter().map(LockDirectory::open)).build()?;
    let ttl = Duration::from_secs(10);

    let lock = redlock.lock("report", ttl).retry_forever().await?;
    println!("locked in {} directories, valid for {:.1?}", directories.len(), lock.remaining());
    for directory in &directories {
        println!(
            "  {}: {}",
            directory.display(),
            fs::read_to_string(directory.join("keys")).unwrap_or_default()
        );
    }
    match redlock.try_lock("report", ttl).await {
        Ok(_) => return Err("two clients hold the lock".into()),
        Err(error) => println!("a second attempt is refused: {error}"),
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    println!("unlocked: {:?}", lock.unlock().await?);

    // The suite races two instances of the backend against each other.
    let [first, second] = [(); 2].map(|()| LockDirectory::open(temporary.path()));
    println!("backend conformance checks: {}", Suite::new(&first, &runtime).second(&second).check().await?);
    Ok(())
}
