//! A backend over a blocking Redis client, written by the rules in the core's README. One thread sends the
//! requests in order, and skips every request that was dropped, including a release. The backend has no
//! timer.

use std::{sync::mpsc, thread, time::Duration};

use redlock_core::{
    Resources, Token, async_trait,
    node::{Acquire, AcquireReply, Answer, BackendError, Extend, LockBackend, Release, ReleaseReply},
};
use redlock_redis_rs::redis::{self, Client, Cmd};
use tokio::sync::oneshot;

#[derive(Debug)]
pub(super) struct Blocking(mpsc::Sender<(Cmd, oneshot::Sender<bool>)>);

impl Blocking {
    pub(super) fn open(client: &Client) -> Self {
        let mut connection = client.get_connection().unwrap();
        let (queue, requests) = mpsc::channel::<(Cmd, oneshot::Sender<bool>)>();
        thread::spawn(move || {
            for (command, reply) in requests {
                if !reply.is_closed() {
                    let _ = reply.send(command.query(&mut connection).unwrap());
                }
            }
        });
        Self(queue)
    }

    async fn eval(
        &self,
        script: &str,
        keys: &Resources,
        token: &Token,
        ttl: Duration,
    ) -> Result<bool, BackendError> {
        let (mut command, (sender, reply)) = (redis::cmd("EVAL"), oneshot::channel());
        command
            .arg(script)
            .arg(keys.len())
            .arg(keys.as_slice())
            .arg(token.as_str())
            .arg(ttl.as_millis() as u64);
        self.0.send((command, sender)).unwrap();
        Ok(reply.await.unwrap())
    }
}

#[async_trait]
impl LockBackend for Blocking {
    async fn acquire(&self, request: Acquire<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.eval(ACQUIRE, request.resources, request.token, request.ttl).await.map(vote)
    }

    async fn extend(&self, request: Extend<'_>) -> Result<Answer<AcquireReply>, BackendError> {
        self.eval(EXTEND, request.resources, request.token, request.ttl).await.map(vote)
    }

    async fn release(&self, request: Release<'_>) -> Result<Answer<ReleaseReply>, BackendError> {
        let removed = self.eval(RELEASE, request.resources, request.token, Duration::ZERO);
        Ok(if removed.await? { ReleaseReply::Removed } else { ReleaseReply::NotHeld }.into())
    }
}

fn vote(is_granted: bool) -> Answer<AcquireReply> {
    if is_granted { AcquireReply::Granted } else { AcquireReply::Refused }.into()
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
