//! Decides how often a call retries and how long it waits between attempts. [`RetryOptions`] holds what the
//! user has set on the builder or on a call, and resolves it into a [`RetryPolicy`]. Each call creates its
//! own [`Delays`] from the policy, which produces one delay at a time, adds jitter, and counts the retries
//! that remain.

use std::{fmt, sync::Arc, time::Duration};

/// The retry options that the user has set on the builder or on one call. `None` means not set.
#[derive(Clone, Debug, Default)]
pub(crate) struct RetryOptions {
    /// The retry count, which is `Some(None)` after `retry_forever`.
    pub(crate) count: Option<Option<u32>>,
    pub(crate) max_attempts: Option<u32>,
    pub(crate) acquire_timeout: Option<Duration>,
    pub(crate) delay: Option<Duration>,
    pub(crate) jitter: Option<Duration>,
    /// The custom delays. They apply only if no `delay` or `jitter` was set after them.
    custom: Option<Delay>,
}

impl RetryOptions {
    /// Sets custom delays, which replace any delay and jitter that were set earlier.
    pub(crate) fn set_custom_delays(&mut self, delays: impl Fn() -> BoxedDelays + Send + Sync + 'static) {
        (self.custom, self.delay, self.jitter) = (Some(Delay::Custom(Arc::new(delays))), None, None);
    }

    /// Returns the policy that results from these options. The builder's options inherit from the default
    /// policy, and a call's options inherit from the lock manager's policy.
    pub(crate) fn resolve(&self, inherited: &RetryPolicy) -> RetryPolicy {
        // A timeout or a limit on attempts replaces an inherited retry count, but not a count set beside it.
        let count = match (self.count, self.acquire_timeout, self.max_attempts) {
            (Some(count), _, _) => count,
            (None, Some(_), _) => None,
            (None, None, Some(attempts)) => Some(attempts.saturating_sub(1)),
            (None, None, None) => inherited.count,
        };
        let base = self.custom.as_ref().unwrap_or(&inherited.delay);
        let delay = if self.delay.is_some() || self.jitter.is_some() {
            let (delay, jitter) = base.fixed();
            Delay::Fixed { delay: self.delay.unwrap_or(delay), jitter: self.jitter.unwrap_or(jitter) }
        } else {
            base.clone()
        };
        // A call that sets a timeout or retries forever may outlast the custom delays that it has inherited.
        let waits_longer = self.acquire_timeout.is_some() || self.count == Some(None);
        RetryPolicy {
            count,
            max_attempts: self.max_attempts.or(inherited.max_attempts),
            delay,
            repeats_last: waits_longer && self.custom.is_none(),
            acquire_timeout: self.acquire_timeout.or(inherited.acquire_timeout),
        }
    }
}

/// The resolved options for retrying failed attempts. The default is 3 retries, each after a random delay of
/// 100 to 300 ms.
#[derive(Clone, Debug)]
pub(crate) struct RetryPolicy {
    /// The number of retry delays that a call may wait through. `None` means no limit.
    pub(crate) count: Option<u32>,
    /// The maximum number of attempts. Unlike `count`, this limit includes attempts that start before a delay
    /// ends, for example after a release notification. `None` means no limit.
    pub(crate) max_attempts: Option<u32>,
    pub(crate) delay: Delay,
    /// Whether a call keeps repeating the last custom delay after the user's iterator has ended.
    pub(crate) repeats_last: bool,
    /// The total time for which a call may keep trying. `None` means no limit.
    pub(crate) acquire_timeout: Option<Duration>,
}

impl RetryPolicy {
    /// Returns whether the policy allows no retry delays, so that a call does not wait for a lock that is
    /// held.
    pub(crate) fn is_single(&self) -> bool {
        self.count == Some(0)
    }

    /// Returns whether a call that has already made `made` attempts may make another.
    pub(crate) fn allows_attempt_after(&self, made: u32) -> bool {
        self.max_attempts.is_none_or(|max| made < max)
    }
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            count: Some(3),
            max_attempts: None,
            delay: Delay::Default,
            repeats_last: false,
            acquire_timeout: None,
        }
    }
}

/// How a call chooses the delay before each retry.
#[derive(Clone)]
pub(crate) enum Delay {
    /// A random delay within [`DEFAULT_JITTER`] of [`DEFAULT_DELAY`]. If the call has no retry count, the
    /// delay can grow exponentially (see [`Delays::grow`]).
    Default,
    /// A delay chosen uniformly from `delay - jitter ..= delay + jitter`, but never less than [`MIN_DELAY`].
    Fixed { delay: Duration, jitter: Duration },
    /// The user's function, which creates a new iterator of delays for each call.
    Custom(Arc<dyn Fn() -> BoxedDelays + Send + Sync>),
}

type BoxedDelays = Box<dyn Iterator<Item = Duration> + Send>;

impl Delay {
    /// Returns the delay and the jitter that the user has set, or the defaults if this is not a `Fixed`
    /// delay.
    fn fixed(&self) -> (Duration, Duration) {
        if let Self::Fixed { delay, jitter } = *self {
            (delay, jitter)
        } else {
            (DEFAULT_DELAY, DEFAULT_JITTER)
        }
    }
}

impl fmt::Debug for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (delay, jitter) = self.fixed();
        if let Self::Custom(_) = self { f.write_str("Custom") } else { write!(f, "{delay:?} +- {jitter:?}") }
    }
}

/// The sequence of retry delays for one call.
pub(crate) struct Delays<'a> {
    policy: &'a RetryPolicy,
    /// The number of delays that the call may still use. `None` means no limit.
    left: Option<u32>,
    custom: Option<BoxedDelays>,
    /// The next delay, before jitter and growth are applied. `None` means that the custom delays have run
    /// out.
    next: Option<Duration>,
    /// The multiplier by which the delays have grown. It is 1 until `grow` increases it.
    factor: u32,
}

impl<'a> Delays<'a> {
    pub(crate) fn new(policy: &'a RetryPolicy) -> Self {
        let mut custom = if let Delay::Custom(source) = &policy.delay { Some(source()) } else { None };
        let next = custom.as_mut().map_or(Some(policy.delay.fixed().0), Iterator::next);
        Self { policy, left: policy.count, custom, next, factor: 1 }
    }

    /// Returns whether the call has used all of its delays.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.left == Some(0) || self.next.is_none()
    }

    /// Returns whether the delays can never run out. This is `false` for custom delays, because the user's
    /// iterator may end.
    pub(crate) fn is_endless(&self) -> bool {
        self.left.is_none() && self.custom.is_none()
    }

    /// Doubles all later delays if `should_grow` is set, up to [`MAX_FACTOR`] times their initial length.
    /// Otherwise resets them to that length. Delays never grow if the user has chosen them or the call has a
    /// retry count.
    ///
    /// Returns whether the delays had already grown before this call.
    pub(crate) fn grow(&mut self, should_grow: bool) -> bool {
        let grows = should_grow && self.left.is_none() && matches!(self.policy.delay, Delay::Default);
        let had_grown = self.factor > 1;
        self.factor = if grows { MAX_FACTOR.min(2 * self.factor) } else { 1 };
        had_grown
    }

    /// Uses up one retry and returns the delay before it, or returns `None` if no retry is left.
    /// `random_delay` supplies the jitter, and returns a random duration up to its argument.
    pub(crate) fn next(&mut self, random_delay: impl FnOnce(Duration) -> Duration) -> Option<Duration> {
        let mut delay = self.next.filter(|_| !self.is_exhausted())?;
        self.left = self.left.map(|left| left - 1);
        if let Some(custom) = &mut self.custom {
            self.next = custom.next().or(self.policy.repeats_last.then_some(delay));
        } else {
            let jitter = self.policy.delay.fixed().1.min(MAX_JITTER);
            delay = delay.saturating_add(random_delay(2 * jitter)).saturating_sub(jitter);
        }
        Some(delay.max(MIN_DELAY).saturating_mul(self.factor))
    }
}

pub(crate) const DEFAULT_DELAY: Duration = Duration::from_millis(200);
pub(crate) const DEFAULT_JITTER: Duration = Duration::from_millis(100);
/// The limit on exponential growth. It caps the default delay at an average of 3.2 s.
const MAX_FACTOR: u32 = 16;
/// The largest jitter, chosen so that the random range of twice the jitter fits into `u64` nanoseconds. At
/// 292 years, this limit does not affect any real wait.
const MAX_JITTER: Duration = Duration::from_nanos(u64::MAX / 2);
/// The shortest retry delay. Without it, a delay of zero would cause a busy loop, because an attempt on
/// in-memory nodes can complete instantly.
pub(crate) const MIN_DELAY: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_retry_policy_yields_the_expected_shortest_and_longest_delays() {
        let ms = Duration::from_millis;
        let fixed = |delay, jitter| Delay::Fixed { delay, jitter };
        let custom = Delay::Custom(Arc::new(move || Box::new([ms(50), ms(70)].into_iter())));
        let (max_millis, max_jitter_millis) = (Duration::MAX.as_millis(), MAX_JITTER.as_millis());
        for (count, delay, repeats_last, shortest, longest) in [
            (RetryPolicy::default().count, Delay::Default, false, &[100; 3][..], &[300; 3][..]),
            (Some(0), Delay::Default, false, &[], &[]),
            (
                None,
                Delay::Default,
                false,
                &[100, 200, 400, 800, 1_600, 1_600],
                &[300, 600, 1_200, 2_400, 4_800, 4_800],
            ),
            (None, fixed(ms(150), DEFAULT_JITTER), false, &[50; 6], &[250; 6]),
            (Some(1), fixed(DEFAULT_DELAY, ms(5)), false, &[195], &[205]),
            (Some(1), fixed(ms(0), ms(0)), false, &[1], &[1]),
            (Some(1), fixed(ms(200), Duration::MAX), false, &[1], &[200 + max_jitter_millis]),
            (Some(1), fixed(Duration::MAX, ms(100)), false, &[max_millis - 100], &[max_millis - 100]),
            (None, custom.clone(), false, &[50, 70], &[50, 70]),
            (Some(3), custom, true, &[50, 70, 70], &[50, 70, 70]),
        ] {
            let policy = RetryPolicy { count, delay, repeats_last, ..RetryPolicy::default() };
            for (end, expected) in [(0, shortest), (1, longest)] {
                let mut delays = Delays::new(&policy);
                let all = (0..6).map_while(|_| (delays.next(|max| max * end), delays.grow(true)).0);
                assert_eq!(all.map(|delay| delay.as_millis()).collect::<Vec<_>>(), expected, "{policy:?}");
            }
        }
    }
}
