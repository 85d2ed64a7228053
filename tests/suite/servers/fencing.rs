//! Tests the counters from which real servers issue fencing tokens. Each resource has a counter in a separate
//! key, such as `{x}:fence` for the resource `x`. A fenced acquire increments the counter, or sets it to the
//! client's proposal if that is higher. The tests send requests directly to one backend, without a lock
//! manager, and then check the keys on the server.

use std::{
    collections::BTreeSet,
    num::NonZeroU64,
    sync::Arc,
    time::{Duration, SystemTime},
};

use redlock_core::{
    BackendError, BackendErrorKind, LockBackend, Resources, Token,
    node::{Acquire, AcquireFenced, AcquireReply, Answer, Extend, FencedReply, Raise, Release, ReleaseReply},
};
use redlock_fred::FredBackend;
use redlock_protocol::SideKey;
use redlock_redis_rs::RedisBackend;
use redlock_tests::{
    harness::adapter::Adapter,
    harness::cluster::Cluster,
    harness::server::{Server, eventually},
};

const TTL: Duration = Duration::from_mins(1);
const DAY: Duration = Duration::from_hours(24);
const SOON: Duration = Duration::from_secs(10);
/// The highest fencing token. Lua numbers are doubles, which cannot represent all larger integers exactly.
const MAX_FENCE: u64 = (1 << 53) - 1;
/// Resource names for testing how counter keys are derived. Most contain braces, which Redis Cluster uses to
/// mark a hash tag.
const NAMES: [&str; 8] = ["a", "{a}", "a{b", "a{b}c{d}", "x:{a}", "{a}:fence", "{{a}}", "a b\n"];
/// Resource names that contain `}` but no valid hash tag. On a Cluster, their counters cannot be placed in
/// the same slot as the resource.
const ODD_NAMES: [&str; 4] = ["a}b", "{}x", "}a{", "a{}{b}"];

/// A client that sends requests directly to one node, with its own lock token.
struct Client {
    node: Arc<dyn LockBackend>,
    token: Token,
}

impl Client {
    fn new(node: &Arc<dyn LockBackend>, digit: char) -> Self {
        Self { node: node.clone(), token: digit.to_string().repeat(40).parse().unwrap() }
    }

    fn of(server: &Server, digit: char) -> Self {
        Self::new(&Adapter::RedisRs.open(&server.url()), digit)
    }

    /// Sends a fenced acquire, and returns the counter's value, or 0 if the node refused.
    async fn acquire(&self, names: impl Into<Resources>, proposal: u64) -> Result<u64, BackendError> {
        let names = names.into();
        let acquire = Acquire::new(&names, &self.token, TTL, SOON);
        let acquire = AcquireFenced::new(acquire, proposal, Some(DAY));
        self.node.acquire_fenced(acquire).await.map(counter)
    }

    /// Raises the counters to at least `to`, and returns the highest counter, or 0 if the node refused.
    async fn raise(&self, names: impl Into<Resources>, to: u64) -> Result<u64, BackendError> {
        let (names, to) = (names.into(), NonZeroU64::new(to).unwrap());
        self.node.raise(Raise::new(&names, &self.token, to, Some(DAY), SOON)).await.map(counter)
    }

    async fn release(&self, names: impl Into<Resources>) -> ReleaseReply {
        self.node.release(Release::new(&names.into(), &self.token, SOON)).await.unwrap().reply
    }
}

/// Returns the counter in a reply, or 0 if the node refused the request.
fn counter(answer: Answer<FencedReply>) -> u64 {
    match answer.reply {
        FencedReply::Granted { counter } => counter.get(),
        _ => 0,
    }
}

/// Returns the key that stores the fencing counter of `resource`.
fn counter_key(resource: &str) -> String {
    SideKey::counter(resource).to_string()
}

/// Checks that `reply` is a `Rejected` error whose message contains `text`.
fn assert_rejected(reply: Result<u64, BackendError>, text: &str) {
    let error = reply.unwrap_err();
    assert_eq!(error.kind(), BackendErrorKind::Rejected, "{error}");
    assert!(error.message().contains(text), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counter_is_stored_in_its_own_key_and_outlives_the_lock() {
    let server = Server::start();
    let a = Client::of(&server, 'a');
    let proposal = 1_764_000_000_123_457;
    assert_eq!(a.acquire("x", proposal).await.unwrap(), proposal);
    assert_eq!(server.get("{x}:fence"), Some(proposal.to_string()));
    let ttl = server.ttl("{x}:fence").unwrap();
    assert!(ttl <= DAY && ttl > DAY - SOON, "{ttl:?}");
    let ttl = server.ttl("x").unwrap();
    assert!(ttl <= TTL && ttl > TTL - SOON, "{ttl:?}");
    assert_eq!(a.raise("x", proposal + 2).await.unwrap(), proposal + 2);
    assert_eq!(a.release("x").await, ReleaseReply::Removed);
    assert_eq!(server.get("{x}:fence"), Some((proposal + 2).to_string()));
    assert_eq!(a.acquire("x", 0).await.unwrap(), proposal + 3);

    let (y, fence) = ("y".into(), NonZeroU64::new(7).unwrap());
    let forever = AcquireFenced::new(Acquire::new(&y, &a.token, TTL, SOON), 5, None);
    assert_eq!(a.node.acquire_fenced(forever).await.map(counter).unwrap(), 5);
    assert_eq!(server.command::<i64>(&["PTTL", "{y}:fence"]), -1);
    // An extension resets the counter's TTL, even if it does not raise the counter's value.
    for to in [fence, NonZeroU64::MIN] {
        let extend = Raise::extending(Extend::new(&y, &a.token, 2 * TTL, SOON), to, Some(DAY));
        assert_eq!(a.node.raise(extend).await.map(counter).unwrap(), 7);
        assert!(server.ttl("y").unwrap() > TTL);
        assert!(server.ttl("{y}:fence").unwrap() > DAY - SOON);
        server.command::<()>(&["PEXPIRE", "{y}:fence", "60000"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_resource_name_has_its_own_counter() {
    let server = Server::start();
    let a = Client::of(&server, 'a');
    let names: Vec<_> = NAMES.iter().chain(&ODD_NAMES).filter(|name| **name != "{a}:fence").collect();
    for (number, name) in (100..).zip(&names) {
        assert_eq!(a.acquire(**name, number).await.unwrap(), number, "{name}");
    }
    for (number, name) in (100..).zip(&names) {
        assert_eq!(server.get(&counter_key(name)), Some(number.to_string()), "{name}");
        assert_eq!(server.get(name).as_deref(), Some(a.token.as_str()), "{name}");
    }
    assert_eq!(server.command::<usize>(&["DBSIZE"]), 2 * names.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multi_resource_lock_sets_all_counters_atomically_to_one_value() {
    let server = Server::start();
    let [a, b] = ['a', 'b'].map(|digit| Client::of(&server, digit));
    assert_eq!(a.acquire("y", 41).await.unwrap(), 41);
    assert_eq!(b.acquire(["x", "y", "z"], 0).await.unwrap(), 0);
    assert_eq!(server.command::<usize>(&["DBSIZE"]), 2, "a refused acquire should write no keys");
    a.release("y").await;
    assert_eq!(b.acquire(["x", "y", "z"], 0).await.unwrap(), 42);
    for name in ["x", "y", "z"] {
        assert_eq!(server.get(&counter_key(name)).as_deref(), Some("42"));
    }
    assert_eq!(b.acquire(["x", "y", "z"], 100).await.unwrap(), 42, "a repeated acquire keeps the counter");
    assert_eq!(b.raise(["x", "z"], 50).await.unwrap(), 50);
    assert_eq!(b.raise(["x", "y", "z"], 45).await.unwrap(), 50, "the highest counter is returned");
    assert_eq!(server.get(&counter_key("y")).as_deref(), Some("45"));
    server.command::<()>(&["DEL", "z"]);
    assert_eq!(b.raise(["x", "y", "z"], 60).await.unwrap(), 0);
    assert_eq!(server.get(&counter_key("x")).as_deref(), Some("50"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counter_shares_the_cluster_slot_of_its_resource() {
    let cluster = Cluster::start_stable(3);
    let urls = cluster.urls();
    let redis_rs: Arc<dyn LockBackend> = Arc::new(RedisBackend::open_cluster(urls.clone()).unwrap());
    let fred = FredBackend::open(&urls[0].replace("redis:", "redis-cluster:")).unwrap();
    for (node, digit) in [(redis_rs, 'a'), (Arc::new(fred), 'b')] {
        let a = Client::new(&node, digit);
        assert!(a.node.can_fence());
        let slot = |key: &str| cluster.servers[0].command::<u16>(&["CLUSTER", "KEYSLOT", key]);
        let mut owners = BTreeSet::new();
        let many: Vec<String> = (0..20).map(|number| format!("key {number}")).collect();
        for name in NAMES.iter().copied().filter(|name| *name != "{a}:fence").chain(many.iter().map(|s| &**s))
        {
            assert_eq!(slot(&counter_key(name)), slot(name), "{name}");
            let number = a.acquire(name, 0).await.unwrap();
            assert_eq!(cluster.get(&counter_key(name)), Some(number.to_string()), "{name}");
            assert_eq!(a.raise(name, number + 5).await.unwrap(), number + 5);
            assert_eq!(a.release(name).await, ReleaseReply::Removed);
            owners.insert(cluster.owner(name));
        }
        assert_eq!(owners.len(), 3);
        let several = ["{account:1}:balance", "{account:1}:history"];
        let number = a.acquire(several, 0).await.unwrap();
        assert!(several.iter().all(|name| cluster.get(&counter_key(name)) == Some(number.to_string())));
        a.release(several).await;

        for name in ODD_NAMES {
            assert_rejected(a.acquire(name, 0).await, "CROSSSLOT");
            let plain = name.into();
            let acquired = a.node.acquire(Acquire::new(&plain, &a.token, TTL, SOON)).await.unwrap().reply;
            assert_eq!(
                acquired,
                AcquireReply::Granted,
                "an acquire without fencing should still succeed for this name"
            );
            a.release(name).await;
        }
        assert_rejected(a.acquire(["a", "b"], 0).await, "CROSSSLOT");
    }
}

/// The commands that redlock-protocol's README tells operators to grant for fenced locks.
const COMMANDS: [&str; 7] = ["+eval", "+get", "+set", "+del", "+pexpire", "+pttl", "+time"];
/// The ACL key patterns for the lock keys and for their counters.
const PATTERNS: [&str; 2] = ["~locks:*", "~{locks:*"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_permissions_for_fencing_are_sufficient_and_all_required() {
    let server = Server::start();
    let allow = |rules: &[&str]| {
        let user = ["ACL", "SETUSER", "locker", "reset", "on", ">secret"];
        server.command::<()>(&[&user, rules].concat());
    };
    let name = "locks:a";
    let all = [&COMMANDS[..], &PATTERNS].concat();
    for missing in [None].into_iter().chain(all.iter().map(Some)) {
        server.command::<()>(&["FLUSHALL"]);
        allow(&all.iter().copied().filter(|rule| Some(rule) != missing).collect::<Vec<_>>());
        let node = Adapter::RedisRs.open(&format!("redis://locker:secret@{}", server.address()));
        let a = Client::new(&node, 'a');
        let acquired = a.acquire(name, 5).await;
        if acquired.is_err() {
            assert_eq!(server.command::<u64>(&["DBSIZE"]), 0, "{missing:?}");
        }
        // Write the key as the admin user, so that the remaining requests find it even if the acquire failed.
        server.command::<()>(&["SET", name, a.token.as_str(), "PX", "30000"]);
        let resources = name.into();
        let extend = Extend::new(&resources, &a.token, TTL, SOON);
        let extend = Raise::extending(extend, NonZeroU64::new(6).unwrap(), Some(DAY));
        let raised = a.node.raise(extend).await.map(counter);
        let released = a.node.release(Release::new(&resources, &a.token, SOON)).await.map(|_| 1);
        let replies = [acquired, raised, released];
        let Some(missing) = missing else {
            assert_eq!(replies.map(Result::unwrap), [5, 6, 1]);
            continue;
        };
        assert!(replies.iter().any(Result::is_err), "{missing} is not needed");
        for error in replies.into_iter().filter_map(Result::err) {
            assert_eq!(error.kind(), BackendErrorKind::Rejected, "{missing}: {error}");
            let known = ["NOPERM", "can't run this command", "no permissions to run"];
            assert!(known.iter().any(|known| error.message().contains(known)), "{missing}: {error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_counter_value_is_rejected_and_nothing_is_written() {
    let server = Server::start();
    let token = "0".repeat(39) + "1";
    let garbage = [
        "",
        "x",
        "0",
        "01",
        "-1",
        "1.5",
        "1e5",
        "0x1f",
        " 1",
        "1\n",
        "9007199254740992",
        "1234567890123456789",
        &token,
    ];
    for adapter in [Adapter::RedisRs, Adapter::Fred] {
        let a = Client::new(&adapter.open(&server.url()), 'a');
        for value in garbage {
            server.command::<()>(&["FLUSHALL"]);
            server.command::<()>(&["SET", "{x}:fence", value]);
            let message = "FENCE {x}:fence holds data that is not a fencing counter";
            assert_rejected(a.acquire("x", 5).await, message);
            assert_rejected(a.acquire(["y", "x"], 5).await, message);
            assert_eq!(server.command::<u64>(&["DBSIZE"]), 1, "{value:?}");
            server.command::<()>(&["MSET", "x", a.token.as_str(), "y", a.token.as_str()]);
            assert_rejected(a.acquire("x", 5).await, message);
            assert_rejected(a.raise("x", 5).await, message);
            assert_rejected(a.raise(["y", "x"], 5).await, message);
            assert_eq!(server.get("{x}:fence").as_deref(), Some(value));
            assert_eq!(server.command::<u64>(&["DBSIZE"]), 3, "{value:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_or_counter_of_another_type_is_rejected_and_nothing_is_written() {
    let server = Server::start();
    let a = Client::of(&server, 'a');
    for wrong in ["x", "{x}:fence"] {
        server.command::<()>(&["FLUSHALL"]);
        server.command::<()>(&["RPUSH", wrong, "a list"]);
        assert_rejected(a.acquire("x", 5).await, "WRONGTYPE");
        assert_rejected(a.acquire(["y", "x"], 5).await, "WRONGTYPE");
        assert_eq!(server.command::<u64>(&["DBSIZE"]), 1);
        server.command::<()>(&["SET", "y", a.token.as_str()]);
        if wrong != "x" {
            server.command::<()>(&["SET", "x", a.token.as_str()]);
        }
        assert_rejected(a.raise("x", 5).await, "WRONGTYPE");
        assert_rejected(a.raise(["y", "x"], 5).await, "WRONGTYPE");
        assert_eq!(server.get("{y}:fence"), None);
        assert_eq!(server.command::<String>(&["TYPE", wrong]), "list");
    }
}

/// A resource named `{x}:fence` uses the same key as the counter of `x`. The two locks then block each other,
/// but neither client may receive a wrong fencing token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resource_named_like_a_counter_cannot_corrupt_fencing_tokens() {
    let server = Server::start();
    let [a, b] = ['1', 'b'].map(|digit| Client::of(&server, digit));
    assert_eq!(a.acquire("{x}:fence", 5).await.unwrap(), 5);
    assert_rejected(b.acquire("x", 5).await, "FENCE {x}:fence holds data that is not a fencing counter");
    assert_eq!(a.release("{x}:fence").await, ReleaseReply::Removed);
    assert_eq!(b.acquire("x", 5).await.unwrap(), 5);
    assert_eq!(a.acquire("{x}:fence", 7).await.unwrap(), 0, "the counter of x occupies this key");
    assert_eq!(a.release("{x}:fence").await, ReleaseReply::NotHeld);
    assert_eq!(b.raise("x", 6).await.unwrap(), 6);
    b.release("x").await;

    server.command::<()>(&["FLUSHALL"]);
    for names in [["x", "{x}:fence"], ["{x}:fence", "x"]] {
        assert_rejected(
            a.acquire(names, 5).await,
            "FENCE {x}:fence is both a lock name and the fencing counter",
        );
        assert_eq!(server.command::<u64>(&["DBSIZE"]), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counters_are_exact_up_to_the_maximum_and_never_exceed_it() {
    let server = Server::start();
    let [a, b] = ['a', 'b'].map(|digit| Client::of(&server, digit));
    for names in [&["x"][..], &["x", "y"]] {
        server.command::<()>(&["FLUSHALL"]);
        for number in [(1 << 52) + 1, MAX_FENCE - 3, MAX_FENCE - 1] {
            server.command::<()>(&["SET", "{x}:fence", &(number - 1).to_string()]);
            assert_eq!(a.acquire(names, 0).await.unwrap(), number);
            assert_eq!(server.get("{x}:fence"), Some(number.to_string()));
            assert_eq!(a.raise(names, number + 1).await.unwrap(), number + 1);
            assert_eq!(server.get("{x}:fence"), Some((number + 1).to_string()));
            assert_rejected(a.raise(names, MAX_FENCE + 1).await, "FENCE the fencing token exceeds 2^53 - 1");
            a.release(names).await;
        }
        let message = "FENCE the counter {x}:fence has reached its maximum of 2^53 - 1";
        assert_rejected(b.acquire(names, 0).await, message);
        assert_rejected(b.acquire(names, u64::MAX).await, message);
        assert_eq!(server.get("{x}:fence"), Some(MAX_FENCE.to_string()));
        assert_eq!(server.get("x"), None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_from_a_fast_client_clock_is_capped_one_second_past_the_server_clock() {
    let server = Server::start();
    let now = || u64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros()).unwrap();
    let a = Client::of(&server, 'a');
    for (names, proposal) in [(&["x"][..], u64::MAX), (&["y", "z"], now() + 3_600_000_000)] {
        let before = now();
        let number = a.acquire(names, proposal).await.unwrap();
        assert!((before + 1_000_000..=now() + 1_000_000).contains(&number), "{number}");
        a.release(names).await;
        assert_eq!(a.acquire(names, 0).await.unwrap(), number + 1);
    }
}

/// A server can lose a counter, for example through eviction (see `docs/fencing.md`). The current holder
/// restores the counter by raising it. Otherwise the next grant starts from the client's proposal, or from 1.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_counter_starts_over_unless_the_lock_holder_recreates_it() {
    let server = Server::start();
    let [a, b] = ['a', 'b'].map(|digit| Client::of(&server, digit));
    assert_eq!(a.acquire("x", 100).await.unwrap(), 100);
    server.command::<()>(&["DEL", "{x}:fence"]);
    assert_eq!(a.raise("x", 100).await.unwrap(), 100);
    assert_eq!(server.get("{x}:fence").as_deref(), Some("100"));
    server.command::<()>(&["DEL", "{x}:fence"]);
    assert_eq!(a.acquire("x", 90).await.unwrap(), 90, "a repeated acquire recreates a lost counter");
    a.release("x").await;
    server.command::<()>(&["DEL", "{x}:fence"]);
    assert_eq!(b.acquire("x", 0).await.unwrap(), 1);
}

/// Also checks that the node knows the server's identity after its first grant. The manager needs the
/// identity to count only one vote if two nodes lead to the same server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fenced_requests_recover_after_script_flush() {
    let server = Server::start();
    let a = Client::of(&server, 'a');
    let names = "x".into();
    let acquire = AcquireFenced::new(Acquire::new(&names, &a.token, TTL, SOON), 5, Some(DAY));
    let answer = a.node.acquire_fenced(acquire).await.unwrap();
    assert!(answer.server.is_some(), "the first grant should identify the server");
    assert_eq!(counter(answer), 5);
    server.command::<()>(&["SCRIPT", "FLUSH"]);
    assert_eq!(a.raise("x", 6).await.unwrap(), 6);
    server.command::<()>(&["SCRIPT", "FLUSH"]);
    if server.scripts_can_check_acl() {
        // The node calls the flushed script by its hash, so this request fails with a transient error. A lock
        // manager would resend the request, unless it had already sent the release for this lock token.
        let error = a.acquire("x", 9).await.unwrap_err();
        assert_eq!(error.kind(), BackendErrorKind::Transient, "{error}");
    }
    assert_eq!(a.acquire("x", 9).await.unwrap(), 6);
    assert_eq!(a.release("x").await, ReleaseReply::Removed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_receives_the_same_counters_as_its_primary() {
    let primary = Server::start_with(&["--repl-diskless-sync-delay", "0"]);
    let replica = Server::start_with(&["--replicaof", "127.0.0.1", &primary.port().to_string()]);
    let linked = || replica.command::<String>(&["INFO", "replication"]).contains("master_link_status:up");
    assert!(eventually(SOON, linked).await);
    let a = Client::of(&primary, 'a');
    let number = a.acquire(["x", "y"], u64::MAX).await.unwrap();
    assert_eq!(a.raise(["x", "y"], number + 1).await.unwrap(), number + 1);
    let same = || ["x", "y", "{x}:fence", "{y}:fence"].iter().all(|key| replica.get(key) == primary.get(key));
    assert!(eventually(SOON, same).await);
    assert_eq!(replica.get("{y}:fence"), Some((number + 1).to_string()));
}
