//! The retry policy: how many attempts, and after which delay.

use std::{fmt, sync::Arc, time::Duration};

/// How failed attempts are retried. The default is 3 retries, each after 200 ms +- 100 ms.
#[derive(Clone, Debug)]
pub(crate) struct RetryPolicy {
    /// How many delays a call may wait for. `None` means no limit.
    pub(crate) count: Option<u32>,
    /// A hard limit on attempts, including those that use up no delay. `None` means no limit.
    pub(crate) max_attempts: Option<u32>,
    pub(crate) delay: Delay,
    /// Whether the last one of custom delays comes again and again.
    pub(crate) repeats_last: bool,
    /// For how long a call tries at most.
    pub(crate) acquire_timeout: Option<Duration>,
}

impl RetryPolicy {
    /// Whether there is only one attempt.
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
            delay: Delay::Usual,
            repeats_last: false,
            acquire_timeout: None,
        }
    }
}

#[derive(Clone)]
pub(crate) enum Delay {
    /// [`USUAL_DELAY`] +- [`USUAL_JITTER`]. It may grow in a call without a retry count.
    Usual,
    /// Uniform in `delay - jitter ..= delay + jitter`, never below zero.
    Fixed { delay: Duration, jitter: Duration },
    /// A new iterator for each call.
    Custom(Arc<dyn Fn() -> BoxedDelays + Send + Sync>),
}

type BoxedDelays = Box<dyn Iterator<Item = Duration> + Send>;

impl Delay {
    pub(crate) fn set_delay(&mut self, delay: Duration) {
        *self = Self::Fixed { delay, jitter: self.fixed().1 };
    }

    pub(crate) fn set_jitter(&mut self, jitter: Duration) {
        *self = Self::Fixed { delay: self.fixed().0, jitter };
    }

    /// The delay and the jitter that were set, or the usual ones.
    fn fixed(&self) -> (Duration, Duration) {
        if let Self::Fixed { delay, jitter } = *self { (delay, jitter) } else { (USUAL_DELAY, USUAL_JITTER) }
    }
}

impl fmt::Debug for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (delay, jitter) = self.fixed();
        if let Self::Custom(_) = self { f.write_str("Custom") } else { write!(f, "{delay:?} +- {jitter:?}") }
    }
}

/// The delays of one call.
pub(crate) struct Delays<'a> {
    policy: &'a RetryPolicy,
    left: Option<u32>,
    custom: Option<BoxedDelays>,
    /// The next one, before its jitter.
    next: Option<Duration>,
    factor: u32,
}

impl<'a> Delays<'a> {
    pub(crate) fn new(policy: &'a RetryPolicy) -> Self {
        let mut custom = if let Delay::Custom(source) = &policy.delay { Some(source()) } else { None };
        let next = custom.as_mut().map_or(Some(policy.delay.fixed().0), Iterator::next);
        Self { policy, left: policy.count, custom, next, factor: 1 }
    }

    pub(crate) fn are_over(&self) -> bool {
        self.left == Some(0) || self.next.is_none()
    }

    /// Whether there is always another one. Delays of the user may end.
    pub(crate) fn are_endless(&self) -> bool {
        self.left.is_none() && self.custom.is_none()
    }

    /// Doubles the delays to come, unless the user has set or counted them; with `false`, they are as at
    /// first again. Returns whether they had grown.
    pub(crate) fn grow(&mut self, yes: bool) -> bool {
        let grows = yes && self.left.is_none() && matches!(self.policy.delay, Delay::Usual);
        let had_grown = self.factor > 1;
        self.factor = if grows { MAX_FACTOR.min(2 * self.factor) } else { 1 };
        had_grown
    }

    /// The delay before the next attempt. `draw` returns a random time up to its argument.
    pub(crate) fn next(&mut self, draw: impl FnOnce(Duration) -> Duration) -> Option<Duration> {
        let mut delay = self.next.filter(|_| !self.are_over())?;
        self.left = self.left.map(|left| left - 1);
        if let Some(custom) = &mut self.custom {
            self.next = custom.next().or(self.policy.repeats_last.then_some(delay));
        } else {
            let jitter = self.policy.delay.fixed().1.min(MAX_JITTER);
            delay = delay.saturating_add(draw(2 * jitter)).saturating_sub(jitter);
        }
        Some(delay.max(MIN_DELAY).saturating_mul(self.factor))
    }
}

pub(crate) const USUAL_DELAY: Duration = Duration::from_millis(200);
pub(crate) const USUAL_JITTER: Duration = Duration::from_millis(100);
/// The usual delay grows up to 3.2 s.
const MAX_FACTOR: u32 = 16;
/// Half of the range of a draw: 292 years, which exceed any wait.
const MAX_JITTER: Duration = Duration::from_nanos(u64::MAX / 2);
/// Keeps a policy without delays from spinning: a round on an in-process node may take no time at all.
pub(crate) const MIN_DELAY: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_policy_has_its_delays_at_both_ends_of_the_jitter() {
        let ms = Duration::from_millis;
        let fixed = |delay, jitter| Delay::Fixed { delay, jitter };
        let custom = Delay::Custom(Arc::new(move || Box::new([ms(50), ms(70)].into_iter())));
        let [mut delay_set, mut jitter_set] = [custom.clone(), custom.clone()];
        delay_set.set_delay(ms(150));
        jitter_set.set_jitter(ms(5));
        let (most, ages) = (Duration::MAX.as_millis(), MAX_JITTER.as_millis());
        for (count, delay, repeats_last, shortest, longest) in [
            (RetryPolicy::default().count, Delay::Usual, false, &[100; 3][..], &[300; 3][..]),
            (Some(0), Delay::Usual, false, &[], &[]),
            (
                None,
                Delay::Usual,
                false,
                &[100, 200, 400, 800, 1_600, 1_600],
                &[300, 600, 1_200, 2_400, 4_800, 4_800],
            ),
            (None, delay_set, false, &[50; 6], &[250; 6]),
            (Some(1), jitter_set, false, &[195], &[205]),
            (Some(1), fixed(ms(0), ms(0)), false, &[1], &[1]),
            (Some(1), fixed(ms(200), Duration::MAX), false, &[1], &[200 + ages]),
            (Some(1), fixed(Duration::MAX, ms(100)), false, &[most - 100], &[most - 100]),
            (None, custom.clone(), false, &[50, 70], &[50, 70]),
            (Some(3), custom, true, &[50, 70, 70], &[50, 70, 70]),
        ] {
            let policy = RetryPolicy { count, delay, repeats_last, ..RetryPolicy::default() };
            for (end, expected) in [(0, shortest), (1, longest)] {
                let mut delays = Delays::new(&policy);
                let all = (0..6).map_while(|_| (delays.next(|most| most * end), delays.grow(true)).0);
                assert_eq!(all.map(|delay| delay.as_millis()).collect::<Vec<_>>(), expected, "{policy:?}");
            }
        }
    }
}
