//! Tests the spans and log events that lock, extend and unlock calls produce. Each test runs calls against
//! in-memory nodes on simulated time, and records their `tracing` output with a `Capture`. The test then
//! checks the fields of the spans, and which events a service would log at the default level, info.

use std::assert_matches;

use redlock_core::{BackendErrorKind, Error, Lease, Runtime, UnlockOutcome, node::ServerRole};
use redlock_tests::harness::{Harness, ms, s, unconfirmed};
use rstest::rstest;
use tracing::Level;

use crate::{
    in_memory::{
        notes::{NoteFailure, Noteless},
        restart_guard::WithRole,
    },
    telemetry::capture::Capture,
};

/// `votes` lists the vote counts of the last attempt as `yes/no/failed/rejected/pending`.
#[rstest]
#[case::granted("granted", "1", "3/0/0/0/0", &[])]
#[case::granted_at_last("granted", "2", "3/0/0/0/0", &[])]
#[case::contended("contended", "4", "0/3/0/0/0", &[])]
#[case::no_quorum("no_quorum", "4", "1/0/2/0/0", &["WARN node unhealthy", "WARN node unhealthy"])]
#[case::rejected("rejected", "1", "1/0/0/2/0", &["WARN node unhealthy", "WARN node unhealthy"])]
fn lock_call_has_one_span_with_outcome_attempts_and_votes(
    #[case] outcome: &str,
    #[case] attempts: &str,
    #[case] votes: &str,
    #[case] logged: &[&str],
) {
    let harness = Harness::new(3);
    let (result, capture) = Capture::of(&harness, async {
        match (outcome, attempts) {
            ("granted", "2") => harness.nodes.iter().for_each(|node| node.set("x", "other", ms(50))),
            ("contended", _) => harness.nodes.iter().for_each(|node| node.set("x", "other", s(60))),
            ("no_quorum", _) => harness.nodes[1..].iter().for_each(|node| node.shut_down()),
            ("rejected", _) => {
                harness.nodes[1..].iter().for_each(|node| node.fail_next(9, BackendErrorKind::Rejected));
            }
            _ => {}
        }
        harness.redlock().lock(["x", "y"], s(10)).await
    });
    let spans = capture.spans();
    assert_eq!(spans.len(), 1, "{spans:?}");
    let span = &spans[0];
    assert_eq!((span.text.as_str(), span.level, span.get("resources")), ("lock", Level::INFO, "2"));
    assert_eq!((span.get("outcome"), span.get("attempts")), (outcome, attempts));
    assert_eq!(capture.events_named("round").len().to_string(), attempts);
    assert_eq!(span.votes(), votes);
    assert_eq!(capture.events_named("begin")[0].get("names"), r#""x", "y""#);
    let holder = result.as_ref().map_or("", |lock| &lock.token().as_str()[..8]);
    assert_eq!(span.get("holder"), holder);
    assert_eq!(capture.info_log(), logged, "only failing nodes should be logged, once each");
}

#[test]
fn fencing_token_appears_in_the_span_and_the_final_event_of_a_lock_call() {
    let harness = Harness::new(3);
    let (lock, capture) =
        Capture::of(&harness, async { harness.redlock().lock("x", s(10)).fenced().await.unwrap() });
    let fence = lock.fence().unwrap().to_string();
    assert_eq!(capture.last_span().get("fence"), fence);
    assert_eq!(capture.events_named("done")[0].get("fence"), fence);
}

#[rstest]
fn label_of_a_lock_manager_appears_in_its_spans_and_log_messages(#[values("reports", "")] label: &str) {
    let harness = Harness::new(4);
    let (_, capture) = Capture::of(&harness, async {
        // Add a second node for the first server, so that the manager also warns about a duplicate.
        let duplicate = harness.nodes[0].clone().with_name("other way");
        let redlock = harness.builder().node(duplicate).label(label).build().unwrap();
        let mut lock = redlock.lock("x", s(10)).await.unwrap();
        harness.nodes[2].shut_down();
        lock.extend(s(10)).await.unwrap();
        harness.nodes[2].start();
        lock.extend(s(10)).await.unwrap();
        lock.lease().lost().await;
    });
    let expected =
        ["WARN node has no vote of its own", "WARN node unhealthy", "INFO node recovered", "WARN lock lost"];
    assert_eq!(capture.info_log(), expected);
    let logged: Vec<_> = capture.events().into_iter().filter(|entry| entry.level <= Level::INFO).collect();
    for entry in logged.iter().chain(&capture.spans()) {
        let manager = entry.fields.get("manager").map(String::as_str);
        assert_eq!(manager, (!label.is_empty()).then_some(label), "{entry:?}");
    }
}

#[test]
fn failure_to_store_the_description_of_a_lock_holder_is_logged_at_debug_level() {
    let harness = Harness::new(1);
    let ((), capture) = Capture::of(&harness, async {
        let redlock = harness.redlock_over(|node| Noteless(node, NoteFailure::Fails));
        let lock = redlock.lock("x", s(10)).note("nightly report").await.unwrap();
        lock.unlock().await.unwrap();
    });
    assert_eq!(capture.info_log(), [] as [&str; 0]);
    let reported = capture.events_named("note not stored");
    assert_eq!(reported.len(), 2, "both storing and removing the note should fail");
    assert_eq!((reported[0].level, reported[0].get("node")), (Level::DEBUG, "0"));
    assert_eq!(reported[0].get("error"), "no usable reply: no notes today");
    assert!(!format!("{:?}", capture.events()).contains("nightly"), "the note's text must not be logged");
}

#[test]
fn duplicate_node_for_the_same_server_is_logged_once() {
    let harness = Harness::new(2);
    let (_, capture) = Capture::of(&harness, async {
        let redlock =
            harness.builder().node(harness.nodes[0].clone().with_name("other way")).build().unwrap();
        for _ in 0..3 {
            let mut lock = redlock.lock("x", s(10)).await.unwrap();
            lock.extend(s(10)).await.unwrap();
            lock.unlock().await.unwrap();
            // A call returns as soon as it has a quorum, so wait for the remaining node's reply.
            harness.sleep(1_000).await;
        }
    });
    assert_eq!(capture.info_log(), ["WARN node has no vote of its own"]);
    let reported = &capture.events_named("node has no vote of its own")[0];
    assert_eq!((reported.get("node"), reported.get("same_server_as")), ("other way", "node 0"));
}

#[test]
fn restarted_node_is_logged_when_it_loses_its_vote_and_when_it_regains_it() {
    let harness = Harness::new(3);
    let (_, capture) = Capture::of(&harness, async {
        let redlock = harness.builder().max_ttl(s(30)).build().unwrap();
        harness.nodes[1].restart_empty();
        for _ in 0..40 {
            redlock.lock("x", s(10)).await.unwrap().unlock().await.unwrap();
            harness.sleep(1_000).await;
        }
    });
    assert_eq!(capture.info_log(), ["WARN node has no vote", "INFO node votes again"]);
    let reported = &capture.events_named("node has no vote")[0];
    assert_eq!(reported.get("node"), "node 1");
    assert!(reported.get("error").contains("may have lost earlier locks"), "{reported:?}");
}

/// The slow node's request is sent outside tokio and answered inside, as happens when it moves to a
/// background task. Its grant does not count, but that says nothing about the server.
#[test]
fn request_that_moves_to_another_runtime_logs_no_missing_vote() {
    let (harness, tokio) = (Harness::new(3), tokio::runtime::Builder::new_current_thread().build().unwrap());
    let (_, capture) = Capture::of(&harness, async {
        let redlock = harness.builder().max_ttl(s(30)).build().unwrap();
        harness.nodes[2].delay_replies(ms(50));
        let _lock = redlock.lock("x", s(10)).await.unwrap();
        let _context = tokio.enter();
        harness.sleep(100).await;
    });
    assert_eq!(capture.info_log(), [""; 0]);
}

#[test]
fn replica_warning_is_logged_once_per_server() {
    let harness = Harness::new(3);
    let (_, capture) = Capture::of(&harness, async {
        let as_replica = |node| WithRole { node, role: Some(ServerRole::Replica) };
        let redlock = harness.redlock_over(as_replica);
        for _ in 0..3 {
            redlock.lock("x", s(10)).await.unwrap().unlock().await.unwrap();
            harness.sleep(1_000).await;
        }
    });
    assert_eq!(capture.info_log(), ["WARN server endangers locks"; 3]);
    let reported = &capture.events_named("server endangers locks")[0];
    assert_eq!(reported.get("risk"), "the server is a replica; use an independent primary instead");
}

#[test]
fn replica_warning_is_also_logged_for_a_server_that_may_not_vote() {
    let harness = Harness::new(1);
    let (_, capture) = Capture::of(&harness, async {
        let builder = harness.builder_over(|node| WithRole { node, role: Some(ServerRole::Replica) });
        builder.safe_servers_only().build().unwrap().try_lock("x", s(10)).await.unwrap_err();
    });
    assert_eq!(capture.events_named("server endangers locks").len(), 1);
}

#[test]
fn invalid_request_has_a_span_with_outcome_invalid() {
    let harness = Harness::new(3);
    let (result, capture) = Capture::of(&harness, async { harness.redlock().lock("", s(10)).await });
    assert_matches!(result, Err(Error::InvalidRequest(_)));
    assert_eq!(capture.last_span().get("outcome"), "invalid");
    assert_eq!(capture.events_named("reply").len(), 0);
}

#[test]
fn dropped_call_is_reported_as_cancelled_with_its_duration() {
    let harness = Harness::new(3);
    let (_, capture) = Capture::of(&harness, async {
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(200)));
        let request = harness.redlock().lock("x", s(10)).into_future();
        assert!(harness.cancel_after(ms(120), request).await.is_none());
        let _never_polled = harness.redlock().lock("x", s(10)).into_future();
        harness.sleep(1_000).await;
    });
    let spans = capture.spans();
    assert_eq!(spans.len(), 1, "a request that is never polled has no span: {spans:?}");
    assert_eq!((spans[0].get("outcome"), spans[0].get("elapsed_ms")), ("cancelled", "120"));
    assert_eq!(capture.events_named("round")[0].get("outcome"), "cancelled");
    assert_eq!(spans[0].votes(), "0/0/0/0/3", "no node should have replied before the call was dropped");
    assert_eq!(
        capture.events_named("reply").len(),
        6,
        "each node should still reply to an acquire and a release"
    );
    assert_eq!(capture.info_log(), [""; 0]);
    harness.assert_free("x");
}

#[test]
fn span_of_an_extend_call_reports_whether_it_succeeded_or_why_it_failed() {
    let harness = Harness::new(3);
    let (_, capture) = Capture::of(&harness, async {
        let mut lock = harness.redlock().lock("x", s(10)).await.unwrap();
        lock.extend(s(10)).await.unwrap();
        harness.nodes[1..].iter().for_each(|node| node.fail_next(1, BackendErrorKind::Transient));
        assert_matches!(lock.extend(s(10)).await, Err(Error::NoQuorum(_)));
        harness.nodes.iter().for_each(|node| node.clear());
        assert_matches!(lock.extend(s(10)).await, Err(Error::Lost(_)));
        drop(lock);
    });
    let spans = capture.spans();
    let outcomes: Vec<_> = spans.iter().map(|span| (span.text.as_str(), span.get("outcome"))).collect();
    let expected = [("lock", "granted"), ("extend", "extended"), ("extend", "no_quorum"), ("extend", "lost")];
    assert_eq!(outcomes, expected);
    let holders: Vec<_> = spans.iter().map(|span| span.get("holder")).collect();
    assert!(holders.iter().all(|holder| *holder == holders[0] && holder.len() == 8), "{holders:?}");
    assert_eq!(spans[2].votes(), "1/0/2/0/0");

    let lost = capture.events_named("lock lost");
    assert_eq!(lost.len(), 1, "dropping a lost lock should not log the loss again");
    assert_eq!((lost[0].level, lost[0].get("reason")), (Level::WARN, "gone"));
    assert_eq!((lost[0].get("holder"), lost[0].parent.unwrap().0), (holders[0], "extend"));
    assert_eq!(capture.events_named("lock dropped: releasing it in the background").len(), 1);
}

#[test]
fn unlock_span_reports_whether_the_lock_was_still_held() {
    let harness = Harness::new(3);
    let (_, capture) = Capture::of(&harness, async {
        let redlock = harness.redlock();
        assert_eq!(redlock.lock("x", s(10)).await.unwrap().unlock().await.unwrap(), UnlockOutcome::Released);
        let lock = redlock.lock("x", s(10)).await.unwrap();
        harness.nodes.iter().for_each(|node| node.clear());
        assert_matches!(lock.unlock().await, Err(Error::Lost(_)));
        let lock = redlock.lock("x", s(10)).await.unwrap();
        harness.sleep(10_000).await;
        assert_matches!(lock.unlock().await, Err(Error::Lost(_)));
        let lock = redlock.lock("x", s(10)).await.unwrap();
        harness.nodes[1..].iter().for_each(|node| node.shut_down());
        assert_matches!(unconfirmed(lock.unlock().await), Error::NoQuorum(_));
    });
    let unlocks: Vec<_> = capture.spans().into_iter().filter(|span| span.text == "unlock").collect();
    let outcomes: Vec<_> = unlocks.iter().map(|span| span.get("outcome")).collect();
    assert_eq!(outcomes, ["released", "not_held", "not_held", "no_quorum"]);
    let lost = capture.events_named("lock lost");
    assert_eq!(lost.iter().map(|entry| entry.get("reason")).collect::<Vec<_>>(), ["gone", "expired"]);
}

#[test]
fn lock_left_to_expire_after_its_minimum_hold_time_is_not_reported_as_lost() {
    let harness = Harness::new(3);
    let (_, capture) = Capture::of(&harness, async {
        let redlock = harness.redlock();
        let lock = redlock.lock("x", s(10)).min_hold(s(10)).await.unwrap();
        assert_matches!(lock.unlock().await.unwrap(), UnlockOutcome::Kept { .. });
        drop(redlock.lock("y", s(10)).min_hold(s(10)).await.unwrap());
        harness.sleep(60_000).await;
    });
    assert_eq!(capture.last_span().get("outcome"), "granted");
    let unlocks: Vec<_> = capture.spans().into_iter().filter(|span| span.text == "unlock").collect();
    assert_eq!(unlocks.iter().map(|span| span.get("outcome")).collect::<Vec<_>>(), ["kept"]);
    assert_eq!(capture.events_named("lock dropped: min_hold keeps it until it expires").len(), 1);
    assert_eq!(capture.events_named("lock dropped: releasing it in the background").len(), 0);
    assert_eq!(capture.info_log(), [""; 0]);
}

#[test]
fn lock_that_expires_while_its_closure_runs_is_logged_as_lost_once() {
    let harness = Harness::new(3);
    let (took, capture) = Capture::of(&harness, async {
        let (nodes, runtime) = (harness.nodes.clone(), harness.runtime.clone());
        let critical_section = |_: Lease| async move {
            nodes.iter().for_each(|node| node.shut_down());
            runtime.sleep(s(60)).await;
        };
        let (result, took) = harness.timed(harness.redlock().using("x", s(10), critical_section)).await;
        assert_matches!(result, Err(Error::Lost(_)));
        harness.sleep(20_000).await;
        took
    });
    assert_eq!(took, ms(9_898));
    let expected = ["WARN node unhealthy", "WARN node unhealthy", "WARN node unhealthy", "WARN lock lost"];
    assert_eq!(capture.info_log(), expected);
    assert_eq!(capture.events_named("lock lost")[0].get("reason"), "expired");
    let failing: Vec<_> = capture
        .events_named("node unhealthy")
        .iter()
        .map(|entry| (entry.get("node").to_owned(), entry.get("serving").to_owned()))
        .collect();
    let expected = [("node 0", "2"), ("node 1", "1"), ("node 2", "0")];
    assert_eq!(failing, expected.map(|(node, serving)| (node.to_owned(), serving.to_owned())));
}

#[test]
fn lock_given_up_before_it_expires_is_not_logged_as_lost() {
    let harness = Harness::new(3);
    let (_, capture) = Capture::of(&harness, async {
        let redlock = harness.redlock();
        let runtime = harness.runtime.clone();
        redlock.using("x", s(1), |_| async move { runtime.sleep(s(5)).await }).await.unwrap();
        let lock = redlock.lock("x", s(1)).await.unwrap();
        let lease = lock.lease();
        drop(lock);
        lease.lost().await;
        let guard = redlock.lock("y", s(1)).await.unwrap().keep_alive();
        harness.sleep(500).await;
        guard.unlock().await.unwrap();
        let parts = redlock.lock("z", s(1)).await.unwrap().into_parts();
        redlock.from_parts(&parts).await.unwrap().forget();
        harness.sleep(5_000).await;
    });
    assert_eq!(capture.info_log(), [""; 0]);
}
