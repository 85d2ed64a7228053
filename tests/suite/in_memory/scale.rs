//! Tests one lock manager with thousands of locks, at several distances and with a faulty minority.
//!
//! `kept` tests locks that are kept alive, `batches` tests calls that one task awaits together, and `bursts`
//! tests requests that queue up. This file contains the setup and the checks that they share.

use std::time::Duration;

use redlock_tests::harness::{Harness, ms};

mod batches;
mod bursts;
mod fixed_rate;
mod kept;

const TTL: Duration = Duration::from_secs(10);

/// A failure of the first node.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Down,
    Hung,
    /// The node replies after the node timeout.
    Slow,
}

impl Fault {
    fn inject(self, harness: &Harness) {
        match self {
            Self::Down => harness.nodes[0].shut_down(),
            Self::Hung => harness.nodes[0].stop(),
            Self::Slow => harness.nodes[0].delay_replies(ms(700)),
        }
    }
}

fn set_round_trips(harness: &Harness, millis: [u64; 3]) {
    harness.nodes.iter().zip(millis).for_each(|(node, millis)| node.delay_replies(ms(millis)));
}

fn names(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}:{number}")).collect()
}

/// Repairs all nodes, and asserts that no key, task or timer remains. A pending release would have a task.
///
/// The wait is much shorter than `TTL`, so a key that was left behind does not disappear by expiring.
async fn assert_nothing_remains(harness: &Harness, names: &[String]) {
    set_round_trips(harness, [0; 3]);
    harness.nodes[0].start();
    harness.sleep(3_000).await;
    names.iter().for_each(|name| harness.assert_free(name));
    harness.assert_idle();
}
