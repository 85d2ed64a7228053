//! The conformance suite: does a backend keep the contract of [`LockBackend`]?
//!
//! It needs the backend, on a node that nothing else uses meanwhile, and a [`Runtime`] to sleep on:
//!
//! ```
//! use redlock_core::{MemoryBackend, TokioRuntime, conformance};
//!
//! // On a real clock, for a node that is not in memory.
//! #[tokio::main(flavor = "current_thread", start_paused = true)]
//! async fn main() -> Result<(), conformance::Violations> {
//!     let runtime = TokioRuntime::current();
//!     let backend = MemoryBackend::new(runtime.clone());
//!     let passed = conformance::check(&backend, &runtime).await?;
//!     println!("{passed}");
//!     Ok(())
//! }
//! ```
//!
//! Faults need more: a [`NodeControl`], with which the suite stops the node, shuts it down and counts its
//! commands, and a second instance of the backend. [`Suite`] accepts both, and has the other settings.
//! [`Passed::skipped`] names the checks that would need what it does not have.
//!
//! Every check is also a function, to run it alone:
//! `conformance::an_extension_lengthens_the_ttl(&suite).await`.
//!
//! The suite does not flake: a busy machine makes it slow or undecided, but not wrong. A missing key counts
//! against the backend only if the reply came before the key's expiry, and a key that is still there only if
//! the request started after it. What depends on chance, such as the order between several connections, it
//! finds in nearly every run, but not in each.
//!
//! The suite uses names and tokens of its own, different ones in each run, and removes its keys at the end.
//! The counters for fencing tokens cannot be removed: they expire after ten minutes.

#![allow(clippy::missing_errors_doc, reason = "a check has one error, and its docs are those of `Outcome`")]

use std::{future::poll_fn, pin::Pin, task::Poll};

use futures_util::future::{MaybeDone, join_all, maybe_done};

mod case;
mod extending;
mod faults;
mod fencing;
mod multi_key;
mod names;
mod node_control;
mod notes;
mod order;
mod ownership;
mod sharing;
mod shortening;
mod suite;
mod taking_over;
mod uptime;
mod verdict;
mod watching;

use self::case::Case;
pub use self::{
    node_control::{FaultOutcome, NodeControl},
    suite::{DEFAULT_SLACK, DEFAULT_TIMEOUT, DEFAULT_TTL, LATE_SHARE, RECOVERY, Suite},
    verdict::{Clause, Outcome, Passed, Verdict, Violation, Violations},
};
use crate::{backend::LockBackend, runtime::Runtime};

/// Runs all checks that need the backend alone, with the default settings of [`Suite`].
///
/// # Errors
///
/// [`Violations`]: how the backend broke its contract. Its `Debug` is as readable as its `Display`, so that
/// `unwrap` and `?` in a test show everything.
pub async fn check(backend: &dyn LockBackend, runtime: &dyn Runtime) -> Result<Passed, Violations> {
    Suite::new(backend, runtime).check().await
}

type Run = for<'k> fn(&'k Suite<'k>) -> Asked<'k, Outcome>;

/// The public functions, one for each check of a module, with the clause that a backend breaks when it fails,
/// and whether the module's ability is optional.
macro_rules! checks {
    ($(#[doc = $of_table:literal])+ $TABLE:ident: $($module:ident if $able:path: $($(#[doc = $doc:literal])+ $name:ident: $clause:ident,)+)+) => {
        $($(
            $(#[doc = $doc])+
            pub async fn $name(suite: &Suite<'_>) -> Outcome {
                suite
                    .try_out(Clause::$clause, stringify!($name), |case| Box::pin(async move {
                        if let skipped @ Verdict::Skipped(_) = $able(&case).await? {
                            return Ok(skipped);
                        }
                        $module::$name(case).await
                    }))
                    .await
            }
        )+)+

        $(#[doc = $of_table])+
        const $TABLE: &[(&str, Run)] = &[$($((stringify!($name), |suite| Box::pin($name(suite)))),+),+];
    };
}

checks! {
    /// Those that may run at the same time. No other is meaningful when the first one fails.
    TOGETHER:
    ownership if always:
        /// A free key is granted, and its release removes it.
        a_free_key_is_granted_and_released: HeldByToken,
        /// An acquire of a key that another token holds is refused, and the key stays as it is.
        a_held_key_is_refused_to_others: HeldByToken,
        /// An extension of a key that is free, or that another token holds, is refused and changes nothing.
        only_the_holder_extends: HeldByToken,
        /// A release of a key that is free, or that another token holds, reports this and changes nothing.
        only_the_holder_releases: HeldByToken,
        /// Requests with another token neither lengthen nor shorten the TTL of a key.
        others_leave_the_ttl_alone: HeldByToken,
        /// A key is there for its TTL, and gone after it.
        a_key_lives_for_its_ttl: HeldByToken,
        /// Once a key has lapsed and another token holds it, the first token can do nothing to it.
        a_lapsed_key_is_not_the_old_holders: HeldByToken,
        /// A TTL of 1 ms and one of [`MAX_TTL`](crate::MAX_TTL) work like any other.
        the_shortest_and_the_longest_ttl_are_kept: HeldByToken,
        /// Of 50 clients that request a key at the same time, one gets it: the first.
        one_of_many_contenders_wins: HeldByToken,
        /// The keys of one instance of the backend are there for another. Needs [`Suite::second`].
        another_instance_sees_the_keys: HeldByToken,
        /// After a grant, each instance reports the same server.
        another_instance_knows_the_server_by_the_same_identity: OneIdentity,
        /// An inspection reports the state of each key, in order, and changes nothing. A backend without this
        /// ability rejects it.
        an_inspection_reports_the_keys: HeldByToken,
    extending if always:
        /// A repeated acquire is granted again, and the key does not live longer for it.
        a_repeated_acquire_is_granted_and_extends_nothing: Idempotent,
        /// A repeated acquire after an extension does not shorten the extension.
        a_repeated_acquire_shortens_nothing: Idempotent,
        /// Keys that the token already holds do not prevent an acquire of more, and do not live longer for
        /// it.
        an_acquire_of_some_that_are_held_is_granted: Idempotent,
        /// An extension lets a key live for the TTL from then on.
        an_extension_lengthens_the_ttl: ExtendNeverShortens,
        /// An extension of several keys lengthens the TTL of each.
        an_extension_of_several_lengthens_all: ExtendNeverShortens,
        /// An extension by less than the remaining TTL changes nothing.
        an_extension_never_shortens: ExtendNeverShortens,
    names if always:
        /// Names that look alike are different keys: with spaces, controls, NUL, letters beyond ASCII, of 1
        /// KiB and more.
        names_are_taken_byte_for_byte: HeldByToken,
        /// A name with wildcards, or with the prefix of another one, stands for itself alone.
        names_are_no_patterns_and_no_prefixes: HeldByToken,
        /// Tokens of 32 to 128 digits are different when one byte is different, or the length.
        tokens_are_compared_byte_for_byte: HeldByToken,
    multi_key if always:
        /// An acquire of several keys takes none if another token holds one, whichever it is.
        an_acquire_of_several_is_all_or_nothing: AllOrNothing,
        /// An extension of several keys extends none if the token lacks one, whichever it is.
        an_extension_of_several_is_all_or_nothing: AllOrNothing,
        /// A release of several keys removes those that the token holds, and reports if one was not,
        /// whichever it is.
        a_release_of_several_removes_what_is_held: AllOrNothing,
        /// A hundred keys are acquired, refused, extended and released as one.
        many_resources_are_one_request: AllOrNothing,
        /// Of 40 clients that request the same two keys at the same time in either order, the first gets
        /// both.
        several_resources_are_taken_at_one_instant: AllOrNothing,
    taking_over if always:
        /// A replacement moves the keys to the new token: the old one can no longer change them, nor be
        /// replaced again.
        a_replacement_gives_the_keys_to_the_new_token: HeldByToken,
        /// A key that is free, or that another token holds, is not replaced.
        a_replacement_needs_the_old_token: HeldByToken,
        /// A replacement of several keys, one of which the old token does not hold, replaces none, whichever
        /// it is.
        a_replacement_of_several_is_all_or_nothing: AllOrNothing,
        /// A repeated replacement is granted again, even if some of the keys have been replaced already.
        a_repeated_replacement_is_granted: Idempotent,
        /// The keys live at least for the TTL of the replacement, and never shorter than before.
        a_replacement_lengthens_and_never_shortens: ExtendNeverShortens,
    order if always:
        /// An acquire, its release and another client's acquire that are under way at once take effect in
        /// this order, and so do extensions among them.
        requests_take_effect_in_order: InOrder,
        /// A request with many long names, which takes longer to send and to read than the short one behind
        /// it, is not overtaken. (Over several connections, as those of a pool, it is now and then, so there
        /// are many.)
        a_long_request_is_not_overtaken: InOrder,
        /// A request whose future is dropped before its first poll does nothing, now or later.
        a_request_that_was_never_polled_does_nothing: InOrder,
        /// A release that is polled behind a dropped acquire leaves no key.
        a_release_removes_what_a_dropped_acquire_left: InOrder,
        /// After requests that were dropped or timed out, each reply still belongs to its request.
        replies_belong_to_their_requests: InOrder,
        /// 300 requests for one key that one task starts at once take effect in order. (A runtime limits the
        /// work of a task between two yields; beyond that, queues appear full or empty to it.)
        order_is_kept_in_a_busy_task: InOrder,
        /// Many requests, one after the other, each get the right reply.
        many_requests_in_a_row_get_replies: InOrder,
    watching if watching::able:
        /// A watch of keys that are free completes at once. A backend without this ability rejects it.
        a_watch_of_free_keys_completes_at_once: WatchMissesNothing,
        /// A watch of a held key waits until its timeout, or until it is dropped.
        a_watch_of_held_keys_waits: WatchMissesNothing,
        /// A key that is released between a refused acquire and the start of the watch, or at the same time,
        /// ends the watch.
        a_release_beside_the_start_of_a_watch_is_not_missed: WatchMissesNothing,
        /// A watch ends soon after the release of its key, through another instance of the backend if there
        /// is one.
        a_watch_ends_at_a_release_by_anybody: WatchMissesNothing,
        /// Of many watches of one key each ends at its release, whichever others have been dropped before.
        all_watches_of_a_key_end_at_its_release: WatchMissesNothing,
        /// A watch ends when its key expires.
        a_watch_ends_at_the_expiry: WatchMissesNothing,
        /// A watch of several keys ends when the last one that is held has become free, and not before.
        a_watch_of_several_waits_for_all: WatchMissesNothing,
        /// A watch of a key that is extended still ends at its release.
        a_watch_goes_on_after_an_extension: WatchMissesNothing,
    fencing if fencing::able:
        /// A fenced acquire stores the token as any acquire does: others are refused, and only the holder
        /// extends and releases.
        a_fenced_acquire_stores_the_token: HeldByToken,
        /// Each grant counts on by one, or up to a proposal that is higher. The first one of all starts at 1.
        a_grant_counts_on_or_up_to_the_proposal: CountersOnlyGrow,
        /// A proposal that is far ahead of the node's clock is not taken: the counters end in the year 2255.
        a_proposal_is_limited_by_the_nodes_clock: CountersOnlyGrow,
        /// A repeated fenced acquire is granted with the same counter, whatever it proposes. With a further
        /// key it counts.
        a_repeated_fenced_acquire_keeps_the_counter: Idempotent,
        /// A fenced acquire of several keys, one of which is held, takes none and changes no counter,
        /// whichever it is.
        a_fenced_acquire_of_several_is_all_or_nothing: AllOrNothing,
        /// Several resources get one number, which is higher than the counter of each, and from which each
        /// counts on.
        several_resources_get_one_number: CountersOnlyGrow,
        /// A raise sets a counter that is lower, and leaves one that is higher, which is the reply.
        a_raise_sets_what_is_lower_and_leaves_what_is_higher: CountersOnlyGrow,
        /// A raise of a key that is free, or that another token holds, is refused and changes no counter.
        a_raise_needs_the_token: HeldByToken,
        /// A raise of several keys raises the counters of all, and of none when the token holds only some of
        /// them.
        a_raise_of_several_is_all_or_nothing: AllOrNothing,
        /// A raise with a TTL lets the keys live for it, and never shorter than before; one without leaves
        /// their expiry.
        a_raise_extends_by_its_ttl_and_never_shortens: ExtendNeverShortens,
        /// A counter is still there when its key has been released, has expired, or has been given to another
        /// token.
        a_counter_outlives_its_key: CountersOnlyGrow,
        /// A counter that nobody has used for its TTL is gone, and no earlier.
        a_counter_lives_for_its_ttl: CountersOnlyGrow,
        /// A counter lives on from each raise, also from one to a lower number: it has to outlive a lock that
        /// is extended for longer than its TTL.
        a_raise_keeps_the_counter_alive: CountersOnlyGrow,
        /// All numbers up to 2^53 - 1 are exact. When none is left, requests are rejected and change nothing.
        counters_are_exact_up_to_the_highest: CountersOnlyGrow,
    shortening if shortening::able:
        /// Shortening makes the token's keys expire after the requested TTL, and never makes them live
        /// longer.
        shortened_keys_expire_on_time: ShorteningIsNeverEarly,
        /// Shortening does not affect a key that holds another token.
        shortening_needs_the_token: ShorteningIsNeverEarly,
        /// Shortening a reader's hold does not affect the other readers of the key.
        shortening_affects_only_one_reader: ShorteningIsNeverEarly,
    notes if notes::able:
        /// An inspection that asks for notes shows the last one of the holder, and none of an earlier holder.
        /// Any other shows none.
        a_note_is_shown_while_its_token_holds_the_key: NoteChangesNoLock,
        /// A note of 256 bytes is stored whole, whatever its text.
        a_note_is_stored_as_it_is: NoteChangesNoLock,
        /// No note is written at a key that is free, or that another token holds.
        a_note_needs_the_token: NoteChangesNoLock,
        /// A note is removed by its own token only, also when that no longer holds the key.
        a_note_is_removed_by_its_token_alone: NoteChangesNoLock,
        /// A note of several keys is beside each of those that the token holds, whichever these are.
        a_note_is_beside_each_key_that_the_token_holds: NoteChangesNoLock,
        /// Writing and removing a note changes neither the value of a key nor its TTL.
        a_note_leaves_the_key_as_it_is: NoteChangesNoLock,
        /// A note expires with its key. Written again after an extension, it lives on with it.
        a_note_lives_as_long_as_its_key: NoteChangesNoLock,
    sharing if sharing::able:
        /// Readers are granted beside each other, and keep out everybody else until the last one has left; a
        /// holder that is no reader keeps them out.
        readers_share_a_key_and_keep_others_out: ReadersShare,
        /// A key with readers is held until the last of them has left or its TTL has passed, and no longer.
        a_key_is_held_until_the_last_reader_is_out: ReadersShare,
        /// A reader whose TTL has passed is out, although others still read.
        a_reader_is_out_after_its_own_ttl: ReadersShare,
        /// A repeated acquire of a reader is granted and extends nothing. Its extension never shortens.
        a_reader_acquires_again_and_extends_as_any_holder: ReadersShare,
        /// A replacement gives the place of one reader to another, and leaves the others alone.
        a_reader_takes_the_place_of_another: ReadersShare,
        /// A reader gets all of several keys or none, whichever is taken.
        several_keys_are_read_together_or_not_at_all: AllOrNothing,
        /// New readers of a key that has readers are refused while they are held back; everybody else is
        /// served.
        new_readers_wait_while_they_are_held_back: ReadersShare,
        /// A watch of a reader waits for as long as new readers are held back, and not for those that read.
        a_watch_of_a_reader_ends_when_new_ones_are_let_in: WatchMissesNothing,
}

checks! {
    /// Those that stop the node, restart it, or count what it does.
    ALONE:
    faults if always:
        /// Every request, for one key or for several, is one command. Needs [`NodeControl::commands`].
        a_request_is_one_command: OneRoundTrip,
        /// A request without a reply is not sent again. Needs [`NodeControl::commands`] and
        /// [`NodeControl::stop`].
        a_request_is_not_sent_again: OneRoundTrip,
        /// A request with a very short timeout ends before its deadline, with a reply or as indeterminate,
        /// and the next ones work.
        a_short_timeout_ends_the_request: BoundedByTimeout,
        /// A timeout of [`MAX_TTL`](crate::MAX_TTL) works like any other.
        a_long_timeout_works: BoundedByTimeout,
        /// While the node is stopped, requests end within their timeout, as indeterminate, and the first one
        /// after that works. Needs [`NodeControl::stop`].
        a_stopped_node_fails_before_the_deadline: BoundedByTimeout,
        /// A request waits for a late reply within its timeout. Needs [`NodeControl::stop`].
        a_slow_reply_is_awaited: BoundedByTimeout,
        /// On a stopped node, an acquire times out or is dropped, and its release is polled behind it: no key
        /// is left when the node continues. Needs [`NodeControl::stop`].
        a_release_behind_an_acquire_that_timed_out_leaves_no_key: InOrder,
        /// While the node is down, requests fail within their timeout, as indeterminate or transient, and
        /// work again soon after it is up. Needs [`NodeControl::shut_down`].
        a_node_that_is_down_fails_before_the_deadline: BoundedByTimeout,
        /// An acquire that timed out while the node was down does not run when the node is up again. Needs
        /// [`NodeControl::shut_down`].
        nothing_is_sent_late: BoundedByTimeout,
    uptime if always:
        /// After a grant, the uptime is known, and then grows no faster than time passes. A backend without
        /// this ability rejects it.
        an_uptime_grows_no_faster_than_time: UptimeNeverTooLong,
        /// A node that has restarted without its keys has been running since then at most. Needs
        /// [`NodeControl::restart_empty`](NodeControl::restart_empty).
        a_restart_begins_a_new_uptime: UptimeNeverTooLong,
}

async fn always(_: &Case<'_>) -> Outcome {
    Ok(Verdict::Passed)
}

/// Polls all of them in order before it looks at a reply, and then each when it can continue.
async fn together<T: Send>(requests: Vec<Asked<'_, T>>) -> Vec<T> {
    let mut begun: Vec<_> = requests.into_iter().map(maybe_done).map(Box::pin).collect();
    poll_fn(|cx| {
        for request in &mut begun {
            let _ = request.as_mut().poll(cx);
        }
        Poll::Ready(())
    })
    .await;
    let answer = async |mut request: Pin<Box<MaybeDone<Asked<'_, T>>>>| {
        request.as_mut().await;
        request.as_mut().take_output()
    };
    join_all(begun.into_iter().map(answer)).await.into_iter().flatten().collect()
}

/// Polls it once and drops it.
async fn begin_and_drop<T>(mut request: Asked<'_, T>) {
    poll_fn(|cx| {
        let _ = request.as_mut().poll(cx);
        Poll::Ready(())
    })
    .await;
}

type Asked<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{memory::MemoryBackend, runtime::TokioRuntime};

    #[tokio::test(start_paused = true)]
    async fn the_backend_in_memory_passes_each_time_and_no_key_is_left() {
        let runtime = TokioRuntime::current();
        let backend = MemoryBackend::new(runtime.clone());
        for run in 0..3 {
            let suite = Suite::new(&backend, &runtime).node(&backend).second(&backend).run(run);
            let passed = suite.check().await.unwrap();
            assert_eq!((passed.skipped(), passed.passed().len()), (&[][..], TOGETHER.len() + ALONE.len()));
            assert_eq!(backend.keys(), 0);
        }
    }
}
