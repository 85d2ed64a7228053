//! Follows the steps of "A server that has data" in docs/servers.md, in the order in which the page lists
//! them. The test uses one server, so that no other server can hide a lost key or a refused login.

use std::{fs, mem};

use redis::Commands;
use redlock_tests::harness::server::{Server, wait_until};

use crate::{
    cli::process::{CommandLine, Process, UNTIL_GO, soon},
    manual::{code_block, inline_code, is_step, paragraphs},
};

#[test]
fn running_job_other_user_and_data_survive_the_conversion() {
    let printed = code_block(PRODUCTION, "Three servers");
    let edited = printed.replace("_PASSWORD", "_secret");
    let mut copy = printed;
    let mut config = vec!["requirepass OLD_PASSWORD"];
    let mut server = Server::start_with_config(config[0], "default", "OLD_PASSWORD");
    server.command::<()>(&["SET", "shop:cart", "socks"]);
    let (mut login, mut job) = ("default:OLD_PASSWORD", None);

    for step in paragraphs(PAGE, "A server that has data").iter().filter(|text| is_step(text)) {
        if step.contains("Run `BGSAVE`") {
            server.command::<String>(&["BGSAVE"]);
            wait_until("the snapshot is complete", || shows_the_awaited_fields(&server, "rdb_"));
            let backup = fs::read(server.folder().join("dump.rdb")).unwrap();
            assert!(String::from_utf8_lossy(&backup).contains("socks"), "the backup lacks the newest key");
        } else if step.contains("List the key prefixes") {
            assert_eq!(server.command::<Vec<String>>(&["KEYS", "*"]), ["shop:cart"]);
            if step.contains("replace both passwords in your copy") {
                copy = &edited;
            }
        } else if step.contains("`ACL SETUSER`") {
            let users = create_users(&server, step, if step.contains("your copy") { copy } else { printed });
            if step.contains("Add the same `user` lines") {
                config.extend(users);
                server.write_config(&config.join("\n"));
            }
        } else if step.contains("move all clients to their new users") {
            login = "locker:LOCKER_secret";
            // An unplanned restart must not lock out the clients that have moved.
            server.restart();
        } else if let Some(command) = inline_code(step).find(|code| code.starts_with("CONFIG SET appendonly"))
        {
            // The job runs through the remaining steps, with the login that the clients have by now.
            job = Some(start_job(&server, login));
            assert!(
                !shows_the_awaited_fields(&server, "aof_"),
                "the page's check must not pass before this step"
            );
            server.command::<()>(&command.split(' ').collect::<Vec<_>>());
        } else if step.contains("`INFO persistence`") {
            wait_until("the append-only file is complete", || shows_the_awaited_fields(&server, "aof_"));
            config.extend(step.contains("add `appendonly yes` to the end").then_some("appendonly yes"));
            server.write_config(&config.join("\n"));
            // An unplanned restart must not turn the append-only file off again.
            server.restart();
        } else if step.contains("Append your copy") {
            assert!(shows_the_awaited_fields(&server, "aof_"), "the append-only file is off or incomplete");
            let is_excepted =
                |line: &&str| inline_code(step).any(|user| line.starts_with(&format!("user {user} on ")));
            config.extend(copy.lines().filter(|line| !is_excepted(line)));
            server.write_config(&config.join("\n"));
        } else {
            assert!(step.contains("[Restart the server]"), "the test cannot follow this step: {step}");
            server.log_in_as("admin", "ADMIN_secret");
            server.restart();
        }
    }

    assert_job_survives(&server, job.unwrap());
    let connect =
        |login| redis::Client::open(format!("redis://{login}@{}", server.address()))?.get_connection();
    let cart: String = connect("shop:SHOP_PASSWORD").unwrap().get("shop:cart").unwrap();
    assert_eq!(cart, "socks");
    for login in ["default:OLD_PASSWORD", "admin:ADMIN_PASSWORD", "locker:LOCKER_PASSWORD"] {
        assert!(connect(login).is_err(), "the server accepts {login}");
    }
}

/// Creates the users that `step` names, and returns the lines that declare them in a configuration file.
fn create_users<'a>(server: &Server, step: &str, block: &'a str) -> Vec<&'a str> {
    let is_named = |line: &&str| inline_code(step).any(|name| line.starts_with(&format!("user {name} on ")));
    let mut users: Vec<&str> = block.lines().filter(is_named).collect();
    users.extend(step.contains(OTHER_USERS).then(|| code_block(PAGE, "Permissions").trim()));
    for line in &users {
        let rules: Vec<&str> = line.split(' ').skip(1).collect();
        server.command::<()>(&[&["ACL", "SETUSER"], &rules[..]].concat());
    }
    users
}

/// Returns whether `INFO persistence` shows the fields with this `prefix` that the page says to wait for.
fn shows_the_awaited_fields(server: &Server, prefix: &str) -> bool {
    let info: String = server.command(&["INFO", "persistence"]);
    let section = paragraphs(PAGE, "A server that has data").concat();
    let mut fields = inline_code(&section).filter(|code| code.starts_with(prefix));
    fields.all(|field| info.lines().any(|line| line == field))
}

fn start_job(server: &Server, login: &str) -> Process {
    let mut job = CommandLine::without_nodes("run --ttl 12s --kill-after 100ms locks:job")
        .variable("REDLOCK_NODES", &format!("redis://{login}@{}", server.address()))
        .script(UNTIL_GO)
        .start();
    job.wait_for("up");
    job
}

/// Asserts that the job extends its lock on the restarted server, and then ends normally.
fn assert_job_survives(server: &Server, mut job: Process) {
    let mut left = server.ttl("locks:job");
    let is_extended = |left: &mut _| mem::replace(left, server.ttl("locks:job")) < *left;
    assert!(soon(|| is_extended(&mut left) || job.has_ended()), "{}", job.err());
    fs::write(job.path("go"), "").unwrap();
    let ended = job.finish();
    assert_eq!(ended.code, 0, "{ended:?}");
}

const PAGE: &str = include_str!("../../../docs/servers.md");
const PRODUCTION: &str = include_str!("../../../docs/production.md");
/// The words with which the page refers to users such as `shop`.
const OTHER_USERS: &str = "other applications' users";
