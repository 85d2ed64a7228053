//! Tests that telemetry is safe to enable in production. A long outage must produce few log lines, and logs
//! must not reveal lock tokens or, at the level info, resource names. Recording telemetry must not change how
//! locks behave, and a subscriber must be able to call the library. All tests use in-memory nodes on
//! simulated time.

use std::{
    assert_matches,
    future::Future,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use redlock_core::{
    BackendError, Error, Lease, LockBackend, MemoryBackend, Redlock, Runtime, async_trait,
    node::{Acquire, AcquireReply, Answer, Extend, Release, ReleaseReply},
};
use redlock_tests::{
    harness::sim_runtime::poll_once,
    harness::{Harness, ms, s},
};
use tracing::Level;
use tracing_subscriber::{
    fmt::format::FmtSpan,
    layer::{Context, Layer, SubscriberExt},
    registry::Registry,
};

use crate::telemetry::capture::{Capture, run_mixed_workload, with_recorded_metrics, with_subscriber};

/// Spawns a task that shuts down the node with index `node` every other second, for `seconds` in total.
fn flap(harness: &Harness, node: usize, seconds: u64) {
    let (node, runtime) = (harness.nodes[node].clone(), harness.runtime.clone());
    harness.runtime.spawn(Box::pin(async move {
        for _ in 0..seconds / 2 {
            runtime.sleep(s(1)).await;
            node.shut_down();
            runtime.sleep(s(1)).await;
            node.start();
        }
    }));
}

#[test]
fn flapping_node_logs_two_lines_per_minute() {
    let harness = Harness::new(3);
    let (locks, capture) = Capture::of(&harness, async {
        let redlock = harness.redlock();
        flap(&harness, 2, 600);
        let mut locks = 0;
        while harness.runtime.elapsed() < s(600) {
            redlock.lock("x", s(10)).await.unwrap().unlock().await.unwrap();
            harness.sleep(100).await;
            locks += 1;
        }
        locks
    });
    assert!(locks > 5_000, "{locks}");
    assert!(capture.events_named("failed request").len() > 2_500, "every failure is logged at debug level");
    let logged = capture.info_log();
    assert_eq!(logged.len(), 20, "{logged:?}");
    assert!(
        logged.chunks(2).all(|pair| pair == ["WARN node unhealthy", "INFO node recovered"]),
        "{logged:?}"
    );
    let suppressed: u64 = capture
        .events_named("node unhealthy")
        .iter()
        .map(|entry| entry.get("suppressed").parse::<u64>().unwrap())
        .sum();
    assert!((500..600).contains(&suppressed), "wrong total of suppressed health changes: {suppressed}");
}

#[test]
fn long_outage_logs_one_failure_and_one_recovery_per_node() {
    let harness = Harness::new(3);
    let (_, capture) = Capture::of(&harness, async {
        let redlock = harness.redlock();
        harness.nodes[1..].iter().for_each(|node| node.stop());
        while harness.runtime.elapsed() < s(600) {
            assert!(redlock.lock("x", s(10)).await.is_err());
        }
        harness.nodes[1..].iter().for_each(|node| node.resume());
        redlock.lock("x", s(10)).await.unwrap().unlock().await.unwrap();
    });
    let logged = capture.info_log();
    assert_eq!(logged[..2], ["WARN node unhealthy"; 2]);
    assert_eq!(logged[2..], ["INFO node recovered"; 2]);
    assert!(capture.events_named("node recovered")[0].get("failed_for_ms").parse::<u64>().unwrap() > 599_000);
}

#[test]
fn node_is_not_logged_as_unhealthy_for_missing_a_timeout_shortened_by_the_ttl() {
    let harness = Harness::new(3);
    let (_, capture) = Capture::of(&harness, async {
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(40)));
        // With a TTL of 20 ms, the client waits only 17 ms for replies, which is less than the usual node
        // timeout. A node that misses such a short deadline may be perfectly healthy.
        assert!(harness.redlock().try_lock("x", ms(20)).await.is_err());
        harness.sleep(1_000).await;
    });
    assert!(!capture.events_named("failed request").is_empty());
    assert_eq!(capture.info_log(), [""; 0]);
}

#[test]
fn resource_names_are_not_logged_at_info_level() {
    let harness = Harness::new(3);
    let capture = Capture::default();
    capture.during(Level::INFO, || harness.run(run_mixed_workload(&harness, &harness.redlock())));
    assert!(capture.info_log().len() > 2, "{:?}", capture.info_log());
    assert_eq!(capture.events().len(), capture.info_log().len());
    let all = format!("{:?} {:?}", capture.events(), capture.spans());
    assert!(!all.contains("secret"), "{all}");
}

/// A backend whose error messages quote the failed request, including its lock token, as a proxy's errors
/// might. The backend also collects every lock token, so that the test can search the logs for them.
#[derive(Debug)]
struct Echoing {
    node: MemoryBackend,
    tokens: Arc<Mutex<Vec<String>>>,
}

impl Echoing {
    /// Records `token`. If `reply` is an error, replaces it with an error that quotes the token in both its
    /// message and its source.
    fn echo_token<T>(&self, token: &str, reply: Result<T, BackendError>) -> Result<T, BackendError> {
        self.tokens.lock().unwrap().push(token.to_owned());
        reply.map_err(|error| {
            let source = io::Error::other(format!("the rest of EVAL 1 secret {token}"));
            BackendError::new(error.kind(), format!("cannot run EVAL 1 secret {token}")).with_source(source)
        })
    }
}

#[async_trait]
impl LockBackend for Echoing {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.echo_token(request.token.as_str(), self.node.acquire(request).await)
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.echo_token(request.token.as_str(), self.node.extend(request).await)
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.echo_token(request.token.as_str(), self.node.release(request).await)
    }
}

/// An in-memory buffer for formatted log output. Clones share the buffer.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

impl io::Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn full_lock_token_is_never_logged_even_when_errors_quote_it() {
    let (harness, output, tokens) = (Harness::new(3), Output::default(), Arc::new(Mutex::new(Vec::new())));
    let writer = output.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(Level::TRACE)
        .with_span_events(FmtSpan::FULL)
        .with_ansi(false)
        .with_writer(move || writer.clone())
        .finish();
    let ((), metrics) = with_recorded_metrics(|| {
        let redlock = harness.redlock_over(|node| Echoing { node, tokens: tokens.clone() });
        with_subscriber(subscriber, || harness.run(run_mixed_workload(&harness, &redlock)));
    });

    let text = String::from_utf8(output.0.lock().unwrap().clone()).unwrap() + &format!("{metrics:?}");
    let tokens = tokens.lock().unwrap();
    assert!(tokens.len() > 40, "{}", tokens.len());
    assert!(text.matches("cannot run EVAL 1 secret").count() > 10, "{text}");
    for token in &*tokens {
        // Logs may show only the first eight digits of a lock token, so that the rest cannot be guessed.
        assert!(!text.contains(&token[..9]), "{text}");
    }
    assert!(tokens.iter().any(|token| text.contains(&token[..8])), "logs should identify holders by prefix");
}

#[test]
fn call_span_is_entered_only_while_that_call_is_polled() {
    let harness = Harness::new(3);
    let (_, capture) = Capture::of(&harness, async {
        // Make node 0 slower than the quorum, so that its replies arrive in the background after each call
        // has returned. The events for those replies must be outside every span.
        harness.nodes[0].delay_replies(ms(30));
        harness.nodes[1..].iter().for_each(|node| node.delay_replies(ms(5)));
        let redlock = harness.redlock();
        let client = async |resource: &str| {
            let lock = redlock.lock(resource, s(10)).await.unwrap();
            assert!(tracing::Span::current().is_none(), "no span should remain entered after a call");
            harness.sleep(50).await;
            lock.unlock().await.unwrap();
        };
        tokio::join!(client("a"), client("b"), client("c"));
        harness.sleep(1_000).await;
    });
    for entry in capture.events_named("round").iter().chain(&capture.events_named("done")) {
        assert!(entry.parent.is_some(), "{entry:?}");
    }
    for span in capture.spans() {
        assert_eq!(span.parent, None, "concurrent calls must not nest their spans: {span:?}");
    }
    let rounds = capture.events_named("round");
    assert_eq!(rounds.len(), 6);
    for round in &rounds {
        let call = capture.parent_span(round).expect("a round should be inside a span");
        assert_eq!(call.get("holder"), round.get("holder"), "the round is in the span of another call");
    }
    let late: Vec<_> =
        capture.events_named("reply").into_iter().filter(|entry| entry.get("node") == "node 0").collect();
    assert_eq!(late.len(), 6);
    assert!(late.iter().all(|entry| entry.parent.is_none()), "{late:?}");
}

/// Runs each seeded simulation with and without telemetry, and compares the acquisition times, the lock
/// tokens, the requests and the remaining tasks.
#[test]
fn recording_telemetry_does_not_change_lock_behaviour() {
    let run = |seed, observed: bool| {
        let harness = Harness::seeded(seed, 5);
        let work = || {
            harness.run(async {
                flap(&harness, 4, 20);
                harness.nodes[3].delay_replies(ms(40));
                let redlock = harness.redlock();
                let client = async || {
                    let mut holds = Vec::new();
                    for _ in 0..5 {
                        let lock = redlock.lock("x", s(2)).retry_forever().await.unwrap();
                        holds.push((harness.runtime.elapsed(), lock.token().as_str().to_owned()));
                        harness.sleep(30).await;
                        let _ = lock.unlock().await;
                    }
                    holds
                };
                let holds = tokio::join!(client(), client(), client());
                harness.sleep(30_000).await;
                (holds, harness.requests(), harness.runtime.tasks())
            })
        };
        if observed {
            with_recorded_metrics(|| Capture::default().during(Level::TRACE, work)).0
        } else {
            work()
        }
    };
    for seed in 0..20 {
        assert_eq!(run(seed, true), run(seed, false), "seed {seed}");
    }
}

/// A subscriber that calls the library from its event handler, using the manager and the lease that the test
/// stores in the first field. The second field counts the handled events. The subscriber stops calling after
/// 500 events, because its own requests cause further events and would otherwise never end.
#[derive(Clone, Default)]
struct ReentrantSubscriber(Arc<Mutex<Option<(Redlock, Lease)>>>, Arc<AtomicUsize>);

impl<S: tracing::Subscriber> Layer<S> for ReentrantSubscriber {
    fn on_event(&self, _: &tracing::Event<'_>, _: Context<'_, S>) {
        let handles = self.0.try_lock().ok().and_then(|held| held.clone());
        if let Some((redlock, lease)) = handles
            && self.1.fetch_add(1, Ordering::Relaxed) < 500
        {
            let _ = lease.is_valid();
            let mut request = redlock.try_lock("y", s(10)).into_future();
            let poll = std::pin::pin!(poll_once(&mut request));
            let mut context = std::task::Context::from_waker(std::task::Waker::noop());
            assert!(poll.poll(&mut context).is_ready());
        }
    }
}

/// The library must not hold an internal mutex while it emits an event, or this test deadlocks.
#[test]
fn subscriber_can_call_the_library_without_deadlocking() {
    let harness = Harness::new(3);
    let redlock = harness.redlock();
    let reentrant = ReentrantSubscriber::default();
    let subscriber = Registry::default().with(reentrant.clone());
    with_subscriber(subscriber, || {
        harness.run(async {
            let lock = redlock.lock("x", s(10)).await.unwrap();
            *reentrant.0.lock().unwrap() = Some((redlock.clone(), lock.lease()));
            run_mixed_workload(&harness, &redlock).await;
            assert!(reentrant.1.swap(0, Ordering::Relaxed) > 100);
            // With two nodes down, each of the subscriber's attempts fails and leaves a pending release on
            // those nodes. The subscriber thus adds to a node's pending releases while it handles an event
            // about that same node's pending releases.
            harness.nodes[1..].iter().for_each(|node| node.shut_down());
            assert_matches!(lock.unlock().await, Err(Error::Lost(_)), "the lock should have expired");
            assert!(redlock.try_lock("x", s(10)).await.is_err());
            // The releases of the failed attempt are retried for ten TTLs.
            harness.sleep(130_000).await;
        });
    });
    assert!(reentrant.1.load(Ordering::Relaxed) > 100);
}
