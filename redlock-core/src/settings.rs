//! The settings for requests to all nodes of a lock manager: the runtime, the drift, and the timeouts.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    rules::{
        admission::Admission,
        drift::{Drift, Ttl},
        fence::Fencing,
    },
    runtime::{BoxFuture, Runtime},
    validation_error::InvalidRequest,
};

/// The settings of a lock manager that its nodes share.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) drift: Drift,
    /// The timeout of each node in each round; `None` is a share of the TTL.
    pub(crate) node_timeout: Option<Duration>,
    pub(crate) admission: Admission,
    pub(crate) fencing: Fencing,
    /// What comes before each name.
    pub(crate) key_prefix: Option<Arc<str>>,
    /// Requests and releases that run in the background share it, so that their number is known.
    pub(crate) background: Arc<()>,
}

impl Settings {
    /// The defaults.
    pub(crate) fn new(runtime: Arc<dyn Runtime>, drift: Drift) -> Self {
        let (admission, fencing) = (Admission::default(), Fencing::default());
        let (node_timeout, key_prefix, background) = (None, None, Arc::default());
        Self { runtime, drift, node_timeout, admission, fencing, key_prefix, background }
    }

    pub(crate) fn now(&self) -> Instant {
        self.runtime.now()
    }

    /// Completes at `until`. While a machine is suspended, its timers may stand still, and the clock does not: so
    /// the clock is read again after each tenth of a long way.
    pub(crate) fn sleep_until(&self, until: Instant) -> BoxFuture<()> {
        let left = until.saturating_duration_since(self.now());
        if left <= SHORT_WAY {
            return self.runtime.alarm(left);
        }
        let runtime = self.runtime.clone();
        Box::pin(async move {
            while let Some(rest) = until.checked_duration_since(runtime.now()).filter(|rest| !rest.is_zero())
            {
                runtime.alarm(rest.min(left / 10)).await;
            }
        })
    }

    /// The guard of a node counts on no lock living longer than the longest TTL.
    pub(crate) fn ttl(&self, ttl: Duration) -> Result<Ttl, InvalidRequest> {
        match self.admission.max_ttl {
            Some(max) if ttl > max => Err(InvalidRequest::TtlTooLong { ttl, max }),
            _ => Ttl::new(ttl, self.drift),
        }
    }

    /// After which time no request is under way any more: one that locks may also connect, and its release
    /// follows.
    pub(crate) fn longest_wait(&self) -> Duration {
        self.node_timeout.unwrap_or(MAX_TIMEOUT).saturating_mul(5)
    }

    /// How long each node may take to reply: never longer than a lock with this TTL would be valid.
    pub(crate) fn timeout(&self, ttl: Ttl) -> Duration {
        let share = || (ttl.get() / TIMEOUT_SHARE).clamp(MIN_TIMEOUT, MAX_TIMEOUT);
        self.node_timeout.unwrap_or_else(share).min(self.drift.validity(ttl))
    }

    /// Whether a node that has not replied within `timeout` had enough time. A timeout that was shortened, by
    /// a short TTL or a bounded wait, shows nothing about the node.
    pub(crate) fn is_full(&self, timeout: Duration) -> bool {
        timeout >= self.node_timeout.unwrap_or(MIN_TIMEOUT).min(MIN_TIMEOUT)
    }
}

const SHORT_WAY: Duration = Duration::from_secs(1);
/// The default node timeout is a twentieth of the TTL ...
const TIMEOUT_SHARE: u32 = 20;
/// ... but not less than this ...
pub(crate) const MIN_TIMEOUT: Duration = Duration::from_millis(50);
/// ... and not more than this: even for a long TTL, no call should wait for a dead node for long.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::tests::IdleRuntime;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn settings(node_timeout: Option<Duration>) -> Settings {
        let (runtime, drift) = (Arc::new(IdleRuntime::default()), Drift::new(0.01).unwrap());
        Settings { node_timeout, ..Settings::new(runtime, drift) }
    }

    #[test]
    fn a_ttl_is_at_most_the_longest_of_the_manager() {
        let admission = Admission { max_ttl: Some(ms(30_000)), ..Admission::default() };
        let settings = Settings { admission, ..settings(None) };
        assert!(settings.ttl(ms(30_000)).is_ok());
        let (ttl, max) = (ms(30_000) + Duration::from_nanos(1), ms(30_000));
        assert_eq!(settings.ttl(ttl), Err(InvalidRequest::TtlTooLong { ttl, max }));
        assert!(matches!(settings.ttl(ms(2)), Err(InvalidRequest::TtlTooShort { .. })));
    }

    #[test]
    fn a_node_has_a_share_of_the_ttl_and_never_more_than_the_validity() {
        for (ttl, default, own) in
            [(10, 7, 7), (500, 50, 300), (2_000, 100, 300), (10_000, 500, 300), (60_000, 2_000, 300)]
        {
            let ttl = Ttl::new(ms(ttl), Drift::new(0.01).unwrap()).unwrap();
            let timeout = |node_timeout| settings(node_timeout).timeout(ttl).as_millis();
            assert_eq!((timeout(None), timeout(Some(ms(300)))), (default, own), "{ttl:?}");
        }
    }

    #[test]
    fn a_timeout_that_was_cut_short_says_nothing_about_the_node() {
        let full = |node_timeout: Option<u64>, timeout| settings(node_timeout.map(ms)).is_full(ms(timeout));
        assert!(full(None, 50) && full(Some(10), 10) && full(Some(500), 50));
        assert!(!full(None, 49) && !full(Some(10), 9) && !full(Some(500), 49));
    }
}
