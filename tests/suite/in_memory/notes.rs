//! Tests notes, the short texts that a holder can store next to its lock to tell other clients who holds it.
//! A note must be written, extended and removed together with its lock. Notes are only informational, so a
//! node that fails to store them must not delay or break a lock. The tests read the notes directly from the
//! in-memory nodes, through `inspect`, and from the errors of refused calls.

use std::{assert_matches, future::pending};

use redlock_core::{
    BackendError, BackendErrorKind, ConfigError, Error, InvalidRequest, KeyState, LockBackend, MemoryBackend,
    Note, async_trait,
    node::{Acquire, AcquireReply, Annotate, Answer, Extend, Inspect, Release, ReleaseReply, Replace},
};
use redlock_tests::harness::{Harness, MinimalBackend, ms, s};

const NOTE: &str = "build-3 pid 42: nightly report";

#[test]
fn note_describing_the_holder_is_written_with_the_lock_and_removed_on_release() {
    for ends_by_drop in [false, true] {
        Harness::new(3).test(async |harness| {
            let redlock = harness.builder().note(NOTE).build().unwrap();
            let lock = redlock.lock(["a", "b"], s(10)).await.unwrap();
            assert_eq!(
                [stored_notes(harness, "a"), stored_notes(harness, "b")],
                [vec![Some(NOTE.to_owned()); 3], vec![Some(NOTE.to_owned()); 3]]
            );
            assert_eq!(inspected_notes(harness, "a").await, vec![Some(NOTE.to_owned()); 3]);
            if ends_by_drop {
                drop(lock);
                harness.sleep(1).await;
            } else {
                lock.unlock().await.unwrap();
            }
            assert_eq!(
                [stored_notes(harness, "a"), stored_notes(harness, "b")],
                [vec![None; 3], vec![None; 3]]
            );
            harness.assert_free("a");
            harness.assert_idle();
        });
    }
}

#[test]
fn inspect_method_shows_who_holds_a_lock_and_which_semaphore_permits_are_free() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        assert_eq!(redlock.inspect("x").await.unwrap(), KeyState::Free);
        let lock = redlock.lock("x", s(10)).note(NOTE).await.unwrap();
        harness.sleep(1_000).await;
        let KeyState::Held { holder, remaining, note, .. } = redlock.inspect("x").await.unwrap() else {
            panic!("the lock should be held");
        };
        assert_eq!(
            (holder.as_str(), remaining, note.as_deref()),
            (lock.token().prefix(), Some(s(9)), Some(NOTE))
        );
        let exports = redlock.semaphore("exports", 3);
        let _permit = exports.lock(s(10)).await.unwrap();
        let free =
            exports.inspect().await.unwrap().iter().filter(|permit| **permit == KeyState::Free).count();
        assert_eq!(free, 2);
        assert_matches!(redlock.inspect("").await, Err(Error::InvalidRequest(_)));
    });
}

#[test]
fn holder_note_expires_together_with_a_lock_that_is_never_released() {
    Harness::new(3).test(async |harness| {
        harness.redlock().lock("x", s(10)).note(NOTE).await.unwrap().forget();
        harness.sleep(9_999).await;
        assert_eq!(stored_notes(harness, "x"), vec![Some(NOTE.to_owned()); 3]);
        harness.sleep(1).await;
        assert_eq!(stored_notes(harness, "x"), vec![None; 3]);
    });
}

#[test]
fn note_remains_after_unlock_until_the_minimum_hold_time_ends() {
    for ends_by_drop in [false, true] {
        Harness::new(3).test(async |harness| {
            let lock = harness.redlock().lock("x", s(1)).min_hold(s(10)).note(NOTE).await.unwrap();
            if ends_by_drop {
                drop(lock);
            } else {
                lock.unlock().await.unwrap();
            }
            harness.sleep(10_000).await;
            assert_eq!(stored_notes(harness, "x"), vec![Some(NOTE.to_owned()); 3]);
            harness.sleep(200).await;
            assert_eq!(stored_notes(harness, "x"), vec![None; 3]);
            harness.assert_free("x");
            harness.assert_idle();
        });
    }
}

#[test]
fn extending_a_lock_recreates_its_note_on_a_node_that_lost_its_data() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(10)).note(NOTE).await.unwrap();
        harness.nodes[1].restart_empty();
        let guard = lock.keep_alive();
        harness.sleep(60_000).await;
        assert!(guard.is_valid());
        assert_eq!(inspected_notes(harness, "x").await, vec![Some(NOTE.to_owned()); 3]);
        guard.unlock().await.unwrap();
        assert_eq!(stored_notes(harness, "x"), vec![None; 3]);
    });
}

#[test]
fn note_costs_one_extra_request_per_operation() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        for (has_note, requests) in [(false, 3), (true, 6)] {
            let before = harness.requests();
            let request = redlock.lock("x", s(10));
            let mut lock = if has_note { request.note(NOTE) } else { request }.await.unwrap();
            lock.extend(s(10)).await.unwrap();
            lock.unlock().await.unwrap();
            let sent: Vec<_> = harness.requests().iter().zip(before).map(|(now, then)| now - then).collect();
            assert_eq!(sent, [requests; 3], "{has_note}");
        }
    });
}

/// Whether the requests that write a note hang, fail or panic, each lock operation still takes one round
/// trip. No background task remains after the node timeout.
#[test]
fn failing_note_requests_do_not_delay_lock_operations() {
    for failure in [NoteFailure::Hangs, NoteFailure::Fails, NoteFailure::Panics] {
        Harness::new(3).test(async |harness| {
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(3)));
            let redlock = harness.builder_over(|node| Noteless(node, failure)).note(NOTE).build().unwrap();
            let (lock, took) = harness.timed(redlock.lock("x", s(10))).await;
            assert_eq!(took, ms(3), "{failure:?}");
            let mut lock = lock.unwrap();
            let (extended, took) = harness.timed(lock.extend(s(10))).await;
            assert!(extended.is_ok() && took == ms(3), "{failure:?}: {extended:?}, {took:?}");
            let (unlocked, took) = harness.timed(lock.unlock()).await;
            assert!(unlocked.is_ok() && took == ms(3), "{failure:?}: {unlocked:?}, {took:?}");
            // Wait for the node timeout, after which the lock manager abandons the note requests that hang.
            harness.sleep(500).await;
            harness.assert_idle();
        });
    }
}

#[test]
fn notes_are_not_sent_to_an_unresponsive_node() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.builder().note(NOTE).build().unwrap();
        let mut lock = redlock.lock("x", s(10)).await.unwrap();
        harness.nodes[0].stop();
        lock.extend(s(10)).await.unwrap();
        // Wait until the extension times out on node 0, so that the lock manager considers the node
        // unresponsive.
        harness.sleep(1_000).await;
        let before = harness.nodes[0].requests();
        lock.extend(s(10)).await.unwrap();
        assert_eq!(harness.nodes[0].requests() - before, 1, "only the extension should be sent");
        harness.nodes[0].resume();
        harness.sleep(1_000).await;
        lock.extend(s(10)).await.unwrap();
        lock.extend(s(10)).await.unwrap();
        assert_eq!(inspected_notes(harness, "x").await, vec![Some(NOTE.to_owned()); 3]);
    });
}

/// Reading the holder's note costs an extra round trip. A refused `try_lock` pays for it only if the call
/// sets a note of its own, which shows that the application uses notes. The line break in the holder's note
/// is escaped in the error.
#[test]
fn contention_error_includes_the_note_of_the_holder_if_the_caller_also_has_one() {
    Harness::new(3).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(3)));
        let holder = harness.builder().note("a\nb").build().unwrap();
        let lock = holder.lock("x", s(10)).await.unwrap();
        let redlock = harness.redlock();

        let before = harness.requests();
        let (refused, took) = harness.timed(redlock.try_lock("x", s(10))).await;
        let error = refused.unwrap_err();
        assert_eq!(error.report().unwrap().holder_note(), None);
        assert_eq!(took, ms(3), "a call without a note should take one round trip");
        let text =
            format!("\"x\" is held by another client (token {}...) (1 attempt; ", lock.token().prefix());
        assert!(error.to_string().starts_with(&text), "{error}");
        let without: Vec<_> = harness.requests().iter().zip(before).map(|(now, then)| now - then).collect();

        let before = harness.requests();
        let (refused, took) = harness.timed(redlock.try_lock("x", s(10)).note(NOTE)).await;
        let error = refused.unwrap_err();
        assert_eq!(took, ms(6), "reading the holder's note should take a second round trip");
        let report = error.report().unwrap();
        assert_eq!(report.holder_note(), Some("a\\nb"));
        assert_eq!(report.holder.as_ref().unwrap().prefix, lock.token().prefix());
        let text = format!(
            "\"x\" is held by another client (token {}..., a\\nb) (1 attempt; ",
            lock.token().prefix()
        );
        assert!(error.to_string().starts_with(&text), "{error}");
        let with: Vec<_> = harness.requests().iter().zip(before).map(|(now, then)| now - then).collect();
        assert!(with.iter().zip(without).all(|(with, without)| *with <= without + 1), "{with:?}");
    });
}

#[test]
fn holder_without_a_note_is_identified_by_its_token_prefix() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(10)).await.unwrap();
        let error = harness.redlock().try_lock("x", s(10)).note(NOTE).await.unwrap_err();
        assert!(error.report().unwrap().holder.is_none(), "{error}");
        let text =
            format!("\"x\" is held by another client (token {}...) (1 attempt; ", lock.token().prefix());
        assert!(error.to_string().starts_with(&text), "{error}");
    });
}

#[test]
fn reading_the_holder_note_respects_node_and_acquire_timeouts() {
    Harness::new(3).test(async |harness| {
        let _lock = harness.redlock().lock("x", s(10)).await.unwrap();
        let builder = harness.builder_over(|node| Noteless(node, NoteFailure::Hangs));
        let redlock = builder.note(NOTE).node_timeout(ms(300)).build().unwrap();
        let (refused, took) = harness.timed(redlock.try_lock("x", s(10))).await;
        assert_matches!(refused, Err(Error::Contended(_)));
        assert_eq!(took, ms(300));
        let request = redlock.lock("x", s(10)).retry_forever().acquire_timeout(ms(1_000));
        let (refused, took) = harness.timed(request).await;
        assert_matches!(refused, Err(Error::Contended(_)));
        assert!(took <= ms(1_000), "{took:?}");
    });
}

#[test]
fn transferred_lock_gets_the_note_of_its_new_holder() {
    Harness::new(3).test(async |harness| {
        let giver = harness.builder().note("giver").build().unwrap();
        let taker = harness.builder().note("taker").build().unwrap();
        let parts = giver.lock("x", s(10)).await.unwrap().into_parts();
        assert_eq!(inspected_notes(harness, "x").await, vec![Some("giver".to_owned()); 3]);
        let lock = taker.from_parts(&parts).await.unwrap();
        assert_eq!(inspected_notes(harness, "x").await, vec![Some("taker".to_owned()); 3]);

        let lock = harness.redlock().from_parts(&lock.into_parts()).await.unwrap();
        assert_eq!(
            inspected_notes(harness, "x").await,
            vec![None; 3],
            "the new holder has no note, so none should be shown"
        );
        assert!(lock.is_valid());
    });
}

#[test]
fn note_is_rejected_if_a_backend_does_not_support_notes() {
    Harness::new(3).test(async |harness| {
        let error = harness.builder_over(MinimalBackend).note(NOTE).build().unwrap_err();
        assert_matches!(&error, ConfigError::NotesUnsupported { node } if node == "node 0");
        assert_eq!(error.to_string(), "the backend of node 0 does not support notes");
        let redlock = harness.redlock_over(MinimalBackend);
        let error = redlock.lock("x", s(10)).note(Note::of_process("x")).await.unwrap_err();
        assert_matches!(&error, Error::InvalidRequest(InvalidRequest::NotesUnsupported { node }) if node == "node 0");
        assert_eq!(harness.requests(), [0; 3]);
        assert!(redlock.lock("x", s(10)).await.is_ok());
    });
}

/// Returns the note that each node stores for `name`, even if the note's author no longer holds the key.
fn stored_notes(harness: &Harness, name: &str) -> Vec<Option<String>> {
    harness.nodes.iter().map(|node| node.note(name)).collect()
}

/// Returns the note that `inspect` reports for `name` on each node. Unlike `stored_notes`, this includes only
/// a note that belongs to the key's current holder.
async fn inspected_notes(harness: &Harness, name: &str) -> Vec<Option<String>> {
    let mut notes = Vec::new();
    for node in &harness.nodes {
        let states = node.inspect(Inspect::new(&name.into(), s(1)).with_notes()).await.unwrap();
        notes.extend(states.reply.into_iter().map(|state| match state {
            KeyState::Held { note, .. } => note,
            _ => None,
        }));
    }
    notes
}

/// How a `Noteless` node fails when it is asked to write or read a note.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NoteFailure {
    Hangs,
    Fails,
    Panics,
}

/// A node that handles locks normally and claims to support notes, but fails every `annotate` and `inspect`
/// request in the given way.
#[derive(Debug)]
pub(crate) struct Noteless(pub(crate) MemoryBackend, pub(crate) NoteFailure);

impl Noteless {
    async fn fail<T>(&self) -> Result<T, BackendError> {
        match self.1 {
            NoteFailure::Hangs => pending().await,
            NoteFailure::Fails => Err(BackendError::new(BackendErrorKind::Indeterminate, "no notes today")),
            NoteFailure::Panics => panic!("no notes"),
        }
    }
}

#[async_trait]
impl LockBackend for Noteless {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.0.acquire(request).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.0.extend(request).await
    }

    async fn replace(&self, request: Replace<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.0.replace(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        self.0.release(request).await
    }

    fn can_annotate(&self) -> bool {
        true
    }

    async fn annotate(&self, _: Annotate<'_>) -> Result<(), BackendError> {
        self.fail().await
    }

    async fn inspect(&self, _: Inspect<'_>) -> Result<Answer<Vec<KeyState>>, BackendError> {
        self.fail().await
    }
}

/// Readers share one note per key, which the most recent reader overwrites. A refused writer sees that note
/// in its error.
#[test]
fn shared_lock_shows_the_note_of_its_latest_reader() {
    Harness::new(3).test(async |harness| {
        let read = |note| harness.redlock().lock("x", s(10)).shared().note(note).into_future();
        let first = read("first").await.unwrap();
        let mut last = read("last").await.unwrap();
        harness.sleep(1).await;
        assert_eq!(harness.nodes[0].note("x").as_deref(), Some("last"));
        let error = harness.redlock().try_lock("x", s(10)).note(NOTE).await.unwrap_err();
        assert!(
            error.to_string().starts_with("\"x\" is held by readers, including last (1 attempt"),
            "{error}"
        );
        first.unlock().await.unwrap();
        last.extend(s(10)).await.unwrap();
        harness.sleep(1).await;
        assert_eq!(harness.nodes[0].note("x").as_deref(), Some("last"));
        last.unlock().await.unwrap();
        harness.sleep(1).await;
        assert_eq!(harness.nodes[0].note("x"), None);
    });
}
