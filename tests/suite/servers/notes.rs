//! Tests how notes are stored on real servers. A note is a short text that says who holds a lock, and it is
//! stored in a separate key next to the lock's key. The tests read and write these keys directly to check the
//! format, expiry and hash slot of a note, and that writing a note never overwrites unrelated data.

use std::{assert_matches, sync::Arc, time::Duration};

use redlock_core::{
    BackendError, BackendErrorKind, Error, KeyState, LockBackend, Note, Redlock, Resources, Token,
    TokioRuntime,
    node::{Acquire, Annotate, Inspect},
};
use redlock_fred::FredBackend;
use redlock_protocol::SideKey;
use redlock_redis_rs::RedisBackend;
use redlock_tests::{
    harness::adapter::Adapter,
    harness::cluster::Cluster,
    harness::server::{Server, eventually, everywhere, manager},
};

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(10);
/// Resource names that test how a note's key is derived, most of them with braces in different positions.
const NAMES: [&str; 8] = ["a", "{a}", "a{b", "a{b}c{d}", "x:{a}", "{{a}}", "a b\n", "\u{e4}"];
/// Names that contain a closing brace but no hash tag. On a Cluster, the note of such a name falls into a
/// different hash slot than its lock.
const NAMES_WITH_STRAY_BRACE: [&str; 3] = ["a}b", "{}x", "}a{"];

/// Returns a lock token that consists of `digit` repeated 40 times.
fn token(digit: char) -> Token {
    digit.to_string().repeat(40).parse().unwrap()
}

/// Writes the note of the holder with the lock token `token(digit)`, or removes it if `note` is `None`.
async fn annotate(
    node: &dyn LockBackend,
    names: impl Into<Resources>,
    digit: char,
    note: Option<&str>,
) -> Result<(), BackendError> {
    node.annotate(Annotate::new(&names.into(), &token(digit), note, SOON)).await
}

async fn acquire(node: &dyn LockBackend, names: impl Into<Resources>, digit: char) {
    node.acquire(Acquire::new(&names.into(), &token(digit), TTL, SOON)).await.unwrap();
}

/// Returns the note that the node reports for each of the names.
async fn read_notes(node: &dyn LockBackend, names: impl Into<Resources>) -> Vec<Option<String>> {
    let states = node.inspect(Inspect::new(&names.into(), SOON).with_notes()).await.unwrap();
    let note = |state| if let KeyState::Held { note, .. } = state { note } else { None };
    states.reply.into_iter().map(note).collect()
}

/// Also checks that a `Contended` error includes the holder's note if the failing client uses notes too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn note_describing_the_holder_lives_exactly_as_long_as_its_lock() {
    let servers = Server::start_some(3);
    let redlock = manager(&servers).note("build-3 pid 42: \u{e9}t\u{e9}").build().unwrap();
    for names in [&["x"][..], &["{x}:1", "{x}:2"]] {
        let mut lock = redlock.lock(names, TTL).await.unwrap();
        let stored = format!("note {} build-3 pid 42: \u{e9}t\u{e9}", lock.token().prefix());
        for name in names {
            let key = SideKey::note(name).to_string();
            assert!(eventually(SOON, || everywhere(&servers, &key, Some(&stored))).await, "{name}");
            let ttl = servers[0].ttl(&key).unwrap();
            assert!(ttl <= TTL && ttl > TTL - SOON, "{ttl:?}");
        }
        lock.extend(2 * TTL).await.unwrap();
        let notes_are_extended = |server: &Server| {
            names.iter().all(|name| server.ttl(&SideKey::note(name).to_string()).is_some_and(|ttl| ttl > TTL))
        };
        assert!(eventually(SOON, || servers.iter().all(notes_are_extended)).await);

        let error = redlock.try_lock(names, TTL).await.unwrap_err();
        assert_matches!(error, Error::Contended(_));
        assert_eq!(error.report().unwrap().holder_note(), Some("build-3 pid 42: \u{e9}t\u{e9}"), "{error}");
        let other = manager(&servers).build().unwrap();
        let error = other.try_lock(names, TTL).await.unwrap_err();
        assert_eq!(error.report().unwrap().holder_note(), None, "only a client with a note reads notes");

        lock.unlock().await.unwrap();
        let is_empty = |server: &Server| server.command::<u64>(&["DBSIZE"]) == 0;
        assert!(eventually(SOON, || servers.iter().all(is_empty)).await, "{names:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn different_resources_never_store_their_notes_in_the_same_key() {
    let server = Server::start();
    let node = Adapter::RedisRs.open(&server.url());
    let names: Vec<&str> = NAMES.into_iter().chain(NAMES_WITH_STRAY_BRACE).collect();
    for name in &names {
        acquire(&node, *name, 'a').await;
        annotate(&node, *name, 'a', Some(name)).await.unwrap();
    }
    for name in &names {
        let value = server.get(&SideKey::note(name).to_string());
        assert_eq!(value, Some(format!("note aaaaaaaa {name}")), "{name}");
        let shown = read_notes(&node, *name).await;
        assert_eq!(shown, [Some(name.replace('\n', "\\n"))], "{name}");
    }
    assert_eq!(server.command::<usize>(&["DBSIZE"]), 2 * names.len());
    annotate(&node, &names[..], 'a', None).await.unwrap();
    assert_eq!(server.command::<usize>(&["DBSIZE"]), names.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn note_shares_the_hash_slot_of_its_lock_on_a_cluster() {
    let cluster = Cluster::start_stable(3);
    let urls = cluster.urls();
    let redis_rs: Arc<dyn LockBackend> = Arc::new(RedisBackend::open_cluster(urls.clone()).unwrap());
    let fred = FredBackend::open(&urls[0].replace("redis:", "redis-cluster:")).unwrap();
    for (node, digit) in [(redis_rs, 'a'), (Arc::new(fred), 'b')] {
        assert!(node.can_annotate());
        let slot = |key: &str| cluster.servers[0].command::<u16>(&["CLUSTER", "KEYSLOT", key]);
        let builder = Redlock::builder(TokioRuntime::current()).node(node.clone()).node_timeout(SOON);
        let redlock = builder.note("who").build().unwrap();
        let many: Vec<String> = (0..20).map(|number| format!("key {number}")).collect();
        for name in NAMES.into_iter().chain(many.iter().map(|name| &**name)) {
            let key = SideKey::note(name).to_string();
            assert_eq!(slot(&key), slot(name), "{name}");
            let lock = redlock.lock(name, TTL).await.unwrap();
            let stored = Some(format!("note {} who", lock.token().prefix()));
            assert!(eventually(SOON, || cluster.get(&key) == stored).await, "{name}");
            assert_eq!(read_notes(&node, name).await, [Some("who".to_owned())], "{name}");
            lock.unlock().await.unwrap();
            assert!(eventually(SOON, || cluster.get(&key).is_none()).await, "{name}");
        }
        let several = ["{account:1}:balance", "{account:1}:history"];
        acquire(&node, several, digit).await;
        annotate(&node, several, digit, Some("both")).await.unwrap();
        assert_eq!(read_notes(&node, several).await, vec![Some("both".to_owned()); 2]);
        node.release(redlock_core::node::Release::new(&several.into(), &token(digit), SOON)).await.unwrap();
        annotate(&node, several, digit, None).await.unwrap();

        for name in NAMES_WITH_STRAY_BRACE {
            let lock = redlock.lock(name, TTL).await.unwrap();
            let error = annotate(&node, name, digit, Some("who")).await.unwrap_err();
            assert_eq!(error.kind(), BackendErrorKind::Rejected);
            assert!(error.message().contains("CROSSSLOT"), "{error}");
            lock.unlock().await.unwrap();
        }
    }
}

/// A value that is not in the format of a note must be left alone, because it may be the lock of a client
/// that happens to use the note's key as a resource name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrelated_value_at_a_note_key_is_neither_changed_nor_reported() {
    let server = Server::start();
    let node = Adapter::RedisRs.open(&server.url());
    let unrelated_values =
        [token('c').as_str().to_owned(), "note".into(), "note x who".into(), "note aaaaaaaa".into()];
    for value in unrelated_values {
        server.command::<()>(&["FLUSHALL"]);
        server.command::<()>(&["SET", "{x}:note", &value]);
        acquire(&node, "x", 'a').await;
        for note in [Some("who"), None] {
            annotate(&node, "x", 'a', note).await.unwrap();
            assert_eq!(server.get("{x}:note").as_deref(), Some(&*value), "{note:?}");
        }
        assert_eq!(read_notes(&node, "x").await, [None], "{value}");
    }
    server.command::<()>(&["FLUSHALL"]);
    server.command::<()>(&["RPUSH", "{x}:note", "a list"]);
    acquire(&node, "x", 'a').await;
    for note in [Some("who"), None] {
        annotate(&node, "x", 'a', note).await.unwrap();
    }
    assert_eq!(server.command::<String>(&["TYPE", "{x}:note"]), "list");
    assert_eq!(read_notes(&node, "x").await, [None]);

    // A new holder cannot remove an earlier holder's note, but can overwrite it with its own note.
    server.command::<()>(&["FLUSHALL"]);
    server.command::<()>(&["SET", "{x}:note", "note BBBBBBBB earlier"]);
    acquire(&node, "x", 'a').await;
    annotate(&node, "x", 'a', None).await.unwrap();
    assert_eq!(server.get("{x}:note").as_deref(), Some("note BBBBBBBB earlier"));
    annotate(&node, "x", 'a', Some("who")).await.unwrap();
    assert_eq!(server.get("{x}:note").as_deref(), Some("note aaaaaaaa who"));
    // If one lock covers both "x" and the key for the note of "x", the note must not overwrite that key.
    server.command::<()>(&["FLUSHALL"]);
    acquire(&node, ["x", "{x}:note"], 'a').await;
    annotate(&node, ["x", "{x}:note"], 'a', Some("who")).await.unwrap();
    assert_eq!(server.get("{x}:note").as_deref(), Some(token('a').as_str()));
}

/// Also checks that no note is reported for a lock that another library has written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn note_from_a_server_is_escaped_and_truncated() {
    let servers = Server::start_some(3);
    for server in &servers {
        server.command::<()>(&["SET", "x", "another library's value", "PX", "60000"]);
        server.command::<()>(&["DEL", "{x}:note"]);
    }
    let redlock = manager(&servers).note("who").build().unwrap();
    let error = redlock.try_lock("x", TTL).await.unwrap_err();
    assert_matches!(&error, Error::Contended(report) if report.holder.is_none());

    let long = format!("note another  \u{1b}[2J\n{}", "x".repeat(10_000));
    servers.iter().for_each(|server| server.command::<()>(&["SET", "{x}:note", &long]));
    let error = redlock.try_lock("x", TTL).await.unwrap_err();
    let note = error.report().unwrap().holder_note().unwrap();
    assert!(note.starts_with("\\u{1b}[2J\\nxxx") && note.len() < Note::MAX_LEN + 20, "{note}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_work_without_permission_for_note_keys() {
    let servers = Server::start_some(3);
    let commands = ["+eval", "+get", "+set", "+del", "+pexpire", "+pttl", "+info"];
    let allow = |patterns: &[&str]| {
        let user = ["ACL", "SETUSER", "locker", "reset", "on", ">secret"];
        servers.iter().for_each(|server| server.command::<()>(&[&user, patterns, &commands].concat()));
    };
    let url = |server: &Server| format!("redis://locker:secret@{}", server.address());
    for (patterns, shown) in [(&["~locks:*"][..], false), (&["~locks:*", "~{locks:*"], true)] {
        allow(patterns);
        let redlock = Adapter::RedisRs.manager_of(servers.iter().map(url)).note("who").build().unwrap();
        let mut lock = redlock.lock("locks:a", TTL).await.unwrap();
        // `lock` returns once a quorum has granted the lock, so the first server may not have the key yet.
        assert!(eventually(SOON, || servers[0].get("locks:a").is_some()).await);
        let node = Adapter::RedisRs.open(&url(&servers[0]));
        let resources = "locks:a".into();
        let inspect = Inspect::new(&resources, SOON);
        assert_matches!(&node.inspect(inspect).await.unwrap().reply[..], [KeyState::Held { .. }]);
        if shown {
            assert!(eventually(SOON, || servers[0].get("{locks:a}:note").is_some()).await);
            assert_eq!(read_notes(&node, "locks:a").await, [Some("who".to_owned())]);
        } else {
            // On Redis 6.2, a script cannot check its user's permissions. The script therefore tries to read
            // the note, and the server rejects the whole request.
            let seen = node
                .inspect(inspect.with_notes())
                .await
                .map(|answer| answer.reply)
                .map_err(|error| error.kind());
            let can_check_acl = servers[0].scripts_can_check_acl();
            assert!(
                if can_check_acl { seen.is_ok() } else { seen == Err(BackendErrorKind::Rejected) },
                "{seen:?}"
            );
        }
        let error = redlock.try_lock("locks:a", TTL).await.unwrap_err();
        assert_matches!(error, Error::Contended(_));
        assert_eq!(error.report().unwrap().holder_note(), shown.then_some("who"), "{error}");
        lock.extend(TTL).await.unwrap();
        lock.unlock().await.unwrap();
        assert!(eventually(SOON, || everywhere(&servers, "locks:a", None)).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_new_reader_or_writer_replaces_the_note_that_describes_the_holder() {
    let servers = Server::start_some(3);
    let lock = |note: &str| manager(&servers).note(note).build().unwrap().lock("x", TTL);
    let note = |text: &'static str| {
        let value = servers.iter().map(|server| server.get("{x}:note"));
        value.flatten().filter(|note| note.ends_with(text)).count() == 3
    };
    let first = lock("first").shared().await.unwrap();
    // Writes from two clients can arrive in any order, so wait for the first reader's note before the second
    // reader writes its own.
    assert!(eventually(SOON, || note("note (shared) first")).await);
    let readers = [first, lock("last").shared().await.unwrap()];
    assert!(eventually(SOON, || note("note (shared) last")).await);
    assert_eq!(read_notes(&Adapter::RedisRs.open(&servers[0].url()), "x").await, [Some("last".to_owned())]);
    readers.into_iter().for_each(drop);
    // A server that still had a reader would refuse the writer, and would never store its note.
    assert!(eventually(SOON, || everywhere(&servers, "x", None)).await);
    let writer = lock("writer").retry_forever().await.unwrap();
    assert!(eventually(SOON, || note(" writer")).await);
    writer.unlock().await.unwrap();
}
