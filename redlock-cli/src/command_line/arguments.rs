//! Defines and parses the command line with clap. The doc comments on the argument structs and their fields
//! are the text of `--help`. The hidden subcommands `raise`, `start` and `watchdog` are internal:
//! `redlock run` executes its own program with them.

#[cfg(feature = "tls")]
use std::path::PathBuf;
use std::{ffi::OsString, time::Duration};

use clap::{Args, CommandFactory, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use redlock_redis_rs::{Error, MAX_TTL, Resources, admission::Admission, limits};

use crate::{
    command_line::{duration::duration, help, stray_words, usage},
    exit::{Failure, USAGE},
    output::utc_timestamp,
    passwords,
};

/// Parses a command line, whose first word is the program's name.
pub(crate) fn parse(line: impl IntoIterator<Item = OsString>) -> Result<Action, NotRun> {
    let line: Vec<OsString> = line.into_iter().collect();
    // The usual messages quote arguments, and PEM text may be a private key that is split into many of them.
    let invalid = |message: String| {
        let mut own_words = line.iter().take_while(|word| *word != "--");
        let has_pem = own_words.any(|word| word.to_string_lossy().contains(PEM_START));
        NotRun::Usage(Failure::new(USAGE, if has_pem { PEM_IN_ARGUMENTS.to_owned() } else { message }))
    };
    let Arguments { action } = Arguments::try_parse_from(&line).map_err(|error| {
        if error.use_stderr() {
            invalid(usage::explain(&error, &definitions(), &line))
        } else {
            NotRun::Help(error.render().to_string())
        }
    })?;
    if let Action::Run(Run { resources, .. }) | Action::Status(Status { resources, .. }) = &action
        && let Some(message) = stray_words::explain(&definitions(), &line, resources.len())
    {
        return Err(invalid(message));
    }
    if let Action::Run(run) = &action
        && run.resources.len() > 1
        && !run.needs_only_one_lock()
        && (!run.all || usage::may_belong_to_command(&definitions(), &line, "--all"))
    {
        return Err(invalid(usage::explain_several_names(&definitions(), &line)));
    }
    Ok(action)
}

/// The beginning of a certificate or key in PEM format.
pub(crate) const PEM_START: &str = "-----BEGIN";
const PEM_IN_ARGUMENTS: &str =
    "the arguments are invalid, and contain PEM text; --cacert, --cert and --key take the path of a file";

/// Returns the clap definitions of all subcommands and options.
pub(crate) fn definitions() -> clap::Command {
    Arguments::command()
}

/// The reason why parsing a command line did not produce a subcommand to run.
#[derive(Debug)]
pub(crate) enum NotRun {
    /// The user asked for the help or the version. The string is the text to print.
    Help(String),
    /// The command line is invalid.
    Usage(Failure),
}

/// Runs commands under a distributed lock on independent Redis or Valkey servers (the Redlock algorithm).
#[derive(Debug, Parser)]
#[command(name = "redlock", version, max_term_width = 100, arg_required_else_help = false)]
#[command(after_help = help::SHORT)]
struct Arguments {
    #[command(subcommand)]
    action: Action,
}

/// What to do.
// Do not add doc comments to the variants: clap would show them instead of the docs of the argument structs.
#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    Run(Run),
    Status(Status),
    Completions(Completions),
    #[command(hide = true)]
    Man(Man),
    #[command(hide = true)]
    Raise(Raise),
    #[command(hide = true)]
    Start(Start),
    #[command(hide = true)]
    Watchdog(Watchdog),
}

/// Acquires a lock, runs a command, and releases the lock when the command's processes have exited.
///
/// redlock extends the lock while the command runs, and stops the command if the lock is lost. The command
/// keeps its standard input, output and error.
#[derive(Debug, Args)]
#[command(after_help = help::SHORT, after_long_help = help::long(&help::RUN))]
pub(crate) struct Run {
    /// The names to lock. Each name is a key on every server. Several names need --all or --any.
    #[arg(required = true, value_name = "RESOURCE")]
    pub(crate) resources: Vec<String>,

    /// The command to run, and its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,

    /// Give up if the lock is not acquired within TIME. 0 is the same as --no-wait [default: wait forever].
    #[arg(short, long, value_name = "TIME", value_parser = duration)]
    pub(crate) wait: Option<Duration>,

    /// Give up if the lock is held. If too few servers can vote, retry for up to --wait-for-servers.
    ///
    /// If servers are unreachable, the holder's key may be visible on fewer than a majority of all servers.
    /// Giving up then takes a few seconds, because redlock must rule out that competing clients each got a
    /// minority.
    #[arg(short, long, conflicts_with = "wait")]
    pub(crate) no_wait: bool,

    /// With --no-wait, retry for up to TIME while too few servers can vote [default: 5s, or half of
    /// --at-least if that is shorter].
    ///
    /// A longer TIME lets a scheduled job outlast an outage, but prefers a repeated job to a missed one: the
    /// job can run twice if a failover has lost the first machine's lock. TIME may be at most half of
    /// --at-least. The machines' start times may differ by at most the other half, and TIME plus --at-least
    /// must be shorter than the job's period.
    ///
    /// Without persistence or --max-ttl, TIME plus the time between the first and the last machine's start
    /// must also stay below a minute. Otherwise a finished job can run again after a server has crashed.
    #[arg(long, value_name = "TIME", value_parser = duration, requires = "no_wait", conflicts_with = "wait")]
    wait_for_servers: Option<Duration>,

    /// The lock's time to live [default: 30s, or --at-least if that is shorter].
    ///
    /// redlock keeps extending the lock, so the TTL does not limit how long the command may run. It limits
    /// how long the lock blocks other clients if this machine crashes.
    #[arg(long, value_name = "TIME", value_parser = ttl)]
    pub(crate) ttl: Option<Duration>,

    /// The exit code to use if another client holds the lock.
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = crate::exit::TAKEN)]
    pub(crate) conflict_exit_code: u8,

    /// Print what happens to the lock, and each server's reply whenever it changes.
    #[arg(short, long)]
    pub(crate) verbose: bool,

    /// Do not report that another client holds the lock, or that a minority of the servers is failing.
    #[arg(short, long)]
    pub(crate) quiet: bool,

    /// Hold the lock for at least TIME after acquiring it, even if the command ends sooner.
    ///
    /// Use this to run a scheduled job on only one machine, although the machines start it at slightly
    /// different times. redlock does not wait for TIME to pass, and the lock expires later. Choose a time
    /// that is shorter than the interval between runs.
    #[arg(long, value_name = "TIME", value_parser = ttl)]
    #[arg(help_heading = "Time limits")]
    pub(crate) at_least: Option<Duration>,

    /// Stop the command after TIME, and exit with 124. A longer --at-least still keeps the lock held.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    #[arg(help_heading = "Time limits")]
    pub(crate) at_most: Option<Duration>,

    /// Which processes get forwarded signals and the first SIGTERM.
    ///
    /// Use mixed for a service that stops its own workers, and group for a shell script. With mixed, the
    /// other processes get SIGTERM once the command has exited. In both modes, SIGKILL reaches all of them.
    #[arg(long, value_name = "MODE", value_enum, default_value_t = KillMode::Group)]
    #[arg(help_heading = "Signals and terminal")]
    pub(crate) kill_mode: KillMode,

    /// How long to wait between SIGTERM and SIGKILL when stopping the command [default: a third of the TTL].
    ///
    /// If the lock is lost or the command has crashed, redlock waits for at most a third of the TTL. Once an
    /// extension finds the lock lost, SIGKILL comes within 20s.
    #[arg(short, long, value_name = "TIME", value_parser = duration)]
    #[arg(help_heading = "Signals and terminal")]
    pub(crate) kill_after: Option<Duration>,

    /// What to do if the command exits by itself while processes that it started are still running [default:
    /// wait, or warn with --foreground].
    ///
    /// No action waits for daemons, which have started their own session. --at-most limits the wait.
    #[arg(long, value_name = "ACTION", value_enum)]
    #[arg(help_heading = "Signals and terminal")]
    orphans: Option<Orphans>,

    /// Let the command use the terminal.
    ///
    /// The command stays in the caller's process group. redlock can then stop only the command itself, and
    /// not the processes that the command started.
    #[arg(long)]
    #[arg(help_heading = "Signals and terminal")]
    pub(crate) foreground: bool,

    /// Lock all of the names together, or none of them. Put this option before the names.
    #[arg(long, conflicts_with_all = ["any", "permits"])]
    #[arg(help_heading = "Kinds of lock")]
    pub(crate) all: bool,

    /// Lock any one of the names that is free. REDLOCK_RESOURCES tells the command which name was locked.
    #[arg(long)]
    #[arg(help_heading = "Kinds of lock")]
    pub(crate) any: bool,

    /// Let up to NUMBER commands run at once across all machines (a semaphore).
    ///
    /// Each command holds one of the locks RESOURCE:permit:1, RESOURCE:permit:2 and so on. REDLOCK_RESOURCES
    /// tells the command which permit it holds.
    #[arg(long, value_name = "NUMBER", conflicts_with = "any", value_parser = clap::value_parser!(u32).range(1..=MAX_PERMITS))]
    #[arg(help_heading = "Kinds of lock")]
    pub(crate) permits: Option<u32>,

    /// Acquire the lock as a reader (a read-write lock).
    ///
    /// Any number of runs with --shared can hold the lock at once. A run without --shared waits for all
    /// readers to finish, and then excludes them.
    #[arg(long, conflicts_with_all = ["any", "permits", "fenced"])]
    #[arg(help_heading = "Kinds of lock")]
    pub(crate) shared: bool,

    /// Pass a fencing token to the command in REDLOCK_FENCE.
    ///
    /// The token is a number that increases with each holder of the lock. The command should send it with
    /// every write, so that the data store can reject late writes from a previous holder.
    #[arg(long)]
    #[arg(help_heading = "Kinds of lock")]
    pub(crate) fenced: bool,

    /// Make every server wait for TIME after it starts. TIME is the longest TTL that any client uses.
    ///
    /// A server that restarts may have forgotten locks. By default, it waits for one TTL, and for at most
    /// an hour. With this option, a server can only renew its votes for held locks until it has
    /// been running for TIME. If a majority of the servers start or restart together, no run can acquire a
    /// lock until TIME has passed. TIME also limits --ttl and --at-least.
    #[arg(long, value_name = "TIME", value_parser = ttl)]
    #[arg(help_heading = "Advanced")]
    pub(crate) max_ttl: Option<Duration>,

    /// Let a restarted server vote at once, although it may grant a held lock to a second client.
    #[arg(long, conflicts_with = "max_ttl")]
    #[arg(help_heading = "Advanced")]
    pub(crate) trust_restarted_servers: bool,

    /// Let a server that evicts keys vote, although it may drop a held lock when its memory is full.
    #[arg(long)]
    #[arg(help_heading = "Advanced")]
    pub(crate) allow_eviction: bool,

    /// Let a server vote even if the Redis user may not call INFO. A restart or an eviction can then give a
    /// lock two holders.
    ///
    /// A server that allows INFO but does not report its uptime to scripts, such as Redis Cloud, votes by
    /// default. With --max-ttl, such a server needs this option too.
    #[arg(long)]
    #[arg(help_heading = "Advanced")]
    pub(crate) unknown_uptime_votes: bool,

    /// The delay between attempts, with a random jitter of up to 50% [default: 200ms, growing to 3.2s while
    /// the servers send release notifications].
    #[arg(long, value_name = "TIME", value_parser = duration)]
    #[arg(help_heading = "Advanced")]
    pub(crate) retry_delay: Option<Duration>,

    /// Store TEXT next to the lock, to tell others who holds it [default: the start time].
    ///
    /// The note also contains the host name and the process ID. `redlock status` shows it, and so does a run
    /// that finds the lock held. Any Redis user who can read the keys can read the note.
    #[arg(long, value_name = "TEXT")]
    #[arg(help_heading = "Advanced")]
    pub(crate) note: Option<String>,

    /// Do not store a note next to the lock.
    #[arg(long, conflicts_with = "note")]
    #[arg(help_heading = "Advanced")]
    pub(crate) no_note: bool,

    /// Which nodes to ask.
    #[command(flatten)]
    pub(crate) nodes: Nodes,
}

impl Run {
    /// Returns the rules that decide which servers may vote.
    pub(crate) fn admission(&self) -> Admission {
        admission(self.max_ttl, self.trust_restarted_servers, self.allow_eviction, self.unknown_uptime_votes)
    }

    /// Returns whether this run waits for the lock if another client holds it.
    pub(crate) fn waits(&self) -> bool {
        !self.no_wait && self.wait != Some(Duration::ZERO)
    }

    /// Returns for how long a run that does not wait for a holder retries while no quorum is available.
    ///
    /// The limit of half of `--at-least` ends the retries before another machine's finished job gives up its
    /// lock.
    pub(crate) fn wait_for_servers(&self) -> Result<Duration, Failure> {
        let limit = self.at_least.map_or(Duration::MAX, |least| least / 2);
        match self.wait_for_servers {
            _ if self.waits() => Ok(Duration::ZERO),
            None => Ok(DEFAULT_WAIT_FOR_SERVERS.min(limit)),
            Some(wait) if wait <= limit => Ok(wait),
            Some(_) => Err(Failure::new(
                USAGE,
                "--wait-for-servers may be at most half of --at-least, because the job could otherwise run twice",
            )),
        }
    }

    /// Returns whether this run needs only one of several locks, which is the case with `--any` and
    /// `--permits`.
    pub(crate) fn needs_only_one_lock(&self) -> bool {
        self.any || self.permits.is_some()
    }

    /// Returns the grace period: the longest time between SIGTERM and SIGKILL if the lock is about to expire.
    ///
    /// The period is capped at a third of the TTL, which leaves time to retry failed extensions before
    /// SIGTERM. During `--at-least`, extensions can be half a TTL apart, so a much longer period would stop
    /// the command even though the lock is healthy.
    pub(crate) fn grace(&self) -> Duration {
        self.kill_after.unwrap_or(Duration::MAX).min(self.ttl() / 3)
    }

    /// Returns the text of the note to store next to the lock, or `None` with `--no-note`. The host name and
    /// the process ID are added later.
    pub(crate) fn note(&self) -> Option<String> {
        let default = || format!("started {}", utc_timestamp());
        (!self.no_note).then(|| self.note.as_deref().map_or_else(default, passwords::hide_in_note))
    }

    /// Returns the lock's TTL. The default is capped at `--at-least`, so that a lock with a short minimum
    /// hold time does not outlast that time by much.
    pub(crate) fn ttl(&self) -> Duration {
        self.ttl.unwrap_or_else(|| self.at_least.map_or(DEFAULT_TTL, |least| least.min(DEFAULT_TTL)))
    }

    /// Returns the action for orphans. With `--foreground`, the default is not to wait for them, because they
    /// could not be stopped if the lock were lost.
    pub(crate) fn orphans(&self) -> Orphans {
        self.orphans.unwrap_or(if self.foreground { Orphans::Warn } else { Orphans::Wait })
    }
}

/// Which processes get forwarded signals and the first SIGTERM. The name comes from systemd's `KillMode=`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum KillMode {
    /// The command's process group; when redlock stops the job, all of its processes
    Group,
    /// Only the command
    Mixed,
}

/// What happens to the rest of the job when the command exits by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Orphans {
    /// Hold the lock until they have exited
    Wait,
    /// Give them up to 0.5s to exit, then name them and let them run without the lock
    Warn,
    /// Let them run without the lock
    Ignore,
}

/// Shows the health of the servers, and who holds the given locks.
///
/// Each server gets one line with its version and role, whether it can vote on new locks, and its clock skew.
/// Warnings point out anything that puts locks at risk. The output may already be out of date when it is
/// printed, so use `redlock run` if you need mutual exclusion.
///
/// Behind Sentinel, only the primary is checked. `status` checks neither the Sentinels nor any replicas.
#[derive(Debug, Args)]
#[command(after_help = help::long(&help::STATUS[..1]), after_long_help = help::long(&help::STATUS))]
pub(crate) struct Status {
    /// Which nodes to ask.
    #[command(flatten)]
    pub(crate) nodes: Nodes,

    /// The lock names to look up. Without a name, only the servers are shown.
    ///
    /// If the Redis user may only write certain keys, pass a name that it may lock, so that `status` can
    /// check whether the servers accept writes.
    #[arg(value_name = "RESOURCE")]
    pub(crate) resources: Vec<String>,

    /// Treat each RESOURCE as a semaphore with NUMBER permits (see `run --permits`), and show who holds them.
    /// The resource counts as free if any permit is free.
    #[arg(long, value_name = "NUMBER", requires = "resources", value_parser = clap::value_parser!(u32).range(1..=MAX_PERMITS))]
    pub(crate) permits: Option<u32>,

    /// The TTL that the clients of these locks use [default: 30s, or --max-ttl if that is shorter].
    ///
    /// A server that has just started may have to wait for this long, so the votes and the exit code depend
    /// on the TTL.
    ///
    /// Passing this option also removes the warning about a missing append-only file where the restart guard
    /// protects the lock: the TTL is at most 1h, and the server is not local, reports its uptime, and is not
    /// part of a Cluster or of replication. This assumes that all clients of a lock use the same TTL, and no
    /// --at-least above a minute.
    #[arg(long, value_name = "TIME", value_parser = ttl)]
    pub(crate) ttl: Option<Duration>,

    /// The --max-ttl that your clients use, if any. A server cannot vote on new locks until it has been
    /// running for TIME.
    #[arg(long, value_name = "TIME", value_parser = ttl)]
    pub(crate) max_ttl: Option<Duration>,

    /// Report the votes for clients that use --trust-restarted-servers.
    #[arg(long, conflicts_with = "max_ttl")]
    pub(crate) trust_restarted_servers: bool,

    /// Report the votes for clients that use --allow-eviction.
    #[arg(long)]
    pub(crate) allow_eviction: bool,

    /// Report the votes for clients that use --unknown-uptime-votes, and do not warn about a missing uptime.
    #[arg(long)]
    pub(crate) unknown_uptime_votes: bool,

    /// Exit with 2 if any server has a warning or cannot vote.
    #[arg(long)]
    pub(crate) strict: bool,

    /// Print the report as one JSON object.
    #[arg(long)]
    pub(crate) json: bool,

    /// How long to wait for each reply from a server.
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = timeout)]
    pub(crate) timeout: Duration,
}

impl Status {
    /// Returns the TTL of the lock for which the votes are reported.
    pub(crate) fn ttl(&self) -> Result<Duration, Failure> {
        let max_ttl = self.max_ttl.unwrap_or(Duration::MAX);
        match self.ttl {
            None => Ok(DEFAULT_TTL.min(max_ttl)),
            Some(ttl) if ttl <= max_ttl => Ok(ttl),
            Some(_) => Err(Failure::new(USAGE, "--ttl must not exceed --max-ttl")),
        }
    }

    /// Returns the rules that decide which servers may vote.
    pub(crate) fn admission(&self) -> Admission {
        admission(self.max_ttl, self.trust_restarted_servers, self.allow_eviction, self.unknown_uptime_votes)
    }
}

/// The nodes that are given, not those of the environment.
#[derive(Clone, Debug, Args)]
pub(crate) struct Nodes {
    /// A server, as host:port, redis://host:port or a redis-sentinel:// URL [default: the list in
    /// REDLOCK_NODES].
    ///
    /// For several servers, separate them with commas or repeat the option. To keep passwords out of the
    /// process list, put the servers in the environment variable REDLOCK_NODES instead, separated by commas
    /// or spaces.
    ///
    /// A primary behind Sentinels counts as one server. Write its URL in quotes, as in
    /// 'redis-sentinel://a:26379?node=b:26379&sentinelServiceName=main'. A login before the host is the
    /// primary's, and the parameters sentinelUsername and sentinelPassword set the Sentinels' login. In those
    /// parameters, also percent-encode & and +. Use rediss-sentinel:// for TLS, which the Sentinels and the
    /// primary must both offer. A failover can give a lock two holders.
    #[arg(long = "node", value_name = "URL", display_order = 0)]
    pub(crate) urls: Vec<String>,

    /// A PEM file with the CA certificates that verify rediss:// servers [default: the system's CAs].
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", help_heading = "TLS")]
    pub(crate) cacert: Option<PathBuf>,

    /// A PEM file with the client certificate, for servers that require one.
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires = "key", help_heading = "TLS")]
    pub(crate) cert: Option<PathBuf>,

    /// A PEM file with the private key for --cert.
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires = "cert", help_heading = "TLS")]
    pub(crate) key: Option<PathBuf>,
}

/// Prints a shell completion script for `redlock`.
#[derive(Debug, Args)]
#[command(after_help = help::long(&help::COMPLETIONS))]
pub(crate) struct Completions {
    /// The shell to generate the script for.
    #[arg(value_name = "SHELL")]
    pub(crate) shell: Shell,
}

/// Prints a man page in roff format.
#[derive(Debug, Args)]
pub(crate) struct Man {
    /// The subcommand whose page to print [default: the page for `redlock` itself].
    #[arg(value_name = "SUBCOMMAND", value_parser = ["run", "status", "completions"])]
    pub(crate) subcommand: Option<String>,
}

/// Internal: `redlock run` replaces itself with this subcommand in order to exit by a signal.
#[derive(Debug, Args)]
pub(crate) struct Raise {
    /// The number of the signal.
    pub(crate) signal: i32,
}

/// Internal: waits until its parent, `redlock run`, gives the go-ahead, and then executes the user's command.
#[derive(Debug, Args)]
pub(crate) struct Start {
    /// The command and its arguments.
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

/// Internal: stops the user's command if its parent, `redlock run`, has died or stalled.
#[derive(Debug, Args)]
pub(crate) struct Watchdog {
    /// The time between SIGTERM and SIGKILL, in milliseconds.
    grace: u64,
}

impl Watchdog {
    /// Returns the time between SIGTERM and SIGKILL.
    pub(crate) fn grace(&self) -> Duration {
        Duration::from_millis(self.grace)
    }
}

/// Returns the keys for `resources`, unless they exceed the library's limits. With `permits`, each resource
/// is a semaphore and expands to one key per permit.
pub(crate) fn locks(resources: &[String], permits: Option<u32>) -> Result<Resources, Failure> {
    let keys = match permits {
        Some(permits) => limits::permit_keys(resources, permits),
        None => limits::check_keys(resources.iter().map(String::len)).map(|()| resources.into()),
    };
    keys.map_err(|error| Error::from(error).into())
}

fn admission(
    max_ttl: Option<Duration>,
    trusts_restarted_servers: bool,
    allows_eviction: bool,
    unknown_uptime_votes: bool,
) -> Admission {
    let mut admission = Admission::default();
    admission.max_ttl = max_ttl;
    admission.trusts_restarted_servers = trusts_restarted_servers;
    admission.allows_eviction = allows_eviction;
    admission.unknown_uptime_votes = unknown_uptime_votes;
    admission
}

fn ttl(text: &str) -> Result<Duration, &'static str> {
    match duration(text)? {
        ttl if ttl < MIN_TTL => Err("the duration must be at least 3ms"),
        ttl if ttl > MAX_TTL => Err("the duration must be at most 100 years"),
        ttl => Ok(ttl),
    }
}

fn timeout(text: &str) -> Result<Duration, &'static str> {
    match duration(text)? {
        Duration::ZERO => Err("the timeout must be greater than zero"),
        timeout => Ok(timeout),
    }
}

const DEFAULT_WAIT_FOR_SERVERS: Duration = Duration::from_secs(5);
const MAX_PERMITS: i64 = limits::MAX_KEYS as i64;
const DEFAULT_TTL: Duration = Duration::from_secs(30);
/// The shortest TTL that the library accepts. The allowance for clock drift would use up a shorter TTL
/// completely.
const MIN_TTL: Duration = Duration::from_millis(3);

#[cfg(test)]
mod tests {
    use redlock_redis_rs::{MemoryBackend, Redlock, TokioRuntime};

    use super::*;

    #[test]
    fn clap_definitions_are_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn help_of_run_groups_its_options_and_the_main_help_is_an_overview() {
        let help = |line: &str| match parse(line.split(' ').map(OsString::from)) {
            Err(NotRun::Help(text)) => text,
            other => panic!("{other:?}"),
        };
        let run = help("redlock run --help");
        let order = ["\nOptions:", "--node <", "--wait <", "\nTime limits:", "--kill-mode <", "\nAdvanced:"];
        assert!(order.map(|text| run.find(text).expect(text)).is_sorted(), "{run}");
        assert!(!help("redlock --help").contains("Examples:"));
    }

    #[test]
    fn default_ttl_is_30_seconds_capped_by_the_minimum_hold_time() {
        let ttl = |options: &[&str]| {
            let line = ["redlock", "run"].iter().chain(options).chain(&["x", "--", "ls"]);
            let Action::Run(run) = Arguments::try_parse_from(line).unwrap().action else { panic!() };
            run.ttl().as_secs()
        };
        for (options, expected) in [
            (&[][..], 30),
            (&["--at-least", "3s"], 3),
            (&["--at-least", "5m"], 30),
            (&["--at-least", "3s", "--ttl", "10s"], 10),
            (&["--at-least", "10s", "--ttl", "3s"], 3),
        ] {
            assert_eq!(ttl(options), expected, "{options:?}");
        }
    }

    #[test]
    fn line_that_a_shell_has_cut_at_an_ampersand_gets_advice_on_quotes() {
        for line in ["run --node redis-sentinel://a?node=b:1", "run x --node=redis-sentinel://a?node=b:1"] {
            let parsed = parse(format!("redlock {line}").split(' ').map(OsString::from));
            assert!(matches!(&parsed, Err(NotRun::Usage(it)) if it.message.contains("quotes")), "{parsed:?}");
        }
    }

    #[test]
    fn wait_for_servers_needs_no_wait_and_is_at_most_half_of_the_minimum_hold() {
        let wait = |options: &str| match parse(
            format!("redlock run {options} x -- ls").split(' ').map(OsString::from),
        ) {
            Ok(Action::Run(run)) => run.wait_for_servers().map(|wait| wait.as_millis()).map_err(|it| it.code),
            Err(NotRun::Usage(failure)) => Err(failure.code),
            other => panic!("{other:?}"),
        };
        for (options, expected) in [
            ("-n", Ok(5_000)),
            ("-w 0 --at-least 3s", Ok(1_500)),
            ("-w 1s", Ok(0)),
            ("-n --wait-for-servers 1h", Ok(3_600_000)),
            ("-n --at-least 10s --wait-for-servers 5s", Ok(5_000)),
            ("-n --at-least 10s --wait-for-servers 5001ms", Err(USAGE)),
            ("--wait-for-servers 1s", Err(USAGE)),
            ("-w 5s --wait-for-servers 1s", Err(USAGE)),
        ] {
            assert_eq!(wait(options), expected, "{options}");
        }
    }

    #[tokio::test]
    async fn ttl_option_accepts_the_same_range_as_the_library() {
        let runtime = TokioRuntime::current();
        let node = MemoryBackend::new(runtime.clone());
        let redlock = Redlock::builder(runtime).node(node).build().unwrap();
        for nanos in [0, 1, 2_999_999, 3_000_000, 3_000_001, MAX_TTL.as_nanos(), MAX_TTL.as_nanos() + 1] {
            let text = format!("{nanos}ns");
            let given = Duration::new((nanos / 1_000_000_000) as u64, (nanos % 1_000_000_000) as u32);
            let refused = matches!(redlock.lock("x", given).await, Err(Error::InvalidRequest(_)));
            assert_eq!(ttl(&text).is_err(), refused, "{text}");
        }
    }

    #[test]
    fn arguments_after_double_dash_are_passed_to_the_command() {
        let line = ["redlock", "run", "--node", "a:1", "x", "y", "--", "ls", "--node", "-v"];
        let Action::Run(run) = Arguments::try_parse_from(line).unwrap().action else { panic!() };
        assert_eq!(run.resources, ["x", "y"]);
        assert_eq!(run.command, ["ls", "--node", "-v"]);
        assert_eq!(run.nodes.urls, ["a:1"]);
        assert!(!run.verbose);
    }
}
