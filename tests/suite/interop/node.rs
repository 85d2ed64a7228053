//! Runs the interoperability scenarios against versions 4 and 5 of node-redlock, the Node.js library. The
//! library runs in a child process, `tests/interop/driver.cjs`. The tests exchange JSON requests and replies
//! with that driver over its standard input and output.

use std::{
    collections::HashMap,
    path::Path,
    process::Stdio,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use redlock_redis_rs::async_trait;
use redlock_tests::harness::server::Server;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::oneshot,
};

use crate::interop::OtherClient;

/// A handle to a running driver process. Dropping the handle ends the process.
struct NodeRedlock {
    requests: tokio::sync::Mutex<ChildStdin>,
    waiting: Arc<Mutex<HashMap<u64, oneshot::Sender<Value>>>>,
    next_id: AtomicU64,
    _process: Child,
}

impl NodeRedlock {
    async fn connect(version: u32, servers: &[Server]) -> Self {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop");
        assert!(directory.join("node_modules").is_dir(), "node-redlock is not installed: {INSTALL_HINT}");
        let mut process = Command::new("node")
            .arg("driver.cjs")
            .arg(version.to_string())
            .args(servers.iter().map(|server| server.port().to_string()))
            .current_dir(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap_or_else(|error| panic!("cannot run `node` ({error}): {INSTALL_HINT}"));
        let mut replies = BufReader::new(process.stdout.take().unwrap()).lines();
        let ready = tokio::time::timeout(DRIVER_TIMEOUT, replies.next_line())
            .await
            .expect("the driver hangs")
            .unwrap();
        assert_eq!(ready.as_deref(), Some(r#"{"ready":true}"#), "the driver does not run: {INSTALL_HINT}");

        let waiting = Arc::new(Mutex::new(HashMap::new()));
        tokio::spawn(dispatch_replies(replies, waiting.clone()));
        let requests = tokio::sync::Mutex::new(process.stdin.take().unwrap());
        Self { requests, waiting, next_id: AtomicU64::new(0), _process: process }
    }

    /// Acquires a lock with up to `retries` retries. Returns the lock's ID, or the name of node-redlock's
    /// error.
    async fn lock_with_retries(
        &self,
        resources: &[&str],
        ttl: Duration,
        retries: u32,
    ) -> Result<u64, String> {
        let reply = self.request_lock(resources, ttl, retries).await?;
        Ok(reply["lock"].as_u64().unwrap())
    }

    async fn request_lock(&self, resources: &[&str], ttl: Duration, retries: u32) -> Result<Value, String> {
        let request = json!({ "do": "lock", "resources": resources, "ttl": ttl.as_millis() as u64, "retries": retries });
        self.call(request).await
    }

    /// Sends `request` to the driver and returns its reply, or the error's name if the lock operation failed.
    async fn call(&self, mut request: Value) -> Result<Value, String> {
        let id = self.next_id.fetch_add(1, Ordering::SeqCst);
        request["id"] = id.into();
        let (sender, reply) = oneshot::channel();
        self.waiting.lock().unwrap().insert(id, sender);
        self.requests.lock().await.write_all(format!("{request}\n").as_bytes()).await.unwrap();
        let reply = tokio::time::timeout(DRIVER_TIMEOUT, reply).await.expect("the driver hangs");
        let reply = reply.expect("the driver has ended");
        match reply["error"].as_str() {
            // Only these two errors mean that a lock operation was refused. Panic on any other error, so that
            // the test does not mistake a broken driver for a lock that is held.
            Some(error @ ("LockError" | "ExecutionError")) => Err(error.to_owned()),
            Some(error) => panic!("{request}: {error}: {}", reply["message"]),
            None => Ok(reply),
        }
    }
}

#[async_trait]
impl OtherClient for NodeRedlock {
    async fn lock(&self, resources: &[&str], ttl: Duration) -> Option<u64> {
        self.lock_with_retries(resources, ttl, 0).await.ok()
    }

    async fn extend(&self, lock: u64, ttl: Duration) -> bool {
        self.call(json!({ "do": "extend", "lock": lock, "ttl": ttl.as_millis() as u64 })).await.is_ok()
    }

    async fn unlock(&self, lock: u64) {
        // Ignore the result, because node-redlock reports an error when the lock has already expired.
        let _ = self.call(json!({ "do": "unlock", "lock": lock })).await;
    }
}

/// Reads the driver's replies and passes each to the request with the same ID. When the driver exits, this
/// drops the remaining senders, so that pending requests fail instead of hanging.
async fn dispatch_replies(
    mut replies: Lines<BufReader<ChildStdout>>,
    waiting: Arc<Mutex<HashMap<u64, oneshot::Sender<Value>>>>,
) {
    while let Ok(Some(line)) = replies.next_line().await {
        let reply: Value = serde_json::from_str(&line).expect("a line of JSON");
        let id = reply["id"].as_u64().expect("the request's id");
        if let Some(sender) = waiting.lock().unwrap().remove(&id) {
            let _ = sender.send(reply);
        }
    }
    waiting.lock().unwrap().clear();
}

/// Defines a module of tests for one major version of node-redlock. `$error` is the name of the error that
/// this version throws when it cannot acquire a lock.
macro_rules! version {
    ($name:ident, $version:literal, $error:literal) => {
        mod $name {
            use std::{assert_matches, time::Duration};

            use redlock_redis_rs::{Error, LockParts, UnlockOutcome};
            use redlock_tests::harness::server::Server;

            use super::NodeRedlock;
            use crate::interop::{Harness, TTL, acquire_ours, interop_tests};

            async fn connect(servers: &[Server]) -> NodeRedlock {
                NodeRedlock::connect($version, servers).await
            }

            interop_tests!(connect);

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn node_redlock_waits_for_our_lock_and_acquires_it_after_release() {
                let harness = Harness::start();
                let ours = harness.ours();
                let theirs = connect(&harness.servers).await;
                let lock = ours.lock(["a", "b"], TTL).await.unwrap();

                let with_few_retries = theirs.lock_with_retries(&["b"], TTL, 2).await;
                assert_eq!(with_few_retries, Err($error.to_owned()));
                let (held, unlocked) = tokio::join!(theirs.lock_with_retries(&["b"], TTL, 1_000), async {
                    tokio::time::sleep(Duration::from_millis(300)).await;
                    lock.unlock().await.unwrap()
                });
                assert_eq!(unlocked, UnlockOutcome::Released);
                let refused = ours.try_lock("b", TTL).await.unwrap_err();
                assert_matches!(refused, Error::Contended(_));
                super::OtherClient::unlock(&theirs, held.unwrap()).await;
                assert_eq!(acquire_ours(&ours, "b").await.unlock().await.unwrap(), UnlockOutcome::Released);
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn lock_from_node_redlock_can_be_transferred_with_from_parts() {
                let harness = Harness::start();
                let theirs = connect(&harness.servers).await;
                let held = theirs.request_lock(&["a", "b"], TTL, 0).await.unwrap();
                // node-redlock can return as soon as a majority has granted the lock. Wait for the last
                // server too, or its acquire request could arrive after our release and leave a key behind.
                assert!(harness.wait_for_keys(["a", "b"]).await);
                let token = held["value"].as_str().unwrap().parse().unwrap();
                let parts = LockParts::new(["a", "b"], token, 2 * TTL);
                let lock = harness.ours().from_parts(&parts).await.unwrap();
                assert!(lock.remaining() > TTL, "{:?}", lock.remaining());
                assert_eq!(super::OtherClient::lock(&theirs, &["b"], TTL).await, None);
                assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
                assert!(
                    harness.wait_for_no_other_value("a", None).await
                        && harness.wait_for_no_other_value("b", None).await
                );
            }
        }
    };
}

version!(v4, 4, "LockError");
version!(v5, 5, "ExecutionError");

const INSTALL_HINT: &str =
    "these tests need Node.js 26 or newer, and `npm ci` in tests/interop, as `./tests/run` does";
const DRIVER_TIMEOUT: Duration = Duration::from_mins(1);
