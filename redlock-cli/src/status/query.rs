//! Reads the resources' keys from one node, and writes a short-lived trial key to check that the node would
//! accept a lock.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use futures_util::future::join_all;
use redlock_redis_rs::{
    BackendError, BackendErrorKind, KeyState, LockBackend, RedisBackend, Resources,
    node::{Acquire, AcquireReply, Answer, Inspect, Release},
};

use super::node_report::TrialWrite;

/// The results of querying one node.
pub(super) struct NodeQuery {
    /// The result of checking that the node replies at all.
    pub(super) reachable: Result<(), BackendError>,
    /// The result of the trial write, which shows whether the node would store a lock.
    pub(super) write: Result<TrialWrite, BackendError>,
    /// The state of each resource's key on this node, in the order of the resources.
    pub(super) keys: Vec<Result<KeyState, BackendError>>,
    /// The facts in the node's latest answer.
    pub(super) facts: Answer<()>,
}

/// A node that is being queried, with the facts in its latest answer.
struct Queried<'a> {
    backend: &'a RedisBackend,
    facts: Mutex<Answer<()>>,
}

impl Queried<'_> {
    /// Keeps the facts of an answer, and returns its reply.
    fn reply_of<T>(&self, answer: Answer<T>) -> T {
        let facts = Answer::new((), answer.server, answer.uptime);
        *self.facts.lock().unwrap_or_else(PoisonError::into_inner) = facts;
        answer.reply
    }
}

/// Reads the resources' keys from one node, and checks that the node is reachable and accepts writes.
///
/// A request without keys is sent only if the replies about the resources do not show whether the node is
/// reachable, because some proxies do not forward such a request.
pub(super) async fn query_node(
    backend: &RedisBackend,
    resources: &Resources,
    timeout: Duration,
) -> NodeQuery {
    let node = &Queried { backend, facts: Mutex::new(().into()) };
    let keys = inspect_each(node, resources, timeout).await;
    let reachable = match keys.first() {
        _ if keys.iter().any(Result::is_ok) => Ok(()),
        Some(Err(error)) if error.kind() != BackendErrorKind::Rejected => Err(error.clone()),
        _ => {
            let none: [&str; 0] = [];
            inspect(node, Inspect::new(&Resources::from(&none), timeout)).await.map(drop)
        }
    };
    let write = match &reachable {
        Ok(()) => try_to_write(node, resources, timeout).await,
        Err(error) => Err(error.clone()),
    };
    let facts = node.facts.lock().unwrap_or_else(PoisonError::into_inner).clone();
    NodeQuery { reachable, write, keys, facts }
}

/// Writes and removes a key to check whether the server would store a lock.
///
/// A server that is out of memory or lacks replicas still serves reads, so only a write reveals the problem.
/// The key begins with the first resource, because the Redis user may be restricted to a key prefix.
async fn try_to_write(
    node: &Queried<'_>,
    resources: &Resources,
    timeout: Duration,
) -> Result<TrialWrite, BackendError> {
    let key: Resources = format!("{}:redlock-status", resources.iter().next().unwrap_or("redlock")).into();
    let Ok(token) = TRIAL_TOKEN.parse() else { return Ok(TrialWrite::Accepted) };
    let acquired = node.backend.acquire(Acquire::new(&key, &token, TRIAL_TTL, timeout)).await;
    match acquired.map(|answer| node.reply_of(answer)) {
        Err(error) if error.kind() == BackendErrorKind::Rejected => return Ok(TrialWrite::Rejected(error)),
        Err(error) => return Err(error),
        Ok(AcquireReply::Granted) => _ = node.backend.release(Release::new(&key, &token, timeout)).await?,
        Ok(_) => {}
    }
    Ok(TrialWrite::Accepted)
}

/// Returns the state of each resource on one node. If the node rejects the combined request, each resource is
/// queried separately, because the rejection may concern only one key.
async fn inspect_each(
    node: &Queried<'_>,
    resources: &Resources,
    timeout: Duration,
) -> Vec<Result<KeyState, BackendError>> {
    let count = resources.iter().count();
    if count == 0 {
        return Vec::new();
    }
    match inspect_all(node, resources, timeout).await {
        Ok(states) => states.into_iter().map(Ok).collect(),
        Err(error) if error.kind() == BackendErrorKind::Rejected && count > 1 => {
            let one = async |resource: &str| {
                let states = inspect_all(node, &resource.into(), timeout).await?;
                Ok(states.into_iter().next().unwrap_or(KeyState::Free))
            };
            join_all(resources.iter().map(one)).await
        }
        Err(error) => vec![Err(error); count],
    }
}

/// Reads the keys and their notes in one request. If the node rejects that request, retries without the
/// notes, because the Redis user may not be allowed to read them.
async fn inspect_all(
    node: &Queried<'_>,
    resources: &Resources,
    timeout: Duration,
) -> Result<Vec<KeyState>, BackendError> {
    let request = Inspect::new(resources, timeout);
    match inspect(node, request.with_notes()).await {
        Err(error) if error.kind() == BackendErrorKind::Rejected => inspect(node, request).await,
        states => states,
    }
}

async fn inspect(node: &Queried<'_>, request: Inspect<'_>) -> Result<Vec<KeyState>, BackendError> {
    let (answer, timeout) = (node.backend.inspect(request), request.timeout);
    let answer = tokio::time::timeout(timeout, answer).await.map_err(|_| BackendError::timed_out(timeout))?;
    answer.map(|answer| node.reply_of(answer))
}

/// The lock token for the trial write, which checks whether a node accepts writes.
const TRIAL_TOKEN: &str = "00000000000000000000000000000000";
const TRIAL_TTL: Duration = Duration::from_secs(1);
