//! Tests semaphores and shared (read-write) locks on real servers. These tests cover what the simulation
//! cannot show: ACL permissions, the script cache, memory limits, and the extra keys that a shared lock uses.
//! `{name}:read-locks` lists the readers, and `{name}:read-waits` blocks new readers while a writer waits.

use std::{assert_matches, time::Duration};

use redlock_core::{
    Error, Redlock, Resources, Token,
    node::{Acquire, AcquireReply, BackendErrorKind, Extend, HoldBack, Replace, Shorten},
};
use redlock_tests::{
    harness::adapter::Adapter,
    harness::confirmed,
    harness::server::{ReservedPort, Server, eventually, everywhere},
};

const TTL: Duration = Duration::from_mins(1);
const SOON: Duration = Duration::from_secs(10);
const ADAPTERS: [Adapter; 2] = [Adapter::RedisRs, Adapter::Fred];
/// The ACL permissions that redlock-protocol's README lists for shared locks.
const PERMISSIONS: &str = "+eval +get +set +del +pexpire +pttl +info +@sortedset -sort ~locks:* ~{locks:*";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn semaphore_limit_holds_when_clients_reach_different_servers() {
    let (servers, closed_port) = (Server::start_some(3), ReservedPort::new());
    let mut held = Vec::new();
    for client in 0..4 {
        let url = |(position, server): (usize, &Server)| {
            let is_unreachable = position == client;
            if is_unreachable { format!("redis://127.0.0.1:{}", closed_port.number()) } else { server.url() }
        };
        let redlock = Adapter::RedisRs.manager_of(servers.iter().enumerate().map(url)).build().unwrap();
        // Only the calls that must fail have a short timeout.
        let timeout = if client < 2 { TTL / 2 } else { SOON / 10 };
        held.extend(redlock.semaphore("exports", 2).lock(TTL).acquire_timeout(timeout).await);
    }
    assert_eq!(held.len(), 2);
}

/// Resets the Redis user `locker` to exactly these permissions on all servers, and returns a manager that
/// logs in as that user. The change also affects managers from earlier calls.
async fn manager_with_permissions(adapter: Adapter, servers: &[Server], permissions: &str) -> Redlock {
    for server in servers {
        let words: Vec<&str> = permissions.split_whitespace().collect();
        server.command::<()>(&[&["ACL", "SETUSER", "locker", "reset", "on", ">secret"], &words[..]].concat());
    }
    let urls = servers.iter().map(|server| server.url().replace("://", "://locker:secret@"));
    adapter.manager_of(urls).node_timeout(SOON).retry_delay(SOON / 100).build().unwrap()
}

/// Acquires three shared locks on `name`, then extends and releases each of them.
async fn run_three_readers(redlock: &Redlock, name: &str) -> Result<(), Error> {
    let mut readers = Vec::new();
    for _ in 0..3 {
        readers.push(redlock.try_lock(name, TTL).shared().await?);
    }
    for mut reader in readers {
        reader.extend(2 * TTL).await?;
        confirmed(reader.unlock().await)?;
    }
    Ok(())
}

/// Also checks that a writer can wait for readers with only the permissions for plain locks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_need_exactly_the_documented_permissions() {
    let servers = Server::start_some(3);
    for adapter in ADAPTERS {
        let readers = manager_with_permissions(adapter, &servers, PERMISSIONS).await;
        run_three_readers(&readers, "locks:a").await.unwrap();
        let mut reading = readers.lock("locks:index", TTL).shared().await.unwrap();
        reading.extend(2 * TTL).await.unwrap();
        let reading = readers.from_parts(&reading.into_parts()).await.unwrap();

        let writers =
            manager_with_permissions(adapter, &servers, "+eval +get +set +del +pexpire +pttl +info ~locks:*")
                .await;
        let waiting = tokio::spawn(writers.lock("locks:index", TTL).retry_forever().into_future());
        tokio::time::sleep(SOON / 20).await;
        let readers = manager_with_permissions(adapter, &servers, PERMISSIONS).await;
        reading.unlock().await.unwrap();
        waiting.await.unwrap().unwrap().unlock().await.unwrap();

        for missing in
            PERMISSIONS.split_whitespace().filter(|word| !["~locks:*", "-sort", "+info"].contains(word))
        {
            manager_with_permissions(adapter, &servers, &PERMISSIONS.replacen(missing, "", 1)).await;
            // Use a new name for each missing permission. A lock that could not be released stays on the
            // servers, and could make the next case fail for the wrong reason.
            let shared = run_three_readers(&readers, &format!("locks:{adapter:?}:{missing}")).await;
            assert!(shared.is_err(), "{adapter:?}: {missing} is not needed");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_script_text_is_sent_again_only_after_the_script_cache_is_flushed() {
    let servers = Server::start_some(3);
    let redlock = Adapter::RedisRs.manager(&servers).node_timeout(SOON).build().unwrap();
    let send_all = async || {
        // Run the scripts for shared and fenced locks once each. The very first request also opens the
        // connections.
        let mut reader = redlock.try_lock("index", TTL).shared().await.unwrap();
        reader.extend(2 * TTL).await.unwrap();
        reader.unlock().await.unwrap();
        let mut fenced = redlock.try_lock("jobs", TTL).fenced().await.unwrap();
        fenced.extend(2 * TTL).await.unwrap();
        fenced.unlock().await.unwrap();
        redlock.idle().await;
    };
    send_all().await;
    let eval_calls = || servers.iter().map(|server| server.calls("eval")).sum::<u64>();
    let before = eval_calls();
    send_all().await;
    assert_eq!(eval_calls() == before, servers[0].scripts_can_check_acl());

    servers.iter().for_each(|server| server.command::<()>(&["SCRIPT", "FLUSH"]));
    send_all().await;
    assert!(eval_calls() > before);
    assert!(["index", "jobs"].iter().all(|name| everywhere(&servers, name, None)));
}

/// Such values also do not block the first reader or a writer. Only a second reader is rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrelated_values_at_reader_keys_are_never_overwritten() {
    let servers = Server::start_some(3);
    for server in &servers {
        server.command::<()>(&["MSET", "{index}:read-waits", "precious", "{pages}:read-locks", "precious"]);
    }
    let redlock = Adapter::RedisRs.manager(&servers).retry_delay(SOON / 100).build().unwrap();
    let reading = redlock.lock("index", TTL).shared().await.unwrap();
    assert!(redlock.lock("index", TTL).acquire_timeout(SOON / 10).await.is_err());
    reading.unlock().await.unwrap();

    // The `read-locks` key is needed only once there are two readers, so the first reader still succeeds.
    let reading = redlock.lock("pages", TTL).shared().await.unwrap();
    let second = redlock.try_lock("pages", TTL).shared().await;
    assert_matches!(second, Err(Error::Rejected(_)));
    reading.unlock().await.unwrap();
    redlock.lock("pages", TTL).await.unwrap().unlock().await.unwrap();
    for key in ["{index}:read-waits", "{pages}:read-locks"] {
        assert!(servers.iter().all(|server| server.get(key).as_deref() == Some("precious")), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_and_a_waiting_writer_leave_no_keys_behind() {
    let servers = Server::start_some(3);
    let redlock = Adapter::RedisRs.manager(&servers).build().unwrap();
    assert!(redlock.try_lock("index", TTL).shared().await.unwrap().lease().is_valid());
    let waiting = redlock.lock("index", TTL).retry_forever();
    let reading = redlock.lock("index", TTL).shared().await.unwrap();
    let writer = tokio::spawn(waiting.into_future());
    let held_back = || servers.iter().all(|server| server.get("{index}:read-waits").is_some());
    assert!(eventually(SOON, held_back).await, "the waiting writer must block new readers");
    assert!(redlock.try_lock("index", TTL).shared().await.is_err());
    reading.unlock().await.unwrap();
    writer.await.unwrap().unwrap().unlock().await.unwrap();
    let is_empty = |server: &Server| server.command::<u64>(&["DBSIZE"]) == 0;
    assert!(eventually(SOON, || servers.iter().all(is_empty)).await);
}

/// With `noeviction`, which the documentation recommends, a server that is out of memory refuses most writes.
/// It still allows `PEXPIRE`, so plain locks can be extended. Shared locks must be extendable too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_locks_can_be_extended_when_servers_are_out_of_memory() {
    let servers = Server::start_some(3);
    let limit =
        |bytes| servers.iter().for_each(|server| server.command(&["CONFIG", "SET", "maxmemory", bytes]));
    let redlock = Adapter::RedisRs.manager(&servers).build().unwrap();
    for readers in [1, 2] {
        let mut reading = Vec::new();
        for _ in 0..readers {
            reading.push(redlock.lock("index", TTL).shared().await.unwrap());
        }
        limit("1");
        let extended = reading[0].extend(2 * TTL).await;
        limit("0");
        extended.unwrap_or_else(|error| panic!("{readers} readers: {error}"));
        for reader in reading {
            reader.unlock().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_for_an_exclusive_lock_never_touches_reader_keys() {
    let servers = Server::start_some(3);
    let (redlock, other) =
        (Adapter::RedisRs.manager(&servers).build().unwrap(), Adapter::Fred.manager(&servers));
    let _held = other.build().unwrap().lock("index", TTL).await.unwrap();
    let mut monitor = servers[0].monitor();
    redlock.lock("index", TTL).acquire_timeout(SOON / 5).await.unwrap_err();
    servers[0].command::<()>(&["ECHO", "so far"]);
    let commands = monitor.lines_until("so far");
    assert!(commands.len() > 2, "{commands:?}");
    assert_eq!(commands.iter().find(|command| command.contains(":read-")), None);
}

/// The writer's hold-back key blocks new readers, but must not block a reader that restores its lost key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_restores_its_key_past_a_waiting_writer() {
    for adapter in ADAPTERS {
        let servers = Server::start_some(3);
        let [readers, writers] =
            [(); 2].map(|()| adapter.manager(&servers).node_timeout(SOON).build().unwrap());
        let mut reader = readers.lock("index", TTL).shared().await.unwrap();
        readers.idle().await;
        // Without notifications, the writer makes no further attempt, so it cannot take the lost key's place.
        servers.iter().for_each(|server| server.command::<()>(&["ACL", "SETUSER", "default", "-client"]));
        let writer = tokio::spawn(writers.lock("index", TTL).retry_delay(TTL).into_future());
        let holds_back = |server: &Server| server.get("{index}:read-waits").is_some();
        assert!(eventually(SOON, || servers.iter().all(holds_back)).await, "{adapter:?}");

        // The second extension has a quorum only if the first has restored the key.
        for server in &servers[..2] {
            server.command::<()>(&["DEL", "index"]);
            reader.extend(TTL).await.unwrap();
            let is_restored = || server.get("index").is_some_and(|value| value.starts_with("(shared)"));
            assert!(eventually(SOON, is_restored).await && holds_back(server), "{adapter:?}");
        }
        assert!(!writer.is_finished(), "{adapter:?}");
        writer.abort();
    }
}

/// The script must not mistake the lock for a marker, although the lock expires before the new marker would.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_writer_does_not_overwrite_a_lock_at_the_marker_key() {
    for adapter in ADAPTERS {
        let server = Server::start();
        let (node, names, writer) = (adapter.open(&server.url()), Resources::from("index"), token('a'));
        let redlock = adapter.manager([&server]).node_timeout(SOON).build().unwrap();
        let _reader = redlock.lock("index", TTL).shared().await.unwrap();
        let mut other = redlock.lock("{index}:read-waits", TTL).await.unwrap();
        // The second request cancels the hold-back.
        for length in [10 * TTL, Duration::ZERO] {
            node.hold_back(hold_back(&names, &writer, length)).await.unwrap();
            other.extend(TTL).await.unwrap_or_else(|error| panic!("{adapter:?}, {length:?}: {error}"));
            assert!(server.ttl("{index}:read-waits").unwrap() <= TTL, "{adapter:?}, {length:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn longer_marker_replaces_a_shorter_marker() {
    let server = Server::start();
    let (node, names) = (Adapter::RedisRs.open(&server.url()), Resources::from("index"));
    let redlock = Adapter::RedisRs.manager([&server]).node_timeout(SOON).build().unwrap();
    let _reader = redlock.lock("index", 10 * TTL).shared().await.unwrap();
    let [first, longest, last] = ['a', 'b', 'c'].map(token);
    for (writer, length) in [(&first, TTL), (&longest, 4 * TTL), (&last, 2 * TTL), (&first, Duration::ZERO)] {
        node.hold_back(hold_back(&names, writer, length)).await.unwrap();
    }
    assert_eq!(server.get("{index}:read-waits"), Some(format!("(waiting){}", longest.as_str())));
    assert!(server.ttl("{index}:read-waits").unwrap() > 3 * TTL);
    node.hold_back(hold_back(&names, &longest, Duration::ZERO)).await.unwrap();
    assert_eq!(server.get("{index}:read-waits"), None);
}

/// A stored hold-back can consist of only a token, which looks like a lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_format_marker_blocks_new_readers_and_is_not_replaced() {
    let server = Server::start();
    let (node, names) = (Adapter::RedisRs.open(&server.url()), Resources::from("index"));
    let join = async |digit| node.acquire(read(&names, &token(digit))).await.unwrap().reply;
    assert_eq!(join('a').await, AcquireReply::Granted);
    let old_writer = token('b');
    server.command::<()>(&["SET", "{index}:read-waits", old_writer.as_str(), "EX", "60"]);
    assert_eq!(join('c').await, AcquireReply::Refused);
    node.hold_back(hold_back(&names, &token('d'), 10 * TTL)).await.unwrap();
    assert_eq!(server.get("{index}:read-waits").as_deref(), Some(old_writer.as_str()));
}

/// Before Redis 7.2, each extension can postpone the lock key's expiry slightly. The test imitates many such
/// extensions on any server version, by shortening the reader set.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extension_renews_the_reader_set_even_if_another_reader_expires_later() {
    for adapter in ADAPTERS {
        let server = Server::start();
        let redlock = adapter.manager([&server]).node_timeout(SOON).build().unwrap();
        let _long = redlock.lock("index", Duration::from_secs(100)).shared().await.unwrap();
        let mut short = redlock.lock("index", Duration::from_secs(20)).shared().await.unwrap();
        server.command::<()>(&["PEXPIRE", "{index}:read-locks", "50000"]);
        short.extend(Duration::from_secs(20)).await.unwrap();
        // Read the set first, so that the time between the reads cannot make it look shorter than the key.
        let [set, key] = ["{index}:read-locks", "index"].map(|key| server.ttl(key).unwrap());
        assert!(
            set >= key && set < 2 * key,
            "{adapter:?}: the set has {set:?} left, and the key has {key:?}"
        );
    }
}

/// Unless the script rejects it, the second reader creates the reader set, and then overwrites the set by
/// locking `{index}:read-locks`. A later reader's release could then delete the first reader's lock key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_cannot_overwrite_a_reader_set_with_another_of_its_names() {
    for adapter in ADAPTERS {
        let server = Server::start();
        let redlock = adapter.manager([&server]).node_timeout(SOON).build().unwrap();
        let mut first = redlock.lock("index", TTL).shared().await.unwrap();
        for names in [["index", "{index}:read-locks"], ["{index}:read-locks", "index"]] {
            let error = redlock.try_lock(names, TTL).shared().await.unwrap_err();
            assert_matches!(error, Error::Rejected(_), "{adapter:?}");
            assert!(
                error.to_string().contains("both a lock name and the reader set"),
                "{adapter:?}: {error}"
            );
        }
        first.extend(TTL).await.unwrap();
        first.unlock().await.unwrap();
        assert_eq!(server.command::<u64>(&["DBSIZE"]), 0, "{adapter:?}");
    }
}

/// The test calls the backend directly, because the lock manager's rollback would hide a partial lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_that_is_rejected_for_one_name_holds_none_of_its_names() {
    let server = Server::start();
    let (node, pages) = (Adapter::RedisRs.open(&server.url()), Resources::from("pages"));
    server.command::<()>(&["SET", "{pages}:read-locks", "precious"]);
    assert_eq!(node.acquire(read(&pages, &token('a'))).await.unwrap().reply, AcquireReply::Granted);
    for (names, again) in
        [(["index", "pages"], false), (["pages", "index"], false), (["index", "pages"], true)]
    {
        let (names, reader) = (names.into(), token('b'));
        let mut request = read(&names, &reader);
        request.again = again;
        let error = node.acquire(request).await.unwrap_err();
        assert_eq!(error.kind(), BackendErrorKind::Rejected, "{error}");
        assert_eq!(server.get("index"), None, "{request:?}");
    }
}

/// A backward jump of the server's clock lengthens the key's remaining TTL, which `PEXPIRE` imitates.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_reader_can_change_a_shared_lock_after_the_clock_has_jumped_back() {
    for (adapter, readers) in ADAPTERS.map(|adapter| [(adapter, "a"), (adapter, "ab")]).concat() {
        let server = Server::start();
        let (node, names) = (adapter.open(&server.url()), Resources::from("index"));
        for reader in readers.chars().map(token) {
            assert_eq!(node.acquire(read(&names, &reader)).await.unwrap().reply, AcquireReply::Granted);
        }
        server.command::<()>(&["PEXPIRE", "index", "3600000"]);
        let reader_set = ["ZRANGE", "{index}:read-locks", "0", "-1", "WITHSCORES"];
        let stored = || (server.get("index"), server.command::<Vec<String>>(&reader_set));
        let before = stored();

        let [reader, stranger, successor] = ['a', 'e', 'f'].map(token);
        let mut extend = Extend::new(&names, &stranger, TTL, SOON);
        let mut shorten = Shorten::new(&names, &stranger, SOON, SOON);
        let mut replace = Replace::new(&names, &stranger, &successor, TTL, SOON);
        (extend.shared, shorten.shared, replace.shared) = (true, true, true);
        let replies = [
            node.extend(extend).await.unwrap().reply,
            node.shorten(shorten).await.unwrap(),
            node.replace(replace).await.unwrap().reply,
        ];
        assert_eq!(replies, [AcquireReply::Refused; 3], "{adapter:?}, {readers}");
        assert_eq!(stored(), before, "{adapter:?}, {readers}");

        extend.token = &reader;
        assert_eq!(node.extend(extend).await.unwrap().reply, AcquireReply::Granted, "{adapter:?}, {readers}");
    }
}

fn token(digit: char) -> Token {
    digit.to_string().repeat(40).parse().unwrap()
}

fn read<'a>(names: &'a Resources, reader: &'a Token) -> Acquire<'a> {
    let mut request = Acquire::new(names, reader, TTL, SOON);
    request.shared = true;
    request
}

fn hold_back<'a>(names: &'a Resources, writer: &'a Token, length: Duration) -> HoldBack<'a> {
    let mut request = HoldBack::new(names, length, SOON);
    request.owner = Some(writer);
    request
}
