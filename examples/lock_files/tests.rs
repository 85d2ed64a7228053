//! Tests the directory backend on temporary directories. The conformance suite checks the `LockBackend`
//! contract while it injects faults, and a test with two processes checks mutual exclusion between processes.

use std::{
    fs::File,
    path::Path,
    process::Command,
    sync::Mutex,
    task::{Context, Waker},
};

use redlock_core::{
    Resources, Token, async_trait,
    conformance::{FaultOutcome, NodeControl, Suite},
    node::{Acquire, AcquireReply, HolderPrefix, LockBackend},
};
use tempfile::TempDir;

use super::*;

/// The suite may skip only the checks for optional abilities that this backend lacks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directory_backend_passes_the_conformance_suite_with_faults() {
    let directory = FaultyDirectory { parent: tempfile::tempdir().unwrap(), file_lock: Mutex::default() };
    let runtime = TokioRuntime::current();
    let [backend, second] = [(); 2].map(|()| LockDirectory::open(directory.parent.path().join("node")));
    directory.create();
    // Use a long timeout, because each request flushes a file to a disk that other processes may keep busy.
    let timeout = Duration::from_mins(1);
    let suite = Suite::new(&backend, &runtime).node(&directory).second(&second).timeout(timeout);
    let passed = suite.check().await.unwrap();
    let skipped = passed.skipped();
    // Each entry is part of the reason for which the suite skips checks, and the number of checks that it
    // should skip for that reason. On a slow machine, the suite may give "too busy" as the reason instead.
    let expected_skips = [
        ("cannot inspect keys", 1),
        ("counts its commands", 2),
        ("cannot take over locks", 5),
        ("cannot watch keys", 8),
        ("has no fencing tokens", 14),
        ("has no notes", 7),
        ("no server ID", 1),
        ("how long its server has been running", 2),
    ];
    for (check, reason) in skipped {
        let known = expected_skips.iter().any(|(expected, _)| reason.contains(expected));
        assert!(known || reason.contains("too busy"), "{check}: {reason}");
    }
    assert_eq!(skipped.len(), expected_skips.iter().map(|(_, checks)| checks).sum::<usize>(), "{skipped:?}");
    assert_eq!(fs::read_to_string(directory.path().join("keys")).unwrap(), "{}", "no key should remain");
}

#[tokio::test]
async fn refusal_names_the_holder() {
    let directory = tempfile::tempdir().unwrap();
    let (node, name) = (LockDirectory::open(directory.path()), Resources::from("key"));
    node.acquire(Acquire::new(&name, &token("a"), MINUTE, MINUTE)).await.unwrap();
    let other = token("b");
    let mut request = Acquire::new(&name, &other, MINUTE, MINUTE);
    request.names_holder = true;
    assert_eq!(
        node.acquire(request).await.unwrap().reply,
        AcquireReply::HeldBy(HolderPrefix::of(b"aaaaaaaa"))
    );
}

#[tokio::test]
async fn queued_request_is_skipped_after_a_drop() {
    let directory = tempfile::tempdir().unwrap();
    let (node, name) = (LockDirectory::open(directory.path()), Resources::from("key"));
    let file_lock = lock_file(directory.path());
    file_lock.lock().unwrap();
    let first = token("a");
    let request = node.acquire(Acquire::new(&name, &first, MINUTE, MINUTE));
    tokio::time::timeout(Duration::from_millis(10), request).await.unwrap_err();
    drop(file_lock);
    let answer = node.acquire(Acquire::new(&name, &token("b"), MINUTE, MINUTE)).await.unwrap();
    assert_eq!(answer.reply, AcquireReply::Granted);
}

/// If a program drops a lock and returns from `main`, the library finishes the release on another runtime.
#[test]
fn queued_request_outlives_the_runtime_that_started_it() {
    let directory = tempfile::tempdir().unwrap();
    let (node, name, token) = (LockDirectory::open(directory.path()), Resources::from("key"), token("a"));
    let file_lock = lock_file(directory.path());
    file_lock.lock().unwrap();
    let mut request = node.acquire(Acquire::new(&name, &token, MINUTE, MINUTE));
    for _ in 0..2 {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _inside = runtime.enter();
        assert!(request.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
}

fn token(digit: &str) -> Token {
    digit.repeat(40).parse().unwrap()
}

/// Runs the test binary twice as a child process. Each child runs this same test, sees the environment
/// variable, and increments a shared counter under the lock.
#[test]
fn two_processes_exclude_each_other() {
    if let Some(directory) = env::var_os(DIRECTORY_VARIABLE) {
        return run_child_process(directory.as_ref());
    }
    let directory = tempfile::tempdir().unwrap();
    let processes = [(); 2].map(|()| {
        let mut process = Command::new(env::current_exe().unwrap());
        process
            .args(["--exact", "tests::two_processes_exclude_each_other"])
            .env(DIRECTORY_VARIABLE, directory.path());
        process.spawn().unwrap()
    });
    for mut process in processes {
        assert!(process.wait().unwrap().success());
    }
    let counted = fs::read_to_string(directory.path().join("counter")).unwrap();
    assert_eq!(counted, (2 * INCREMENTS).to_string(), "an increment was lost");
}

/// Increments the counter in a file `INCREMENTS` times, each time under the lock. An increment is lost if the
/// other process holds the lock at the same time.
#[tokio::main(flavor = "current_thread")]
async fn run_child_process(directory: &Path) {
    // Use a single node. With several nodes, a bug in the backend would show only if it occurred on a quorum
    // of the nodes at once.
    let redlock = Redlock::builder(TokioRuntime::current())
        .node(LockDirectory::open(directory))
        .node_timeout(Duration::from_secs(10))
        .retry_forever()
        .retry_delay(Duration::from_millis(2))
        .retry_jitter(Duration::from_millis(1))
        .build()
        .unwrap();
    for _ in 0..INCREMENTS {
        let lock = redlock.lock("counter", Duration::from_mins(1)).await.unwrap();
        let counted = fs::read_to_string(directory.join("counter")).map_or(0, |text| text.parse().unwrap());
        tokio::time::sleep(Duration::from_millis(5)).await;
        fs::write(directory.join("counter"), (counted + 1).to_string()).unwrap();
        lock.unlock().await.unwrap();
    }
}

#[test]
fn backend_trait_implementation_stays_under_60_lines() {
    let source = include_str!("backend.rs");
    let start = source.find("impl LockBackend").unwrap();
    let implementation = &source[start..][..source[start..].find("\n}\n").unwrap()];
    assert!(implementation.lines().count() < 60, "{}", implementation.lines().count());
}

/// Lets the conformance suite inject faults into a node's directory. Holding the directory's file lock
/// simulates a paused server, and moving the directory away simulates a server that is down.
#[derive(Debug)]
struct FaultyDirectory {
    parent: TempDir,
    file_lock: Mutex<Option<File>>,
}

impl FaultyDirectory {
    fn path(&self) -> PathBuf {
        self.parent.path().join("node")
    }

    fn moved_path(&self) -> PathBuf {
        self.parent.path().join("away")
    }

    fn create(&self) {
        fs::create_dir(self.path()).unwrap();
    }
}

#[async_trait]
impl NodeControl for FaultyDirectory {
    async fn stop(&self) -> FaultOutcome {
        let lock = lock_file(&self.path());
        lock.lock().unwrap();
        *self.file_lock.lock().unwrap() = Some(lock);
        FaultOutcome::Done
    }

    async fn resume(&self) {
        *self.file_lock.lock().unwrap() = None;
    }

    async fn shut_down(&self) -> FaultOutcome {
        fs::rename(self.path(), self.moved_path()).unwrap();
        FaultOutcome::Done
    }

    async fn start(&self) {
        fs::rename(self.moved_path(), self.path()).unwrap();
    }
}

fn lock_file(directory: &Path) -> File {
    File::options().create(true).read(true).append(true).open(directory.join("lock")).unwrap()
}

/// The environment variable that marks a child process and gives it the path of the shared directory.
const DIRECTORY_VARIABLE: &str = "REDLOCK_LOCK_FILES_TEST";
/// The number of times that each child process increments the counter.
const INCREMENTS: u64 = 50;
/// A TTL and a timeout that no test reaches.
const MINUTE: Duration = Duration::from_mins(1);
