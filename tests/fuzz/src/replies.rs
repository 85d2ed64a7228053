//! Fuzzes how the redis-rs and fred adapters interpret server replies.
//!
//! Each input describes one request and an arbitrary reply or error, which a mock connection returns. The
//! target checks the arguments that the adapter sent, and that a malformed reply never counts as a vote. This
//! module contains the checks that both adapters share.

mod fred;
mod redis;

use std::{fmt::Debug, time::Duration};

use arbitrary::{Arbitrary, Unstructured};
use redlock_core::{
    BackendError, BackendErrorKind, KeyState, LockBackend, MAX_TTL, Resources, Token,
    node::{self, Acquire, AcquireReply, Extend, Inspect, Release, ReleaseReply},
};

/// Sends one request through an adapter, and checks how the adapter interprets the reply.
pub fn check(data: &[u8]) {
    let Ok(mut exchange) = Exchange::arbitrary_take_rest(Unstructured::new(data)) else { return };
    // The core never sends a TTL above `MAX_TTL` to a node.
    exchange.ttl = exchange.ttl.min(MAX_TTL);
    match exchange.answer {
        Answer::Wire(_) | Answer::Tree(_) | Answer::Error(_) => redis::check(&exchange),
        Answer::Fred(_) | Answer::FredError(_) => fred::check(&exchange),
    }
}

/// A request, and the reply that the mock connection returns for it.
#[derive(Arbitrary, Debug)]
struct Exchange {
    verb: Verb,
    names: Vec<String>,
    ttl: Duration,
    answer: Answer,
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq)]
enum Verb {
    Acquire,
    Extend,
    Release,
    Inspect,
}

/// The mock connection's reply. `Fred` and `FredError` test the fred adapter, and the other variants test the
/// redis-rs adapter.
#[derive(Arbitrary, Debug)]
enum Answer {
    Tree(redis::Tree),
    Error(redis::Failure),
    Fred(fred::Tree),
    FredError(fred::Failure),
    /// Raw bytes from the socket, which redis-rs parses as RESP.
    Wire(Vec<u8>),
}

/// The result of a request, in a form that is common to all request types.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// The node granted the lock or removed the keys.
    Yes,
    /// The node refused the lock or did not remove the keys.
    No,
    Keys(Vec<KeyState>),
    Failed(BackendErrorKind),
}

impl Exchange {
    fn resources(&self) -> Resources {
        self.names.iter().map(String::as_str).collect()
    }

    /// Returns whether the request's script also identifies its server. The mock then adds a stamp to its
    /// reply.
    fn is_stamped(&self) -> bool {
        matches!(self.verb, Verb::Acquire | Verb::Inspect)
    }

    /// Returns whether an error with this text shows that the keys of a release hold no lock.
    fn proves_loss(&self, error: &impl Debug) -> bool {
        let text = format!("{error:?}").to_ascii_lowercase();
        self.verb == Verb::Release
            && ["operation against a key", "of string type"].iter().any(|it| text.contains(it))
    }

    /// Sends the request to `node` and returns the outcome.
    async fn send_to(&self, node: &impl LockBackend) -> Outcome {
        let (resources, token) = (self.resources(), token());
        let granted = |answer: node::Answer<_>| {
            if answer.reply == AcquireReply::Granted { Outcome::Yes } else { Outcome::No }
        };
        let outcome = match self.verb {
            Verb::Acquire => {
                node.acquire(Acquire::new(&resources, &token, self.ttl, TIMEOUT)).await.map(granted)
            }
            Verb::Extend => {
                node.extend(Extend::new(&resources, &token, self.ttl, TIMEOUT)).await.map(granted)
            }
            Verb::Release => {
                let removed = |answer: node::Answer<_>| {
                    if answer.reply == ReleaseReply::Removed { Outcome::Yes } else { Outcome::No }
                };
                node.release(Release::new(&resources, &token, TIMEOUT)).await.map(removed)
            }
            Verb::Inspect => {
                node.inspect(Inspect::new(&resources, TIMEOUT)).await.map(|it| Outcome::Keys(it.reply))
            }
        };
        outcome.unwrap_or_else(|error| failed(&error))
    }

    /// Checks that `outcome` is the correct interpretation of a reply with the given `shape`.
    ///
    /// A valid reply to an inspection contains one entry per resource, and a valid reply to any other request
    /// is 1 or 0. Every other reply must produce an `Indeterminate` error.
    fn assert_outcome(&self, outcome: &Outcome, shape: &ReplyShape) {
        let expected = match (self.verb, shape) {
            (Verb::Inspect, ReplyShape::Keys(keys)) if keys.len() == self.names.len() => {
                let state = |key: &Key| match &key.value {
                    Some(value) => {
                        KeyState::held(value, u64::try_from(key.ttl).ok().map(Duration::from_millis))
                    }
                    None => KeyState::Free,
                };
                Outcome::Keys(keys.iter().map(state).collect())
            }
            (Verb::Inspect, _) => Outcome::Failed(BackendErrorKind::Indeterminate),
            (_, ReplyShape::Number(1)) => Outcome::Yes,
            (_, ReplyShape::Number(0)) => Outcome::No,
            _ => Outcome::Failed(BackendErrorKind::Indeterminate),
        };
        assert_eq!(*outcome, expected, "{self:?}");
        if let Outcome::Keys(states) = outcome {
            for state in states {
                let KeyState::Held { holder, .. } = state else { continue };
                assert!(holder.len() <= Token::PREFIX_LEN * "\\x00".len() && holder.is_ascii(), "{holder:?}");
            }
        }
    }

    /// Returns the arguments that the adapter should pass to `EVAL` after the script.
    fn arguments(&self) -> Vec<Vec<u8>> {
        let token = (self.verb != Verb::Inspect).then(|| token().as_str().to_owned());
        let last = match self.verb {
            Verb::Acquire | Verb::Extend => Some(self.ttl.as_millis().to_string()),
            Verb::Inspect => Some(Token::PREFIX_LEN.to_string()),
            Verb::Release => None,
        };
        let keys = std::iter::once(self.names.len().to_string()).chain(self.names.iter().cloned());
        // A first request lists no server that need not report.
        keys.chain(token)
            .chain(last)
            .chain(self.is_stamped().then(String::new))
            .map(String::into_bytes)
            .collect()
    }
}

/// The structure of a script's reply, independent of the client library's value type.
#[derive(Debug)]
enum ReplyShape {
    Number(i64),
    Keys(Vec<Key>),
    Other,
}

/// One entry in the reply to an inspection: a key's value, and its remaining TTL in milliseconds.
#[derive(Debug)]
struct Key {
    value: Option<Vec<u8>>,
    ttl: i64,
}

/// Converts `error` to an outcome, after checking that its message is safe to print.
fn failed(error: &BackendError) -> Outcome {
    assert!(error.to_string().contains(error.message()) && !format!("{error:?}").is_empty());
    assert!(!error.message().contains(char::is_control), "{error:?}");
    Outcome::Failed(error.kind())
}

fn token() -> Token {
    "0123456789abcdef0123456789abcdef01234567".parse().expect("a token")
}

thread_local! {
    static RUNTIME: tokio::runtime::Runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
}

/// The stamp of a server that forbids `INFO` in scripts.
const STAMP: &str = "refused:mock";
/// The request timeout, which never expires because the mock connections reply immediately.
const TIMEOUT: Duration = Duration::from_mins(10);
