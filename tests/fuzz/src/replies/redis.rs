//! Checks how the redis-rs adapter interprets values and errors. The adapter runs over a mock connection,
//! which records the command and returns the reply that the fuzzer generated.

use std::{
    io,
    sync::{Arc, Mutex},
};

use arbitrary::Arbitrary;
use redlock_core::BackendErrorKind;
use redlock_protocol::classify;
use redlock_redis_rs::{
    RedisBackend,
    redis::{
        Arg, Cmd, ErrorKind, Pipeline, PushKind, RedisError, RedisFuture, RedisResult, ServerErrorKind,
        Value, VerbatimFormat, aio::ConnectionLike, parse_redis_value,
    },
};

use super::{Answer, Exchange, Key, Outcome, RUNTIME, ReplyShape, STAMP, Verb};

/// A description of a redis-rs `Value` that the fuzzer can generate. `Bit` and `Pairs` produce well-formed
/// script replies. Deeply nested values are covered by `Answer::Wire`.
#[derive(Arbitrary, Debug)]
pub(super) enum Tree {
    Nil,
    Int(i64),
    Bit(bool),
    Bulk(Vec<u8>),
    Array(Vec<Tree>),
    Pairs(Vec<(Option<Vec<u8>>, i64)>),
    Simple(String),
    Okay,
    Map(Vec<(Tree, Tree)>),
    Attribute(Box<Tree>, Vec<(Tree, Tree)>),
    Set(Vec<Tree>),
    Double(f64),
    Boolean(bool),
    Verbatim(String),
    Big(Vec<u8>),
    Push(Vec<Tree>),
    /// An error reply from the server. Its first word is the error code.
    Error(String),
}

impl Tree {
    fn value(&self) -> Value {
        let all = |trees: &[Self]| trees.iter().map(Self::value).collect();
        let pairs =
            |pairs: &[(Self, Self)]| pairs.iter().map(|(key, value)| (key.value(), value.value())).collect();
        match self {
            Self::Nil => Value::Nil,
            Self::Int(number) => Value::Int(*number),
            Self::Bit(bit) => Value::Int(i64::from(*bit)),
            Self::Bulk(bytes) => Value::BulkString(bytes.clone()),
            Self::Array(trees) => Value::Array(all(trees)),
            Self::Pairs(keys) => {
                Value::Array(keys.iter().map(|(value, ttl)| pair(value.as_ref(), *ttl)).collect())
            }
            Self::Simple(text) => Value::SimpleString(text.clone()),
            Self::Okay => Value::Okay,
            Self::Map(trees) => Value::Map(pairs(trees)),
            Self::Attribute(data, attributes) => {
                Value::Attribute { data: Box::new(data.value()), attributes: pairs(attributes) }
            }
            Self::Set(trees) => Value::Set(all(trees)),
            Self::Double(number) => Value::Double(*number),
            Self::Boolean(boolean) => Value::Boolean(*boolean),
            Self::Verbatim(text) => {
                Value::VerbatimString { format: VerbatimFormat::Text, text: text.clone() }
            }
            Self::Big(digits) => Value::BigNumber(digits.clone()),
            Self::Push(trees) => Value::Push { kind: PushKind::Invalidate, data: all(trees) },
            Self::Error(line) => server_error(line),
        }
    }
}

fn pair(value: Option<&Vec<u8>>, ttl: i64) -> Value {
    Value::Array(vec![value.map_or(Value::Nil, |value| Value::BulkString(value.clone())), Value::Int(ttl)])
}

/// Returns the value that redis-rs produces when a server replies with the error `line`.
fn server_error(line: &str) -> Value {
    let line = line.replace(['\r', '\n'], " ");
    parse_redis_value(format!("-{line}\r\n").as_bytes()).unwrap_or(Value::Nil)
}

/// A description of an error that redis-rs returns instead of a value.
#[derive(Arbitrary, Debug)]
pub(super) enum Failure {
    Io(u8, String),
    Kind(u8, String),
    /// A failure while connecting: the server refused `SELECT` (`true`), or redis-rs could not connect to a
    /// Cluster (`false`).
    Connecting(bool, String),
}

impl Failure {
    fn error(&self) -> RedisError {
        match self {
            Self::Io(kind, text) => {
                io::Error::new(IO_KINDS[usize::from(*kind) % IO_KINDS.len()], text.clone()).into()
            }
            Self::Kind(kind, text) => {
                (KINDS[usize::from(*kind) % KINDS.len()], "detail", text.clone()).into()
            }
            Self::Connecting(true, text) => {
                let kind = ErrorKind::Server(ServerErrorKind::ResponseError);
                (kind, "Redis server refused to switch database", text.clone()).into()
            }
            Self::Connecting(false, text) => {
                (ErrorKind::Io, "Failed to create initial connections", text.clone()).into()
            }
        }
    }

    /// Checks that the request failed with the right error kind. An I/O error must not be classified as
    /// transient, because the server may have executed the interrupted request.
    fn assert_outcome(&self, outcome: &Outcome) {
        let Outcome::Failed(kind) = outcome else { panic!("{self:?} is read as {outcome:?}") };
        match self {
            Self::Io(..) | Self::Connecting(false, _) => {
                assert_ne!(*kind, BackendErrorKind::Transient, "{self:?}");
            }
            Self::Kind(number, text) => {
                let error = RedisError::from((KINDS[usize::from(*number) % KINDS.len()], "detail"));
                if let (ErrorKind::Server(_), Some(code)) = (error.kind(), error.code()) {
                    assert_eq!(*kind, classify(&format!("{code} {text}")).kind, "{self:?}");
                }
            }
            // The error kind depends on the arbitrary message text, so every kind is acceptable.
            Self::Connecting(true, _) => {}
        }
    }
}

pub(super) fn check(exchange: &Exchange) {
    let answer = match &exchange.answer {
        Answer::Wire(bytes) => {
            let Ok(value) = parse_redis_value(bytes) else { return };
            Ok(value)
        }
        Answer::Tree(tree) => Ok(tree.value()),
        Answer::Error(failure) => Err(failure.error()),
        Answer::Fred(_) | Answer::FredError(_) => return,
    };
    // The reply alone is a malformed stamp, unless it happens to look like one.
    let unstamped = RedisBackend::new(MockConnection { answer: answer.clone(), received: Arc::default() });
    let is_granted = RUNTIME.with(|runtime| runtime.block_on(exchange.send_to(&unstamped))) == Outcome::Yes;
    assert!(!(is_granted && exchange.is_stamped() && matches!(answer, Ok(Value::Int(_)))), "{answer:?}");

    let stamp = |value| Value::Array(vec![value, Value::BulkString(STAMP.into())]);
    let sent_back = answer.clone().map(|value| if exchange.is_stamped() { stamp(value) } else { value });
    let connection = MockConnection { answer: sent_back, received: Arc::default() };
    let node = RedisBackend::new(connection.clone());
    let outcome = RUNTIME.with(|runtime| runtime.block_on(exchange.send_to(&node)));

    let received = connection.received.lock().expect("the mutex is not poisoned");
    // Check only the first command. If the server denies it, the adapter may send fallback commands.
    let Some(arguments) = received.first() else { panic!("nothing was sent") };
    assert_eq!(arguments[0], b"EVAL");
    assert_eq!(arguments[2..], exchange.arguments());
    match (&exchange.answer, &answer) {
        _ if outcome == Outcome::No && exchange.proves_loss(&answer) => {}
        (Answer::Error(failure), _) => failure.assert_outcome(&outcome),
        (_, Ok(value)) if has_error(value) => {
            let Outcome::Failed(kind) = outcome else { panic!("{value:?} is read as {outcome:?}") };
            if let Value::ServerError(error) = value {
                let words = [Some(error.code()), error.details()];
                let line = words.into_iter().flatten().collect::<Vec<_>>().join(" ");
                assert_eq!(kind, classify(&line).kind, "{value:?}");
            }
        }
        (_, Ok(value)) => exchange.assert_outcome(&outcome, &shape(exchange.verb, value)),
        (_, Err(_)) => unreachable!("only `Answer::Error` produces an error"),
    }
}

/// Returns whether `value` contains a server error at any depth. redis-rs treats such a value as an error.
fn has_error(value: &Value) -> bool {
    match value {
        Value::ServerError(_) => true,
        Value::Array(values) | Value::Set(values) | Value::Push { data: values, .. } => {
            values.iter().any(has_error)
        }
        Value::Map(pairs) => pairs.iter().any(|(key, value)| has_error(key) || has_error(value)),
        Value::Attribute { data, attributes } => {
            has_error(data) || attributes.iter().any(|(key, value)| has_error(key) || has_error(value))
        }
        _ => false,
    }
}

fn shape(verb: Verb, value: &Value) -> ReplyShape {
    match value {
        Value::Attribute { data, .. } => shape(verb, data),
        Value::Int(number) => ReplyShape::Number(*number),
        Value::Array(keys) if verb == Verb::Inspect => {
            keys.iter().map(key).collect::<Option<_>>().map_or(ReplyShape::Other, ReplyShape::Keys)
        }
        _ => ReplyShape::Other,
    }
}

fn key(value: &Value) -> Option<Key> {
    let Value::Array(pair) = value else { return None };
    match &pair[..] {
        [Value::Nil, Value::Int(ttl)] => Some(Key { value: None, ttl: *ttl }),
        [Value::BulkString(value), Value::Int(ttl)] => Some(Key { value: Some(value.clone()), ttl: *ttl }),
        _ => None,
    }
}

/// A connection that records each command and always returns the same reply.
#[derive(Clone)]
struct MockConnection {
    answer: RedisResult<Value>,
    received: Arc<Mutex<Vec<Vec<Vec<u8>>>>>,
}

impl ConnectionLike for MockConnection {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        let bytes = |argument: Arg<&[u8]>| match argument {
            Arg::Simple(bytes) => bytes.to_vec(),
            _ => panic!("the adapter sent a cursor argument"),
        };
        let arguments: Vec<_> = command.args_iter().map(bytes).collect();
        // Before a release, the adapter can send this script to check that the connection is open.
        if arguments.get(1).is_some_and(|script| script == b"return 1") {
            return Box::pin(async { Ok(Value::Int(1)) });
        }
        self.received.lock().expect("the mutex is not poisoned").push(arguments);
        Box::pin(async { self.answer.clone() })
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        _: &'a Pipeline,
        _: usize,
        _: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        panic!("the adapter sent a pipeline instead of a single command")
    }

    fn get_db(&self) -> i64 {
        0
    }
}

const IO_KINDS: [io::ErrorKind; 6] = [
    io::ErrorKind::ConnectionRefused,
    io::ErrorKind::ConnectionReset,
    io::ErrorKind::BrokenPipe,
    io::ErrorKind::TimedOut,
    io::ErrorKind::UnexpectedEof,
    io::ErrorKind::Other,
];

const KINDS: [ErrorKind; 16] = [
    ErrorKind::Parse,
    ErrorKind::AuthenticationFailed,
    ErrorKind::UnexpectedReturnType,
    ErrorKind::InvalidClientConfig,
    ErrorKind::Io,
    ErrorKind::Client,
    ErrorKind::Extension,
    ErrorKind::MasterNameNotFoundBySentinel,
    ErrorKind::NoValidReplicasFoundBySentinel,
    ErrorKind::EmptySentinelList,
    ErrorKind::ClusterConnectionNotFound,
    ErrorKind::RESP3NotSupported,
    ErrorKind::Server(ServerErrorKind::ResponseError),
    ErrorKind::Server(ServerErrorKind::Moved),
    ErrorKind::Server(ServerErrorKind::ReadOnly),
    ErrorKind::Server(ServerErrorKind::NoPerm),
];
