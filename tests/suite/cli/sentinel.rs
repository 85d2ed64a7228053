//! Tests the command on a primary that Sentinels monitor, including the planned switch of docs/hosting.md.

use std::{
    fs,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
};

use redlock_tests::harness::{
    sentinel::start_pair,
    server::{ReservedPort, Server},
};

use crate::{
    cli::process::{CommandLine, Ended, is_extended, soon},
    manual::code_block,
};

const PAGE: &str = include_str!("../../../docs/hosting.md");

fn monitor(primary: &Server, more: &str) -> Server {
    Server::start_sentinel(&format!("sentinel monitor main 127.0.0.1 {} 2\n{more}", primary.port()))
}

/// Replaces the page's three Sentinels with these `addresses`.
fn with_sentinels(text: &str, addresses: [&String; 3]) -> String {
    ["a:26379", "b:26379", "c:26379"].into_iter().zip(addresses).fold(
        text.to_owned(),
        |text, (printed, real)| {
            assert!(text.contains(printed), "the commands would reach other servers");
            text.replace(printed, real)
        },
    )
}

fn line(url: &str, arguments: &str) -> CommandLine {
    CommandLine::without_nodes(arguments).variable("REDLOCK_NODES", url)
}

fn status(url: &str) -> Ended {
    line(url, "status --timeout 20s x").finish()
}

/// Runs the page's switch beside a job and its competitors, while one Sentinel is dead. Returns whether a
/// lock got two holders.
fn switch_gives_two_holders(edit: impl FnOnce(&str) -> String) -> bool {
    drop(CommandLine::without_nodes(""));
    let [old, new] = start_pair(&[]);
    let [first, slow, mut dead] = [(); 3].map(|()| monitor(&old, ""));
    let addresses = [&first, &slow, &dead].map(Server::address);
    let is_ready = |sentinel: &Server| {
        let replicas: Vec<Vec<String>> = sentinel.command(&["SENTINEL", "REPLICAS", "main"]);
        replicas.concat().windows(2).any(|field| field == ["master-link-status", "ok"])
    };
    assert!(soon(|| is_ready(&first) && is_ready(&slow)));
    dead.kill();
    let connection = code_block(PAGE, "One primary with a replica");
    let url =
        with_sentinels(connection.split('\'').nth(1).unwrap(), [&addresses[2], &addresses[0], &addresses[1]]);
    assert_eq!(status(&url).code, 0);
    let job = line(&url, "run x").start_job();
    assert!(soon(|| new.get("x").is_some()));

    // A second Sentinel hangs. `REPLICAOF` waits for the end of the input, which holds the switch open.
    slow.pause();
    let slow_operator = r#"redis-cli() { case $* in *REPLICAOF*) read ;; esac; command redis-cli "$@"; }; "#;
    let commands = with_sentinels(&edit(code_block(PAGE, "A planned switch")), addresses.each_ref());
    let switch = Command::new("timeout")
        .args(["50", "bash", "-c", &format!("{slow_operator}{commands}")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let has_switched = AtomicBool::new(false);
    let overlaps = thread::scope(|scope| {
        let competitors = scope.spawn(|| {
            let run = |_| line(&url, "run --wait 300ms x -- true").finish().code;
            (0..100).take_while(|_| !has_switched.load(Relaxed)).map(run).collect::<Vec<_>>()
        });
        // redis-rs reads this entry, which names the new primary later than `GET-MASTER-ADDR-BY-NAME` does.
        let names_new = || {
            let entry: Vec<String> = first.command(&["SENTINEL", "MASTER", "main"]);
            entry.windows(2).any(|field| field == ["port", &new.port().to_string()])
        };
        assert!(soon(names_new));
        // One run still reaches the old primary, as it would through a Sentinel that lags.
        let holder = line(&url, "run y").start_job();
        let overlaps = line(&old.url(), "run --wait 1s y -- true").finish().code == 0;
        let output = switch.unwrap().wait_with_output().unwrap();
        slow.resume();
        assert!(output.status.success() && output.stdout == b"OK\nOK\nOK\nOK\n", "{output:?}");
        has_switched.store(true, Relaxed);
        holder.finish_job();
        let codes = competitors.join().unwrap();
        assert!(!codes.is_empty() && codes.iter().all(|code| [69, 75].contains(code)), "{codes:?}");
        overlaps
    });
    assert!(!old.is_primary() && is_extended(&new), "{}", job.err());
    job.finish_job();
    assert_eq!(new.get("x"), None);
    assert!(status(&url).out.contains("promoted"));
    new.command::<()>(&["CONFIG", "RESETSTAT"]);
    // Redis 6.2 lacks the statistic that shows a promotion, so it has nothing to reset.
    let has_statistic = new.command::<String>(&["INFO", "stats"]).contains("total_net_repl_input_bytes");
    assert_eq!(status(&url).out.contains("promoted"), !has_statistic);
    overlaps
}

#[test]
fn job_survives_the_printed_switch_and_no_lock_gets_two_holders() {
    assert!(!switch_gives_two_holders(str::to_owned));
}

#[test]
fn switch_without_the_pause_gives_a_lock_two_holders() {
    assert!(switch_gives_two_holders(|commands| commands.replace("CLIENT PAUSE 60000 WRITE", "ECHO OK")));
}

#[test]
fn printed_switch_ends_the_pause_if_there_is_no_replica() {
    let primary = Server::start();
    let sentinel = monitor(&primary, "");
    let commands = with_sentinels(code_block(PAGE, "A planned switch"), [&sentinel.address(); 3]);
    let output = Command::new("timeout").args(["30", "sh", "-c", &commands]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("did not start"), "{output:?}");
    primary.command::<()>(&["SET", "x", "1"]);
}

#[test]
fn primary_and_sentinels_have_separate_logins_and_errors_say_which_has_failed() {
    drop(CommandLine::without_nodes(""));
    let mut primary = Server::start_with_password("admin");
    let rules = "on >se/cret ~* +@string +@keyspace +@scripting +info +select +role";
    primary.command::<()>(&[vec!["ACL", "SETUSER", "locker"], rules.split(' ').collect()].concat());
    let mut sentinel = monitor(&primary, "sentinel auth-pass main admin\n");
    sentinel.command::<()>(&["ACL", "SETUSER", "asker", "on", ">other&secret", "+sentinel", "+role"]);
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
