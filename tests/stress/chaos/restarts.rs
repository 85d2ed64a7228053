//! Restarts a server without its data, under conditions in which the default restart guard must prevent two
//! holders.
//!
//! The guard needs another server that still has the lock, started at least 5 s before the restart, and
//! answers in time and without an error. To ensure that, this module always restarts the same server, and
//! injects no other fault until the locks that the server forgot have expired or been extended.

use std::{
    thread,
    time::{Duration, Instant},
};

use rand::{RngExt, rngs::ChaCha8Rng, seq::SliceRandom};

use super::{Fault, Fleet, InjectedFault, history::now, worker::TTL_MS};

/// Waits until the servers are old enough, and then restarts one of them repeatedly for `length`. Does
/// nothing with fewer than three servers.
pub(super) fn inject(fleet: &Fleet, mut rng: ChaCha8Rng, length: Duration) -> Vec<InjectedFault> {
    let mut injected = Vec::new();
    if fleet.nodes.len() < 3 {
        return injected;
    }
    let mut others: Vec<usize> = (0..fleet.nodes.len()).collect();
    let target = others.swap_remove(rng.random_range(0..others.len()));
    thread::sleep(MIN_AGE);
    let end = Instant::now() + length;
    while Instant::now() < end {
        // Keep new locks off a minority. Those servers and the empty server can then form a second majority.
        others.shuffle(&mut rng);
        fill_memory(fleet, &others[..others.len() / 2], Duration::from_millis(rng.random_range(500..1_500)));
        let from = now();
        fleet.node(target).server.restart_empty();
        // A new worker has no evidence of the restart, so only an older server's objection can stop it.
        let mut worker = fleet.worker(rng.random_range(0..fleet.workers.len()));
        worker.kill();
        worker.start();
        // The next round fills servers' memory, and such servers cannot object, so wait for the longest TTL.
        thread::sleep(Duration::from_millis(TTL_MS.end));
        injected.push(InjectedFault {
            fault: Fault::Forget,
            from,
            to: now(),
            nodes: vec![target],
            worker: None,
        });
    }
    injected
}

/// Makes the servers of `nodes` reject writes for `length`. Their connections stay open.
fn fill_memory(fleet: &Fleet, nodes: &[usize], length: Duration) {
    let undo: Vec<_> = nodes.iter().map(|node| fleet.node(*node).begin(Fault::Memory, length)).collect();
    thread::sleep(length);
    nodes.iter().zip(undo).for_each(|(node, undo)| fleet.node(*node).end(Fault::Memory, undo));
}

/// How long the other servers must have been running before the restart.
const MIN_AGE: Duration = Duration::from_secs(5);
