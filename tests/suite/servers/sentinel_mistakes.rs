//! Tests that the command and both adapters name the cure for mistakes in a Sentinel deployment. A Sentinel
//! at 127.0.0.2 stands for a Sentinel on another machine.

use std::time::Duration;

use redlock_core::{Error, LockBackend, Redlock, TokioRuntime};
use redlock_fred::{FredBackend, fred::prelude as fred};
use redlock_redis_rs::{
    RedisBackend,
    redis::sentinel::{SentinelClient, SentinelServerType},
};
use redlock_tests::harness::{
    fake::{Fake, Reply},
    server::Server,
};
use rstest::rstest;

use crate::cli::process::CommandLine;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Client {
    Command,
    RedisRs,
    Fred,
}

/// The result of a lock request, with the error's message.
#[derive(Debug, PartialEq)]
enum Outcome {
    Locked,
    Rejected(String),
    NoQuorum(String),
}

impl Client {
    /// Requests a lock through the Sentinels at these `addresses`. `more` is appended to a Sentinel URL.
    async fn lock(self, addresses: &[String], more: &str) -> Outcome {
        let url = url(addresses) + more;
        match self {
            Self::Fred => lock_on(FredBackend::open(&url).unwrap()).await,
            Self::RedisRs => {
                let urls = addresses.iter().map(|address| format!("redis://{address}"));
                lock_on(RedisBackend::open_sentinel(urls, "main", <_>::default()).unwrap()).await
            }
            Self::Command => {
                let line =
                    CommandLine::without_nodes("run --no-wait --wait-for-servers 0 --ttl 1m x -- true");
                let ended = line.variable("REDLOCK_NODES", &url).finish();
                match ended.code {
                    0 => Outcome::Locked,
                    69 => Outcome::NoQuorum(ended.full_err),
                    78 => Outcome::Rejected(ended.full_err),
                    _ => panic!("{ended:?}"),
                }
            }
        }
    }
}

fn url(addresses: &[String]) -> String {
    let others: String = addresses[1..].iter().map(|address| format!("&node={address}")).collect();
    format!("redis-sentinel://{}?sentinelServiceName=main{others}", addresses[0])
}

async fn lock_on(node: impl LockBackend) -> Outcome {
    let builder = Redlock::builder(TokioRuntime::current()).node(node).node_timeout(Duration::from_secs(20));
    let redlock = builder.build().unwrap();
    let outcome = match redlock.try_lock("x", Duration::from_mins(1)).await {
        Ok(_) => Outcome::Locked,
        Err(error @ Error::Rejected(_)) => Outcome::Rejected(error.to_string()),
        Err(error @ Error::NoQuorum(_)) => Outcome::NoQuorum(error.to_string()),
        Err(error) => panic!("{error}"),
    };
    redlock.idle().await;
    outcome
}

fn monitor(primary: &Server) -> String {
    format!("sentinel monitor main {} 2\n", primary.address().replace(':', " "))
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_primary_is_refused_unless_a_listed_sentinel_is_local(
    #[values(Client::Command, Client::RedisRs, Client::Fred)] client: Client,
) {
    let mut primary = Server::start();
    let (remote, local) =
        (Server::start_sentinel_elsewhere(&monitor(&primary)), Server::start_sentinel(&monitor(&primary)));
    let outcome = client.lock(&[remote.address()], "").await;
    let parts = [&primary.address(), "`sentinel monitor`", "`localhost`"];
    let names_cures = |error: &str| parts.iter().all(|part| error.contains(part));
    assert!(matches!(&outcome, Outcome::Rejected(error) if names_cures(error)), "{outcome:?}");
    assert_eq!(primary.calls("set") + primary.calls("eval"), 0);

    let localhost = format!("localhost:{}", local.port());
    assert_eq!(client.lock(&[remote.address(), localhost], "").await, Outcome::Locked);

    primary.kill();
    let outcome = client.lock(&[remote.address()], "").await;
    let names_one_cure = |error: &str| error.contains("`sentinel monitor`") && !error.contains("`localhost`");
    assert!(matches!(&outcome, Outcome::NoQuorum(error) if names_one_cure(error)), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_refuses_the_local_primary_but_a_callers_own_client_is_not_checked() {
    let primary = Server::start();
    let sentinel = Server::start_sentinel_elsewhere(&monitor(&primary));
    let url = url(&[sentinel.address()]);
    let status = CommandLine::without_nodes("status --timeout 20s").variable("REDLOCK_NODES", &url).finish();
    assert!(status.code == 78 && status.out.contains("`sentinel monitor`"), "{status:?}");

    let client = SentinelClient::build(vec![sentinel.url()], "main", None, SentinelServerType::Master);
    assert_eq!(lock_on(RedisBackend::from_sentinel_client(client.unwrap())).await, Outcome::Locked);
    let client = fred::Client::new(fred::Config::from_url(&url).unwrap(), None, None, None);
    assert_eq!(lock_on(FredBackend::from_client(&client)).await, Outcome::Locked);
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_login_names_the_parameter_and_its_encoding(
    #[values(Client::Command, Client::Fred)] client: Client,
) {
    let primary = Server::start();
    let sentinel = Server::start_sentinel(&monitor(&primary));
    sentinel.command::<()>(&["ACL", "SETUSER", "default", "resetpass", ">se+cret"]);
    for login in ["", "&sentinelPassword=se+cret"] {
        let error = format!("{:?}", client.lock(&[sentinel.address()], login).await);
        assert!(
            error.contains("`sentinelPassword`") && error.contains("%2B") && !error.contains("cret"),
            "{error}"
        );
    }
    assert_eq!(client.lock(&[sentinel.address()], "&sentinelPassword=se%2Bcret").await, Outcome::Locked);
    let no_sentinel = format!("{:?}", client.lock(&[primary.address()], "").await);
    assert!(!no_sentinel.contains("`sentinelPassword`"), "{no_sentinel}");
}

/// A TLS port closes a plaintext connection without replying.
#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_plaintext_connection_gets_a_hint_at_tls(
    #[values(Client::Command, Client::RedisRs, Client::Fred)] client: Client,
) {
    let port = Fake::start(|_| Reply::Close);
    let error = format!("{:?}", client.lock(&[port.url().replace("redis://", "")], "").await);
    let scheme = if client == Client::RedisRs { "rediss" } else { "rediss-sentinel" };
    assert!(error.contains(&format!("if the port requires TLS, use `{scheme}://`")), "{error}");
}
