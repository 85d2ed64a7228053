//! Tests that a lock never relies on the reply to another command. fred matches replies to commands by their
//! order, and some commands of the application make it skip a reply or count one too many. Each test shifts
//! the replies in this way on a client that the application shares with a node, and then tries a held lock.

use std::{assert_matches, time::Duration};

use futures_util::future::join_all;
use redlock_core::{
    Error, LockBackend as _, Redlock, Resources, TokioRuntime,
    node::{Acquire, AcquireReply, Answer, Release},
};
use redlock_fred::{
    FredBackend,
    fred::prelude::{Client, ClientLike as _, Config, KeysInterface as _},
};
use redlock_tests::harness::{s, server::Server};
use rstest::rstest;

const TTL: Duration = Duration::from_mins(10);

/// Returns a server on which another client holds the lock `held`, and a client that is connected to it.
async fn start() -> (Server, Client) {
    let server = Server::start();
    server.command::<()>(&["MSET", "held", "another client", "kind", "message", "a", "1", "b", "2"]);
    let client = Client::new(Config::from_url(&server.url()).unwrap(), None, None, None);
    client.init().await.unwrap();
    (server, client)
}

/// Returns a lock manager for `node` that works even if the Redis user may not run scripts. Without scripts,
/// the node cannot report its server's uptime.
fn manager(node: FredBackend) -> Redlock {
    let builder = Redlock::builder(TokioRuntime::current()).node(node).node_timeout(s(10));
    builder.unknown_uptime_votes().build().unwrap()
}

/// fred mistakes an array of three values that begins with `message` for a pub/sub message, and discards it.
/// Without scripts, the node acquires a lock with `SET`.
#[rstest]
#[tokio::test]
async fn discarded_reply_of_the_application_does_not_grant_a_held_lock(
    #[values(true, false)] has_scripts: bool,
    #[values(1, 2)] discarded: usize,
) {
    let (server, client) = start().await;
    let node = FredBackend::over(client.clone());
    if !has_scripts {
        if server.native_release_command().is_none() {
            // This server version cannot release a lock without scripts, so the node never uses `SET`.
            return;
        }
        server.command::<()>(&["ACL", "SETUSER", "default", "-@scripting"]);
    }
    manager(node.clone()).lock("warm", TTL).await.unwrap().unlock().await.unwrap();

    // Like the lock manager, the test uses a new lock token for each attempt.
    let names = ["first", "held", "last", "spare"].map(Resources::from);
    let tokens = ["1", "2", "3", "4"].map(|digit| digit.repeat(40).parse().unwrap());
    let requests =
        names.iter().zip(&tokens).map(|(name, token)| node.acquire(Acquire::new(name, token, TTL, s(2))));
    let reads = join_all((0..discarded).map(|_| client.mget::<(), _>(vec!["kind", "a", "b"])));
    let (_, replies) = tokio::join!(biased; reads, join_all(requests));

    assert!(!matches!(replies[1], Ok(Answer { reply: AcquireReply::Granted, .. })), "two holders");
    if has_scripts {
        let error = replies[1].as_ref().unwrap_err();
        assert!(error.message().contains("another command"), "{error}");
    }
}

/// The lock manager does not wait for the slowest node, so its release can directly follow its acquire.
#[tokio::test]
async fn grant_is_confirmed_although_its_release_follows_at_once() {
    let (server, client) = start().await;
    if server.native_release_command().is_some() {
        server.command::<()>(&["ACL", "SETUSER", "default", "-@scripting"]);
    }
    let node = FredBackend::over(client);
    manager(node.clone()).lock("warm", TTL).await.unwrap().unlock().await.unwrap();
    let name = Resources::from("x");
    for number in 0..2_000 {
        let token = format!("{number:040}").parse().unwrap();
        let (acquired, _) = tokio::join!(
            biased;
            node.acquire(Acquire::new(&name, &token, TTL, s(10))),
            node.release(Release::new(&name, &token, s(10))),
        );
        assert_eq!(acquired.unwrap().reply, AcquireReply::Granted);
    }
    assert_eq!(server.get("x"), None);
}

/// A holder can release its lock between a `SET` and the command that confirms the grant.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contention_over_the_applications_client_causes_no_other_error() {
    let server = Server::start();
    if server.native_release_command().is_some() {
        server.command::<()>(&["ACL", "SETUSER", "default", "-@scripting"]);
    }
    let contend = async |number: usize| {
        let client = Client::new(Config::from_url(&server.url()).unwrap(), None, None, None);
        client.init().await.unwrap();
        let redlock = manager(FredBackend::over(client));
        drop(redlock.lock(format!("warm {number}"), TTL).await.unwrap());
        for _ in 0..100 {
            match redlock.try_lock("contended", TTL).await {
                Ok(lock) => drop(lock.unlock().await.unwrap()),
                Err(error) => assert_matches!(error, Error::Contended(_)),
            }
        }
    };
    join_all((0..6).map(contend)).await;
}

#[tokio::test]
async fn error_reply_reaches_a_request_over_the_applications_client() {
    let (server, client) = start().await;
    server.command::<()>(&["RPUSH", "list", "item"]);
    server.command::<()>(&["SET", "{fenced}:fence", "not a counter"]);
    let builder = Redlock::builder(TokioRuntime::current()).node(FredBackend::over(client));
    let redlock = builder.node_timeout(s(10)).fenced().build().unwrap();
    // The server raises the first error, and the script returns the second.
    for (name, code) in [("list", "rejected: WRONGTYPE"), ("fenced", "rejected: FENCE")] {
        let error = redlock.try_lock(name, TTL).await.unwrap_err();
        assert!(error.to_string().contains(code), "{error}");
    }
}
