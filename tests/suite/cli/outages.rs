//! Tests how often `redlock run` extends its lock, and which faults it reports while its job keeps running.
//! `in_memory::eager_extensions` tests how long an outage a job can survive.

use redlock_tests::harness::{
    proxy::{AfterDrop, Proxy},
    server::Server,
};

use crate::cli::process::{CommandLine, in_parallel, is_extended, soon};

/// With this TTL, the library's schedule would not extend the lock before `is_extended` gives up.
#[test]
fn lock_is_extended_before_a_third_of_the_ttl_has_passed() {
    in_parallel(["", "--at-least 1s"], |options| {
        let servers = Server::start_some(1);
        let process = CommandLine::new(&servers, &format!("run --ttl 100s {options} x")).start_job();
        assert!(is_extended(&servers[0]), "{options}: {}", process.err());
        process.finish_job();
    });
}

#[test]
fn brief_fault_causes_no_warning() {
    in_parallel(["", "--fenced", "--shared"], |options| {
        let server = Server::start();
        let proxy = Proxy::to(&server);
        let line = format!("run --node {} --verbose --no-note --ttl 45s {options} nightly", proxy.url());
        let process = CommandLine::without_nodes(&line).start_job();
        // Make an extension fail twice. For any other kind of request, two failures cause a warning.
        proxy.drop_replies("nightly", 2, AfterDrop::Cut);
        let has_recovered = || {
            let messages = process.err();
            messages.split_once("connection failed").is_some_and(|(_, rest)| rest.contains("extend: granted"))
        };
        assert!(soon(|| proxy.dropped_replies() == 2 && has_recovered()), "{}", process.err());
        let messages = process.finish_job();
        assert!(!messages.split_once("redlock: locked ").unwrap().1.contains(NO_QUORUM), "{messages}");
    });
}

/// `--at-least` keeps the lock valid throughout the outage.
#[test]
fn lasting_outage_and_the_recovery_are_reported() {
    let mut servers = [Server::start_durable()];
    let process = CommandLine::new(&servers, "run --wait 20s --ttl 6s --at-least 5m x").start_job();
    servers[0].kill();
    assert!(soon(|| process.err().contains(NO_QUORUM)), "{}", process.err());
    servers[0].restart();
    assert!(soon(|| process.err().contains("a quorum of servers is available again")), "{}", process.err());
    process.finish_job();
}

/// The outage prevents `redlock` from shortening the keys' TTL, so they outlast `--at-least`. The warning is
/// the only sign that the next run may be skipped.
#[test]
fn job_that_ends_in_an_outage_during_the_minimum_hold_warns_at_once() {
    let mut servers = Server::start_some(3);
    let process = CommandLine::new(&servers, "run --no-wait --quiet --ttl 1h --at-least 5m x").start_job();
    servers.iter_mut().for_each(Server::kill);
    let messages = process.finish_job();
    assert!(messages.contains(NO_QUORUM), "{messages}");
}

const NO_QUORUM: &str = "no quorum of servers is available";
