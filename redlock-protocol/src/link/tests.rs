//! Tests the backoff of a `Link` whose server is down. Tokio's clock is paused, so the test measures the
//! backoff without really waiting.

use redlock_core::{Runtime, TokioRuntime};

use super::*;

/// A connection that can never be opened.
#[derive(Clone)]
enum Unreachable {}

impl ClientConnection for Unreachable {
    type Packed = ();

    fn pack(_: &Command<'_>) {}

    async fn send(&mut self, (): (), _: Duration) -> Result<Value, BackendError> {
        match *self {}
    }

    fn runtime() -> Option<Arc<dyn Runtime>> {
        Some(Arc::new(TokioRuntime::current()))
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_is_polled_late_does_not_lengthen_the_backoff() {
    let connect: Connect<Unreachable> = Arc::new(|| Box::pin(async { Err(closed_error()) }));
    let link = Arc::new(Link::new(connect, LeadsTo::Server, None, Arc::default()));
    let recent = Deadline::after(Duration::from_secs(1));
    let old = Deadline { start: recent.start.checked_sub(Duration::from_secs(8)).unwrap(), ..recent };
    let start = tokio::time::Instant::now();
    for deadline in [recent, old] {
        let (_, reply) = link.send(&mut Command::info(), None, &deadline).await;
        assert!(reply.is_err_and(|error| error.message().starts_with("connection failed")));
    }
    assert!(start.elapsed() < Duration::from_millis(100), "{:?}", start.elapsed());
}
