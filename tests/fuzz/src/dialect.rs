//! Fuzzes `Dialect`, which falls back from Lua scripts to native commands if the Redis user may not run
//! scripts. The target sends a series of acquire and release requests to a mock server that returns arbitrary
//! replies, denials and connection errors. It then checks which commands were sent, and how their replies
//! were interpreted.

use std::{cell::RefCell, sync::Mutex, time::Duration};

use arbitrary::{Arbitrary, Unstructured};
use redlock_core::{
    BackendError, BackendErrorKind, Resources, Token,
    node::{Acquire, AcquireReply, FencedReply, Release, ReleaseReply},
};
use redlock_protocol::{
    Argument, Command, classify,
    fuzzing::{Dialect, KnownServer, Reply, accepts},
};

/// Checks that each request's outcome follows from the reply to its last command, regardless of what happened
/// to earlier requests.
pub fn check(data: &[u8]) {
    let Ok(scenario) = Scenario::arbitrary_take_rest(Unstructured::new(data)) else { return };
    let dialect = if scenario.only_scripts { Dialect::scripts() } else { Dialect::new() };
    for request in &scenario.requests {
        request.check_number_decoding();
        let server = MockServer { request, token: token(), sent: Mutex::default() };
        RUNTIME
            .with_borrow(|runtime| runtime.block_on(request.run(&dialect, &server, scenario.only_scripts)));
    }
}

#[derive(Arbitrary, Debug)]
struct Scenario {
    only_scripts: bool,
    requests: Vec<Request>,
}

/// One acquire or release request, and the server's replies to it.
#[derive(Arbitrary, Debug)]
struct Request {
    is_acquire: bool,
    /// Whether the request is for two resources instead of one.
    has_two_resources: bool,
    /// A byte that has no effect, but is part of every input in the corpus.
    _unused: u8,
    /// The replies to the request's commands, in order. Any further command fails with a lost connection.
    replies: Vec<Answer>,
}

/// The mock server's response to one command.
#[derive(Arbitrary, Debug)]
enum Answer {
    Nil,
    /// A number from 0 to 7, which is more likely to be a valid reply than an arbitrary number.
    Small(u8),
    Number(i64),
    /// The request's own lock token.
    OwnToken,
    Text(Vec<u8>),
    Other,
    /// The user is not permitted to run the command (`true`), or the server does not know it (`false`).
    Denied(bool),
    /// An error reply with arbitrary text.
    ErrorLine(String),
    /// The connection is lost, and the client reconnects.
    ConnectionLost,
}

/// A mock server that returns the replies listed in `request`, and records the commands that it receives.
struct MockServer<'a> {
    request: &'a Request,
    token: Token,
    /// The commands received so far, in order.
    sent: Mutex<Vec<SentCommand>>,
}

/// A command that the dialect sent, and the reply that it received.
struct SentCommand {
    name: &'static str,
    /// The largest number from 0 to 9 that is a valid reply to the command, or -1 if there is none.
    max_valid_number: i64,
    /// Whether the server's reply was valid for this command.
    accepted: bool,
    reply: Option<Reply>,
    /// Whether the command contains the lock token. Commands that only probe for permissions do not.
    has_token: bool,
}

impl MockServer<'_> {
    fn send(&self, command: Command<'_>) -> Result<Reply, BackendError> {
        let arguments: Vec<_> = command.arguments().collect();
        assert_eq!((arguments.len(), command.is_empty()), (command.len(), false));
        assert_eq!(arguments[command.first_key()], Argument::Text("a"));
        let printed = format!("{command:?}{arguments:?}");
        assert!(!printed.contains(self.token.as_str()), "{printed}");
        let has_token = arguments.contains(&Argument::Text(self.token.as_str()));

        let mut sent = self.sent.lock().expect("the mutex is not poisoned");
        let answer = self
            .request
            .replies
            .get(sent.len())
            .map_or_else(|| Err(lost_connection()), |answer| self.reply(answer, &command));
        let numbers = (0..=9).filter(|number| accepts(&command, &Reply::Number(*number)));
        sent.push(SentCommand {
            name: command.name(),
            max_valid_number: numbers.max().unwrap_or(-1),
            accepted: answer.as_ref().is_ok_and(|reply| accepts(&command, reply)),
            reply: answer.as_ref().ok().cloned(),
            has_token,
        });
        answer
    }

    fn reply(&self, answer: &Answer, command: &Command<'_>) -> Result<Reply, BackendError> {
        Ok(match answer {
            Answer::Nil => Reply::Nil,
            Answer::Small(number) => Reply::Number(i64::from(number % 8)),
            Answer::Number(number) => Reply::Number(*number),
            Answer::OwnToken => Reply::Text(self.token.as_str().into()),
            Answer::Text(text) => Reply::Text(text.clone()),
            Answer::Other => Reply::Other,
            Answer::Denied(true) => {
                let name = command.name().to_lowercase();
                return Err(classify(&format!(
                    "NOPERM User x has no permissions to run the '{name}' command"
                ))
                .into());
            }
            Answer::Denied(false) => {
                return Err(classify(&format!("ERR unknown command '{}'", command.name())).into());
            }
            Answer::ErrorLine(line) => return Err(classify(line).into()),
            Answer::ConnectionLost => return Err(lost_connection()),
        })
    }
}

fn lost_connection() -> BackendError {
    BackendError::new(BackendErrorKind::Indeterminate, "lost")
}

impl Request {
    async fn run(&self, dialect: &Dialect, server: &MockServer<'_>, only_scripts: bool) {
        let resources: Resources = if self.has_two_resources { ["a", "b"].into() } else { "a".into() };
        let unprobed = KnownServer::default();
        let send = |command| std::future::ready(server.send(command).map(Into::into));
        let outcome = if self.is_acquire {
            let acquire = Acquire::new(&resources, &server.token, TTL, TTL);
            let outcome = dialect.send_acquire(&acquire, &unprobed, send).await;
            outcome.map(|answer| answer.reply == AcquireReply::Granted)
        } else {
            let release = Release::new(&resources, &server.token, TTL);
            let outcome = dialect.send_release(&release, send).await;
            outcome.map(|answer| answer.reply == ReleaseReply::Removed)
        };
        let sent = server.sent.lock().expect("the mutex is not poisoned");
        self.assert_outcome(outcome.as_ref(), &sent, only_scripts);
    }

    /// Checks that the commands in `sent` are allowed for this request, and that `outcome` matches the last
    /// reply.
    fn assert_outcome(
        &self,
        outcome: Result<&bool, &BackendError>,
        sent: &[SentCommand],
        only_scripts: bool,
    ) {
        let names: Vec<_> = sent.iter().map(|sent| sent.name).collect();
        assert!((1..=4).contains(&sent.len()), "{names:?}");
        if only_scripts || self.has_two_resources {
            assert_eq!(names, ["EVAL"]);
        }
        // An acquire must never be resent, because a release for the same lock token may already be queued,
        // and the resent acquire would leave a key behind. Any further commands may only probe which release
        // command the user is permitted to run.
        if self.is_acquire {
            let times = sent.iter().filter(|sent| sent.has_token).count();
            assert!(times == 1 && sent[0].has_token && matches!(sent[0].name, "EVAL" | "SET"), "{names:?}");
            assert!(sent[1..].iter().all(|sent| matches!(sent.name, "DELIFEQ" | "DELEX")), "{names:?}");
        } else {
            assert!(sent.iter().all(|sent| sent.has_token && sent.name != "SET"), "{names:?}");
        }
        let last = sent.last().expect("at least one command was sent");
        match outcome {
            Ok(succeeded) => {
                assert!(last.accepted, "the invalid reply {last:?} produced the outcome {succeeded}");
                assert!(!self.is_acquire || sent.len() == 1, "{names:?}");
                let expected = match &last.reply {
                    Some(Reply::Number(number)) => {
                        (0..=last.max_valid_number).contains(number) && number % 2 == 1
                    }
                    Some(Reply::Nil) => true,
                    Some(Reply::Text(text)) => text == token().as_str().as_bytes(),
                    _ => panic!("the reply {last:?} should have produced an error"),
                };
                assert_eq!(*succeeded, expected, "{last:?}");
            }
            Err(error) => {
                assert!(
                    !error.message().is_empty() && !error.message().contains(char::is_control),
                    "{error:?}"
                );
                // An acquire that received a valid reply must not fail.
                assert!(
                    !(self.is_acquire && sent.len() == 1 && last.accepted),
                    "the valid reply {last:?} produced {error:?}"
                );
            }
        }
    }

    /// Checks how each numeric reply is decoded as a vote and as a fencing token, without involving the
    /// dialect.
    fn check_number_decoding(&self) {
        for answer in &self.replies {
            let Answer::Number(number) = answer else { continue };
            let reply = Reply::Number(*number);
            let vote = reply.vote().ok().map(|vote| vote == AcquireReply::Granted);
            assert_eq!(
                vote,
                [Some(false), Some(true)].get(usize::try_from(*number).unwrap_or(9)).copied().flatten()
            );
            match reply.fenced() {
                Ok(FencedReply::Granted { counter }) => assert_eq!(i64::try_from(counter.get()), Ok(*number)),
                Ok(_) => assert_eq!(*number, 0),
                Err(_) => assert!(!(0..1 << 53).contains(number), "{number}"),
            }
        }
    }
}

impl std::fmt::Debug for SentCommand {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} to {} (up to {})", self.reply, self.name, self.max_valid_number)
    }
}

fn token() -> Token {
    "0123456789abcdef0123456789abcdef01234567".parse().expect("a token")
}

thread_local! {
    static RUNTIME: RefCell<tokio::runtime::Runtime> =
        RefCell::new(tokio::runtime::Builder::new_current_thread().build().expect("a runtime"));
}

const TTL: Duration = Duration::from_secs(10);
