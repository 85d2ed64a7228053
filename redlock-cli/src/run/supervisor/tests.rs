//! Tests whether the supervisor waits for a request to stop after the command has exited. The test polls the
//! supervisor by hand, so the order of the exit and the signal does not depend on the machine's speed.
//! Another test checks the deadline for SIGKILL after a loss.

use std::{assert_matches, ffi::OsString, os::unix::process::CommandExt, pin::pin, process::Stdio};

use futures_util::FutureExt;
use redlock_redis_rs::{MemoryBackend, TokioRuntime};
use rustix::process::{Pid, WaitId, WaitIdOptions, getpid, kill_process, waitid};
use tokio::process::{Child, Command};

use super::*;
use crate::{
    command_line::arguments::{Action, KillMode, parse},
    job::{
        process_tree::{Job, ProcessTree},
        target::Target,
    },
    run::monitor::monitored,
};

/// What remains in the command's process group after the command has exited.
#[derive(Clone, Copy, PartialEq)]
enum Leftover {
    Nothing,
    Zombie,
    Worker,
}

/// What the supervisor does after it has seen the command's exit.
#[derive(Debug, PartialEq)]
enum Reaction {
    ReturnsAtOnce,
    ReturnsAfterWaiting,
    KeepsWaiting,
    Forwards(Signal),
}

/// Returns a command that has run `ending` and exited, and the other process of its group.
async fn exited_command(ending: &str, leftover: Leftover) -> (ChildProcess, Child) {
    // Both processes run until their standard input is closed.
    let spawn = |script: &str, group| {
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &format!("read line; {script}")]).stdin(Stdio::piped()).process_group(group);
        let child = Command::from(shell).spawn().unwrap();
        (i32::try_from(child.id().unwrap()).unwrap(), child)
    };
    let (group, child) = spawn(ending, 0);
    let (pid, mut worker) = spawn("exit", group);
    match leftover {
        Leftover::Nothing => worker.kill().await.unwrap(),
        Leftover::Zombie => {
            worker.start_kill().unwrap();
            let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(Pid::from_raw(pid).unwrap()), options).unwrap();
        }
        Leftover::Worker => {}
    }
    let command = Target::group(group).unwrap();
    let job = Job { command, start: 0, holder: String::new(), kill_mode: KillMode::Group };
    let mut running = ChildProcess::already_started(child, ProcessTree::new(job, None, Output::new(false)));
    running.wait(Duration::ZERO).await;
    (running, worker)
}

/// Lets a supervisor with `options` see the command's exit, runs `next_event`, and returns the reaction.
async fn reaction(options: &str, ending: &str, leftover: Leftover, next_event: impl Future) -> Reaction {
    let line = format!("redlock run {options} x -- true");
    let Ok(Action::Run(arguments)) = &parse(line.split_whitespace().map(OsString::from)) else { panic!() };
    // The supervisor needs a node, but never connects to it here. The lock is on an in-memory node.
    let (output, nodes) = (&Output::new(false), &[RedisBackend::open("redis://127.0.0.1:1").unwrap()]);
    let (redlock, monitor) = &monitored(nodes.to_vec(), output, arguments).unwrap();
    let grace = arguments.grace();
    let supervisor =
        Supervisor { arguments, output, monitor, redlock, nodes, names: None, note: None, grace };
    let runtime = TokioRuntime::current();
    let in_memory = Redlock::builder(runtime.clone()).node(MemoryBackend::new(runtime)).build().unwrap();
    let lock = in_memory.lock("x", Duration::from_mins(10)).await.unwrap().keep_alive();

    let (mut running, _worker) = exited_command(ending, leftover).await;
    let mut signals = Signals::listen(&[Signal::TERM, Signal::USR1]).unwrap();
    let (lease, state) = (lock.lease(), WatchState::new());
    let mut check = pin!(supervisor.until_next_check(&mut running, &lease, &mut signals, &state));
    if let Some(result) = check.as_mut().now_or_never() {
        assert_matches!(result, (Some(_), None));
        return Reaction::ReturnsAtOnce;
    }
    next_event.await;
    match check.now_or_never() {
        None => Reaction::KeepsWaiting,
        Some((Some(_), None)) => Reaction::ReturnsAfterWaiting,
        Some((None, Some(signal))) => Reaction::Forwards(signal),
        Some(result) => panic!("{result:?}"),
    }
}

/// Sends `signal` to this process, and waits until its listeners have been notified.
async fn deliver(signal: Signal) {
    let mut listener = Signals::listen(&[signal]).unwrap();
    kill_process(getpid(), signal).unwrap();
    tokio::time::timeout(Duration::from_secs(30), listener.next()).await.unwrap();
}

/// Sleeps for `millis`, counted from the first poll.
async fn pause(millis: u64) {
    sleep(Duration::from_millis(millis)).await;
}

/// The cases share one test, because a signal would also reach the listeners of concurrent tests.
#[tokio::test]
async fn request_to_stop_is_awaited_only_if_the_command_exits_by_itself_and_leaves_a_worker() {
    use Leftover::{Nothing, Worker, Zombie};
    use Reaction::{Forwards, ReturnsAfterWaiting, ReturnsAtOnce};

    for ending in ["exit 0", "exit 143"] {
        assert_eq!(reaction("", ending, Worker, deliver(Signal::TERM)).await, Forwards(Signal::TERM));
    }
    for (ending, leftover) in
        [("exit 0", Nothing), ("exit 0", Zombie), ("exit 139", Worker), ("kill -9 $$", Worker)]
    {
        assert_eq!(reaction("", ending, leftover, pause(0)).await, ReturnsAtOnce, "{ending}");
    }
    // SIGUSR1 is not a request to stop, and forwarding it would kill the worker.
    let other_signal = deliver(Signal::USR1).then(|()| pause(50));
    assert_eq!(reaction("", "exit 0", Worker, other_signal).await, ReturnsAfterWaiting);
    // With such a short TTL, the watchdog would stop the job during a wait of 50 ms.
    assert_eq!(reaction("--ttl 50ms -k 0", "exit 0", Worker, pause(3)).await, ReturnsAfterWaiting);
}

#[tokio::test]
async fn proven_loss_leaves_a_job_at_most_20_s() {
    let (runtime, ttl) = (TokioRuntime::current(), Duration::from_mins(10));
    let node = MemoryBackend::new(runtime.clone());
    let mut lock =
        Redlock::builder(runtime).node(node.clone()).build().unwrap().lock("x", ttl).await.unwrap();
    let (lease, start) = (lock.lease(), processes::now());
    let mut late = pin!(deadline_after_loss(&lease, start + ttl / 3));
    assert_eq!(late.as_mut().now_or_never(), None);
    node.restart_empty();
    lock.extend(ttl).await.unwrap_err();
    let grace = Duration::from_secs(20);
    let deadline = late.await;
    assert!((start + grace..=processes::now() + grace).contains(&deadline));
    assert_eq!(deadline_after_loss(&lease, start).await, start, "an earlier deadline stays");
}
