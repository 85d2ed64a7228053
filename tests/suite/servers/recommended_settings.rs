//! Starts a server with the configuration block of docs/servers.md, and checks what the page promises for it.
//! Each test uses one server, so that no other server can hide a lost key.

use std::time::Duration;

use redlock_core::{Error, UnlockOutcome};
use redlock_tests::harness::{adapter::Adapter, server::Server};
use rstest::rstest;

use crate::{
    cli::process::{CommandLine, soon},
    manual::code_block,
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
        holder.lock("shared", TTL).shared().await.unwrap(),
        holder.lock("shared", TTL).shared().await.unwrap(),
    ];

    server.restart();

    for name in ["plain", "fenced", "first", "second", "shared"] {
        let attempt = competitor.try_lock(name, TTL).await;
        assert!(matches!(attempt, Err(Error::Contended(_))), "{name}: {attempt:?}");
    }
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
fn client_without_a_password_is_refused() {
    let (server, _) = start();
    let mut connection = server.client().get_connection().unwrap();
    let login = redis::cmd("AUTH").arg("default").arg("").exec(&mut connection);
    assert_eq!(login.unwrap_err().code(), Some("WRONGPASS"));
    let write = redis::cmd("DEL").arg("locks:job").exec(&mut connection);
    assert_eq!(write.unwrap_err().code(), Some("NOAUTH"));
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
    let config = code_block(include_str!("../../../docs/servers.md"), "Settings");
    let server = Server::start_with_config(config, "admin", "ADMIN_PASSWORD");
    let url = format!("redis://locker:LOCKER_PASSWORD@{}", server.address());
    (server, url)
}

fn assert_nothing_was_denied(server: &Server) {
    assert_eq!(server.command::<Vec<redis::Value>>(&["ACL", "LOG"]), []);
}

const TTL: Duration = Duration::from_secs(600);
const TIMEOUT: Duration = Duration::from_secs(20);
