//! Tests the `paused_writer` example. Two tests run the scenario in memory and compare its timeline with the
//! expected text. The other tests check the argument parser, that a failed release does not fail a deposit,
//! and that each store rejects outdated fencing tokens.

use std::{assert_matches, num::NonZeroU64, sync::Arc};

use redlock_redis_rs::{BackendErrorKind, async_trait};

use super::*;
use crate::{
    account::{Account, AccountError},
    story::Ending,
};

/// Returns the printed timeline in a form that is the same in every run. The header and the timestamps are
/// removed, the first fencing token becomes 1111111111111111, the second 2222222222222222, and so on.
fn normalized_timeline(timeline: &Timeline, ending: &Ending) -> String {
    let mut text: String = timeline
        .lines()
        .iter()
        .skip(1)
        .map(|line| format!("{}\n", line.get(6..).unwrap_or_default()))
        .collect();
    for (digit, fence) in ('1'..).zip(&ending.fences) {
        text = text.replace(&fence.to_string(), &digit.to_string().repeat(16));
    }
    text
}

async fn run_scenario(fenced: bool) -> (String, Ending) {
    let scenario = new_scenario(&managers(&[]).unwrap(), &Store::Memory, fenced).await.unwrap();
    let timeline = Timeline::begin();
    let ending = scenario.run(&timeline).await.unwrap();
    (normalized_timeline(&timeline, &ending), ending)
}

#[tokio::test(start_paused = true)]
async fn without_fencing_a_paused_client_overwrites_the_deposit_of_another_client() {
    let (printed, ending) = run_scenario(false).await;
    assert!(ending.deposit_was_lost(), "{ending:?}");
    assert!(!ending.fencing_saved_deposit(), "{ending:?}");
    let expected = "  \
  acquires the lock for 1000 ms
  reads 100                                                                       100
  checks the lock: it is valid
  is paused
                                        waits for the lock
                                        acquires the lock for 1000 ms
                                        reads 100
                                        adds 50, and writes 150                   150
                                        releases the lock
  resumes
  adds 10, and writes 110                                                         110
";
    assert_eq!(printed.trim(), expected.trim());
}

#[tokio::test(start_paused = true)]
async fn fencing_rejects_the_late_write_and_the_client_retries() {
    let (printed, ending) = run_scenario(true).await;
    assert!(ending.fencing_saved_deposit(), "{ending:?}");
    assert!(!ending.deposit_was_lost(), "{ending:?}");
    let expected = "  \
  acquires the lock for 1000 ms
  gets fencing token 1111111111111111
  reads 100                                                                       100
  checks the lock: it is valid
  is paused
                                        waits for the lock
                                        acquires the lock for 1000 ms
                                        gets fencing token 2222222222222222
                                        reads 100
                                        adds 50, and writes 150                   150
                                        releases the lock
  resumes
  adds 10, writes 110: REJECTED
  starts over
  acquires the lock for 1000 ms
  gets fencing token 3333333333333333
  reads 150
  adds 10, and writes 160                                                         160
";
    assert_eq!(printed.trim(), expected.trim());
}

/// Asserts that a store rejects outdated and missing fencing tokens. `a` and `b` are two clients' handles to
/// the same account. The tokens are fixed numbers, so no lock is involved.
async fn assert_checks_fencing_tokens([a, b]: [Arc<dyn Account>; 2]) {
    let [first, second] = [7, 1_764_000_000_000_000].map(NonZeroU64::new);
    let stale = |refused: Result<_, AccountError>| match refused.map(drop) {
        Err(AccountError::Stale { highest }) => Some(highest) == second,
        _ => false,
    };
    assert_eq!(a.read(first).await.unwrap(), INITIAL_BALANCE);
    a.write(1, first).await.unwrap();
    a.write(2, first).await.unwrap();
    assert_eq!(b.read(second).await.unwrap(), 2);
    assert!(
        stale(a.write(3, first).await.map(|()| 0)),
        "the second holder's read should already block the first holder"
    );
    b.write(4, second).await.unwrap();
    assert!(stale(a.write(5, first).await.map(|()| 0)));
    assert!(stale(a.read(first).await));
    assert_matches!(
        a.write(6, None).await,
        Err(AccountError::Other(_)),
        "a write without a fencing token should fail"
    );
    assert_eq!(b.read(second).await.unwrap(), 4);
}

#[tokio::test]
async fn memory_store_rejects_outdated_fencing_tokens() {
    assert_checks_fencing_tokens(Store::Memory.account(true).await.unwrap()).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
#[ignore = "needs PostgreSQL, at the URL in POSTGRES_URL"]
async fn postgres_store_rejects_outdated_fencing_tokens() {
    let url = env::var("POSTGRES_URL").unwrap();
    let store = Store::open(Some(&url)).await.unwrap();
    assert_checks_fencing_tokens(store.account(true).await.unwrap()).await;
    store.close().await.unwrap();
}

#[test]
fn arguments_are_parsed_into_server_urls_and_a_postgres_url() {
    let parse = |arguments: &[&str]| Arguments::parse(arguments.iter().map(ToString::to_string));
    assert_eq!(parse(&[]).unwrap(), Arguments::default());
    let parsed = parse(&["redis://a", "--postgres", "postgres://b", "redis://c"]).unwrap();
    assert_eq!(parsed.postgres.as_deref(), Some("postgres://b"));
    assert_eq!(parsed.urls, ["redis://a", "redis://c"]);
    assert!(parse(&["--postgres"]).is_err());
    assert!(parse(&["--help"]).is_err());
}

#[tokio::test(start_paused = true)]
async fn deposits_succeed_even_if_their_releases_fail() {
    let server = MemoryBackend::new(TokioRuntime::current());
    let manager = |()| Redlock::builder(TokioRuntime::current()).node(server.clone()).build().unwrap();
    let mut scenario = new_scenario(&[(); 2].map(manager), &Store::Memory, true).await.unwrap();
    for client in [&mut scenario.a, &mut scenario.b] {
        let (account, server) = (client.account.clone(), server.clone());
        client.account = Arc::new(FaultAfterWrite { account, server });
    }
    let ending = scenario.run(&Timeline::begin()).await.unwrap();
    assert!(ending.fencing_saved_deposit(), "{ending:?}");
    assert!(server.get(&scenario.resource).is_some(), "the last release should have failed");
}

/// An account that makes the lock server fail briefly after each successful write.
struct FaultAfterWrite {
    account: Arc<dyn Account>,
    server: MemoryBackend,
}

#[async_trait]
impl Account for FaultAfterWrite {
    async fn read(&self, fence: Option<NonZeroU64>) -> Result<i64, AccountError> {
        self.account.read(fence).await
    }

    async fn write(&self, balance: i64, fence: Option<NonZeroU64>) -> Result<(), AccountError> {
        self.account.write(balance, fence).await?;
        self.server.fail_next(3, BackendErrorKind::Transient);
        Ok(())
    }
}
