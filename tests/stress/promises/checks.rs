//! Judges the history of a run. The promises and their exceptions are worded as in `docs/safety.md`.

use std::{fmt, time::Duration};

use redlock_core::Error;

use super::{
    Condition,
    history::{Call, History, overlap},
    workload::{Kind, Limit, Workload},
};

/// A promise to users that holds while a majority of the servers is healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promise {
    /// A call does not return `NoQuorum` if other clients held the lock for most of the call.
    NoFalseAlarm,
    /// A call returns `Contended` only if the lock, or each permit, was held at some time during the call,
    /// give or take three round trips.
    NoFalseHolder,
    /// Every call returns within the bound that `docs/options.md` states for it.
    CallsEndInTime,
    /// With a minority hung or down, at least 70% as much work gets done as on healthy servers.
    MinorityCostsLittle,
}

impl Promise {
    /// All promises.
    pub const ALL: [Self; 4] =
        [Self::NoFalseAlarm, Self::NoFalseHolder, Self::CallsEndInTime, Self::MinorityCostsLittle];
}

/// A broken promise.
#[derive(Clone, Debug)]
pub struct Breach {
    /// The promise that was broken.
    pub promise: Promise,
    condition: Condition,
    details: String,
}

impl fmt::Display for Breach {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is broken under {:?}: {}", self.promise, self.condition, self.details)
    }
}

/// Returns the first breach of each promise. `healthy_jobs` is the work with which to compare.
pub(super) fn breaches(workload: &Workload, history: &History, healthy_jobs: usize) -> Vec<Breach> {
    let run = Run { workload, history };
    let breach = |promise| {
        let details = match promise {
            Promise::NoFalseAlarm => run.describe_calls(|call| run.is_false_alarm(call)),
            Promise::NoFalseHolder => run.describe_calls(|call| run.is_false_holder(call)),
            Promise::CallsEndInTime => run.describe_calls(|call| run.is_late(call)),
            Promise::MinorityCostsLittle => run.lost_work(healthy_jobs),
        };
        details.map(|details| Breach { promise, condition: history.condition, details })
    };
    Promise::ALL.into_iter().filter_map(breach).collect()
}

/// Returns whether `jobs` is less than 70% of the work that got done on healthy servers.
pub(super) fn is_too_little(jobs: usize, healthy_jobs: usize) -> bool {
    10 * jobs < 7 * healthy_jobs
}

struct Run<'a> {
    workload: &'a Workload,
    history: &'a History,
}

impl Run<'_> {
    fn is_false_alarm(&self, call: &Call) -> bool {
        matches!(call.error, Some(Error::NoQuorum(_)))
            && self.history.time_blocked(&call.wanted, &call.time) > (call.time.end - call.time.start) / 2
            && !self.is_exempt(call)
    }

    fn is_false_holder(&self, call: &Call) -> bool {
        let slack = 3 * self.workload.round_trip();
        // Exception: a semaphore or `lock_any` uses up `max_attempts` before it has tried every free permit.
        let is_out_of_attempts = call.wanted.any && self.workload.limit == Limit::MaxAttempts(call.attempts);
        matches!(call.error, Some(Error::Contended(_)))
            && !self
                .history
                .was_held(&call.wanted, &(call.time.start.saturating_sub(slack)..call.time.end + slack))
            && !is_out_of_attempts
            && !self.is_exempt(call)
    }

    /// Returns whether a call overlaps one of the exceptions to the promises about errors.
    fn is_exempt(&self, call: &Call) -> bool {
        // Exception: the first two node timeouts after a server hangs.
        let is_unnoticed = self.history.condition == Condition::MinorityHung
            && overlap(&call.time, &self.workload.unnoticed());
        // Exception: a holder's keys are on fewer than a majority of the servers, because servers that had
        // the keys have failed or lost them.
        is_unnoticed || self.history.hidden_holds.iter().any(|hidden| overlap(&call.time, hidden))
    }

    fn is_late(&self, call: &Call) -> bool {
        self.bound(call).is_some_and(|bound| call.time.end - call.time.start > bound)
    }

    /// Returns the longest time that a call may take, or `None` if the call has no limit.
    fn bound(&self, call: &Call) -> Option<Duration> {
        let Workload { kind, limit, .. } = self.workload;
        let (retries, most_split_votes) = match *limit {
            Limit::AcquireTimeout(timeout) => return Some(timeout + FIRST_ATTEMPT_TIME),
            Limit::RetryForever => return None,
            Limit::TryLock => (0, MAX_SPLIT_VOTES),
            Limit::Default => (3, MAX_SPLIT_VOTES),
            Limit::MaxAttempts(attempts) => (attempts - 1, attempts - 1),
        };
        let (node_timeout, round_trip) = (self.workload.node_timeout(), self.workload.round_trip());
        let requests = if call.wanted.any || *kind == Kind::Fenced { 2 } else { 1 };
        let without_split_votes = (retries + 2) * requests * node_timeout + retries * LONGEST_RETRY_DELAY;
        let split_votes = most_split_votes.min(call.attempts.saturating_sub(1));
        Some(without_split_votes + split_votes * (node_timeout / 2 + 70 * round_trip))
    }

    fn lost_work(&self, healthy_jobs: usize) -> Option<String> {
        // Exception: the first two node timeouts after a server hangs. Jobs are counted only after that time.
        let jobs = self.history.jobs_done(self.workload.measured());
        let has_minority =
            matches!(self.history.condition, Condition::MinorityHung | Condition::MinorityDown);
        (has_minority && is_too_little(jobs, healthy_jobs))
            .then(|| format!("{jobs} jobs instead of {healthy_jobs}"))
    }

    /// Describes the calls for which `is_wrong` returns `true`, or returns `None` if there are none.
    fn describe_calls(&self, is_wrong: impl Fn(&Call) -> bool) -> Option<String> {
        let mut wrong = self.history.calls.iter().filter(|call| is_wrong(call));
        let Call { time, error, .. } = wrong.next()?;
        let (count, all) = (1 + wrong.count(), self.history.calls.len());
        let result = error.as_ref().map_or_else(|| "a lock".to_owned(), ToString::to_string);
        Some(format!("{count} of {all} calls; the first ran for {time:.4?} and returned: {result}"))
    }
}

/// The time that a first attempt gets even if the call has spent its `acquire_timeout` on waiting.
const FIRST_ATTEMPT_TIME: Duration = Duration::from_millis(50);
/// The default retry delay plus its jitter.
const LONGEST_RETRY_DELAY: Duration = Duration::from_millis(300);
/// The most retries that a call makes after split votes.
const MAX_SPLIT_VOTES: u32 = 20;
