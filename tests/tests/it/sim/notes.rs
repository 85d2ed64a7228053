//! Notes of holders: they come and go with their locks, and no lock depends on them.

use std::future::pending;

use redlock_core::{
    Acquire, AcquireReply, Annotate, BackendError, BackendErrorKind, ConfigError, Error, Extend, Inspect,
    InvalidRequest, KeyState, LockBackend, MemoryBackend, Note, Release, ReleaseReply, Replace, async_trait,
};
use redlock_tests::harness::{Harness, Plain, ms, s};

const NOTE: &str = "build-3 pid 42: nightly report";

#[test]
fn a_note_comes_and_goes_with_the_lock() {
    for drops in [false, true] {
        Harness::new(3).test(async |harness| {
            let redlock = harness.builder().note(NOTE).build().unwrap();
            let lock = redlock.lock(["a", "b"], s(10)).await.unwrap();
            assert_eq!(
                [notes(harness, "a"), notes(harness, "b")],
                [vec![Some(NOTE.to_owned()); 3], vec![Some(NOTE.to_owned()); 3]]
            );
            assert_eq!(shown(harness, "a").await, vec![Some(NOTE.to_owned()); 3]);
            if drops {
                drop(lock);
                harness.sleep(1).await;
            } else {
                lock.unlock().await.unwrap();
            }
            assert_eq!([notes(harness, "a"), notes(harness, "b")], [vec![None; 3], vec![None; 3]]);
            harness.assert_free("a");
            harness.assert_at_rest();
        });
    }
}

#[test]
fn whoever_asks_sees_who_holds_a_lock_or_a_permit() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        assert_eq!(redlock.inspect("x").await.unwrap(), KeyState::Free);
        let lock = redlock.lock("x", s(10)).note(NOTE).await.unwrap();
        harness.sleep(1_000).await;
        let KeyState::Held { holder, remaining, note, .. } = redlock.inspect("x").await.unwrap() else {
            panic!("it is held");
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
        assert!(matches!(redlock.inspect("").await, Err(Error::InvalidRequest(_))));
    });
}

#[test]
fn a_note_expires_with_a_lock_that_is_forgotten() {
    Harness::new(3).test(async |harness| {
        harness.redlock().lock("x", s(10)).note(NOTE).await.unwrap().forget();
        harness.sleep(9_999).await;
        assert_eq!(notes(harness, "x"), vec![Some(NOTE.to_owned()); 3]);
        harness.sleep(1).await;
        assert_eq!(notes(harness, "x"), vec![None; 3]);
    });
}

#[test]
fn a_note_stays_with_a_lock_that_is_kept() {
    for drops in [false, true] {
        Harness::new(3).test(async |harness| {
            let lock = harness.redlock().lock("x", s(1)).min_hold(s(10)).note(NOTE).await.unwrap();
            if drops {
                drop(lock);
            } else {
                lock.unlock().await.unwrap();
            }
            harness.sleep(10_000).await;
            assert_eq!(notes(harness, "x"), vec![Some(NOTE.to_owned()); 3]);
            harness.sleep(200).await;
            assert_eq!(notes(harness, "x"), vec![None; 3]);
            harness.assert_free("x");
            harness.assert_at_rest();
        });
    }
}

#[test]
fn a_note_lives_on_with_each_extension_also_where_the_keys_were_lost() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(10)).note(NOTE).await.unwrap();
        harness.nodes[1].restart_empty();
        let guard = lock.keep_alive();
        harness.sleep(60_000).await;
        assert!(guard.is_valid());
        assert_eq!(shown(harness, "x").await, vec![Some(NOTE.to_owned()); 3]);
        guard.unlock().await.unwrap();
        assert_eq!(notes(harness, "x"), vec![None; 3]);
    });
}

#[test]
fn locks_without_a_note_send_nothing_and_those_with_one_a_request_each_time() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.redlock();
        for (noted, requests) in [(false, 3), (true, 6)] {
            let before = harness.requests();
            let request = redlock.lock("x", s(10));
            let mut lock = if noted { request.note(NOTE) } else { request }.await.unwrap();
            lock.extend(s(10)).await.unwrap();
            lock.unlock().await.unwrap();
            let sent: Vec<_> = harness.requests().iter().zip(before).map(|(now, then)| now - then).collect();
            assert_eq!(sent, [requests; 3], "{noted}");
        }
    });
}

/// Whatever becomes of the notes, a lock takes the time that it takes without.
#[test]
fn a_node_that_does_not_take_notes_neither_delays_a_lock_nor_keeps_requests_for_long() {
    for way in [Way::Hangs, Way::Fails, Way::Panics] {
        Harness::new(3).test(async |harness| {
            harness.nodes.iter().for_each(|node| node.delay_replies(ms(3)));
            let redlock = harness.builder_over(|node| Noteless(node, way)).note(NOTE).build().unwrap();
            let (lock, took) = harness.timed(redlock.lock("x", s(10))).await;
            assert_eq!(took, ms(3), "{way:?}");
            let mut lock = lock.unwrap();
            let (extended, took) = harness.timed(lock.extend(s(10))).await;
            assert!(extended.is_ok() && took == ms(3), "{way:?}: {extended:?}, {took:?}");
            let (unlocked, took) = harness.timed(lock.unlock()).await;
            assert!(unlocked.is_ok() && took == ms(3), "{way:?}: {unlocked:?}, {took:?}");
            // The node timeout.
            harness.sleep(500).await;
            harness.assert_at_rest();
        });
    }
}

#[test]
fn a_silent_node_gets_no_notes() {
    Harness::new(3).test(async |harness| {
        let redlock = harness.builder().note(NOTE).build().unwrap();
        let mut lock = redlock.lock("x", s(10)).await.unwrap();
        harness.nodes[0].stop();
        lock.extend(s(10)).await.unwrap();
        // Its timeout shows that it is silent.
        harness.sleep(1_000).await;
        let before = harness.nodes[0].requests();
        lock.extend(s(10)).await.unwrap();
        assert_eq!(harness.nodes[0].requests() - before, 1, "the extension");
        harness.nodes[0].resume();
        harness.sleep(1_000).await;
        lock.extend(s(10)).await.unwrap();
        lock.extend(s(10)).await.unwrap();
        assert_eq!(shown(harness, "x").await, vec![Some(NOTE.to_owned()); 3]);
    });
}

#[test]
fn who_is_refused_and_has_a_note_learns_of_the_holders() {
    Harness::new(3).test(async |harness| {
        harness.nodes.iter().for_each(|node| node.delay_replies(ms(3)));
        let holder = harness.builder().note("a\nb").build().unwrap();
        let lock = holder.lock("x", s(10)).await.unwrap();
        let redlock = harness.redlock();

        let before = harness.requests();
        let (refused, took) = harness.timed(redlock.try_lock("x", s(10))).await;
        let error = refused.unwrap_err();
        assert_eq!(error.report().unwrap().holder_note(), None);
        assert_eq!(took, ms(3), "one trip");
        let text = format!("\"x\" is held by another client, {} (1 attempt; ", lock.token().prefix());
        assert!(error.to_string().starts_with(&text), "{error}");
        let without: Vec<_> = harness.requests().iter().zip(before).map(|(now, then)| now - then).collect();

        let before = harness.requests();
        let (refused, took) = harness.timed(redlock.try_lock("x", s(10)).note(NOTE)).await;
        let error = refused.unwrap_err();
        assert_eq!(took, ms(6), "it asks for the note");
        let report = error.report().unwrap();
        assert_eq!(report.holder_note(), Some("a\\nb"));
        assert_eq!(report.holder.as_ref().unwrap().prefix, lock.token().prefix());
        let text = format!("\"x\" is held by another client, {} (a\\nb) (1 attempt; ", lock.token().prefix());
        assert!(error.to_string().starts_with(&text), "{error}");
        let with: Vec<_> = harness.requests().iter().zip(before).map(|(now, then)| now - then).collect();
        assert!(with.iter().zip(without).all(|(with, without)| *with <= without + 1), "{with:?}");
    });
}

#[test]
fn a_holder_without_a_note_is_named_by_its_token() {
    Harness::new(3).test(async |harness| {
        let lock = harness.redlock().lock("x", s(10)).await.unwrap();
        let error = harness.redlock().try_lock("x", s(10)).note(NOTE).await.unwrap_err();
        assert!(error.report().unwrap().holder.is_none(), "{error}");
        let text = format!("\"x\" is held by another client, {} (1 attempt; ", lock.token().prefix());
        assert!(error.to_string().starts_with(&text), "{error}");
    });
}

#[test]
fn the_search_for_the_holder_ends_with_the_node_timeout_and_the_acquire_timeout() {
    Harness::new(3).test(async |harness| {
        let _lock = harness.redlock().lock("x", s(10)).await.unwrap();
        let builder = harness.builder_over(|node| Noteless(node, Way::Hangs));
        let redlock = builder.note(NOTE).node_timeout(ms(300)).build().unwrap();
        let (refused, took) = harness.timed(redlock.try_lock("x", s(10))).await;
        assert!(matches!(refused, Err(Error::Contended(_))), "{refused:?}");
        assert_eq!(took, ms(300));
        let request = redlock.lock("x", s(10)).retry_forever().acquire_timeout(ms(1_000));
        let (refused, took) = harness.timed(request).await;
        assert!(matches!(refused, Err(Error::Contended(_))), "{refused:?}");
        assert!(took <= ms(1_000), "{took:?}");
    });
}

#[test]
fn a_lock_that_was_handed_over_has_the_note_of_its_taker() {
    Harness::new(3).test(async |harness| {
        let giver = harness.builder().note("giver").build().unwrap();
        let taker = harness.builder().note("taker").build().unwrap();
        let parts = giver.lock("x", s(10)).await.unwrap().into_parts();
        assert_eq!(shown(harness, "x").await, vec![Some("giver".to_owned()); 3]);
        let lock = taker.from_parts(&parts).await.unwrap();
        assert_eq!(shown(harness, "x").await, vec![Some("taker".to_owned()); 3]);

        let lock = harness.redlock().from_parts(&lock.into_parts()).await.unwrap();
        assert_eq!(shown(harness, "x").await, vec![None; 3], "it has none");
        assert!(lock.is_valid());
    });
}

#[test]
fn a_note_needs_nodes_that_can_store_it() {
    Harness::new(3).test(async |harness| {
        let error = harness.builder_over(Plain).note(NOTE).build().unwrap_err();
        assert!(matches!(&error, ConfigError::NotesUnsupported { node } if node == "node 0"), "{error:?}");
        assert_eq!(error.to_string(), "the backend of node 0 does not support notes");
        let redlock = harness.redlock_over(Plain);
        let error = redlock.lock("x", s(10)).note(Note::of_process("x")).await.unwrap_err();
        assert!(
            matches!(&error, Error::InvalidRequest(InvalidRequest::NotesUnsupported { node }) if node == "node 0"),
            "{error:?}"
        );
        assert_eq!(harness.requests(), [0; 3]);
        assert!(redlock.lock("x", s(10)).await.is_ok());
    });
}

/// What is stored on each node, whoever holds the key.
fn notes(harness: &Harness, name: &str) -> Vec<Option<String>> {
    harness.nodes.iter().map(|node| node.note(name)).collect()
}

/// What each node shows.
async fn shown(harness: &Harness, name: &str) -> Vec<Option<String>> {
    let mut notes = Vec::new();
    for node in &harness.nodes {
        let states = node.inspect(Inspect::new(&name.into(), s(1)).with_notes()).await.unwrap();
        notes.extend(states.into_iter().map(|state| match state {
            KeyState::Held { note, .. } => note,
            _ => None,
        }));
    }
    notes
}

/// How a node refuses notes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Way {
    Hangs,
    Fails,
    Panics,
}

/// A node that locks, and does nothing else.
#[derive(Debug)]
pub(crate) struct Noteless(pub(crate) MemoryBackend, pub(crate) Way);

impl Noteless {
    async fn fail<T>(&self) -> Result<T, BackendError> {
        match self.1 {
            Way::Hangs => pending().await,
            Way::Fails => Err(BackendError::new(BackendErrorKind::Indeterminate, "no notes today")),
            Way::Panics => panic!("no notes"),
        }
    }
}

#[async_trait]
impl LockBackend for Noteless {
    async fn acquire(&self, request: Acquire<'_>) -> Result<AcquireReply, BackendError> {
        self.0.acquire(request).await
    }

    async fn extend(&self, request: Extend<'_>) -> Result<AcquireReply, BackendError> {
        self.0.extend(request).await
    }

    async fn replace(&self, request: Replace<'_>) -> Result<AcquireReply, BackendError> {
        self.0.replace(request).await
    }

    async fn release(&self, request: Release<'_>) -> Result<ReleaseReply, BackendError> {
        self.0.release(request).await
    }

    fn can_annotate(&self) -> bool {
        true
    }

    async fn annotate(&self, _: Annotate<'_>) -> Result<(), BackendError> {
        self.fail().await
    }

    async fn inspect(&self, _: Inspect<'_>) -> Result<Vec<KeyState>, BackendError> {
        self.fail().await
    }
}

#[test]
fn readers_have_the_note_of_the_last_one_and_a_writer_learns_of_it() {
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
