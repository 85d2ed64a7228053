//! Checks how the fred adapter interprets fred's values and errors. A real fred client needs a server, so
//! this module uses a mock connection that calls the adapter's conversion functions directly.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use arbitrary::Arbitrary;
use fred::{
    error::{Error, ErrorKind},
    types::{Key as FredKey, Map, Value},
};
use redlock_core::{BackendError, BackendErrorKind, Runtime};
use redlock_fred::fuzzing;
use redlock_protocol::{ClientConnection, Command, LeadsTo, Node, Value as Received};

use super::{Answer, Exchange, Key, Outcome, RUNTIME, ReplyShape, STAMP, Verb};

/// A description of a fred `Value` that the fuzzer can generate. `Bit` and `Pairs` produce well-formed script
/// replies.
#[derive(Arbitrary, Debug)]
pub(super) enum Tree {
    Null,
    Integer(i64),
    Bit(bool),
    Boolean(bool),
    Double(f64),
    String(String),
    Bytes(Vec<u8>),
    Queued,
    Map(Vec<(String, Tree)>),
    Array(Vec<Tree>),
    Pairs(Vec<(Option<Vec<u8>>, i64)>),
}

impl Tree {
    fn value(&self) -> Value {
        let bytes = |bytes: &Vec<u8>| Value::Bytes(bytes.clone().into());
        match self {
            Self::Null => Value::Null,
            Self::Integer(number) => Value::Integer(*number),
            Self::Bit(bit) => Value::Integer(i64::from(*bit)),
            Self::Boolean(boolean) => Value::Boolean(*boolean),
            Self::Double(number) => Value::Double(*number),
            Self::String(text) => Value::String(text.into()),
            Self::Bytes(value) => bytes(value),
            Self::Queued => Value::Queued,
            Self::Map(trees) => {
                let pairs: HashMap<FredKey, Value> =
                    trees.iter().map(|(key, value)| (key.into(), value.value())).collect();
                Value::Map(Map::try_from(pairs).expect("a map"))
            }
            Self::Array(trees) => Value::Array(trees.iter().map(Self::value).collect()),
            Self::Pairs(keys) => {
                let pair = |(value, ttl): &(Option<Vec<u8>>, i64)| {
                    Value::Array(vec![value.as_ref().map_or(Value::Null, bytes), Value::Integer(*ttl)])
                };
                Value::Array(keys.iter().map(pair).collect())
            }
        }
    }
}

/// A description of a fred error, which may come from fred itself or from a server.
#[derive(Arbitrary, Debug)]
pub(super) struct Failure {
    kind: u8,
    text: String,
}

impl Failure {
    fn error(&self) -> Error {
        Error::new(KINDS[usize::from(self.kind) % KINDS.len()].clone(), self.text.clone())
    }

    /// Checks that the request failed, and that it is classified as transient only if it was not executed.
    fn assert_outcome(&self, outcome: &Outcome) {
        let Outcome::Failed(kind) = outcome else { panic!("{self:?} is read as {outcome:?}") };
        if *kind == BackendErrorKind::Transient {
            // `Transient` promises that the request was not executed. Only a server's error code, or fred
            // giving up after too many redirections, can prove that.
            let code = self.text.split_whitespace().next().unwrap_or_default();
            let transient = self.text == "Too many redirections."
                || !code.is_empty() && code.bytes().all(|letter| letter.is_ascii_uppercase());
            assert!(transient, "{self:?}");
        }
    }
}

/// A connection that records each command and always returns the same reply.
#[derive(Clone)]
struct MockConnection {
    reply: Result<Value, Error>,
    sent: Arc<Mutex<Vec<Vec<Value>>>>,
}

impl ClientConnection for MockConnection {
    type Packed = Vec<Value>;

    fn pack(command: &Command<'_>) -> Vec<Value> {
        fuzzing::to_arguments(command)
    }

    async fn send(&mut self, packed: Vec<Value>, timeout: Duration) -> Result<Received, BackendError> {
        self.sent.lock().expect("the mutex is not poisoned").push(packed);
        fuzzing::receive(self.reply.clone(), timeout)
    }

    fn runtime() -> Option<Arc<dyn Runtime>> {
        None
    }
}

pub(super) fn check(exchange: &Exchange) {
    let reply = match &exchange.answer {
        Answer::Fred(tree) => Ok(tree.value()),
        Answer::FredError(failure) => Err(failure.error()),
        Answer::Wire(_) | Answer::Tree(_) | Answer::Error(_) => return,
    };
    let stamp = |value| if exchange.is_stamped() { Value::Array(vec![value, STAMP.into()]) } else { value };
    let connection = MockConnection { reply: reply.clone().map(stamp), sent: Arc::default() };
    let node = Node::over(connection.clone(), LeadsTo::Unknown);
    let outcome = RUNTIME.with(|runtime| runtime.block_on(exchange.send_to(&node)));

    let sent = connection.sent.lock().expect("the mutex is not poisoned");
    let Some(arguments) = sent.first() else { panic!("nothing was sent") };
    let arguments =
        arguments[1..].iter().map(|value| value.as_bytes_str().expect("text").as_bytes().to_vec());
    assert_eq!(arguments.collect::<Vec<_>>(), exchange.arguments());
    match (&exchange.answer, &reply) {
        _ if outcome == Outcome::No && exchange.proves_loss(&reply) => {}
        (Answer::FredError(failure), _) => failure.assert_outcome(&outcome),
        (_, Ok(value)) => exchange.assert_outcome(&outcome, &shape(exchange.verb, value)),
        (_, Err(_)) => unreachable!("only `Answer::FredError` produces an error"),
    }
}

fn shape(verb: Verb, value: &Value) -> ReplyShape {
    match value {
        Value::Integer(number) => ReplyShape::Number(*number),
        Value::Array(keys) if verb == Verb::Inspect => {
            keys.iter().map(key).collect::<Option<_>>().map_or(ReplyShape::Other, ReplyShape::Keys)
        }
        _ => ReplyShape::Other,
    }
}

fn key(value: &Value) -> Option<Key> {
    let Value::Array(pair) = value else { return None };
    match &pair[..] {
        [Value::Null, Value::Integer(ttl)] => Some(Key { value: None, ttl: *ttl }),
        // `QUEUED` is a status reply and not a key's value, although fred's `as_bytes` accepts it.
        [Value::Queued, _] => None,
        [value, Value::Integer(ttl)] => Some(Key { value: Some(value.as_bytes()?.to_vec()), ttl: *ttl }),
        _ => None,
    }
}

const KINDS: [ErrorKind; 14] = [
    ErrorKind::Unknown,
    ErrorKind::Config,
    ErrorKind::Auth,
    ErrorKind::Routing,
    ErrorKind::IO,
    ErrorKind::InvalidCommand,
    ErrorKind::InvalidArgument,
    ErrorKind::Url,
    ErrorKind::Protocol,
    ErrorKind::Canceled,
    ErrorKind::Timeout,
    ErrorKind::Cluster,
    ErrorKind::Parse,
    ErrorKind::Backpressure,
];
