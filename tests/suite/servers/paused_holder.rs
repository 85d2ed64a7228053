//! Tests that the closure of `using` does not resume in a process that was stopped for longer than the TTL.
//! The test starts itself as a child process, which holds the lock and is stopped with SIGSTOP.

use std::{
    assert_matches, env,
    future::poll_fn,
    io::{Read as _, Write as _},
    mem,
    net::TcpStream,
    process::Stdio,
    task::Poll,
    thread,
    time::Duration,
};

use redlock_core::Error;
use redlock_tests::harness::server::{Server, manager};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    process::Command,
    time::timeout,
};

const TTL: Duration = Duration::from_secs(2);
const SOON: Duration = Duration::from_mins(1);
/// The environment variable that passes the addresses of the store and of the server to the child process.
const CHILD_PROCESS_VARIABLE: &str = "REDLOCK_TEST_PAUSED_HOLDER";

#[tokio::test]
async fn closure_writes_nothing_after_its_stopped_process_resumes() {
    if let Ok(addresses) = env::var(CHILD_PROCESS_VARIABLE) {
        let (store, url) = addresses.split_once(' ').unwrap();
        return hold_lock_and_write(store, url).await;
    }
    let (servers, store) = (Server::start_some(1), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let child = Command::new(env::current_exe().unwrap())
        .args(["--exact", thread::current().name().unwrap()])
        .env(CHILD_PROCESS_VARIABLE, format!("{} {}", store.local_addr().unwrap(), servers[0].url()))
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let pid = Pid::from_raw(child.id().unwrap().try_into().unwrap()).unwrap();
    let (mut connection, _) = timeout(SOON, store.accept()).await.unwrap().unwrap();
    connection.read_u8().await.unwrap();

    kill_process(pid, Signal::STOP).unwrap();
    let _next = manager(&servers).build().unwrap().lock("x", SOON).acquire_timeout(SOON).await.unwrap();
    connection.write_u8(1).await.unwrap();
    kill_process(pid, Signal::CONT).unwrap();

    let written = timeout(SOON, connection.read_u8()).await.unwrap();
    assert!(written.is_err(), "the closure wrote beside the next holder");
    let output = child.wait_with_output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

/// Under the lock, sends a query to the store, waits for the reply, and then writes to the store.
async fn hold_lock_and_write(store: &str, url: &str) {
    let mut store = TcpStream::connect(store).unwrap();
    store.set_nonblocking(true).unwrap();
    let redlock = redlock_redis_rs::builder([url]).unwrap().node_timeout(TTL).build().unwrap();
    let job = redlock.using("x", TTL, async |_| {
        store.write_all(&[1]).unwrap();
        // Read the socket directly at every later poll. After SIGCONT, tokio can fire its timers before it
        // notices a readable socket. The closure would then stay pending even if `using` did not check.
        let mut has_yielded = false;
        poll_fn(|_| {
            let has_reply = mem::replace(&mut has_yielded, true) && store.read_exact(&mut [0]).is_ok();
            if has_reply { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        store.write_all(&[2]).unwrap();
    });
    let result = job.acquire_timeout(SOON).await;
    assert_matches!(result, Err(Error::Lost(_)));
}
