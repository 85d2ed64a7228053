//! Tests the advice under "Work that must finish" in docs/guide.md. Two clients try to book one seat, and the
//! first client's handler is cancelled while its commit is in flight.

use std::sync::{Arc, Mutex};

use futures_util::future::join;
use redlock_core::{Redlock, Runtime as _};
use redlock_tests::harness::{Harness, s, sim_runtime::SimRuntime};
use rstest::rstest;
use tokio::sync::oneshot;

use crate::in_memory::queue::task;

#[rstest]
#[case::spawned(true, &["first"])]
#[case::control_books_twice(false, &["first", "second"])]
fn using_outlives_its_cancelled_caller_only_if_spawned(
    #[case] is_spawned: bool,
    #[case] bookings: &[&str],
    #[values(0, 1)] down: usize,
) {
    Harness::new(3).test(async |harness| {
        harness.nodes[..down].iter().for_each(|node| node.shut_down());
        let database = Database { runtime: harness.runtime.clone(), bookings: Arc::default() };
        let handler = async |client| {
            let work = book(harness.redlock(), database.clone(), client);
            if is_spawned { task(harness, work).await } else { work.await }
        };
        let second = async {
            harness.sleep(100).await;
            handler("second").await;
        };
        let (first, ()) = join(harness.cancel_after(s(1), handler("first")), second).await;
        assert_eq!(first, None, "the first handler should be cancelled");
        assert_eq!(*database.bookings.lock().unwrap(), bookings);
        harness.assert_free("seat");
    });
}

/// Books the seat for `client` if the seat is free. The commit outlasts the TTL, so `using` must keep
/// extending the lock after the handler is cancelled.
async fn book(redlock: Redlock, database: Database, client: &'static str) {
    let call = redlock.using("seat", s(2), |_| async move {
        if database.bookings.lock().unwrap().is_empty() {
            database.commit(client).await;
        }
    });
    call.acquire_timeout(s(10)).await.unwrap();
}

#[derive(Clone)]
struct Database {
    runtime: SimRuntime,
    bookings: Arc<Mutex<Vec<&'static str>>>,
}

impl Database {
    /// Records a booking after 5 s, even if the caller has stopped waiting for the reply.
    async fn commit(&self, client: &'static str) {
        let (database, (done, reply)) = (self.clone(), oneshot::channel());
        self.runtime.spawn(Box::pin(async move {
            database.runtime.sleep(s(5)).await;
            database.bookings.lock().unwrap().push(client);
            let _ = done.send(());
        }));
        reply.await.unwrap();
    }
}
