//! Decides whether the samples of a soak run show a leak. For each metric, such as heap size or open sockets,
//! it compares the level at the end of the run with the level just after the warm-up. It also estimates the
//! growth per hour by linear regression, which is reported but does not decide the result.

use std::fmt;

use super::Sample;

/// How much one metric grew during a run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Growth {
    /// The metric's name, as printed in the report.
    pub name: &'static str,
    /// The metric's level just after the warm-up.
    pub before: f64,
    /// The metric's level at the end of the run.
    pub after: f64,
    /// The highest value of `after` that does not count as a leak.
    pub limit: f64,
    /// The estimated growth per hour.
    pub trend: Trend,
}

/// A metric's estimated growth rate, with its margin of error.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Trend {
    /// How much the metric grows per hour.
    pub per_hour: f64,
    /// The margin of error of `per_hour`, at 95% confidence.
    pub uncertainty: f64,
}

impl fmt::Display for Trend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { per_hour, uncertainty } = self;
        write!(f, "{per_hour:+.1} ± {uncertainty:.1} an hour")
    }
}

impl Growth {
    /// Returns `true` if the metric stayed within its limit, which means that no leak was detected.
    #[must_use]
    pub fn is_flat(&self) -> bool {
        self.after <= self.limit
    }
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, before, after, limit, trend } = self;
        write!(f, "{name:>12} {before:>9.1} {after:>9.1}  at most {limit:.1}; {trend}")
    }
}

/// Returns the growth of each metric between the second fifth and the last fifth of the run. The first fifth
/// is ignored as warm-up.
///
/// Each period is represented by its lower quartile, so that a brief spike after a fault does not count as
/// growth but a permanent rise does. A metric may grow by 10% plus a small fixed allowance.
#[must_use]
pub fn growths(samples: &[Sample]) -> Vec<Growth> {
    let fifth = samples.len() / 5;
    let (early, late) = (&samples[fifth..2 * fifth], &samples[samples.len() - fifth..]);
    let growth = |name, allowed, metric: fn(&Sample) -> f64| {
        let (before, after) = (lower_quartile(early, metric), lower_quartile(late, metric));
        let trend = trend(&samples[fifth..], metric);
        Growth { name, before, after, limit: before * 1.1 + allowed, trend }
    };
    vec![
        growth("memory (MiB)", 8.0, |sample| sample.memory),
        growth("heap (MiB)", 1.0, |sample| sample.heap),
        growth("tasks", 50.0, |sample| sample.tasks),
        growth("sockets", 20.0, |sample| sample.sockets),
        growth("descriptors", 20.0, |sample| sample.descriptors),
    ]
}

/// Estimates a metric's growth rate with a least-squares fit. Neighboring samples are correlated, because one
/// fault affects several in a row, so fitting them directly would understate the error. The fit therefore
/// splits the samples into [`BLOCKS`] blocks and uses one point per block.
fn trend(samples: &[Sample], metric: fn(&Sample) -> f64) -> Trend {
    let blocks = samples.chunks_exact((samples.len() / BLOCKS).max(1)).take(BLOCKS);
    let points: Vec<(f64, f64)> = blocks
        .map(|block| {
            let hours = block.iter().map(|sample| sample.at).sum::<f64>() / block.len() as f64 / 3_600.0;
            (hours, lower_quartile(block, metric))
        })
        .collect();
    let mean =
        |coordinate: fn(&(f64, f64)) -> f64| points.iter().map(coordinate).sum::<f64>() / points.len() as f64;
    let (mean_hours, mean_level) = (mean(|point| point.0), mean(|point| point.1));
    let spread: f64 = points.iter().map(|(hours, _)| (hours - mean_hours).powi(2)).sum();
    let slope =
        points.iter().map(|(hours, level)| (hours - mean_hours) * (level - mean_level)).sum::<f64>() / spread;
    let squared_residual =
        |(hours, level): &(f64, f64)| (level - mean_level - slope * (hours - mean_hours)).powi(2);
    let residual_variance = points.iter().map(squared_residual).sum::<f64>() / (points.len() as f64 - 2.0);
    Trend { per_hour: slope, uncertainty: T_CRITICAL * (residual_variance / spread).sqrt() }
}

fn lower_quartile(samples: &[Sample], metric: fn(&Sample) -> f64) -> f64 {
    let mut values: Vec<f64> = samples.iter().map(metric).collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 4).copied().unwrap_or_default()
}

/// The number of points in the regression that estimates a trend.
const BLOCKS: usize = 20;
/// The factor for a two-sided 95% confidence interval, from Student's t-distribution with 18 (`BLOCKS - 2`)
/// degrees of freedom.
const T_CRITICAL: f64 = 2.101;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns, for each of the five metrics, whether it is flat in the run that `growths_with_tasks` builds.
    fn flat_metrics(tasks: impl Fn(usize) -> f64) -> Vec<bool> {
        growths_with_tasks(tasks).iter().map(Growth::is_flat).collect()
    }

    /// Evaluates a 600-second run in which `tasks` gives the task count for each second, and all other
    /// metrics are constant.
    fn growths_with_tasks(tasks: impl Fn(usize) -> f64) -> Vec<Growth> {
        let sample = |second| Sample {
            at: second as f64,
            memory: 40.0,
            tasks: tasks(second),
            sockets: 30.0,
            descriptors: 60.0,
            ..Sample::default()
        };
        let samples: Vec<Sample> = (0..600).map(sample).collect();
        growths(&samples)
    }

    #[test]
    fn constant_metric_is_not_a_leak() {
        assert_eq!(flat_metrics(|_| 1_000.0), [true; 5]);
    }

    #[test]
    fn leak_of_one_task_per_second_is_detected() {
        assert_eq!(flat_metrics(|second| 1_000.0 + second as f64), [true, true, false, true, true]);
    }

    #[test]
    fn temporary_spikes_are_not_a_leak() {
        let noisy = |second: usize| 1_000.0 + if second % 10 < 6 { 2_000.0 } else { 0.0 };
        assert_eq!(flat_metrics(noisy), [true; 5]);
    }

    #[test]
    fn growth_during_warm_up_is_not_a_leak() {
        assert_eq!(flat_metrics(|second| 1_000.0 + 5.0 * second.min(100) as f64), [true; 5]);
    }

    #[test]
    fn trend_distinguishes_steady_growth_from_noise() {
        fn noise(second: usize) -> f64 {
            (second * 7_919 % 101) as f64
        }
        let trend = |tasks: fn(usize) -> f64| growths_with_tasks(tasks)[2].trend;
        assert_eq!(trend(|_| 1_000.0), Trend { per_hour: 0.0, uncertainty: 0.0 });
        let noisy = trend(|second| 1_000.0 + noise(second));
        assert!(noisy.per_hour.abs() < noisy.uncertainty, "{noisy}");
        let leak = trend(|second| 1_000.0 + noise(second) + second as f64);
        assert!((leak.per_hour - 3_600.0).abs() <= 2.0 * leak.uncertainty, "{leak}");
        assert!(leak.per_hour > leak.uncertainty, "{leak}");
        assert_eq!(trend(|second| second as f64).to_string(), "+3600.0 ± 0.0 an hour");
    }
}
