//! Follows the steps of "A planned switch" in docs/hosting.md on real servers, beside a job and a competitor.
//!
//! The commands and the checks come from the page. Throughout each test, at most one server may accept
//! writes, the competitor must not acquire the job's lock, and no acknowledged write may be lost. The ignored
//! tests wait until the Sentinels act by themselves, which takes about a minute.

use std::{
    collections::HashSet,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use redis::{Client, Commands, RedisResult};
use redlock_fred::{
    FredBackend, Redlock, TokioRuntime,
    fred::prelude::{self as fred, ClientLike},
};
use redlock_tests::harness::server::{Server, wait_until};
use rstest::rstest;

use crate::{
    cli::process::{CommandLine, is_extended},
    manual::{code_block, inline_code, is_step, paragraphs},
};

#[test]
fn job_survives_the_switch_and_old_primary_restarts_as_a_replica() {
    let mut group = Group::start();
    assert_eq!(
        group.count_stale_writes("30s", |group| {
            assert_eq!(group.follow(1..=5), Ok(()));
            assert!(is_extended(&group.new));
        }),
        0
    );
    assert_eq!(group.old.command::<Vec<String>>(&["CONFIG", "GET", "replica-priority"])[1], "100");
    group.old.restart();
    assert!(!group.old.is_primary());

    let status = || group.command("status --timeout 20s x").finish().out;
    assert!(status().contains("CONFIG RESETSTAT"));
    group.new.command::<()>(&["CONFIG", "RESETSTAT"]);
    // Redis 6.2 lacks the statistic that shows a promotion, so it has nothing to reset.
    let has_statistic =
        group.new.command::<String>(&["INFO", "stats"]).contains("total_net_repl_input_bytes");
    assert_eq!(status().contains("promoted"), !has_statistic);
}

/// This test shows that the other tests can fail.
#[test]
fn sentinel_failover_alone_lets_both_servers_accept_writes() {
    let stale_writes = Group::start().count_stale_writes(LONG_TTL, |group| {
        assert_eq!(group.follow([4]), Ok(()));
        wait_until("the replica is promoted", || group.new.is_primary());
        group.wait_for_writes(&group.new);
        group.wait_for_writes(&group.old);
    });
    assert!(stale_writes > 0);
}

#[test]
fn switch_does_not_start_if_the_replicas_link_is_broken() {
    Group::start().assert_safe(|group| {
        group.new.command::<()>(&["CONFIG", "SET", "masterauth", "wrong"]);
        group.old.command::<()>(&["CLIENT", "KILL", "TYPE", "replica"]);
        group.wait_for_writes(&group.old);
        assert_eq!(group.follow(1..=5), Err(1));
    });
}

#[test]
fn switch_gives_up_if_the_replica_hangs() {
    Group::start().assert_safe(|group| {
        group.new.pause();
        group.wait_for_writes(&group.old);
        assert_eq!(group.follow(1..=5), Err(3));
        group.new.resume();
    });
}

#[rstest]
fn stuck_switch_can_be_repaired_or_aborted(#[values(true, false)] repair: bool) {
    Group::start().assert_safe(|group| {
        group.old.command::<()>(&["CONFIG", "SET", "masterauth", "wrong"]);
        assert_eq!(group.follow([1]), Ok(()));
        wait_until("the switch is stuck", || shows(&group.old, "master_failover_state:failover-in-progress"));
        if repair {
            group.old.command::<()>(&["CONFIG", "SET", "masterauth", ""]);
            assert_eq!(group.follow(2..=5), Ok(()));
        } else {
            assert!(!group.new.is_primary());
            // The server closes the connection instead of replying.
            group.new.try_command::<()>(&["SHUTDOWN", "NOSAVE"]).unwrap_err();
            group.old.command::<()>(&["FAILOVER", "ABORT"]);
        }
    });
}

#[rstest]
#[ignore = "waits a minute for the Sentinels"]
#[case(1)]
#[ignore = "waits a minute for the Sentinels"]
#[case(2)]
#[ignore = "waits a minute for the Sentinels"]
#[case(3)]
#[case(4)]
fn operator_can_stop_after_any_step(#[case] last: usize) {
    Group::start().assert_safe(|group| {
        assert_eq!(group.follow(1..=last), Ok(()));
        wait_until("the Sentinels name the new primary", || group.sentinels_name(&group.new));
    });
}

/// The replica lags, so the switch may finish only after the operator has decided to stop.
#[test]
fn printed_cleanup_after_an_early_stop_leaves_one_primary_after_restarts() {
    let mut group = Group::start();
    group.new.pause();
    group.old.command::<()>(&["SET", "shop:cart", "socks"]);
    assert_eq!(group.follow([1]), Ok(()));
    group.new.resume();

    let section = paragraphs(PAGE, "A planned switch");
    let cleanup = section.iter().find(|text| text.contains("If you stop early")).unwrap();
    assert!(cleanup.contains("wait as in step 2") && cleanup.contains("`CONFIG REWRITE` on both servers"));
    assert_eq!(group.follow([2]), Ok(()));
    for server in [&mut group.old, &mut group.new] {
        server.command::<()>(&["CONFIG", "REWRITE"]);
        server.restart();
    }
    assert_ne!(group.old.is_primary(), group.new.is_primary());
}

#[test]
#[ignore = "takes 70 s"]
fn late_sentinel_failover_does_not_switch_back() {
    Group::start().assert_safe(|group| {
        assert_eq!(group.follow(1..=3), Ok(()));
        thread::sleep(Duration::from_secs(70));
        wait_until("the Sentinels name the new primary", || group.sentinels_name(&group.new));
        // The Sentinel would switch back to the old primary as soon as it knows that server as a replica.
        wait_until("the Sentinel knows the replica", || knows_replica(&group.sentinels[0]));
        assert_eq!(group.follow([4]), Err(4));
        assert_eq!(group.follow([5]), Ok(()));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_fred_client_locks_again_after_the_switch() {
    let group = Group::start();
    let policy = fred::ReconnectPolicy::new_constant(0, 100);
    let client = fred::Client::new(fred::Config::from_url(&group.url()).unwrap(), None, None, Some(policy));
    client.init().await.unwrap();
    let builder = Redlock::builder(TokioRuntime::current()).node(FredBackend::over(client));
    let redlock = builder.trust_restarted_servers().acquire_timeout(Duration::from_secs(30)).build().unwrap();
    let _before = redlock.lock("before", Duration::from_mins(1)).await.unwrap();

    assert_eq!(group.follow(1..=5), Ok(()));

    let after = redlock.lock("after", Duration::from_mins(1)).await.unwrap();
    assert_eq!(group.new.get("after").as_deref(), Some(after.token().as_str()));
}

/// A primary, its replica and three Sentinels with their default timeouts.
struct Group {
    old: Server,
    new: Server,
    sentinels: [Server; 3],
    writes: Mutex<Vec<Write>>,
}

/// A write that a server has acknowledged.
struct Write {
    port: u16,
    member: String,
    sent: Instant,
    acknowledged: Instant,
}

impl Group {
    fn start() -> Self {
        // Build the command first, because that can take a while.
        drop(CommandLine::without_nodes(""));
        // `CONFIG REWRITE` needs a configuration file. The `default` user accepts any password.
        let start = |config: &str| Server::start_with_config(config, "default", "any");
        let old = start("repl-diskless-sync-delay 0");
        let new = start(&format!("replicaof 127.0.0.1 {}", old.port()));
        new.wait_for_replication_from(&old);
        wait_until("the replica is online", || shows(&old, "state=online"));
        let monitor = format!("sentinel monitor main 127.0.0.1 {} 2", old.port());
        let sentinels = [(); 3].map(|()| Server::start_sentinel(&monitor));
        let is_ready = |sentinel: &Server| {
            knows_replica(sentinel)
                && sentinel.command::<String>(&["INFO", "sentinel"]).contains("sentinels=3")
        };
        wait_until("the Sentinels know the replica and each other", || sentinels.iter().all(is_ready));
        Self { old, new, sentinels, writes: Mutex::default() }
    }

    /// Returns the page's URL, with the addresses of this group's Sentinels.
    fn url(&self) -> String {
        let printed = code_block(PAGE, "One primary with a replica").split('\'').nth(1).unwrap();
        let hosts = ["a:26379", "b:26379", "c:26379"].into_iter().zip(&self.sentinels);
        hosts.fold(printed.to_owned(), |url, (host, sentinel)| {
            assert!(url.contains(host), "the URL would lead to other servers");
            url.replace(host, &sentinel.address())
        })
    }

    fn command(&self, arguments: &str) -> CommandLine {
        CommandLine::without_nodes(arguments).variable("REDLOCK_NODES", &self.url())
    }

    /// Follows the page's steps that have these `numbers`. Returns the number of the step that failed.
    fn follow(&self, numbers: impl IntoIterator<Item = usize>) -> Result<(), usize> {
        let steps: Vec<String> =
            paragraphs(PAGE, "A planned switch").into_iter().filter(|text| is_step(text)).collect();
        assert_eq!(steps.len(), 5);
        numbers.into_iter().try_for_each(|number| self.follow_step(&steps[number - 1]).ok_or(number))
    }

    /// Runs the commands in `step`, and returns whether the operator may continue.
    fn follow_step(&self, step: &str) -> bool {
        if step.contains("When all Sentinels name the new primary") {
            wait_until("the Sentinels name the new primary", || self.sentinels_name(&self.new));
        }
        let mut reply = Ok(redis::Value::Nil);
        inline_code(step).all(|code| {
            let words: Vec<&str> = code.split(' ').collect();
            match words[0] {
                "OK" => return reply == Ok(redis::Value::Okay),
                "master" => return self.old.is_primary(),
                "SENTINEL" => return self.sentinels[0].try_command::<()>(&words).is_ok(),
                // Only a server without a configuration file needs this setting.
                "replicaof" => assert_eq!(reply, Ok(redis::Value::Okay)),
                field if field.contains(':') && step.contains("Wait until") => {
                    wait_until(field, || shows(&self.old, field));
                }
                field if field.contains(':') => return shows(&self.old, field),
                _ => reply = self.old.try_command(&words),
            }
            true
        })
    }

    fn sentinels_name(&self, primary: &Server) -> bool {
        let entry = |sentinel: &Server| sentinel.command::<Vec<String>>(&["SENTINEL", "MASTER", "main"]);
        self.sentinels.iter().all(|sentinel| has_field(&entry(sentinel), "port", &primary.port().to_string()))
    }

    /// Runs `operate`, and checks that only one server accepted writes at a time.
    fn assert_safe(&self, operate: impl FnOnce(&Self)) {
        assert_eq!(self.count_stale_writes(LONG_TTL, operate), 0);
    }

    /// Runs `operate` beside a job with this `ttl`, a competitor, and a writer on each server. Returns how
    /// many writes the old primary accepted after the new primary's first write. Without such writes, this
    /// method also checks that the final primary has all data.
    fn count_stale_writes(&self, ttl: &str, operate: impl FnOnce(&Self)) -> usize {
        let job = self.command(&format!("run --ttl {ttl} x")).start_job();
        self.new.wait_for_replication_from(&self.old);
        let is_over = &AtomicBool::new(false);
        let primary = thread::scope(|scope| {
            let _stop = Stop(is_over);
            for server in [&self.old, &self.new] {
                scope.spawn(move || self.keep_writing(server, is_over));
            }
            scope.spawn(|| self.keep_competing(is_over));
            self.wait_for_writes(&self.old);
            operate(self);
            let primary = if self.new.is_primary() { &self.new } else { &self.old };
            self.wait_for_writes(primary);
            primary
        });
        job.finish_job();

        let writes = self.writes.lock().unwrap();
        let on = |server: &Server| {
            let port = server.port();
            writes.iter().filter(move |write| write.port == port)
        };
        let takeover = on(&self.new).map(|write| write.acknowledged).min();
        let stale =
            on(&self.old).filter(|write| takeover.is_some_and(|takeover| write.sent > takeover)).count();
        let stored: HashSet<String> = primary.command(&["SMEMBERS", "shop:orders"]);
        assert!(stale > 0 || writes.iter().all(|write| stored.contains(&write.member)), "a write was lost");
        stale
    }

    /// Writes to `server` directly, as another application does, and records the acknowledged writes.
    fn keep_writing(&self, server: &Server, is_over: &AtomicBool) {
        let (client, port) = (Client::open(server.url()).unwrap(), server.port());
        for number in (0..).take_while(|_| !is_over.load(Relaxed)) {
            let (member, sent) = (format!("{port}:{number}"), Instant::now());
            let write = || -> RedisResult<()> {
                let mut connection = client.get_connection_with_timeout(WRITE_TIMEOUT)?;
                connection.set_read_timeout(Some(WRITE_TIMEOUT))?;
                connection.sadd("shop:orders", &member)
            };
            if write().is_ok() {
                self.writes.lock().unwrap().push(Write { port, member, sent, acknowledged: Instant::now() });
            }
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// Tries to acquire the job's lock. The restart guard is off, so that it cannot hide a lost key.
    fn keep_competing(&self, is_over: &AtomicBool) {
        loop {
            let ended = self.command("run --trust-restarted-servers --wait 500ms x -- true").finish();
            assert!([69, 75].contains(&ended.code), "{ended:?}");
            if is_over.load(Relaxed) {
                return;
            }
        }
    }

    /// Waits until `server` has acknowledged a write that was sent after this call began.
    fn wait_for_writes(&self, server: &Server) {
        let start = Instant::now();
        let is_new = |write: &Write| write.port == server.port() && write.sent > start;
        wait_until("the server accepts writes", || self.writes.lock().unwrap().iter().any(is_new));
    }
}

/// Stops the background threads, even if the test panics.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

fn shows(server: &Server, field: &str) -> bool {
    server.command::<String>(&["INFO", "replication"]).contains(field)
}

fn knows_replica(sentinel: &Server) -> bool {
    let replicas: Vec<Vec<String>> = sentinel.command(&["SENTINEL", "REPLICAS", "main"]);
    has_field(&replicas.concat(), "master-link-status", "ok")
}

fn has_field(fields: &[String], name: &str, value: &str) -> bool {
    fields.windows(2).any(|field| field == [name, value])
}

const PAGE: &str = include_str!("../../../docs/hosting.md");
/// A TTL with which the job outlasts a switch that the operator leaves to the Sentinels.
const LONG_TTL: &str = "10m";
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
