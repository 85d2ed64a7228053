//! Lets the readers in a wait queue make their attempts in batches.
//!
//! Several readers can hold a lock at the same time, so a reader passes the turn on before its attempt
//! instead of after its release. [`ReaderBatch`] limits how many such attempts are in flight. It does not
//! know which readers hold the lock, or whether a writer is waiting.
//!
//! While a writer holds the lock, only one reader per lock manager asks the servers, and the others queue
//! behind it. Waiting readers therefore add little load.

use std::time::Instant;

use super::{Finding, Ticket, key::Kind};

/// The attempts that the readers of one queue have in flight. Other kinds of queue do not use it.
#[derive(Default)]
pub(super) struct ReaderBatch {
    /// The approximate number of attempts in flight.
    in_flight: u32,
}

impl Ticket {
    /// Assigns a new ticket to the queue of calls that want a shared lock on its names.
    pub(crate) fn for_reader(mut self) -> Self {
        self.queue_key = self.queue_key.with_kind(Kind::Reader);
        self
    }

    /// Records that a reader starts its attempt, and normally lets the next reader start at once.
    ///
    /// This reader keeps the turn instead if [`READER_BATCH`] attempts are now in flight, or if the previous
    /// reader was refused. The other readers then wait for the result of its attempt.
    pub(crate) fn begin_reading(&mut self) {
        let has_room = self.if_queued(|queue| {
            queue.readers.in_flight = READER_BATCH.min(queue.readers.in_flight + 1);
            queue.readers.in_flight < READER_BATCH
        });
        if has_room == Some(true) {
            self.step_aside();
        }
    }

    /// Records that a reader has acquired its lock. If the reader had kept the turn, the next batch of
    /// readers starts.
    pub(crate) fn reader_admitted(&mut self, now: Instant) {
        // A reader that is still queued was the last of its batch. Nodes reply in order, so the earlier
        // attempts of the batch have ended too.
        let ended = if self.queued { READER_BATCH } else { 1 };
        self.with_queue(|queue| {
            queue.readers.in_flight = queue.readers.in_flight.saturating_sub(ended);
            queue.findings.set_finding(Finding::Unknown, now);
        });
        self.step_aside();
    }

    /// Records that a reader's attempt has failed. The batch is marked as full, so the readers now wait in
    /// the queue and only the first of them retries.
    pub(crate) fn reader_refused(&self) {
        self.with_queue(|queue| queue.readers.in_flight = READER_BATCH);
    }
}

/// How many readers of the same names may have an attempt in flight. A server answers this many requests
/// within a few milliseconds, so a batch stays far below the shortest node timeout.
const READER_BATCH: u32 = 256;
