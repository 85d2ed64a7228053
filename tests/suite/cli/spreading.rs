//! Tests that `redlock run` writes its key to a server that refused the lock, even though it extends the lock
//! before it starts the job.

use std::time::Duration;

use redlock_tests::harness::{proxy::Proxy, server::Server};
use rstest::rstest;

use crate::cli::process::{CommandLine, UNTIL_GO, soon};

/// A part of the script with which a try reads the keys.
const READ: &str = "string.sub(value, 1, ARGV[1])";

/// A proxy delays the first try's read until the test has deleted the competitor's key. Otherwise, on a slow
/// machine, all three tries could finish before that deletion. The TTL is so long that no periodic extension
/// can write the key during the test.
#[rstest]
#[case::plain("")]
#[case::scheduled("--no-wait --at-least 2h --at-most 6h")]
#[case::fenced("--fenced")]
fn job_gets_its_third_key_and_survives_an_empty_restart(#[case] options: &str) {
    let mut servers = Server::start_some(3);
    servers[2].command::<()>(&["SET", "x", "competitor"]);
    let proxy = Proxy::to(&servers[1]);
    proxy.hold_at(READ);
    let mut first = CommandLine::without_nodes(&format!("run --ttl 1h {options} x"))
        .variable("REDLOCK_NODES", &[servers[0].url(), proxy.url(), servers[2].url()].join(","))
        .script(UNTIL_GO)
        .start();
    assert!(soon(|| proxy.sent(READ) > 0), "the holder made no try: {}", first.err());
    assert!(servers[2].command::<bool>(&["DEL", "x"]));
    proxy.release();
    first.wait_for("up");

    let token = servers[0].get("x").unwrap();
    assert!(soon(|| servers[2].get("x").as_ref() == Some(&token)), "{}", first.err());
    let [old, new] = [0, 2].map(|server| servers[server].ttl("x").unwrap());
    assert!(old.abs_diff(new) < Duration::from_mins(1), "{old:?}, {new:?}");

    servers[0].restart_empty();
    let second = CommandLine::new(&servers, "run --ttl 1h --no-wait x -- echo ran").finish();
    assert_eq!((second.code, second.out.as_str()), (75, ""), "{}", second.err);
    first.finish_job();
}
