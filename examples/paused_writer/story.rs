//! The scenario of the `paused_writer` example, in which two clients deposit money into one account under a
//! lock. Client A reads the balance and is then paused until its lock has expired. Client B acquires the lock
//! and makes its deposit. When A resumes, it writes a balance that is based on its outdated read. One task
//! plays both clients in turn, so the steps always happen in the same order.

use std::{
    error::Error,
    num::NonZeroU64,
    process,
    sync::Arc,
    time::{Duration, SystemTime},
};

use redlock_redis_rs::{Lock, Redlock};
use tokio::time::sleep;

use crate::{
    account::{Account, AccountError},
    timeline::{
        Timeline,
        Who::{self, A, B},
    },
};

pub(crate) const TTL: Duration = Duration::from_secs(1);
pub(crate) const INITIAL_BALANCE: i64 = 100;
pub(crate) const DEPOSIT_A: i64 = 10;
pub(crate) const DEPOSIT_B: i64 = 50;

pub(crate) type BoxError = Box<dyn Error + Send + Sync>;

/// One of the two simulated processes, with its own lock manager and its own handle to the account.
pub(crate) struct Client {
    pub(crate) redlock: Redlock,
    pub(crate) account: Arc<dyn Account>,
}

/// The setup for one run of the scenario.
pub(crate) struct Scenario {
    pub(crate) a: Client,
    pub(crate) b: Client,
    pub(crate) resource: String,
    /// Whether the clients request fencing tokens with their locks.
    pub(crate) fenced: bool,
}

/// The result of one run of the scenario.
#[derive(Debug)]
pub(crate) struct Ending {
    pub(crate) balance: i64,
    /// The error with which the store rejected A's late write, or `None` if the store accepted the write.
    pub(crate) refused: Option<AccountError>,
    /// The fencing tokens, in the order in which the clients acquired their locks.
    pub(crate) fences: Vec<NonZeroU64>,
}

impl Scenario {
    /// Runs the scenario, and prints each step to `timeline`.
    pub(crate) async fn run(&self, timeline: &Timeline) -> Result<Ending, BoxError> {
        let (a, b) = (&self.a, &self.b);
        let lock_a = self.lock(a, A, timeline).await?;
        let seen_by_a = a.account.read(lock_a.fence()).await?;
        timeline.log_with_balance(A, &format!("reads {seen_by_a}"), seen_by_a);
        timeline.log(A, &format!("checks the lock: it is {}", validity(&lock_a)));

        // A's whole process now stops running, as it would during a long garbage collection, a virtual
        // machine migration or a laptop's sleep. `keep_alive` would not help, because its background task
        // would be paused too.
        timeline.log(A, "is paused");
        sleep(TTL / 5).await;

        timeline.log(B, "waits for the lock");
        let lock_b = self.lock(b, B, timeline).await?;
        let seen_by_b = b.account.read(lock_b.fence()).await?;
        timeline.log(B, &format!("reads {seen_by_b}"));
        let sum = seen_by_b + DEPOSIT_B;
        b.account.write(sum, lock_b.fence()).await?;
        timeline.log_with_balance(B, &format!("adds {DEPOSIT_B}, and writes {sum}"), sum);
        let mut fences: Vec<NonZeroU64> = [lock_a.fence(), lock_b.fence()].into_iter().flatten().collect();
        lock_b.unlock().await?;
        timeline.log(B, "releases the lock");
        sleep(TTL / 5).await;

        // A resumes just after its `is_valid` check. It cannot tell that it was paused, so it goes on to
        // write.
        timeline.log(A, "resumes");
        let sum = seen_by_a + DEPOSIT_A;
        let refused = match a.account.write(sum, lock_a.fence()).await {
            Ok(()) => {
                timeline.log_with_balance(A, &format!("adds {DEPOSIT_A}, and writes {sum}"), sum);
                None
            }
            Err(AccountError::Other(error)) => return Err(error),
            Err(refused) => {
                timeline.log(A, &format!("adds {DEPOSIT_A}, writes {sum}: REJECTED"));
                timeline.log(A, "starts over");
                fences.extend(self.retry_deposit(timeline).await?);
                Some(refused)
            }
        };
        let balance = b.account.read(fences.last().copied()).await?;
        Ok(Ending { balance, refused, fences })
    }

    /// Repeats A's deposit under a new lock, this time without a pause. Returns the new lock's fencing token.
    async fn retry_deposit(&self, timeline: &Timeline) -> Result<Option<NonZeroU64>, BoxError> {
        let lock = self.lock(&self.a, A, timeline).await?;
        let fence = lock.fence();
        let seen = self.a.account.read(fence).await?;
        timeline.log(A, &format!("reads {seen}"));
        let sum = seen + DEPOSIT_A;
        self.a.account.write(sum, fence).await?;
        timeline.log_with_balance(A, &format!("adds {DEPOSIT_A}, and writes {sum}"), sum);
        lock.unlock().await?;
        Ok(fence)
    }

    async fn lock(&self, client: &Client, who: Who, timeline: &Timeline) -> Result<Lock, BoxError> {
        let mut request =
            client.redlock.lock(self.resource.as_str(), TTL).retry_forever().acquire_timeout(ACQUIRE_TIMEOUT);
        if self.fenced {
            request = request.fenced();
        }
        let lock = request.await?;
        timeline.log(who, &format!("acquires the lock for {} ms", TTL.as_millis()));
        if let Some(fence) = lock.fence() {
            timeline.log(who, &format!("gets fencing token {fence}"));
        }
        Ok(lock)
    }
}

impl Ending {
    /// Returns whether the store accepted A's late write, which erased B's deposit.
    pub(crate) fn deposit_was_lost(&self) -> bool {
        self.refused.is_none() && self.balance == INITIAL_BALANCE + DEPOSIT_A
    }

    /// Returns whether fencing worked: the store rejected the late write, the balance includes both deposits,
    /// and each of the three locks had a higher fencing token than the previous lock.
    pub(crate) fn fencing_saved_deposit(&self) -> bool {
        let tokens_increase =
            self.fences.len() == 3 && self.fences.is_sorted_by(|earlier, later| earlier < later);
        self.refused.is_some() && self.balance == INITIAL_BALANCE + DEPOSIT_A + DEPOSIT_B && tokens_increase
    }

    /// Returns the explanation to print after the run without fencing tokens.
    pub(crate) fn explain_unfenced_run(&self) -> String {
        if !self.deposit_was_lost() {
            return format!("Expected A's late write to erase B's deposit, but got: {self:?}");
        }
        format!(
            "B's deposit of {DEPOSIT_B} is lost: the balance is {}, and neither client saw an error.\n\
             A's lock expired between its check and its write, which no lock can prevent.",
            self.balance
        )
    }

    /// Returns the explanation to print after the run with fencing tokens.
    pub(crate) fn explain_fenced_run(&self) -> String {
        if !self.fencing_saved_deposit() {
            return format!("Expected fencing to reject A's late write, but got: {self:?}");
        }
        format!(
            "Both deposits are kept: the balance is {}. The store had seen B's higher fencing token,\n\
             so it rejected A's late write, and A repeated its deposit under a new lock.",
            self.balance
        )
    }
}

/// Appends the process ID and the current time to `name`, so that concurrent runs use different names.
pub(crate) fn unique_name(name: &str) -> String {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format!("{name}_{}_{}", process::id(), now.as_micros())
}

fn validity(lock: &Lock) -> &'static str {
    if lock.is_valid() { "valid" } else { "no longer valid" }
}

const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(20);
