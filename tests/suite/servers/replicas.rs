//! Tests that a read-only replica never votes, even if it already stores the client's lock token. The test
//! acquires every kind of lock on a server and then turns that server into a replica. Every further attempt
//! to acquire, extend or transfer these locks must fail with an error that says the server is a replica.

use std::{num::NonZeroU64, time::Duration};

use redlock_core::{
    Resources, Token,
    node::{Acquire, AcquireFenced, BackendError, Extend, LockBackend, Raise, Replace},
};
use redlock_tests::{
    harness::adapter::Adapter,
    harness::server::Server,
    harness::{ms, s},
};

const TIMEOUT: Duration = Duration::from_secs(10);

/// Sends an acquire request for a lock of the given kind: "plain", "fenced" or "shared".
async fn acquire(
    node: &dyn LockBackend,
    kind: &str,
    names: &Resources,
    token: &Token,
) -> Result<(), BackendError> {
    let mut request = Acquire::new(names, token, s(600), TIMEOUT);
    request.shared = kind == "shared";
    if kind == "fenced" {
        node.acquire_fenced(AcquireFenced::new(request, 0, None)).await.map(drop)
    } else {
        node.acquire(request).await.map(drop)
    }
}

#[tokio::test]
async fn replica_rejects_requests_for_every_kind_of_lock() {
    let server = Server::start();
    let [ours, theirs]: [Token; 2] = ["a", "b"].map(|digit| digit.repeat(40).parse().unwrap());
    // Use a new connection for each request, because a connection's first request is always a script. Only a
    // script could reply without attempting a write, which the replica would refuse by itself.
    let connect = || Adapter::RedisRs.open(&server.url());
    let mut locks = Vec::new();
    for kind in ["plain", "fenced", "shared"] {
        for number in [1, 2] {
            let names: Resources = (0..number).map(|name| format!("{kind}:{number}:{name}")).collect();
            acquire(&*connect(), kind, &names, &ours).await.unwrap();
            locks.push((kind, names));
        }
    }
    // The server keeps its keys while it waits for a primary that never replies.
    let primary = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    server.command::<()>(&["REPLICAOF", "127.0.0.1", &primary.local_addr().unwrap().port().to_string()]);

    let mut voted = Vec::new();
    for (kind, names) in &locks {
        let mut extend = Extend::new(names, &ours, ms(1), TIMEOUT);
        let mut replace = Replace::new(names, &ours, &theirs, ms(1), TIMEOUT);
        (extend.shared, replace.shared) = (*kind == "shared", *kind == "shared");
        let mut results = vec![
            ("repeated acquire", acquire(&*connect(), kind, names, &ours).await),
            ("acquire with another token", acquire(&*connect(), kind, names, &theirs).await),
            ("extend", connect().extend(extend).await.map(drop)),
            ("replace", connect().replace(replace).await.map(drop)),
        ];
        if *kind == "fenced" {
            let raise = Raise::new(names, &ours, NonZeroU64::MIN, None, TIMEOUT);
            results.push(("raise", connect().raise(raise).await.map(drop)));
        }
        results
            .retain(|(_, result)| !result.as_ref().is_err_and(|error| error.message().contains("replica")));
        voted
            .extend(results.into_iter().map(|(request, result)| format!("{request} of {names}: {result:?}")));
    }
    assert_eq!(voted, [""; 0]);
}
