//! Tests `redlock status`, which reports the health of each server and the holder of each resource. The tests
//! set keys and change the configuration on real servers, and then check the text or JSON report and the exit
//! code.

use std::fs;

use redlock_tests::{
    harness::cluster::Cluster,
    harness::fake::{Command, Fake, Reply},
    harness::server::{ReservedPort, Server},
};
use serde_json::Value;

use crate::cli::process::{CommandLine, Ended, is_released, is_removed_soon, soon};

const TOKEN_A: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
const TOKEN_B: &str = "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb";

/// Runs `redlock status` with a longer timeout than the default, so that a busy machine does not make the
/// servers look unreachable.
fn status(servers: &[Server], resources: &str) -> Ended {
    status_with_timeout("20s", servers, resources)
}

fn status_with_timeout(timeout: &str, servers: &[Server], resources: &str) -> Ended {
    CommandLine::new(servers, &format!("status --timeout {timeout} {resources}")).finish()
}

/// Sets the key `x` on `server` as if the client with the lock token `token` held it. The TTL is an hour,
/// because the first test that runs `redlock` may have to compile it before the key is read.
fn hold(server: &Server, token: &str) {
    server.command::<()>(&["SET", "x", token, "PX", "3600000"]);
}

#[test]
fn holder_is_reported_for_each_node_and_for_the_majority() {
    let mut servers = Server::start_some(3);
    let ended = status(&servers, "x");
    assert_eq!(ended.code, 0, "{ended:?}");
    assert!(ended.out.contains("\"x\": free\n"), "{}", ended.out);

    hold(&servers[0], TOKEN_A);
    hold(&servers[1], TOKEN_B);
    let ended = status(&servers, "x");
    assert_eq!(ended.code, 1, "{ended:?}");
    assert!(ended.out.contains("\"x\": undecided: 3 of 3 servers answered"), "{}", ended.out);

    hold(&servers[1], TOKEN_A);
    let ended = status(&servers, "x y");
    assert_eq!(ended.code, 75, "{ended:?}");
    assert!(ended.out.contains("\"x\": held by aaaaaaaa... on 2 of 3 servers\n"), "{}", ended.out);
    assert!(ended.out.contains("\"y\": free\n"), "{}", ended.out);
    assert!(ended.out.contains(&format!("  {}: held by aaaaaaaa... for another ", servers[0].address())));
    assert!(ended.out.contains(&format!("  {}: free\n", servers[2].address())));
    assert!(ended.out.contains("it may have changed"), "{}", ended.out);
    assert!(!ended.out.contains(&TOKEN_A[..9]), "{}", ended.out);

    servers[2].kill();
    let ended = status(&servers, "x");
    assert_eq!(ended.code, 75, "{ended:?}");
    assert!(ended.out.contains(&format!("  {}: no usable reply: ", servers[2].address())), "{}", ended.out);
    servers[1].kill();
    let ended = status(&servers, "x");
    assert_eq!(ended.code, 69, "{ended:?}");
    assert!(ended.out.contains("no quorum: 1 of 3 servers answered"), "{}", ended.out);
    servers[0].pause();
    let ended = status_with_timeout("100ms", &servers[..1], "x");
    assert!(ended.code == 69 && ended.out.contains("no answer within 100 ms"), "{ended:?}");
}

#[test]
fn key_of_the_wrong_type_does_not_hide_other_resources() {
    let servers = Server::start_some(3);
    for server in &servers {
        hold(server, TOKEN_A);
        server.command::<()>(&["LPUSH", "list", "item"]);
    }
    let ended = status(&servers, "x list y");
    assert_eq!(ended.code, 78, "{ended:?}");
    for line in ["\"x\": held by aaaaaaaa... on 3 of 3 servers\n", "\"list\": rejected", "\"y\": free\n"] {
        assert!(ended.out.contains(line), "{line} is not in\n{}", ended.out);
    }
}

/// The fake server imitates twemproxy, which routes each request by its first key, and closes the connection
/// if a script has no keys.
#[test]
fn status_works_through_a_proxy_that_rejects_keyless_scripts() {
    let proxy = Fake::start(|command: &Command| match &*command.words[0] {
        "EVAL" if command.words[2] == "0" => Reply::Close,
        "EVAL" if command.is_lock_request() && command.words[3] == "x" => {
            Reply::say("*1\r\n*3\r\n$-1\r\n:-2\r\n$-1")
        }
        _ => Reply::usual(command),
    });
    let ended =
        CommandLine::without_nodes("status --timeout 20s x").variable("REDLOCK_NODES", &proxy.url()).finish();
    assert_eq!(ended.code, 0, "{ended:?}");
    assert!(ended.out.contains("\"x\": free\n"), "{}", ended.out);
}

#[test]
fn authentication_failure_is_reported_without_the_password() {
    let servers = [(); 3].map(|()| Server::start_with_password("open-sesame"));
    let urls: Vec<String> =
        servers.iter().map(|server| format!("redis://:wrong-guess@{}", server.address())).collect();
    let ended = CommandLine::without_nodes("status --timeout 20s x")
        .variable("REDLOCK_NODES", &urls.join(" "))
        .finish();
    assert_eq!(ended.code, 78, "{ended:?}");
    assert!(ended.out.contains("rejected"), "{}", ended.out);
    assert!(!ended.out.contains("guess") && !ended.err.contains("guess"), "{ended:?}");
}

/// Runs `redlock status` with `options`, for tests that check the report on the servers rather than on locks.
fn node_status(servers: &[Server], options: &str) -> Ended {
    status_with_timeout("20s", servers, options)
}

#[test]
fn each_node_is_listed_with_its_details_and_warnings() {
    let mut servers = Server::start_some_with(3, &["--appendonly", "yes"]);
    let ended = node_status(&servers, "--strict");
    assert_eq!(ended.code, 0, "{ended:?}");
    let line = ended.out.lines().next().unwrap();
    assert!(line.starts_with(&format!("{}: ", servers[0].address())), "{line}");
    for part in [", primary, up ", ", append-only file, noeviction, votes, clock "] {
        assert!(line.contains(part), "{line}");
    }

    for (name, value) in [("maxmemory", "100mb"), ("maxmemory-policy", "volatile-lru")] {
        servers[1].command::<()>(&["CONFIG", "SET", name, value]);
    }
    let warning = "  warning: the server's eviction policy volatile-lru can evict locks";
    let ended = node_status(&servers, "--strict");
    assert_eq!((ended.code, ended.out.matches(warning).count()), (2, 1), "{ended:?}");
    assert_eq!(node_status(&servers, "").code, 0, "a warning must not change the exit code without --strict");

    servers[2].kill();
    assert_eq!(node_status(&servers, "").code, 69, "the evicting server must not count as a voter");
    let ended = node_status(&servers, "--strict --allow-eviction x");
    assert_eq!(ended.code, 2, "{ended:?}");
    assert!(
        ended.out.contains(&format!("{}: no vote: no usable reply: ", servers[2].address())),
        "{ended:?}"
    );
    servers[1].kill();
    assert_eq!(node_status(&servers, "").code, 69);
}

#[test]
fn node_that_refuses_writes_has_no_vote() {
    let servers = Server::start_some_with(3, &["--appendonly", "yes"]);
    servers[1].command::<()>(&["CONFIG", "SET", "maxmemory", "1"]);
    let no_vote = format!("{}: ", servers[1].address());
    for resources in ["", "x"] {
        let ended = node_status(&servers, &format!("--strict {resources}"));
        let line = ended.out.lines().find(|line| line.starts_with(&no_vote)).unwrap_or_default();
        assert!(ended.code == 2 && line.contains("no vote: temporary error: OOM "), "{ended:?}");
    }
    servers[1].command::<()>(&["CONFIG", "SET", "maxmemory", "0"]);
    let ended = node_status(&servers, "--strict");
    assert_eq!((ended.code, ended.out.matches(", votes, ").count()), (0, 3), "{ended:?}");
    let key_count = |server: &Server| server.command::<u64>(&["DBSIZE"]);
    assert_eq!(servers.iter().map(key_count).sum::<u64>(), 0);
}

#[test]
fn warning_is_shown_if_acl_rules_prevent_checking_that_the_server_accepts_writes() {
    let server = Server::start_with(&["--appendonly", "yes"]);
    let user = "ACL SETUSER locker on >secret ~locks:* ~{locks:* +eval +get +set +del +pexpire +pttl +info";
    server.command::<()>(&user.split(' ').collect::<Vec<_>>());
    let status = |resource: &str| {
        let url = format!("redis://locker:secret@{}", server.address());
        CommandLine::without_nodes(&format!("status --strict --timeout 20s --node {url} {resource}")).finish()
    };
    let ended = status("");
    assert!(
        ended.code == 2 && ended.out.contains("cannot check whether the server accepts writes"),
        "{ended:?}"
    );
    let ended = status("locks:monitoring");
    assert_eq!(ended.code, 0, "{ended:?}");

    server.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]);
    let ended = status("locks:monitoring");
    assert!(ended.code == 69 && ended.out.contains("no vote: temporary error: OOM "), "{ended:?}");
}

#[test]
fn warning_about_a_missing_append_only_file_links_to_instructions_for_enabling_it() {
    let ended = node_status(&[Server::start()], "");
    assert!(ended.out.contains("\"A server that has data\" in docs/servers.md"), "{ended:?}");
    assert!(include_str!("../../../docs/servers.md").contains("# A server that has data\n"));
}

#[test]
fn recently_started_server_is_shown_with_the_time_until_it_may_vote() {
    let servers = Server::start_some(3);
    let ended = node_status(&servers, "--max-ttl 1h");
    assert_eq!((ended.code, ended.out.matches(", votes in ").count()), (69, 3), "{ended:?}");
    assert!(
        !ended.out.contains("warning"),
        "with the restart guard, servers need no append-only file: {ended:?}"
    );
    let ended = node_status(&servers, "");
    assert_eq!((ended.code, ended.out.matches("no append-only file").count()), (0, 6), "{ended:?}");
}

#[test]
fn run_with_the_max_ttl_option_fails_if_all_servers_started_recently() {
    let servers = Server::start_some(3);
    let line = "run --no-wait --ttl 10s --max-ttl 1h x";
    let ended = CommandLine::new(&servers, line).script("true").finish();
    assert_eq!(ended.code, 69, "{ended:?}");
    assert!(ended.err.contains("may have lost earlier locks"), "{ended:?}");
}

#[test]
fn json_report_describes_nodes_and_resources() {
    let (servers, unused_port) = (Server::start_some(2), ReservedPort::new());
    servers.iter().for_each(|server| hold(server, TOKEN_A));
    let nodes = [servers[0].address(), servers[1].address(), format!("127.0.0.1:{}", unused_port.number())];
    let line = "status --timeout 20s --json --max-ttl 1h x";
    let ended = CommandLine::without_nodes(line).variable("REDLOCK_NODES", &nodes.join(" ")).finish();
    let json: Value = serde_json::from_str(&ended.out).unwrap_or_else(|error| panic!("{error}: {ended:?}"));
    // A new run would find no quorum, because only servers that cannot vote show the holder.
    assert_eq!((&json["exit_code"], ended.code), (&Value::from(69), 69), "{ended:?}");
    assert_eq!((&json["quorum"], &json["voting"]), (&Value::from(2), &Value::from(0)));
    let node = &json["nodes"][0];
    assert_eq!((&node["name"], &node["votes"]), (&Value::from(nodes[0].clone()), &Value::from(false)));
    assert!(node["votes_in_seconds"].as_f64().unwrap() > 3_500.0, "{node}");
    assert_eq!((&node["role"], &node["append_only_file"]), (&Value::from("primary"), &Value::from(false)));
    let [skew, bound] = ["clock_skew_ms", "clock_skew_bound_ms"].map(|key| node[key].as_f64().unwrap());
    assert!(skew.abs() < bound + 1_000.0, "{node}");
    assert_eq!(
        (&json["nodes"][2]["reachable"], &json["nodes"][2]["role"]),
        (&Value::from(false), &Value::Null)
    );
    let resource = &json["resources"][0];
    assert_eq!((&resource["state"], &resource["holder"]), (&Value::from("held"), &Value::from("aaaaaaaa")));
    assert_eq!(resource["nodes"][2]["state"], "unknown");
}

#[test]
fn forbidden_info_command_is_only_a_warning_if_unknown_uptimes_vote() {
    let servers = Server::start_some(3);
    let user = ["ACL", "SETUSER", "locker", "reset", "on", ">secret", "~*", "+eval", "+get", "+pttl"];
    servers.iter().for_each(|server| server.command::<()>(&user));
    let urls: Vec<_> =
        servers.iter().map(|server| format!("redis://locker:secret@{}", server.address())).collect();
    let status = |options: &str| {
        CommandLine::without_nodes(&format!("status --timeout 20s {options}"))
            .variable("REDLOCK_NODES", &urls.join(" "))
            .finish()
    };
    let ended = status("--unknown-uptime-votes x");
    let warning = "warning: cannot determine the server's role; grant +info to the Redis user";
    assert_eq!((ended.code, ended.out.matches(warning).count()), (0, 3), "{ended:?}");
    let ended = status("--max-ttl 1m");
    assert_eq!(ended.code, 78, "{ended:?}");
    assert!(ended.out.contains("no vote: rejected: the client cannot read the server's INFO"), "{ended:?}");
}

#[test]
fn note_attached_to_a_lock_is_shown_to_other_clients_until_release() {
    let servers = Server::start_some(3);
    let script = "echo on >started; while [ ! -e go ]; do sleep 0.1; done";
    let line = CommandLine::new(&servers, "run x --note").arguments(["nightly\treport"]);
    let mut holder = line.script(script).start();
    holder.wait_for("started");
    assert!(soon(|| servers.iter().all(|server| server.get("{x}:note").is_some())));

    let ended = status(&servers, "x");
    let shown = format!(" pid {}: nightly\\treport) ", holder.pid().as_raw_nonzero());
    for line in ["\"x\": held by ", &format!("  {}: held by ", servers[2].address())] {
        let line = ended.out.lines().find(|printed| printed.starts_with(line)).unwrap();
        assert!(line.contains(&shown) && line.contains("... ("), "{line}");
    }
    let ended = status(&servers, "--json x");
    let json: Value = serde_json::from_str(&ended.out).unwrap_or_else(|error| panic!("{error}: {ended:?}"));
    let resource = &json["resources"][0];
    let note = resource["note"].as_str().unwrap();
    assert!(format!(" {note}) ").contains(&shown), "{note}");
    assert!(resource["nodes"].as_array().unwrap().iter().all(|node| node["note"] == note), "{resource}");

    for (options, is_shown) in [("--note other", true), ("", true), ("--no-note", false)] {
        let line = format!("run --no-wait {options} x");
        let ended = CommandLine::new(&servers, &line).script("echo ran").finish();
        assert_eq!((ended.code, ended.err.contains(&shown)), (75, is_shown), "{ended:?}");
    }

    // A Redis user who may not read the note's key still gets the rest of the report.
    let user =
        ["ACL", "SETUSER", "locker", "reset", "on", ">secret", "~x", "+eval", "+get", "+pttl", "+info"];
    servers.iter().for_each(|server| server.command::<()>(&user));
    let urls: Vec<_> =
        servers.iter().map(|server| format!("redis://locker:secret@{}", server.address())).collect();
    let ended = CommandLine::without_nodes("status --timeout 20s x")
        .variable("REDLOCK_NODES", &urls.join(" "))
        .finish();
    assert!(ended.code == 75 && ended.out.contains("... on 3 of 3 servers\n"), "{ended:?}");

    fs::write(holder.path("go"), "").unwrap();
    assert_eq!(holder.finish().code, 0);
    assert!(is_released(&servers, "x") && servers.iter().all(|server| is_removed_soon(server, "{x}:note")));
    let key_count = |server: &Server| server.command::<u64>(&["DBSIZE"]);
    assert_eq!(servers.iter().map(key_count).sum::<u64>(), 0);
}

#[test]
fn advice_against_restarts_names_the_commands_option() {
    let servers = Server::start_some(1);
    for options in ["x", "--json x"] {
        let ended = status(&servers, options);
        assert!(ended.out.contains("(--max-ttl in the redlock command), or enable"), "{ended:?}");
    }
}

/// By default, redis-py's lock has no expiry. A client that renamed such a lock would run beside its holder.
#[test]
fn key_without_expiry_is_reported_as_a_lock_or_data() {
    let servers = Server::start_some(1);
    servers[0].command::<()>(&["SET", "x", "5f0c1d2e3a4b11f1a7c80242ac110002"]);
    let meaning = "is another library's lock or other data";
    let ended = status(&servers, "x");
    assert!(ended.out.contains(&format!("without an expiry, so the key {meaning}")), "{ended:?}");
    let ended = CommandLine::new(&servers, "run --no-wait x").script("true").finish();
    let hint = format!("key \"x\" has no expiry, so it {meaning}; if it is data, use a different name");
    assert!(ended.code == 75 && ended.err.contains(&hint), "{ended:?}");
}

#[test]
fn strict_status_fails_for_a_member_of_a_cluster() {
    let cluster = Cluster::start(1, &["--appendonly", "yes", "--cluster-node-timeout", "600000"]);
    let [lenient, strict] = ["", "--strict"]
        .map(|it| CommandLine::new(&cluster.servers, &format!("status --timeout 20s {it}")).finish());
    assert!(lenient.out.contains("warning: the server is one member of a Cluster"), "{lenient:?}");
    assert_eq!((lenient.code, strict.code), (0, 2));
}
