//! Tests the command on a primary that Sentinels monitor. `planned_switch.rs` tests a switch to the replica.

use std::fs;

use redlock_tests::harness::server::{ReservedPort, Server};

use crate::{
    cli::process::{CommandLine, Ended},
    manual::sentinel_permissions,
};

fn monitor(primary: &Server, more: &str) -> Server {
    Server::start_sentinel(&format!("sentinel monitor main 127.0.0.1 {} 2\n{more}", primary.port()))
}

fn line(url: &str, arguments: &str) -> CommandLine {
    CommandLine::without_nodes(arguments).variable("REDLOCK_NODES", url)
}

fn status(url: &str) -> Ended {
    line(url, "status --timeout 20s x").finish()
}

#[test]
fn primary_and_sentinels_have_separate_logins_and_errors_say_which_has_failed() {
    drop(CommandLine::without_nodes(""));
    let mut primary = Server::start_with_password("admin");
    let rules = "on >se/cret ~* +@string +@keyspace +@scripting +info +select +role";
    primary.command::<()>(&[vec!["ACL", "SETUSER", "locker"], rules.split(' ').collect()].concat());
    let mut sentinel = monitor(&primary, "sentinel auth-pass main admin\n");
    let rules = sentinel_permissions("redis-rs and the command");
    let user = ["ACL", "SETUSER", "asker", "on", ">other&secret"];
    sentinel.command::<()>(&user.into_iter().chain(rules.split(' ')).collect::<Vec<_>>());
    sentinel.command::<()>(&["ACL", "SETUSER", "default", "off"]);
    let nowhere = ReservedPort::new();
    let url = format!(
        "redis-sentinel://locker:se%2Fcret@127.0.0.1:{}/2?node={}&sentinelServiceName=main&sentinelUsername=asker\
         &sentinelPassword=other%26secret",
        nowhere.number(),
        sentinel.address()
    );
    let job = CommandLine::without_nodes("run x --node").arguments([&url]).start_job();
    assert!(primary.command::<String>(&["INFO", "keyspace"]).contains("db2:keys="));
    let held = status(&url);
    assert!(held.code == 75 && held.out.contains("main@127.0.0.1:"), "{held:?}");
    fs::write(job.path("go"), "").unwrap();
    assert_eq!(job.finish().code, 0);

    let assert_blames = |url: &str, code, culprit: &str| {
        let ended = line(url, "run --no-wait --wait-for-servers 0 x -- true").finish();
        assert!(
            ended.code == code && ended.err.contains(culprit) && !ended.err.contains("cret"),
            "{ended:?}"
        );
    };
    assert_blames(&url.replace("other%26", "wrong"), 78, "check the Sentinels and their login");
    assert_blames(&url.replace("se%2F", "wrong"), 78, "check the primary");
    primary.kill();
    assert_blames(&url, 69, "check the primary");
    sentinel.kill();
    assert_blames(&url, 69, "no Sentinel is usable");
}

#[test]
fn error_for_a_sentinel_that_is_listed_as_a_server_shows_the_url() {
    let primary = Server::start();
    let ended = CommandLine::new(&[monitor(&primary, "")], "run x -- true").finish();
    assert!(ended.code == 78 && ended.err.contains("'redis-sentinel://a:26379?node="), "{ended:?}");
}
