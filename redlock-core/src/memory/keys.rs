//! A map whose entries expire, in which the in-memory server stores its keys, fencing counters, notes and
//! hold-backs. The entries are indexed both by name and by expiry time, so that removing the expired entries
//! does not require a scan of the whole map.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

/// A map from names to values, each of which has an expiry time.
///
/// Storing, extending or removing a key takes logarithmic time. The time type `T` is generic so that a test
/// can count comparisons.
#[derive(Debug)]
pub(super) struct Keys<V = String, T = Instant> {
    by_name: BTreeMap<Arc<str>, Key<V, T>>,
    /// The expiry time and name of every key in `by_name`, with the earliest expiry first.
    by_expiry: BTreeSet<(T, Arc<str>)>,
}

/// A key's value and expiry time. The fields are private so that every change goes through [`Keys`], which
/// keeps its expiry index up to date.
#[derive(Debug)]
pub(super) struct Key<V = String, T = Instant> {
    value: V,
    expires: T,
}

impl<V: Clone, T: Copy + Ord> Keys<V, T> {
    /// Stores `value` under `name` until `expires`, replacing any earlier value and expiry time.
    pub(super) fn put(&mut self, name: &str, value: V, expires: T) {
        self.remove(name);
        let name: Arc<str> = name.into();
        self.by_expiry.insert((expires, name.clone()));
        self.by_name.insert(name, Key { value, expires });
    }

    /// Postpones a key's expiry to `expires`. Does nothing if the key is missing or already expires later.
    pub(super) fn extend_to(&mut self, name: &str, expires: T) {
        let Some((name, key)) = self.by_name.get_key_value(name) else { return };
        if key.expires < expires {
            let (name, key) = (name.clone(), key.value.clone());
            self.put(&name, key, expires);
        }
    }

    pub(super) fn remove(&mut self, name: &str) {
        if let Some((name, key)) = self.by_name.remove_entry(name) {
            self.by_expiry.remove(&(key.expires, name));
        }
    }

    pub(super) fn clear(&mut self) {
        self.by_name.clear();
        self.by_expiry.clear();
    }

    /// Removes the keys that have expired.
    pub(super) fn expire(&mut self, now: T) {
        while self.by_expiry.first().is_some_and(|(expires, _)| *expires <= now) {
            if let Some((_, name)) = self.by_expiry.pop_first() {
                self.by_name.remove(&name);
            }
        }
    }

    /// Returns the key called `name`, or `None` if it is missing or has expired by `now`.
    pub(super) fn get(&self, name: &str, now: T) -> Option<&Key<V, T>> {
        self.by_name.get(name).filter(|key| key.expires > now)
    }

    /// Returns the number of keys, including expired keys that have not been removed yet.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.by_name.len()
    }
}

impl<V, T: Copy> Key<V, T> {
    pub(super) fn value(&self) -> &V {
        &self.value
    }

    pub(super) fn expires(&self) -> T {
        self.expires
    }
}

impl<V, T> Default for Keys<V, T> {
    fn default() -> Self {
        Self { by_name: BTreeMap::new(), by_expiry: BTreeSet::new() }
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, cmp::Ordering};

    use proptest::prelude::*;

    use super::*;

    thread_local! {
        static COMPARISONS: Cell<u64> = const { Cell::new(0) };
    }

    /// A timestamp that increments `COMPARISONS` on every comparison, to measure the cost of an operation.
    #[derive(Clone, Copy, Debug)]
    struct Time(u64);

    impl Ord for Time {
        fn cmp(&self, other: &Self) -> Ordering {
            COMPARISONS.set(COMPARISONS.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for Time {
        fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    impl PartialEq for Time {
        fn eq(&self, other: &Self) -> bool {
            self.cmp(other).is_eq()
        }
    }

    impl Eq for Time {}

    /// Fills a map with `key_count` keys, and returns how many timestamp comparisons it then takes to insert,
    /// extend and remove one key each, with a call to `expire` before each operation.
    fn count_comparisons(key_count: u64) -> u64 {
        let mut keys = Keys::default();
        for name in 0..key_count {
            keys.put(&name.to_string(), String::new(), Time(1_000 + name));
        }
        COMPARISONS.set(0);
        for now in 0..3 {
            keys.expire(Time(now));
            match now {
                0 => keys.put("new", String::new(), Time(1_500)),
                1 => keys.extend_to("500", Time(key_count * 2)),
                _ => keys.remove("700"),
            }
        }
        assert_eq!(keys.len() as u64, key_count);
        COMPARISONS.get()
    }

    #[test]
    fn key_operations_do_not_scan_all_keys() {
        let (few, many) = (count_comparisons(1_000), count_comparisons(100_000));
        assert!(many < few * 3, "{few} comparisons with 1,000 keys, but {many} with 100,000");
        assert!(many < 300, "{many}");
    }

    proptest! {
        /// Applies random operations to both `Keys` and a plain map without an expiry index, and checks that
        /// the two agree after every step.
        #[test]
        fn key_store_behaves_like_a_btree_map_under_random_operations(
            steps in prop::collection::vec((0..5_u8, 0..4_u8, 1..20_u64, 0..3_u64), 1..60),
        ) {
            let (mut keys, mut model, mut now) = (Keys::default(), BTreeMap::new(), 0);
            for (step, name, ttl, elapsed) in steps {
                now += elapsed;
                let name = name.to_string();
                let expires = now + ttl;
                match step {
                    0 | 1 => {
                        keys.put(&name, ttl.to_string(), expires);
                        model.insert(name.clone(), (ttl.to_string(), expires));
                    }
                    2 => {
                        keys.extend_to(&name, expires);
                        if let Some((_, until)) = model.get_mut(&name) {
                            *until = expires.max(*until);
                        }
                    }
                    3 => {
                        keys.remove(&name);
                        model.remove(&name);
                    }
                    _ => {
                        keys.expire(now);
                        model.retain(|_, (_, until)| *until > now);
                        prop_assert_eq!(keys.len(), model.len());
                    }
                }
                prop_assert_eq!(keys.by_expiry.len(), keys.len());
                let live = keys.get(&name, now).map(|key| (key.value().to_owned(), key.expires()));
                prop_assert_eq!(live, model.get(&name).filter(|(_, until)| *until > now).cloned());
            }
        }
    }
}
