//! The bookkeeping behind a `Watcher`: which keys are watched, which keys must be read, and which watches
//! have ended. A watch waits until all of its keys are free. The watcher passes in each reply to a read and
//! each invalidation message from the server, and gets back the watches to wake. This module has no clock and
//! no async code, so tests can run its events in any order.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use redlock_core::Resources;

/// The state of all watches that share one connection. `W` is the value that wakes a watch when it ends.
///
/// The server remembers which keys the connection has read, and sends an invalidation message when such a key
/// next changes. All watches of a key therefore share one read, which stays valid until that message arrives.
/// Messages are not queued and unwatched keys are not stored, so memory use depends only on the watches.
#[derive(Debug)]
pub(crate) struct WatchedKeys<W> {
    /// The keys that have at least one watch, by name.
    keys: BTreeMap<Arc<str>, Key>,
    /// The active watches, by ID.
    watches: BTreeMap<u64, WatchEntry<W>>,
    /// The keys that need a read, which are exactly those with the status `Unknown`.
    unread: BTreeSet<Arc<str>>,
    next_id: u64,
}

/// A key that at least one watch is waiting for.
#[derive(Debug)]
struct Key {
    status: KeyStatus,
    /// The IDs of the watches that include this key.
    watches: BTreeSet<u64>,
}

/// What the client currently knows about a watched key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyStatus {
    /// The key is new or has been invalidated, and no read has been sent for it yet.
    Unknown,
    /// A read of the key is in flight.
    Reading {
        /// Whether the key was invalidated during the read. The change may be newer than the reply, so the
        /// key then has to be read again.
        changed: bool,
    },
    /// The last read found that the key exists, and no invalidation has arrived since.
    Held,
    /// The last read found that the key does not exist, and no invalidation has arrived since.
    Free,
}

/// The state of one active watch.
#[derive(Debug)]
struct WatchEntry<W> {
    /// The names of the watched keys, without duplicates.
    names: Vec<Arc<str>>,
    /// Whether the watch may end on an invalidation message alone, without a read that confirms the release.
    eager: bool,
    waker: W,
    counts: Counts,
}

/// The numbers of keys that prevent a watch from ending. With these counts, an event for one key does not
/// have to scan the watch's other keys.
#[derive(Debug, Default)]
struct Counts {
    /// The number of keys that are not known to be free. A watch ends when a reply brings this count to zero.
    not_free: usize,
    /// The number of keys that are held or being read. An eager watch ends when the invalidation of a held
    /// key brings this count to zero.
    held_or_reading: usize,
}

impl Counts {
    fn add(&mut self, status: KeyStatus) {
        self.not_free += usize::from(status != KeyStatus::Free);
        self.held_or_reading += usize::from(matches!(status, KeyStatus::Held | KeyStatus::Reading { .. }));
    }

    fn remove(&mut self, status: KeyStatus) {
        self.not_free -= usize::from(status != KeyStatus::Free);
        self.held_or_reading -= usize::from(matches!(status, KeyStatus::Held | KeyStatus::Reading { .. }));
    }
}

impl<W> WatchedKeys<W> {
    /// Adds a watch that ends when all of `resources` are free, and returns the watch's ID.
    ///
    /// An `eager` watch ends earlier, as soon as an invalidation message shows that its keys might all be
    /// free.
    pub(crate) fn add(&mut self, resources: &Resources, eager: bool, waker: W) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        let (mut names, mut counts) = (Vec::new(), Counts::default());
        for name in resources.iter() {
            let existing = self.keys.get_key_value(name);
            let name = existing.map_or_else(|| Arc::from(name), |(name, _)| name.clone());
            let key = self.keys.entry(name.clone()).or_insert_with(|| {
                self.unread.insert(name.clone());
                Key { status: KeyStatus::Unknown, watches: BTreeSet::new() }
            });
            if key.watches.insert(id) {
                counts.add(key.status);
                names.push(name);
            }
        }
        // A watch ends only on a reply or an invalidation. If all of its keys are already known to be free,
        // neither may ever arrive, so read the keys again.
        let stale = if counts.not_free == 0 { names.clone() } else { Vec::new() };
        self.watches.insert(id, WatchEntry { names, eager, waker, counts });
        stale.iter().for_each(|name| self.schedule_read(name));
        id
    }

    /// Removes a watch and returns its waker, or returns `None` if the watch has already ended. Keys that no
    /// other watch includes are forgotten.
    pub(crate) fn remove(&mut self, id: u64) -> Option<W> {
        let watch = self.watches.remove(&id)?;
        for name in watch.names {
            if let Some(key) = self.keys.get_mut(&name) {
                key.watches.remove(&id);
                if key.watches.is_empty() {
                    self.keys.remove(&name);
                    self.unread.remove(&name);
                }
            }
        }
        Some(watch.waker)
    }

    /// Returns up to `limit` keys that the caller must now read, and marks their reads as in flight.
    pub(crate) fn take_unread(&mut self, limit: usize) -> Vec<Arc<str>> {
        let names: Vec<_> = self.unread.iter().take(limit).cloned().collect();
        for name in &names {
            self.unread.remove(name);
            self.set_status(name, KeyStatus::Reading { changed: false });
        }
        names
    }

    /// Records the reply to a read of the key `name`, and returns the wakers of the watches that end as a
    /// result.
    ///
    /// The reply is ignored if the key's watches were all removed while the read was in flight.
    pub(crate) fn record_reply(&mut self, name: &str, is_free: bool) -> Vec<W> {
        let Some(KeyStatus::Reading { changed }) = self.status(name) else { return Vec::new() };
        self.set_status(name, if is_free { KeyStatus::Free } else { KeyStatus::Held });
        let mut ended = self.end_if(name, |watch| watch.counts.not_free == 0);
        if changed {
            ended.extend(self.invalidate(name));
        }
        ended
    }

    /// Ends every watch that includes the key `name`, and returns their wakers. The watcher calls this method
    /// when the server does not allow it to read the key.
    pub(crate) fn end_watches_of(&mut self, name: &str) -> Vec<W> {
        self.end_if(name, |_| true)
    }

    /// Records an invalidation message, which means that the key was modified or deleted, or has expired.
    /// Schedules a new read of the key, and returns the wakers of the watches that end immediately.
    ///
    /// Only eager watches end here, and only if the key was known to be held. An eager watch keeps waiting if
    /// another of its keys is held. It also keeps waiting if another of its keys is being read, so that the
    /// key is not forgotten before the reply arrives. All remaining watches wait for the result of the new
    /// read.
    pub(crate) fn invalidate(&mut self, name: &str) -> Vec<W> {
        let was_held = self.status(name) == Some(KeyStatus::Held);
        self.schedule_read(name);
        if !was_held {
            return Vec::new();
        }
        self.end_if(name, |watch| watch.eager && watch.counts.held_or_reading == 0)
    }

    /// Schedules a new read of every key, because any of them may have changed. This ends no watch by itself.
    pub(crate) fn invalidate_all(&mut self) {
        let names: Vec<_> = self.keys.keys().cloned().collect();
        names.iter().for_each(|name| self.schedule_read(name));
    }

    /// Discards what is known about a key, so that the key is read again. If a read is already in flight, the
    /// new read is scheduled when its reply arrives.
    fn schedule_read(&mut self, name: &str) {
        let Some((shared_name, key)) = self.keys.get_key_value(name) else { return };
        if let KeyStatus::Reading { .. } = key.status {
            self.set_status(name, KeyStatus::Reading { changed: true });
        } else {
            self.unread.insert(shared_name.clone());
            self.set_status(name, KeyStatus::Unknown);
        }
    }

    fn status(&self, name: &str) -> Option<KeyStatus> {
        self.keys.get(name).map(|key| key.status)
    }

    /// Sets the status of a key. Every status change must use this method, because it also updates the
    /// [`Counts`] of the key's watches.
    fn set_status(&mut self, name: &str, status: KeyStatus) {
        let Some(key) = self.keys.get_mut(name).filter(|key| key.status != status) else { return };
        for id in &key.watches {
            if let Some(watch) = self.watches.get_mut(id) {
                watch.counts.remove(key.status);
                watch.counts.add(status);
            }
        }
        key.status = status;
    }

    /// Ends each watch of the key `name` for which `ends` returns `true`, and returns the wakers of those
    /// watches.
    fn end_if(&mut self, name: &str, ends: impl Fn(&WatchEntry<W>) -> bool) -> Vec<W> {
        let Some(key) = self.keys.get(name) else { return Vec::new() };
        let ends = |id: &u64| self.watches.get(id).is_some_and(&ends);
        let ended: Vec<u64> = key.watches.iter().copied().filter(ends).collect();
        ended.into_iter().filter_map(|id| self.remove(id)).collect()
    }

    /// Ends all watches, and returns their wakers.
    pub(crate) fn end_all(&mut self) -> Vec<W> {
        self.keys.clear();
        self.unread.clear();
        std::mem::take(&mut self.watches).into_values().map(|watch| watch.waker).collect()
    }

    /// Returns whether any key is waiting to be read.
    pub(crate) fn has_unread(&self) -> bool {
        !self.unread.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.watches.is_empty()
    }
}

impl<W> Default for WatchedKeys<W> {
    fn default() -> Self {
        Self { keys: BTreeMap::new(), watches: BTreeMap::new(), unread: BTreeSet::new(), next_id: 0 }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    /// Starts the pending reads, and returns the names of their keys.
    fn unread(keys: &mut WatchedKeys<u8>) -> Vec<String> {
        keys.take_unread(9).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn watches_of_a_key_share_one_read_per_change() {
        let mut keys = WatchedKeys::default();
        keys.add(&"a".into(), false, 1);
        keys.add(&"a".into(), false, 2);
        assert_eq!(unread(&mut keys), ["a"]);
        assert_eq!(keys.record_reply("a", false), []);
        keys.add(&"a".into(), false, 3);
        assert_eq!(unread(&mut keys), [""; 0], "a key that is known to be held needs no new read");
        keys.invalidate("a");
        keys.invalidate("a");
        assert_eq!(keys.invalidate("unknown"), []);
        assert_eq!(unread(&mut keys), ["a"]);
        assert_eq!(keys.record_reply("a", false), [], "the key changed but is still held, so no watch ends");
        keys.invalidate_all();
        assert_eq!(unread(&mut keys), ["a"]);
        assert_eq!(keys.record_reply("a", true), [1, 2, 3]);
        assert!(keys.is_empty() && keys.keys.is_empty());
    }

    #[test]
    fn invalidation_during_a_read_triggers_another_read() {
        let mut keys = WatchedKeys::default();
        keys.add(&"a".into(), false, 1);
        assert_eq!(unread(&mut keys), ["a"]);
        keys.invalidate("a");
        assert_eq!(unread(&mut keys), [""; 0], "a key must not have two reads in flight");
        assert_eq!(keys.record_reply("a", false), []);
        assert_eq!(unread(&mut keys), ["a"]);
        keys.invalidate("a");
        assert_eq!(keys.record_reply("a", true), [1]);
    }

    #[test]
    fn watch_of_several_keys_ends_only_when_all_are_free_together() {
        let mut keys = WatchedKeys::default();
        keys.add(&["a", "b"].into(), false, 1);
        keys.add(&"b".into(), false, 2);
        assert_eq!(unread(&mut keys), ["a", "b"]);
        assert_eq!(keys.record_reply("a", true), []);
        assert_eq!(keys.record_reply("b", false), []);
        keys.invalidate("a");
        keys.invalidate("b");
        assert_eq!(unread(&mut keys), ["a", "b"]);
        assert_eq!(keys.record_reply("b", true), [2], "watch 1 must wait until key a is read again");
        assert_eq!(keys.record_reply("a", false), []);
        keys.invalidate("a");
        assert_eq!(unread(&mut keys), ["a"]);
        assert_eq!(keys.record_reply("a", true), [1]);
    }

    #[test]
    fn invalidation_ends_a_watch_without_rereading_the_key_only_if_the_watch_opted_in() {
        let mut keys = WatchedKeys::default();
        keys.add(&"a".into(), true, 1);
        assert_eq!(keys.invalidate("a"), [], "a key that was never read must not end the watch");
        assert_eq!(unread(&mut keys), ["a"]);
        assert_eq!(keys.record_reply("a", false), []);
        keys.add(&"a".into(), false, 2);
        keys.invalidate_all();
        assert_eq!(unread(&mut keys), ["a"]);
        assert_eq!(keys.record_reply("a", false), [], "invalidate_all must not end an eager watch");
        assert_eq!(keys.invalidate("a"), [1]);
        assert_eq!(unread(&mut keys), ["a"]);
        keys.add(&"a".into(), true, 3);
        assert_eq!(keys.invalidate("a"), [], "the watch must wait for the read in flight");
        assert_eq!(keys.record_reply("a", false), [3]);
        assert_eq!(unread(&mut keys), ["a"]);
        assert_eq!(keys.record_reply("a", true), [2]);
        keys.add(&"a".into(), true, 4);
        unread(&mut keys);
        assert_eq!(keys.record_reply("a", false), []);
        assert_eq!(keys.invalidate("a"), [4]);
        assert!(keys.is_empty() && keys.keys.is_empty() && keys.unread.is_empty());
    }

    /// This holds even for an eager watch, and also while the other key is still being read.
    #[test]
    fn invalidating_one_key_does_not_end_a_watch_while_its_other_key_is_held() {
        let mut keys = WatchedKeys::default();
        keys.add(&["a", "b"].into(), true, 1);
        unread(&mut keys);
        assert_eq!(keys.record_reply("a", false), []);
        assert_eq!(keys.invalidate("a"), []);
        assert_eq!(unread(&mut keys), ["a"]);
        assert_eq!(keys.record_reply("a", false), []);
        assert_eq!(keys.record_reply("b", false), []);
        assert_eq!(keys.invalidate("a"), []);
        assert_eq!(unread(&mut keys), ["a"]);
        assert_eq!(keys.record_reply("a", true), []);
        assert_eq!(keys.invalidate("b"), [1]);
    }

    #[test]
    fn new_watch_rereads_keys_already_known_to_be_free() {
        let mut keys = WatchedKeys::default();
        keys.add(&["a", "b"].into(), false, 1);
        unread(&mut keys);
        assert_eq!(keys.record_reply("a", true), []);
        assert_eq!(keys.record_reply("b", false), []);
        keys.add(&"a".into(), false, 2);
        assert_eq!(unread(&mut keys), ["a"]);
        assert_eq!(keys.record_reply("a", true), [2]);
    }

    #[test]
    fn unwatched_key_is_forgotten_and_its_late_reply_is_ignored() {
        let mut keys = WatchedKeys::default();
        let first = keys.add(&"a".into(), false, 1);
        let second = keys.add(&"a".into(), false, 2);
        unread(&mut keys);
        assert_eq!(keys.remove(first), Some(1));
        assert_eq!(keys.remove(first), None);
        keys.remove(second);
        assert!(keys.keys.is_empty());
        keys.add(&"a".into(), false, 3);
        assert_eq!(keys.record_reply("a", true), [], "a reply to the earlier read must be ignored");
        assert_eq!(unread(&mut keys), ["a"]);
        assert_eq!(keys.end_watches_of("a"), [3]);
        keys.add(&"a".into(), false, 4);
        assert_eq!(keys.end_all(), [4]);
        assert!(keys.is_empty() && keys.unread.is_empty());
    }

    /// Handling all events takes a few seconds of CPU time. An implementation that scanned all of the watch's
    /// keys for each event would take minutes. Other load on the machine does not count.
    #[test]
    #[cfg(unix)]
    fn watch_of_many_keys_takes_linear_time_in_any_order_of_events() {
        use rustix::time::{ClockId, clock_gettime};

        const KEYS: usize = 30_000;
        let names: Resources = (0..KEYS).map(|number| format!("{number:05}")).collect();
        let orders: [fn(usize) -> usize; 2] = [|step| step, |step| KEYS - 1 - step];
        let cpu_seconds = || clock_gettime(ClockId::ThreadCPUTime).tv_sec;
        let deadline = cpu_seconds() + 30;
        for (order, eager) in orders.into_iter().flat_map(|order| [(order, false), (order, true)]) {
            let mut keys = WatchedKeys::default();
            keys.add(&names, eager, 1);
            // Applies `event` to each key in turn, and returns the step at which the watch ends, if any.
            let mut for_each_key = |event: fn(&mut WatchedKeys<u8>, &str) -> Vec<u8>| {
                keys.take_unread(KEYS);
                (0..KEYS).find(|step| {
                    assert!(cpu_seconds() < deadline, "the time per event grows with the number of keys");
                    !event(&mut keys, &names.as_slice()[order(*step)]).is_empty()
                })
            };
            assert_eq!(for_each_key(|keys, name| keys.record_reply(name, false)), None);
            let mut ended_at = for_each_key(WatchedKeys::invalidate);
            if !eager {
                assert_eq!(ended_at, None);
                ended_at = for_each_key(|keys, name| keys.record_reply(name, true));
            }
            assert_eq!(ended_at, Some(KEYS - 1));
        }
    }

    #[test]
    fn watch_that_repeats_a_name_ends_when_the_key_is_free() {
        let mut keys = WatchedKeys::default();
        keys.add(&["a", "a"].into(), false, 1);
        assert_eq!(unread(&mut keys), ["a"]);
        assert_eq!(keys.record_reply("a", true), [1]);
    }

    /// A model of a server with three keys, and of a client that watches them.
    ///
    /// The server sends one invalidation message when a key changes after a read. The client receives
    /// messages in order. It handles an invalidation immediately but queues a reply, so an invalidation can
    /// overtake an earlier reply.
    #[derive(Default)]
    struct Model {
        keys: WatchedKeys<u32>,
        /// The watches that have been added and have not ended yet.
        active_watches: BTreeSet<u32>,
        next_watch: u32,
        /// For each key, whether it exists on the server.
        held: [bool; 3],
        /// For each key, whether the server will send an invalidation message at its next change.
        tracked: [bool; 3],
        /// The messages in flight to the client, each with its key's index. `Some(is_free)` is the reply to a
        /// read, and `None` is an invalidation.
        wire: VecDeque<(usize, Option<bool>)>,
        /// The replies that the client has received but not handled yet.
        replies: VecDeque<(usize, bool)>,
    }

    impl Model {
        /// Performs one action, which `step` selects:
        ///
        /// * 0 acquires `key` on the server, and 1 releases it.
        /// * 2 adds a watch of `key`, and 3 adds a watch of two keys. Every second watch is eager.
        /// * 4 sends up to two pending reads.
        /// * 5 delivers the next message to the client.
        /// * 6 handles the next queued reply.
        fn step(&mut self, step: u8, key: usize) {
            match step {
                0 | 1 => {
                    self.held[key] = step == 0;
                    if std::mem::take(&mut self.tracked[key]) {
                        self.wire.push_back((key, None));
                    }
                }
                2 | 3 => {
                    let both = Resources::from([NAMES[key], NAMES[(key + 1) % 3]]);
                    let names = if step == 2 { NAMES[key].into() } else { both };
                    self.keys.add(&names, self.next_watch % 2 == 1, self.next_watch);
                    self.active_watches.insert(self.next_watch);
                    self.next_watch += 1;
                }
                4 => {
                    for name in self.keys.take_unread(2) {
                        let key = NAMES.iter().position(|other| **other == *name).unwrap();
                        self.tracked[key] = true;
                        self.wire.push_back((key, Some(!self.held[key])));
                    }
                }
                5 => match self.wire.pop_front() {
                    Some((key, Some(is_free))) => self.replies.push_back((key, is_free)),
                    Some((key, None)) => {
                        let ended = self.keys.invalidate(NAMES[key]);
                        self.end(ended);
                    }
                    None => {}
                },
                _ => {
                    if let Some((key, is_free)) = self.replies.pop_front() {
                        let ended = self.keys.record_reply(NAMES[key], is_free);
                        self.end(ended);
                    }
                }
            }
        }
    }

    impl Model {
        fn end(&mut self, ended: Vec<u32>) {
            for watch in ended {
                assert!(self.active_watches.remove(&watch), "a watch ended twice");
            }
        }
    }

    const NAMES: [&str; 3] = ["a", "b", "c"];

    proptest! {
        /// The test runs random events, then releases all keys and delivers all messages. No watch may be
        /// left waiting, whatever the order of the earlier events.
        #[test]
        fn every_watch_ends_once_its_keys_stay_free(steps in prop::collection::vec((0..7_u8, 0..3_usize), 1..80)) {
            let mut model = Model::default();
            steps.into_iter().for_each(|(step, key)| model.step(step, key));
            (0..3).for_each(|key| model.step(1, key));
            for _ in 0..300 {
                [4, 5, 6].into_iter().for_each(|step| model.step(step, 0));
            }
            prop_assert!(model.active_watches.is_empty() && model.keys.is_empty(), "{:?}", model.keys);
            prop_assert!(model.keys.keys.is_empty() && model.keys.unread.is_empty());
        }
    }
}
