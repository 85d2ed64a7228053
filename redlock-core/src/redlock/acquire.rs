//! The algorithm.

use std::{sync::Arc, time::Duration};

use crate::{
    acquire_params::Terms,
    error::{Error, LostRound},
    lock::Lock,
    manager::Manager,
    round::{AcquireRound, Bounds, Rollback, WonRound, nodes::Nodes},
    runtime::box_cold,
    waiting::Waiting,
};

/// Redlock: attempts, until one has the lock or none is left.
pub(crate) async fn acquire(manager: &Manager, terms: &Terms) -> Result<Lock, Error> {
    // Declared before the attempts, and so dropped after them: the releases of one that is cancelled go out
    // before the next call has its turn.
    let mut waiting = Waiting::for_turn(manager, terms).await?;
    loop {
        for release in manager.nodes.releases_ahead_of(&terms.resources) {
            release.start().await;
        }
        match attempt(&manager.nodes, terms, waiting.begin()).await {
            Ok(won) => {
                let ticket = waiting.won(won.took);
                let lock = Lock::new(&manager.nodes, won, terms.ttl, &terms.hold, ticket);
                waiting.hold_readers_back(Duration::ZERO).await;
                return Ok(lock.after(waiting.attempts.made - 1).annotated().await);
            }
            Err((rollback, lost)) => box_cold(waiting.until_next(rollback, lost)).await?,
        }
    }
}

/// One attempt, in the five steps of the algorithm.
async fn attempt(
    nodes: &Arc<Nodes>,
    terms: &Terms,
    bounds: Bounds,
) -> Result<WonRound, (Rollback, LostRound)> {
    // 1. The time before the first request: each key lives for its TTL from here, less the drift of clocks.
    let start = nodes.now();
    let valid_until = start + terms.hold.limit(nodes.drift().validity(terms.asked));
    // 2. All nodes are asked at once, with a token that no other attempt has.
    let mut round = AcquireRound::new(nodes, terms.claim(nodes), terms.fenced, bounds);
    // 3. and 4. A majority has to grant it while it is valid, and to agree on a fencing token if one is wanted.
    if round.has_majority_before(valid_until).await {
        return Ok(round.accept(start, valid_until));
    }
    // 5. Without a majority, the keys are removed everywhere, also where no reply has come yet.
    Err(round.roll_back())
}
