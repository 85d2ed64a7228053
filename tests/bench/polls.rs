//! Measures what `using` adds to each poll of its closure, which includes the check of the lease.

use std::{
    future::{IntoFuture, poll_fn},
    hint::black_box,
    pin::pin,
    task::Poll,
    time::Instant,
};

use redlock_core::{MemoryBackend, Redlock, TokioRuntime};

use super::{Plan, TTL, table::Line};

/// Polls a future a million times, both by itself and as the closure of `using`, and reports the difference.
pub(super) fn polls(plan: &Plan) -> Vec<Line> {
    let added = plan.block_on(async {
        let runtime = TokioRuntime::current();
        let builder = Redlock::builder(runtime.clone()).node(MemoryBackend::new(runtime));
        let redlock = builder.build().expect("the options are valid");
        let mut added = Vec::new();
        for _ in 0..plan.rounds {
            let ((), alone) = nanos_per_poll(work()).await;
            let (result, under_lock) = nanos_per_poll(redlock.using("polls", TTL, |_| work())).await;
            result.expect("the lock is held until the end");
            added.push(under_lock - alone);
        }
        added
    });
    vec![Line::new("time that `using` adds to each poll of its closure", " ns", added)]
}

/// Returns a future that does nothing, and completes after [`POLLS`] polls.
fn work() -> impl Future<Output = ()> {
    let mut polls = 0;
    poll_fn(move |_| {
        polls = black_box(polls + 1);
        if polls < POLLS { Poll::Pending } else { Poll::Ready(()) }
    })
}

/// Polls `future` in a busy loop, so that the scheduler's time is not measured.
async fn nanos_per_poll<T>(future: impl IntoFuture<Output = T>) -> (T, f64) {
    let (mut future, start) = (pin!(future.into_future()), Instant::now());
    let output = poll_fn(|cx| {
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(cx) {
                return Poll::Ready(output);
            }
        }
    })
    .await;
    (output, start.elapsed().as_secs_f64() * 1e9 / f64::from(POLLS))
}

const POLLS: u32 = 1_000_000;
