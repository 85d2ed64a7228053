//! `redlock run`: a lock, and a command under it.

use std::{
    env,
    pin::pin,
    time::{Duration, Instant},
};

use redlock_redis_rs::{
    Error, Inspect, InvalidRequest, KeyState, Lock, LockBackend, LockRequest, Note, RedisBackend, Redlock,
    Resources,
};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use crate::{
    arguments::Run,
    exit::{Exit, Failure, OS_ERROR, USAGE},
    monitor, nodes,
    output::{Output, readable},
    process_tree::HOLDERS,
    processes,
    signals::{self, PASSED_ON, Signals, ends_a_wait},
    status::{SHARED, named},
    supervisor::{RESOURCES, Supervisor},
};

/// Runs the command under the lock. Returns the exit code.
pub(crate) async fn run(arguments: &Run, output: &Output) -> Result<u8, Failure> {
    check(arguments)?;
    let nodes = nodes::open(&arguments.nodes, output)?;
    let waiting = Waiting::of(arguments, &nodes)
        .map(|waiting| tokio::spawn(waiting.report(arguments.quiet, output.clone())));
    let (redlock, monitor) = monitor::monitored(nodes.clone(), output, arguments.quiet, arguments.max_ttl)?;
    let mut wanted = PASSED_ON.to_vec();
    if !arguments.foreground {
        // In the foreground, the terminal stops the command as well.
        wanted.extend([Signal::TSTP, Signal::CONT]);
    }
    let mut signals = Signals::listen(&wanted)
        .map_err(|error| Failure::new(OS_ERROR, format!("cannot install signal handlers: {error}")))?;
    processes::adopt_orphans();

    let note = arguments.note();
    let request = request(arguments, &redlock, note.as_deref());
    monitor.warn(arguments.wait.is_none() && !arguments.no_wait);
    let mut last_answers = LAST_ANSWERS;
    let acquired = acquire(request, arguments.waits(), &mut signals).await;
    waiting.inspect(|waiting| waiting.abort());
    let outcome = match acquired {
        Ok(lock) => {
            monitor.warn(true);
            report_acquired(&lock, output);
            monitor.acquired(lock.replies());
            let (monitor, redlock, nodes) = (&monitor, &redlock, &nodes);
            let (names, grace) = (names(&lock, output), arguments.grace());
            let supervisor = Supervisor { arguments, output, monitor, redlock, nodes, names, note, grace };
            supervisor.run(lock, &mut signals).await
        }
        Err(NotAcquired::Failed(error @ Error::Contended(_))) => {
            if !arguments.quiet {
                output.print(error);
            }
            Ok(Exit::Code(arguments.conflict_exit_code))
        }
        Err(NotAcquired::Failed(error)) => Err(failure(arguments, error)),
        Err(NotAcquired::Interrupted(signal)) => {
            last_answers = FIRST_ANSWERS;
            output.print(format!("received {} while waiting for the lock", signals::name(signal.as_raw())));
            Ok(Exit::Signal(signal))
        }
    };
    monitor.warn(false);
    // What is sent in the background would end with this process.
    let _ = timeout(last_answers, redlock.idle()).await;
    monitor.finish();
    Ok(match outcome? {
        Exit::Code(code) => code,
        Exit::Signal(signal) => {
            output.finish();
            signals::end_by(signal)
        }
    })
}

fn check(arguments: &Run) -> Result<(), Failure> {
    if let (Some(_), [_, second, ..]) = (arguments.permits, &arguments.resources[..]) {
        let message = format!("--permits takes only one name, but {second:?} was also given");
        return Err(Failure::new(USAGE, message));
    }
    Ok(())
}

fn request(arguments: &Run, redlock: &Redlock, note: Option<&str>) -> LockRequest {
    let (names, ttl) = (&arguments.resources[..], arguments.ttl());
    let request = match arguments.permits {
        Some(permits) => redlock.semaphore(&names[0], permits).lock(ttl),
        None if arguments.any => redlock.lock_any(names, ttl),
        None => redlock.lock(names, ttl),
    };
    let request = match arguments.retry_delay {
        Some(delay) => request.retry_delay(delay).retry_jitter(delay / 2),
        None => request,
    };
    let request = if arguments.fenced { request.fenced() } else { request };
    let request = if arguments.shared { request.shared() } else { request };
    let request = arguments.at_least.into_iter().fold(request, LockRequest::min_hold);
    let request = note.map(Note::of_process).into_iter().fold(request, LockRequest::note);
    match arguments.wait {
        _ if !arguments.waits() => request.retry_count(0),
        Some(wait) => request.retry_forever().acquire_timeout(wait),
        None => request.retry_forever(),
    }
}

enum NotAcquired {
    Failed(Error),
    Interrupted(Signal),
}

/// When it ends without a lock, its keys are removed in the background. A request that `waits` for nobody is
/// for a lock that others may have, and not for servers that stand still for a moment.
async fn acquire(request: LockRequest, waits: bool, signals: &mut Signals) -> Result<Lock, NotAcquired> {
    let start = Instant::now();
    let mut request = pin!(async {
        loop {
            match request.clone().await {
                Err(Error::NoQuorum(_)) if !waits && start.elapsed() < HICCUP => sleep(PAUSE).await,
                won => return won,
            }
        }
    });
    loop {
        tokio::select! {
            biased;
            signal = signals.next() => match signal {
                Signal::TSTP => signals::stop_myself(),
                signal if ends_a_wait(signal) => return Err(NotAcquired::Interrupted(signal)),
                _ => {}
            },
            won = &mut request => return won.map_err(NotAcquired::Failed),
        }
    }
}

/// What a run waits for.
struct Waiting {
    nodes: Vec<RedisBackend>,
    wanted: Resources,
    /// Whether one of the names is enough.
    is_one: bool,
    shared: bool,
}

impl Waiting {
    /// `None` if the run does not wait.
    fn of(arguments: &Run, nodes: &[RedisBackend]) -> Option<Self> {
        arguments.waits().then(|| Self {
            nodes: nodes.to_vec(),
            wanted: arguments.locks().into(),
            is_one: arguments.is_for_one_of_several(),
            shared: arguments.shared,
        })
    }

    /// Reports at once if it may be for ever, and otherwise who holds the lock when it has been for long.
    async fn report(self, quiet: bool, output: Output) {
        let around = Around::of_environment();
        if let Some(states) = self.states(around.is_some()).await {
            let held = self.held(&states, |name, state| {
                around.as_ref().is_some_and(|around| around.holds(name, state, self.shared))
            });
            let is_for_ever = if self.is_one { held.len() == states.len() } else { !held.is_empty() };
            if is_for_ever {
                let held = Resources::from(&held);
                output.print(format!(
                    "deadlock: an enclosing `redlock run` already holds {held}; use another lock name"
                ));
                return;
            }
        }
        sleep(LONG).await;
        if let Some(states) = self.states(!quiet).await
            && let Some(KeyState::Held { holder, note, .. }) =
                states.iter().find(|key| **key != KeyState::Free)
        {
            let (held, holder) = (self.held(&states, |_, _| true), named(holder, note.as_deref()));
            let are = if held.len() == 1 { "is held by" } else { "are held; the first is held by" };
            output.print(format!("waiting: {} {are} {holder}", Resources::from(&held)));
        }
    }

    /// The keys with their notes, as the first node that answers has them.
    async fn states(&self, wanted: bool) -> Option<Vec<KeyState>> {
        for node in self.nodes.iter().filter(|_| wanted) {
            let request = Inspect::new(&self.wanted, PATIENCE);
            let noted = node.inspect(request.with_notes()).await;
            // The user may not be allowed to read notes.
            if let Ok(states) = if noted.is_ok() { noted } else { node.inspect(request).await } {
                return Some(states);
            }
        }
        None
    }

    fn held(&self, states: &[KeyState], by: impl Fn(&str, &KeyState) -> bool) -> Vec<&str> {
        let held = |(name, state): &(&str, &KeyState)| **state != KeyState::Free && by(name, state);
        self.wanted.iter().zip(states).filter(held).map(|(name, _)| name).collect()
    }
}

/// Each `redlock run` around this one. The nodes say whether it still holds its lock, as what it has left in
/// the background has its environment, too.
struct Around {
    holders: String,
    /// What the nearest one holds.
    names: String,
}

impl Around {
    fn of_environment() -> Option<Self> {
        Some(Self { holders: env::var(HOLDERS).ok()?, names: env::var(RESOURCES).unwrap_or_default() })
    }

    /// Whether one of them has this key, and not only to read as this one would.
    fn holds(&self, name: &str, state: &KeyState, shared: bool) -> bool {
        let KeyState::Held { holder, .. } = state else { return false };
        let is_reader = || holder == SHARED && !shared && self.names.lines().any(|held| held == name);
        self.holders.split(' ').any(|around| around == holder) || is_reader()
    }
}

/// The library knows nothing of options.
fn failure(arguments: &Run, error: Error) -> Failure {
    match (arguments.at_least, &error) {
        (Some(least), Error::InvalidRequest(InvalidRequest::TtlTooLong { ttl, max }))
            if *ttl > arguments.ttl() =>
        {
            let (least, ttl, max) = (readable(least), humantime::format_duration(*ttl), readable(*max));
            let message = format!(
                "--at-least {least} needs a TTL of {ttl} to allow for clock drift, but the maximum TTL is \
                 {max}; use a shorter --at-least"
            );
            Failure::new(USAGE, message)
        }
        _ => error.into(),
    }
}

/// The names of the lock, for the command's environment.
fn names(lock: &Lock, output: &Output) -> Option<String> {
    let names = Some(lock.resources().as_slice().join("\n")).filter(|names| names.len() < MAX_NAMES);
    if names.is_none() {
        output.print(format!("{RESOURCES} is not set, because the lock names exceed 128 KiB"));
    }
    names
}

fn report_acquired(lock: &Lock, output: &Output) {
    output.verbose(|| {
        let replies: Vec<String> = lock.replies().iter().map(ToString::to_string).collect();
        let fence =
            lock.fence().map_or_else(String::new, |fence| format!(", with the fencing token {fence}"));
        format!(
            "locked {} in attempt {}, which took {}; the lock is valid for {}{fence} ({})",
            lock.resources(),
            lock.attempts(),
            readable(lock.took()),
            readable(lock.remaining()),
            replies.join("; ")
        )
    });
}

/// Linux takes 128 KiB for a variable with its name and its end; in all, the command gets no more than this
/// process got, since the names are arguments here.
const MAX_NAMES: usize = 128 * 1_024 - RESOURCES.len() - 2;
/// For how long a run that does not wait tries again while there is no quorum, and how often.
const HICCUP: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);
/// How long a node may take to say who holds the lock.
const PATIENCE: Duration = Duration::from_secs(5);
/// After which time somebody may wonder what a run waits for.
const LONG: Duration = Duration::from_secs(5);
/// How long nodes that are slower than the quorum are waited for in the end: they have got the release ...
const LAST_ANSWERS: Duration = Duration::from_millis(50);
/// ... and how long all nodes, after an attempt that was interrupted.
const FIRST_ANSWERS: Duration = Duration::from_millis(500);
