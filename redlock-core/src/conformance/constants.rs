//! Defines the constants that several parts of the conformance suite share.

use std::time::Duration;

/// The default for [`Suite::slack`](super::Suite::slack): how long a `watch` may overrun its timeout.
///
/// The value is generous so that correct backends also pass on busy machines.
pub const DEFAULT_SLACK: Duration = Duration::from_secs(2);
/// The default for [`Suite::timeout`](super::Suite::timeout): the timeout for requests to a healthy server.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The default for [`Suite::ttl`](super::Suite::ttl): the TTL of the keys that the suite uses to test
/// expiry.
pub const DEFAULT_TTL: Duration = Duration::from_millis(200);
/// The tolerance for late expiry: the suite accepts a key that outlives its TTL by up to `ttl / LATE_SHARE`,
/// which is 50 ms for the default TTL of 200 ms.
pub const LATE_SHARE: u32 = 4;
/// How long a backend may take to work again after its server has resumed or restarted.
pub const RECOVERY: Duration = Duration::from_secs(10);

/// The TTL for keys that must not expire during a check. No check runs for this long.
pub(super) const LONG_TTL: Duration = Duration::from_mins(10);
/// The number of times that a check repeats a scenario whose outcome can depend on timing.
pub(super) const ITERATIONS: usize = 20;
/// How long a check waits before it concludes that something did not happen, such as a dropped request taking
/// effect.
pub(super) const SETTLE_TIME: Duration = Duration::from_millis(100);
