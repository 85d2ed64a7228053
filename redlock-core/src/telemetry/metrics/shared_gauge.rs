//! Gauges that are shared by all lock managers in a process that have the same labels.
//!
//! A recorder can add up values from several managers, but it cannot take their minimum. Two gauges need the
//! minimum: the acquisition time of the oldest held lock, and a node's health, which is 0 if the node fails
//! for any manager. This module therefore collects the individual values, and publishes the combined result.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use metrics::Key;

use super::{
    super::ignore_panics,
    recorder::{RecorderId, set_gauge},
};

/// A process-wide gauge whose value is computed from the contributions of one or more lock managers.
#[derive(Debug)]
pub(super) struct SharedGauge {
    kind: GaugeKind,
    /// The `(value, id)` pair of each contribution, smallest value first. The ID keeps equal values distinct.
    contributions: Mutex<BTreeSet<(u64, u64)>>,
}

/// The meaning of a gauge's contributions, and the metric keys under which they are published.
#[derive(Debug)]
pub(super) enum GaugeKind {
    /// Each contribution is the Unix time, in microseconds, at which a held lock was acquired. `oldest` gets
    /// the earliest time in seconds, or 0 if no lock is held, and `count` gets the number of locks.
    Held { oldest: Key, count: Key },
    /// Each contribution is 1 if a manager finds the node healthy, and 0 otherwise. The gauge gets the
    /// minimum, or 1 if there are no contributions.
    Healthy(Key),
}

impl SharedGauge {
    /// Returns the gauge that has the same metric key and belongs to the current recorder, creating it if
    /// necessary.
    ///
    /// Gauges are kept separate per recorder, because tests install thread-local recorders and must not see
    /// each other's values.
    pub(super) fn get_or_create(kind: GaugeKind) -> Arc<Self> {
        let recorder = RecorderId::current();
        let mut registry = REGISTRY.lock().unwrap_or_else(PoisonError::into_inner);
        registry.retain(|(_, gauge)| gauge.strong_count() > 0);
        let same = |(gauge_recorder, gauge): &(RecorderId, Weak<Self>)| {
            gauge.upgrade().filter(|gauge| *gauge_recorder == recorder && gauge.kind.key() == kind.key())
        };
        registry.iter().find_map(same).unwrap_or_else(|| {
            let gauge = Arc::new(Self { kind, contributions: Mutex::default() });
            registry.push((recorder, Arc::downgrade(&gauge)));
            gauge
        })
    }

    /// Publishes the gauge's current value, even if it has not changed.
    pub(super) fn publish(&self) {
        self.update(|_| true, |summary| self.kind.publish(summary));
    }

    /// Applies `update` to the contributions, and publishes their summary if `update` returns `true`.
    ///
    /// Publishing calls the application's recorder, so it happens without the mutex. Another thread can
    /// therefore publish a newer summary, which this thread then overwrites with a stale one. To correct
    /// that, this method reads the summary again after publishing, and repeats until it no longer changes.
    fn update(&self, update: impl FnOnce(&mut BTreeSet<(u64, u64)>) -> bool, publish: impl Fn(Summary)) {
        let mut contributions = self.contributions();
        if !update(&mut contributions) {
            return;
        }
        let mut published = Summary::of(&contributions);
        drop(contributions);
        loop {
            publish(published);
            let current = Summary::of(&self.contributions());
            if published == current {
                return;
            }
            published = current;
        }
    }

    fn contributions(&self) -> MutexGuard<'_, BTreeSet<(u64, u64)>> {
        self.contributions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The minimum and the number of a gauge's contributions, from which the published values are derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Summary {
    min: Option<u64>,
    count: usize,
}

impl Summary {
    fn of(contributions: &BTreeSet<(u64, u64)>) -> Self {
        Self { min: contributions.first().map(|(value, _)| *value), count: contributions.len() }
    }
}

impl GaugeKind {
    /// Returns the metric key that identifies the gauge in the registry.
    fn key(&self) -> &Key {
        match self {
            Self::Held { oldest: key, .. } | Self::Healthy(key) => key,
        }
    }

    fn publish(&self, summary: Summary) {
        match self {
            Self::Held { oldest, count } => {
                set_gauge(oldest, summary.min.map_or(0.0, |micros| micros as f64 / 1e6));
                set_gauge(count, summary.count as f64);
            }
            Self::Healthy(key) => set_gauge(key, summary.min.map_or(1.0, |min| min as f64)),
        }
    }
}

/// One value in a shared gauge, such as one held lock. Dropping the contribution removes its value from the
/// gauge.
#[derive(Debug)]
pub(super) struct Contribution {
    gauge: Arc<SharedGauge>,
    id: u64,
    value: AtomicU64,
}

impl Contribution {
    /// Creates a contribution that has no effect on the gauge until `set` is called.
    pub(super) fn new(gauge: Arc<SharedGauge>) -> Self {
        Self { gauge, id: NEXT_ID.fetch_add(1, Ordering::Relaxed), value: AtomicU64::new(0) }
    }

    /// Creates a contribution and adds `value` to the gauge immediately.
    pub(super) fn with_value(gauge: Arc<SharedGauge>, value: u64) -> Self {
        let contribution = Self::new(gauge);
        contribution.set(|| value);
        contribution
    }

    /// Sets this contribution's value, and publishes the gauge if the value is new or has changed.
    ///
    /// The closure `value` runs under the gauge's mutex, so concurrent calls store their values in the order
    /// in which they read them.
    pub(super) fn set(&self, value: impl FnOnce() -> u64) {
        self.update(|contributions| {
            let value = value();
            let before = self.value.swap(value, Ordering::Relaxed);
            let removed = contributions.remove(&(before, self.id));
            contributions.insert((value, self.id));
            !removed || before != value
        });
    }

    /// Removes this contribution from the gauge. Does nothing if it has already been removed.
    pub(super) fn remove(&self) {
        self.update(|contributions| contributions.remove(&(self.value.load(Ordering::Relaxed), self.id)));
    }

    fn update(&self, update: impl FnOnce(&mut BTreeSet<(u64, u64)>) -> bool) {
        self.gauge.update(update, |summary| self.gauge.kind.publish(summary));
    }
}

impl Drop for Contribution {
    fn drop(&mut self) {
        ignore_panics(|| self.remove());
    }
}

/// All shared gauges in the process, each with the recorders that it belongs to.
static REGISTRY: Mutex<Vec<(RecorderId, Weak<SharedGauge>)>> = Mutex::new(Vec::new());
/// The ID to give the next `Contribution`.
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::{super::recorder::new_key, *};

    fn gauge(name: &'static str) -> Arc<SharedGauge> {
        SharedGauge::get_or_create(GaugeKind::Healthy(new_key(name, &[])))
    }

    fn summary(gauge: &SharedGauge) -> (Option<u64>, usize) {
        let Summary { min, count } = Summary::of(&gauge.contributions());
        (min, count)
    }

    #[test]
    fn gauge_with_the_same_key_is_shared_and_tracks_the_minimum() {
        let contributions = [5, 3, 4].map(|value| Contribution::with_value(gauge("shared"), value));
        let [five, three, four] = &contributions;
        assert_eq!(summary(&five.gauge), (Some(3), 3));
        three.set(|| 9);
        assert_eq!(summary(&five.gauge), (Some(4), 3));
        four.remove();
        four.remove();
        assert_eq!(
            summary(&five.gauge),
            (Some(5), 2),
            "removing a contribution twice must remove only one value"
        );
        let _other = Contribution::with_value(gauge("other"), 1);
        assert_eq!(summary(&five.gauge), (Some(5), 2), "a different key must not affect this gauge");
        drop(contributions);
        assert_eq!(summary(&gauge("shared")), (None, 0));
    }

    #[test]
    fn racing_gauge_updates_end_with_the_newest_value_published() {
        let (gauge, last) = (gauge("raced"), Cell::new(0));
        let raced = Cell::new(false);
        gauge.update(
            |contributions| contributions.insert((1, 1)),
            |summary| {
                if !raced.replace(true) {
                    // Simulate another thread that publishes a newer summary after this thread has read its
                    // own summary, but before this thread has published it.
                    gauge.update(|contributions| contributions.insert((2, 2)), |newer| last.set(newer.count));
                    assert_eq!(last.get(), 2);
                }
                last.set(summary.count);
            },
        );
        assert_eq!(last.get(), 2);
    }
}
