//! Setup code that the small examples share. Each of them calls `connect` with its command-line arguments, so
//! that it can run either on real servers or without Redis.

use redlock_redis_rs::{ConfigError, MemoryBackend, Redlock, TokioRuntime, open};

/// Creates a lock manager for the servers at `urls`, or for three in-memory servers if `urls` is empty.
///
/// # Errors
///
/// Returns an error if a URL is invalid. The lock manager connects only at its first request, so this
/// function succeeds even if a server is down.
pub fn connect(urls: impl IntoIterator<Item = String>) -> Result<Redlock, ConfigError> {
    let mut urls = urls.into_iter().peekable();
    if urls.peek().is_some() {
        return open(urls);
    }
    let runtime = TokioRuntime::current();
    let servers = [(); 3].map(|()| MemoryBackend::new(runtime.clone()));
    Redlock::builder(runtime).nodes(servers).build()
}
