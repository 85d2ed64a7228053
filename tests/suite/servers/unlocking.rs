//! Tests the results and the messages of calls that real servers cannot confirm.

use std::{
    assert_matches,
    future::ready,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use redis::{Cmd, Pipeline, RedisFuture, Value, aio::ConnectionLike};
use redlock_core::{Error, Redlock, TokioRuntime, UnlockOutcome};
use redlock_redis_rs::RedisBackend;
use redlock_tests::harness::{
    adapter::Adapter,
    proxy::{AfterDrop, Proxy},
    server::{Server, eventually, everywhere},
    unconfirmed,
};
use rstest::rstest;

const TTL: Duration = Duration::from_mins(10);
const SOON: Duration = Duration::from_secs(20);

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_without_a_majority_is_unconfirmed_and_removes_the_keys_later(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let mut servers = [(); 3].map(|()| Server::start_durable());
    let redlock = adapter.manager(&servers).build().unwrap();
    let [a, b, c] = ["a", "b", "c"].map(|name| redlock.lock(name, TTL));
    let (a, b, c) = (a.await.unwrap(), b.await.unwrap(), c.await.unwrap().keep_alive());
    let job = redlock.using("d", TTL, async |_| {
        assert!(eventually(SOON, || servers.iter().all(|server| server.get("d").is_some())).await);
        servers[1..].iter_mut().for_each(Server::kill);
    });
    let ((), of_using) = job.with_outcome().await.unwrap();
    for unlocked in [of_using, a.unlock().await, redlock.unlock(b).await, c.unlock().await] {
        assert!(unlocked.as_ref().is_ok_and(|it| *it != UnlockOutcome::Released && *it == it.clone()));
        let reason = unconfirmed(unlocked);
        assert!(
            matches!(reason, Error::NoQuorum(_)) && reason.to_string().contains("no usable reply"),
            "{reason}"
        );
    }
    servers[1..].iter_mut().for_each(Server::restart);
    assert!(
        eventually(SOON, || ["a", "b", "c", "d"].iter().all(|key| everywhere(&servers, key, None))).await
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_new_servers_share_one_short_explanation() {
    let servers = [(); 5].map(|()| Server::start_elsewhere(&[]));
    let redlock = Adapter::RedisRs.manager(&servers).node_timeout(SOON).build().unwrap();
    let error = redlock.lock("nightly-report", Duration::from_mins(1)).await.unwrap_err().to_string();
    assert!(error.len() < 400 && error.matches("has just started").count() == 1, "{error}");
    assert!(servers.iter().all(|server| error.contains(&server.address())), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusal_says_whether_the_lock_is_held_or_no_longer_ours() {
    let server = Server::start();
    let redlock = Adapter::RedisRs.manager([&server]).node_timeout(SOON).build().unwrap();
    let mut lock = redlock.lock("extended", TTL).await.unwrap();
    let parts = redlock.lock("transferred", TTL).await.unwrap().into_parts();
    server.command::<()>(&["MSET", "extended", "other", "transferred", "other", "new", "other"]);
    for (error, text) in [
        (redlock.try_lock("new", TTL).await.unwrap_err(), "held"),
        (lock.extend(TTL).await.unwrap_err(), "no longer ours"),
        (redlock.from_parts(&parts).await.unwrap_err(), "no longer ours"),
    ] {
        assert!(error.to_string().ends_with(&format!("{}: {text})", server.address())), "{error}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_of_a_full_server_names_a_remedy(#[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter) {
    let server = Server::start_with(&["--maxmemory", "1"]);
    let request = adapter.manager([&server]).node_timeout(SOON).build().unwrap().try_lock("x", TTL);
    for request in [request.clone(), request.clone(), request.fenced()] {
        let error = request.await.unwrap_err().to_string();
        assert!(error.contains("OOM") && error.contains("delete data or raise maxmemory"), "{error}");
    }
}

/// Returns a manager for each adapter that opens the server itself, and one over a caller's connection.
async fn all_kinds(url: &str) -> Vec<Redlock> {
    let mut nodes = Vec::new();
    for adapter in [Adapter::RedisRs, Adapter::Fred] {
        nodes.extend([adapter.open(url), adapter.over_callers_connection(url).await]);
    }
    let builder = |node| Redlock::builder(TokioRuntime::current()).node(node).trust_restarted_servers();
    nodes.into_iter().map(|node| builder(node).node_timeout(SOON).build().unwrap()).collect()
}

/// On one thread, the connection's task has seen the connection close once a later reply has arrived.
#[tokio::test]
async fn unlock_reports_the_loss_if_its_idle_connection_had_closed() {
    let server = Server::start();
    for kind in 0..4 {
        let lock = all_kinds(&server.url()).await[kind].lock("x", TTL).await.unwrap();
        server.command::<()>(&["CLIENT", "KILL", "TYPE", "normal"]);
        server.command::<()>(&["DEL", "x"]);
        let second = Adapter::RedisRs.manager([&server]).node_timeout(SOON).build().unwrap();
        let other = second.lock("x", TTL).await.unwrap();
        // A caller's fred client fails requests until it has reconnected.
        assert!(kind < 3 || eventually(SOON, || server.info("clients", "connected_clients") >= 3.0).await);
        other.unlock().await.unwrap();
        // Nothing happens while a connection is idle, so there is no event to wait for.
        tokio::time::sleep(Duration::from_millis(100)).await;
        let unlocked = lock.unlock().await;
        assert_matches!(unlocked, Err(Error::Lost(_)), "{kind}");
    }
}

/// A connection that removes the keys of a release, and then reports a broken pipe within the same poll. A
/// thread sees that if it is preempted for a whole round trip.
#[derive(Clone, Default)]
struct CutWithinOnePoll(Arc<AtomicBool>);

impl ConnectionLike for CutWithinOnePoll {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        let text = String::from_utf8_lossy(&command.get_packed_command()).into_owned();
        Box::pin(ready(match text.contains("'DEL'") {
            true if self.0.swap(true, Ordering::Relaxed) => Ok(Value::Int(0)),
            true => Err(io::Error::from(io::ErrorKind::BrokenPipe).into()),
            false => Ok(Value::Array(vec![Value::Int(1), Value::BulkString(b"refused:mock".to_vec())])),
        }))
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        _: &'a Pipeline,
        _: usize,
        _: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        unreachable!("the library sends no pipelines")
    }

    fn get_db(&self) -> i64 {
        0
    }
}

#[tokio::test]
async fn release_that_fails_at_its_first_poll_may_have_been_sent() {
    for idle in [Duration::ZERO, Duration::from_millis(150)] {
        let node = RedisBackend::new(CutWithinOnePoll::default());
        let lock = Redlock::builder(TokioRuntime::current())
            .node(node)
            .build()
            .unwrap()
            .lock("x", TTL)
            .await
            .unwrap();
        tokio::time::sleep(idle).await;
        assert_matches!(lock.unlock().await, Ok(UnlockOutcome::Unconfirmed { .. }), "{idle:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_whose_reply_is_cut_off_stays_unconfirmed() {
    let server = Server::start();
    let proxy = Proxy::to(&server);
    for kind in 0..4 {
        let lock = all_kinds(&proxy.url()).await[kind].lock("x", TTL).await.unwrap();
        proxy.drop_replies("'DEL'", 1, AfterDrop::Cut);
        let unlocked = lock.unlock().await;
        assert_matches!(unlocked, Ok(UnlockOutcome::Unconfirmed { .. }), "{kind}");
        assert_eq!(server.get("x"), None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlock_reports_the_loss_if_a_key_of_another_type_has_replaced_the_lock() {
    let server = Server::start();
    for redlock in all_kinds(&server.url()).await {
        let lock = redlock.lock("x", TTL);
        let several = redlock.lock(["x", "y"], TTL);
        for request in
            [lock.clone(), lock.clone().fenced(), lock.clone().shared(), lock.min_hold(TTL), several]
        {
            let lock = request.await.unwrap();
            server.command::<()>(&["DEL", "x"]);
            server.command::<()>(&["RPUSH", "x", "item"]);
            let unlocked = lock.unlock().await;
            assert_matches!(unlocked, Err(Error::Lost(_)));
            assert_eq!((server.command::<u32>(&["DEL", "x"]), server.get("y")), (1, None));
        }
    }
}
