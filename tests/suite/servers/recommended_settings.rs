//! Starts a server with the configuration block of docs/production.md, and checks what the manual promises
//! for it. Each test of locks uses one server, so that no other server can hide a lost key.

use std::{assert_matches, fs::File, io::Write, slice, time::Duration};

use redlock_core::{Error, UnlockOutcome};
use redlock_tests::harness::{
    adapter::Adapter,
    sentinel::{MASTER, SentinelGroup},
    server::{Server, wait_until},
};
use rstest::rstest;

use crate::{
    cli::process::{CommandLine, Ended, soon},
    manual::{code_block, inline_code, paragraphs},
};

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_lock_and_the_fencing_counter_survive_a_crash(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let (mut server, url) = start();
    let builder = || adapter.manager_of([url.clone()]).key_prefix("locks:").safe_servers_only();
    let [holder, competitor] = [(); 2].map(|()| builder().node_timeout(TIMEOUT).build().unwrap());
    // Fencing tokens also grow with the clock, so move the counter far ahead of it.
    server.command::<()>(&["SET", "{locks:fenced}:fence", "5000000000000000"]);
    let locks = [
        holder.lock("plain", TTL).await.unwrap(),
        holder.lock("fenced", TTL).fenced().await.unwrap(),
        holder.lock(["first", "second"], TTL).await.unwrap(),
        holder.lock_any(["plain", "spare"], TTL).note("nightly").await.unwrap(),
        holder.semaphore("permits", 1).lock(TTL).await.unwrap(),
        holder.lock("shared", TTL).shared().await.unwrap(),
        holder.lock("shared", TTL).shared().await.unwrap(),
    ];

    server.restart();

    for name in ["plain", "fenced", "first", "second", "spare", "shared"] {
        let attempt = competitor.try_lock(name, TTL).await;
        assert_matches!(attempt, Err(Error::Contended(_)), "{name}");
    }
    let attempt = competitor.semaphore("permits", 1).lock(TTL).retry_count(0).await;
    assert_matches!(attempt, Err(Error::Contended(_)));
    assert_eq!(server.get("{locks:fenced}:fence").unwrap(), "5000000000000001");
    for mut lock in locks {
        lock.extend(TTL).await.unwrap();
        assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
    }
    let next = competitor.lock("fenced", TTL).fenced().await.unwrap();
    assert_eq!(next.fence().unwrap().get(), 5_000_000_000_000_002);
    assert_nothing_was_denied(&server);
}

#[test]
fn lock_and_note_of_the_command_survive_a_crash() {
    let (mut server, url) = start();
    let redlock = |arguments| CommandLine::without_nodes(arguments).variable("REDLOCK_NODES", &url);
    let job = redlock("run --fenced --at-least 10m --note nightly locks:job -- true").finish();
    assert_eq!(job.code, 0, "{job:?}");

    server.restart();

    let status = redlock("status --timeout 20s locks:job").finish();
    assert!(status.code == 75 && status.out.contains("nightly"), "{status:?}");
    assert!(soon(|| redlock("status --strict --max-ttl 1s locks:monitoring").finish().code == 0));
    let mut waiter = redlock("run locks:job -- true").start();
    assert!(soon(|| server.info("clients", "tracking_clients") >= 1.0) && !waiter.has_ended());
    assert_nothing_was_denied(&server);
}

#[test]
fn block_without_persistence_lets_the_command_lock_with_max_ttl() {
    let server = Server::start_with_config(
        code_block(SERVERS, "Servers without persistence"),
        "admin",
        "ADMIN_PASSWORD",
    );
    let url = format!("redis://locker:LOCKER_PASSWORD@{}", server.address());
    let line = CommandLine::without_nodes("run --fenced --max-ttl 3s --ttl 3s --wait 30s locks:job -- true");
    let job = line.variable("REDLOCK_NODES", &url).finish();
    assert_eq!(job.code, 0, "{job:?}");
    assert_nothing_was_denied(&server);
}

/// The server has an address that does not count as local, so that the restart guard applies.
#[test]
fn rewrite_after_a_crash_makes_new_clients_wait_only_until_the_ttl_has_passed() {
    let mut server = Server::start_elsewhere(&["--appendonly", "yes", "--appendfsync", "always"]);
    server.command::<()>(&["SET", "data", "1"]);
    server.restart();
    let run = |options: &str| {
        CommandLine::new(slice::from_ref(&server), &format!("run {options} x -- true")).finish().code
    };
    assert_eq!(run("--ttl 10m --wait 20s"), 0);
    wait_until("the pause has ended", || server.info("server", "uptime_in_seconds") >= 5.0);
    server.command::<String>(&["BGREWRITEAOF"]);
    wait_until("the rewrite has ended", || server.info("persistence", "aof_last_rewrite_time_sec") >= 0.0);
    assert_eq!((run("--ttl 10m --wait 1s"), run("--ttl 3s --no-wait")), (69, 0));
}

#[test]
fn second_crash_during_the_printed_pause_loses_no_data() {
    let (mut server, _) = start();
    server.command::<()>(&["SET", "shop:cart", "socks"]);
    server.kill();
    // Redis 6.2 has a single append-only file.
    let files =
        ["appendonlydir/appendonly.aof.1.incr.aof", "appendonly.aof"].map(|it| server.folder().join(it));
    let mut file = files.iter().find_map(|path| File::options().append(true).open(path).ok()).unwrap();
    file.write_all(b"*1\r\n$5\r\nMULTI\r\n*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n").unwrap();
    server.restart();

    let steps = paragraphs(include_str!("../../../docs/restarts.md"), "After a crash").concat();
    if steps.split_once("pause for").unwrap().0.contains("BGREWRITEAOF") {
        server.command::<String>(&["BGREWRITEAOF"]);
        wait_until("the rewrite has ended", || {
            server.info("persistence", "aof_last_rewrite_time_sec") >= 0.0
        });
    }
    server.command::<()>(&["SET", "shop:cart", "shoes"]);
    server.restart();
    assert_eq!(server.get("shop:cart").as_deref(), Some("shoes"));
}

#[test]
fn recipes_for_the_command_use_names_that_the_block_allows() {
    let page = include_str!("../../../docs/command-recipes.md");
    let lines = page.split("```").skip(1).step_by(2).flat_map(str::lines);
    let starts = lines.filter_map(|line| line.split_once(" -- ").or(line.split_once(r#", "--""#)));
    let names: Vec<_> =
        starts.map(|(start, _)| start.rsplit(' ').next().unwrap().trim_matches('"')).collect();
    assert!(names.len() >= 5 && names.iter().all(|name| name.starts_with("locks:")), "{names:?}");
}

#[test]
fn client_without_a_password_is_refused() {
    let (server, _) = start();
    let mut connection = server.client().get_connection().unwrap();
    let login = redis::cmd("AUTH").arg("default").arg("").exec(&mut connection);
    assert_eq!(login.unwrap_err().code(), Some("WRONGPASS"));
    let write = redis::cmd("DEL").arg("locks:job").exec(&mut connection);
    assert_eq!(write.unwrap_err().code(), Some("NOAUTH"));
}

#[test]
fn block_passes_the_printed_check_which_notices_a_missing_append_only_file() {
    let (server, url) = start();
    let check = PAGE.lines().find_map(|line| line.strip_prefix("redlock ")).unwrap();
    let run = || CommandLine::without_nodes(check).variable("REDLOCK_NODES", &url).finish();
    // The check has a short timeout, which a busy machine can exceed.
    assert!(soon(|| run().code == 0), "{:?}", run());
    assert_nothing_was_denied(&server);

    server.command::<()>(&["CONFIG", "SET", "appendonly", "no"]);
    let fails = |ended: Ended| ended.code == 2 && ended.out.contains("has no append-only file");
    assert!(soon(|| fails(run())), "{:?}", run());
}

/// On Redis 6.2, `SORT` can read keys that the user's key patterns do not allow.
#[test]
fn locker_may_not_sort_with_the_block_or_with_the_table_of_permissions() {
    let (server, url) = start();
    let sort = || error_code(&url, "SORT locks:list");
    assert_eq!(sort().as_deref(), Some("NOPERM"));

    let table = include_str!("../../../redlock-protocol/README.md");
    let row = table.lines().find(|line| line.starts_with("| read-write locks")).unwrap();
    let rules: Vec<&str> = inline_code(row).flat_map(str::split_whitespace).collect();
    server.command::<()>(&[&["ACL", "SETUSER", "locker", "-@all"], &rules[..]].concat());
    assert_eq!(sort().as_deref(), Some("NOPERM"));
}

#[test]
fn rule_for_other_applications_forbids_the_commands_that_delete_every_lock() {
    let (server, _) = start();
    let url = add_other_application(&server);
    let evict = "CONFIG SET maxmemory-policy allkeys-lru";
    for command in ["FLUSHALL", "FLUSHDB", "SWAPDB 0 1", "REPLICAOF NO ONE", "DEL locks:job", evict] {
        assert_eq!(error_code(&url, command).as_deref(), Some("NOPERM"), "{command}");
    }
    assert_eq!(error_code(&url, "DEL shop:cart"), None);
}

/// A Sentinel client sends `ROLE` to check that it has reached the primary.
#[test]
fn rule_for_other_applications_allows_role() {
    let (server, _) = start();
    assert_eq!(error_code(&add_other_application(&server), "ROLE"), None);
}

#[test]
fn replica_synchronizes_and_sentinel_fails_over_with_the_printed_logins() {
    let advice = paragraphs(HOSTING, "Logins for replicas and Sentinels").concat();
    assert!(advice.contains("on every server, including the primary"));
    let (mut for_servers, mut for_sentinel) = (String::new(), String::new());
    for setting in
        inline_code(&advice).filter(|code| code.contains("master") || code.starts_with("sentinel "))
    {
        let value = if setting.ends_with("user") { "admin" } else { "ADMIN_PASSWORD" };
        if setting.starts_with("sentinel ") {
            for_sentinel += &format!("{setting} {MASTER} {value}\n");
        } else {
            for_servers += &format!("{setting} {value}\n");
        }
    }
    let config = format!("{}{for_servers}repl-diskless-sync-delay 0\n", code_block(PAGE, "Three servers"));
    let servers = [(); 2].map(|()| Server::start_with_config(&config, "admin", "ADMIN_PASSWORD"));
    servers[0].command::<()>(&["SET", "locks:job", "holder"]);
    servers[1].command::<()>(&["REPLICAOF", "127.0.0.1", &servers[0].port().to_string()]);
    servers[1].wait_for_replication_from(&servers[0]);
    let monitor = format!("sentinel monitor {MASTER} 127.0.0.1 {} 1\n", servers[0].port());
    let mut group = SentinelGroup { servers, sentinel: Server::start_sentinel(&(monitor + &for_sentinel)) };
    wait_until("the Sentinel has logged in to the replica", || {
        let replicas: Vec<Vec<String>> = group.sentinel.command(&["SENTINEL", "REPLICAS", MASTER]);
        replicas.concat().windows(2).any(|field| field == ["master-link-status", "ok"])
    });

    group.servers[0].kill();
    group.detect_failure();

    // The old primary needs the login too, because it returns as a replica.
    let [old, new] = &mut group.servers;
    old.restart();
    old.command::<()>(&["REPLICAOF", "127.0.0.1", &new.port().to_string()]);
    old.wait_for_replication_from(new);
    assert_eq!(new.get("locks:job").as_deref(), Some("holder"));
}

#[test]
fn running_sentinel_logs_in_after_the_printed_command() {
    let (server, _) = start();
    let sentinel = Server::start_sentinel(&format!("sentinel monitor main 127.0.0.1 {} 1", server.port()));
    let advice = paragraphs(HOSTING, "Logins for replicas and Sentinels").concat();
    let command = inline_code(&advice).find(|code| code.starts_with("SENTINEL SET")).unwrap();
    sentinel.command::<()>(&command.replace("PASSWORD", "ADMIN_PASSWORD").split(' ').collect::<Vec<_>>());
    let is_logged_in = |client: &String| client.contains("name=sentinel-") && client.contains("user=admin");
    wait_until("the Sentinel has logged in", || server.clients().iter().any(is_logged_in));
}

/// Killing a process does not discard the kernel's buffers, so the tests above cannot check these settings.
#[test]
fn server_writes_to_disk_before_it_replies() {
    let (server, _) = start();
    for setting in [["appendfsync", "always"], ["no-appendfsync-on-rewrite", "no"], ["io-threads", "1"]] {
        assert_eq!(server.command::<Vec<String>>(&["CONFIG", "GET", setting[0]]), setting);
    }
}

/// Starts the server, and returns it with the URL for its clients.
fn start() -> (Server, String) {
    let server = Server::start_with_config(code_block(PAGE, "Three servers"), "admin", "ADMIN_PASSWORD");
    let url = format!("redis://locker:LOCKER_PASSWORD@{}", server.address());
    (server, url)
}

/// Creates the user that the manual advises for other applications, and returns that user's URL.
fn add_other_application(server: &Server) -> String {
    let rules: Vec<_> = code_block(SERVERS, "Permissions").split_whitespace().skip(1).collect();
    server.command::<()>(&[&["ACL", "SETUSER"], &rules[..]].concat());
    format!("redis://shop:SHOP_PASSWORD@{}", server.address())
}

/// Runs `command` with the login in `url`, and returns the code of the server's error, if there is one.
fn error_code(url: &str, command: &str) -> Option<String> {
    let mut connection = redis::Client::open(url).unwrap().get_connection().unwrap();
    let words: Vec<&str> = command.split(' ').collect();
    let error = redis::cmd(words[0]).arg(&words[1..]).exec(&mut connection).err()?;
    Some(error.code().expect("an error from the server").to_owned())
}

fn assert_nothing_was_denied(server: &Server) {
    assert_eq!(server.command::<Vec<redis::Value>>(&["ACL", "LOG"]), []);
}

const PAGE: &str = include_str!("../../../docs/production.md");
const HOSTING: &str = include_str!("../../../docs/hosting.md");
const SERVERS: &str = include_str!("../../../docs/servers.md");
const TTL: Duration = Duration::from_mins(10);
const TIMEOUT: Duration = Duration::from_secs(20);
