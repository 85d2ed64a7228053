//! Holds the help text that follows the list of options, such as examples and exit codes. The text is split
//! into sections, so that `--help` can print them one after another and the man pages can give each section a
//! heading.

/// A section of the help, as a pair of its man page heading and its text.
pub(crate) type Section = (&'static str, &'static str);

/// Joins the sections into the text for `--help`, without their headings.
pub(crate) fn long(sections: &[Section]) -> String {
    sections.iter().map(|(_, text)| *text).collect::<Vec<_>>().join("\n\n")
}

/// The footer of the short help that `-h` prints.
pub(crate) const SHORT: &str = "\
See `redlock run --help` for examples, exit codes, and what happens after a failure.";

pub(crate) const RUN: [Section; 5] = [
    ("EXAMPLES", EXAMPLES),
    ("EXIT STATUS", EXIT_CODES),
    ("DURATIONS", DURATIONS),
    ("WHEN THE COMMAND IS STOPPED", STOPPING),
    ("ENVIRONMENT", ENVIRONMENT),
];

pub(crate) const STATUS: [Section; 3] =
    [("EXIT STATUS", STATUS_CODES), ("OUTPUT", STATUS_OUTPUT), ("JSON", STATUS_JSON)];

pub(crate) const COMPLETIONS: [Section; 1] = [("EXAMPLES", COMPLETION_FILES)];

/// The sections of the main man page, redlock(1).
pub(crate) const MAIN_PAGE: [Section; 1] = [("SEE ALSO", SEE_ALSO)];

const EXAMPLES: &str = "\
Examples:
  export REDLOCK_NODES=redis://a:6379,redis://b:6379,redis://c:6379
  redlock run nightly-report -- /usr/local/bin/report
  redlock run --no-wait --conflict-exit-code 0 --at-least 50s cron:cleanup -- cleanup.sh
  redlock run --wait 5m --at-most 1h --all deploy:shop deploy:db -- ./deploy.sh production
  redlock run --any gpu:0 gpu:1 gpu:2 -- ./train.sh
  redlock run --permits 5 exports -- ./export.sh
  redlock run --kill-mode mixed service:web -- gunicorn app:app
  redlock status nightly-report";

const EXIT_CODES: &str = "\
`redlock run` exits with the command's exit code, or with 128+N if signal N killed the command.
It also has these codes of its own:
  64   the arguments are invalid
  69   too few servers replied or can vote, so there is no quorum
  71   the system could not start a process, or redlock's watchdog was not ready
       in time
  75   another client holds the lock (--conflict-exit-code changes this code)
  78   so many servers rejected the request that no quorum is possible, or the Redis user may
       not extend the lock; check the password, the user's permissions, the servers' eviction
       policy and the type of the key
  79   the lock was lost before the command ended or could start, whatever the command's own
       exit code was
  124  the command was stopped because it reached the --at-most time limit
  126  the command could not be executed
  127  the command was not found
  149  the command was stopped because it tried to read from the terminal (see --foreground)
  150  the command was stopped because it tried to write to or configure the terminal
If a signal to redlock ends the command or the wait for the lock, redlock cleans up and then dies of the \
same signal. A shell reports that as 128+N, and Ctrl-C therefore also ends a shell loop.";

const DURATIONS: &str = "\
A TIME is a number of seconds, or a duration with units, such as 500ms or \"1h 30m\". Larger units \
come first. A fraction must be on the last unit, which must be hours or smaller: write 36h, not 1.5d.";

/// The help on when and how the command is stopped. Each paragraph is a single line, so that clap can wrap it
/// to the width of the terminal.
const STOPPING: &str = "\
redlock stops the command if the servers report that the lock is gone. It also stops the command if it \
cannot extend the lock on a quorum in time. The command then gets SIGKILL a thirtieth of the TTL before the \
lock expires. SIGTERM comes --kill-after earlier, but not before the last third of the TTL. \
Once the lock has expired, the command is killed without SIGTERM. The command is \
also stopped if redlock itself is killed or suspended. If the command crashes, its remaining processes are stopped in the \
same way.

On Linux, the command's descendants are stopped with it, even in other process groups and sessions, but \
daemons are not. On other systems, only the command's process group is stopped. If a process survives \
SIGKILL, for example because it belongs to another user, redlock holds the lock until that process exits.

Signals such as SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2 and SIGWINCH are forwarded to the \
command's process group, or only to the command with --kill-mode mixed. If the command exits after \
SIGHUP, SIGINT, SIGQUIT or SIGTERM, its remaining processes get SIGTERM, and the lock is held until they \
have exited. On Linux, --orphans applies instead if the command ignored the signal and exited with 0. A \
signal that was ignored when redlock started, as under nohup, stays ignored on Linux.

If the command is still running --kill-after (at least 1s) after a SIGHUP, it has reloaded, and a later \
crash is handled like any other crash.";

const ENVIRONMENT: &str = "\
redlock sets these environment variables for the command:
  REDLOCK_RESOURCES  the locked names, one per line; with --any or --permits, the acquired name
  REDLOCK_TTL_MS     the TTL in milliseconds
  REDLOCK_HOLDER     the first digits of the lock's token, as `redlock status` shows them
  REDLOCK_HOLDERS    the REDLOCK_HOLDER of every enclosing `redlock run`, ending with this run
  REDLOCK_FENCE      with --fenced, the lock's fencing token: a decimal number below 2^53";

const STATUS_CODES: &str = "\
Exit codes (if several apply, the highest is used):
  0   a majority of the servers can vote, and every resource is free
  1   undecided: no majority of the servers agrees on the state of a resource
  2   with --strict: a server has a warning or cannot vote
  64  the arguments are invalid
  69  no quorum: too few servers replied or can vote
  74  the report could not be written to standard output
  75  held: a holder would block a new run; it normally has a majority of the servers, but after a
      restart fewer can be enough
  78  rejected: so many servers rejected the request that no quorum is possible";

const STATUS_OUTPUT: &str = "\
A server's line has its version, role, uptime and eviction policy, and some of these phrases:
  votes             the server would vote for a new run with this TTL and no --at-least
  votes in 12s      the server has just started, and would vote after that time
  no vote           the server would not vote, for the reason that follows
  promoted replica  the server was a replica, so it can lack the old primary's newest locks
  append-only file  appendonly is enabled; `status` does not check appendfsync or other settings
  clock             the server's clock minus the local clock, with its margin of error

Even if `status` shows `votes`, a running client that saw the server restart or fail over may still ignore \
that server. For a held lock, `status` shows the holder and its --note. If --at-least keeps an exclusive \
lock after its job has ended, `status` also shows how the job ended.

These are the main reasons for a warning about a server:
  no persistence  it has no append-only file, and no --max-ttl or --ttl covers its locks
  failover        it is a replica, was promoted from one, or belongs to a Cluster
  no uptime       it does not report its uptime, so clients count its votes without a restart guard;
                  --unknown-uptime-votes or --trust-restarted-servers silences this warning
  eviction        it can evict keys; --allow-eviction does not silence this warning
  clock skew      its clock is more than 1s off

To detect a server that refuses writes, `status` writes and removes the key RESOURCE:redlock-status, or \
redlock:redlock-status if you give no name.

`status` reads each lock's note. If the Redis user may not read notes, each check adds entries to the \
server's ACL LOG.";

const STATUS_JSON: &str = "\
With --json, unknown values are null, and resources[].nodes omits keys that do not apply. The keys are:
  exit_code          the exit code
  quorum, voting     how many servers form a majority, and how many can vote
  nodes              for each server: name, reachable, votes, no_vote_reason, votes_in_seconds,
                     version, role, run_id, uptime_seconds, append_only_file, eviction_policy,
                     clock_skew_ms, clock_skew_bound_ms, warnings
  resources          for each lock or permit: name, state (free, held, undecided, no_quorum or
                     rejected), holder (\"(shared)\" for readers), note, nodes
  resources[].nodes  for each server: node, state (free, held or unknown), holder, remaining_ms,
                     note, error";

const COMPLETION_FILES: &str = "\
Examples:
  redlock completions bash >/usr/share/bash-completion/completions/redlock
  redlock completions zsh >/usr/local/share/zsh/site-functions/_redlock
  redlock completions fish >/usr/share/fish/vendor_completions.d/redlock.fish";

const SEE_ALSO: &str = "redlock-run(1), redlock-status(1), redlock-completions(1)";
