//! Decides how many extensions may be in flight, and estimates how long the next extension will take.
//!
//! A slow reply has two possible causes, which need opposite responses. If the quorum is far away, more
//! extensions must be in flight to keep up. If the extensions are queueing, fewer must be, or they will time
//! out. To tell the causes apart, this module measures the distance only with extensions that start while few
//! others are in flight, and treats any further delay as queueing.

use std::time::Duration;

/// The result of one extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// A quorum confirmed the extension. The field is how long that took.
    Extended(Duration),
    /// The extension failed, but wrote the keys to a node that never had them, so the next try may succeed.
    Repaired,
    /// Enough nodes replied, but too few of them confirmed the extension.
    Denied,
    /// Too few nodes voted. The field is how long the extension waited.
    Unanswered(Duration),
}

/// What the background task has learned from its extensions so far.
#[derive(Debug)]
pub(super) struct Pace {
    /// The number of extensions that may be in flight.
    limit: usize,
    /// The average duration of recent extensions.
    round_trip: Duration,
    /// The average duration of recent extensions that started while few others were in flight.
    unloaded_round_trip: Duration,
    /// The longest wait of an unanswered extension that started while few others were in flight. It is reset
    /// to zero when an extension succeeds in less time.
    insufficient_timeout: Duration,
}

impl Pace {
    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    /// Returns how much validity a lock needs for its extension to finish in time, with a margin for slower
    /// replies.
    pub(super) fn time_needed(&self) -> Duration {
        self.round_trip * 5 / 4
    }

    /// Returns the longest timeout that has proved too short, or zero if none is known.
    pub(super) fn insufficient_timeout(&self) -> Duration {
        self.insufficient_timeout
    }

    /// Records an extension with this node `timeout` that started while `others` were in flight.
    /// `shortest_timeout` is the shortest node timeout of all locks, whose extensions share the same queues.
    ///
    /// The limit falls if the extension went unanswered or queued for too long, and otherwise rises by one.
    pub(super) fn record(
        &mut self,
        outcome: Outcome,
        others: usize,
        timeout: Duration,
        shortest_timeout: Duration,
    ) {
        let is_unloaded = others < MIN_CONCURRENCY;
        // Stop at half of `others`, because every extension in one long queue reports the same delay.
        let lowered = if self.limit > others / 2 { self.limit - 1 } else { self.limit };
        let limit = match outcome {
            Outcome::Extended(took) => {
                // If this process was paused during the extension, the measured time includes the pause.
                let took = took.min(timeout);
                self.round_trip = moving_average(self.round_trip, took);
                if is_unloaded {
                    self.unloaded_round_trip = moving_average(self.unloaded_round_trip, took);
                }
                if took < self.insufficient_timeout {
                    self.insufficient_timeout = Duration::ZERO;
                }
                let spare_time = timeout.saturating_sub(self.unloaded_round_trip).min(shortest_timeout);
                if took > self.unloaded_round_trip + spare_time / 4 {
                    // The limit may have grown far beyond what was in flight, so cut it to twice that number.
                    lowered.min(2 * others)
                } else {
                    self.limit + 1
                }
            }
            // A majority replied in time, even if the extension then waited for a hung node.
            Outcome::Repaired | Outcome::Denied => self.limit + 1,
            Outcome::Unanswered(waited) => {
                if is_unloaded {
                    self.insufficient_timeout = self.insufficient_timeout.max(waited.min(timeout));
                }
                lowered
            }
        };
        self.limit = limit.clamp(MIN_CONCURRENCY, MAX_CONCURRENCY);
    }
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            limit: MIN_CONCURRENCY,
            round_trip: Duration::ZERO,
            unloaded_round_trip: Duration::ZERO,
            insufficient_timeout: Duration::ZERO,
        }
    }
}

/// Adds a sample to an average. After [`MIN_CONCURRENCY`] samples, the old average has only 1% of the weight.
fn moving_average(average: Duration, sample: Duration) -> Duration {
    (3 * average + sample) / 4
}

/// The upper bound of the limit on extensions in flight. It determines the capacity for a distant quorum,
/// which `docs/performance.md` states.
const MAX_CONCURRENCY: usize = 512;
/// The initial value and the lower bound of the limit on extensions in flight. The limit falls back to this
/// value while the nodes are unresponsive.
pub(super) const MIN_CONCURRENCY: usize = 16;
