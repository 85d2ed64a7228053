//! A backend over a blocking Redis client, written by the rules in the core's README. One thread sends the
//! requests in order, and skips every request that was dropped or has timed out, including a release.

use std::{
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use redlock_core::{
    Resources, Runtime as _, Token, TokioRuntime, async_trait,
    node::{Acquire, AcquireReply, BackendError, Extend, LockBackend, Release, ReleaseReply},
};
use redlock_redis_rs::redis::{self, Client, Cmd};
use tokio::sync::oneshot;

#[derive(Debug)]
pub(super) struct Blocking(mpsc::Sender<(Cmd, Instant, oneshot::Sender<bool>)>);

impl Blocking {
    pub(super) fn open(client: &Client) -> Self {
        let mut connection = client.get_connection().unwrap();
        let (queue, requests) = mpsc::channel::<(Cmd, Instant, oneshot::Sender<bool>)>();
        thread::spawn(move || {
            for (command, deadline, reply) in requests {
                if !reply.is_closed() && Instant::now() < deadline {
                    let _ = reply.send(command.query(&mut connection).unwrap());
                }
            }
        });
        Self(queue)
    }

    async fn eval(
        &self,
        script: &str,
        (keys, token, timeout): (&Resources, &Token, Duration),
        ttl: Duration,
    ) -> Result<bool, BackendError> {
        let (mut command, (sender, reply)) = (redis::cmd("EVAL"), oneshot::channel());
        command
            .arg(script)
            .arg(keys.len())
            .arg(keys.as_slice())
            .arg(token.as_str())
            .arg(ttl.as_millis() as u64);
        self.0.send((command, Instant::now() + timeout, sender)).unwrap();
        tokio::select! {
            biased;
            Ok(reply) = reply => Ok(reply),
            () = TokioRuntime::current().sleep(timeout) => Err(BackendError::timed_out(timeout)),
        }
    }
}

#[async_trait]
impl LockBackend for Blocking {
    async fn acquire(&self, request: Acquire<'_>) -> Result<AcquireReply, BackendError> {
        self.eval(ACQUIRE, (request.resources, request.token, request.timeout), request.ttl).await.map(vote)
    }

    async fn extend(&self, request: Extend<'_>) -> Result<AcquireReply, BackendError> {
        self.eval(EXTEND, (request.resources, request.token, request.timeout), request.ttl).await.map(vote)
    }

    async fn release(&self, request: Release<'_>) -> Result<ReleaseReply, BackendError> {
        let removed = self.eval(RELEASE, (request.resources, request.token, request.timeout), Duration::ZERO);
        Ok(if removed.await? { ReleaseReply::Removed } else { ReleaseReply::NotHeld })
    }
}

fn vote(is_granted: bool) -> AcquireReply {
    if is_granted { AcquireReply::Granted } else { AcquireReply::Refused }
}

const ACQUIRE: &str = "
    for _, key in ipairs(KEYS) do
        if (redis.call('GET', key) or ARGV[1]) ~= ARGV[1] then return 0 end
    end
    for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1], 'NX', 'PX', ARGV[2]) end
    return 1";
const EXTEND: &str = "
    for _, key in ipairs(KEYS) do
        if redis.call('GET', key) ~= ARGV[1] then return 0 end
    end
    for _, key in ipairs(KEYS) do
        if redis.call('PTTL', key) < tonumber(ARGV[2]) then redis.call('PEXPIRE', key, ARGV[2]) end
    end
    return 1";
const RELEASE: &str = "
    local all = 1
    for _, key in ipairs(KEYS) do
        if redis.call('GET', key) == ARGV[1] then redis.call('DEL', key) else all = 0 end
    end
    return all";
