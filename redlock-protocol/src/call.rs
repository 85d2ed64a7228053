//! Carries out one request of a [`Node`](crate::Node), from sending its command to checking the reply.
//!
//! In the general case, [`Call::run`] enforces the timeout and, if necessary, probes the server for its
//! identity and uptime. Inside it, [`Call::exchange`] sends the command over the node's [`Link`], which
//! connects if necessary. Most commands need none of that, so [`Call::send`] takes a shortcut for them. On
//! both paths, [`Call::check_reply`] checks that the reply fits the command.
//!
//! A grant must belong to its request. Client libraries match replies to commands by their order. Following a
//! Cluster's redirections can upset that order, so neither adapter follows them. On a fred client that the
//! application shares, a grant must identify its request.

use std::{
    future::ready,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use redlock_core::{BackendError, Resources};

use crate::{
    client::ClientConnection,
    command::Command,
    denial::{is_hash_denied, retryable_denial},
    eviction_probe,
    futures::{box_cold, within},
    known_server::{now, probe_timeout},
    link::{Deadline, Link, NumberedReply},
    reply::Reply,
};

/// The state that is needed to carry out one request on one node: the link, the deadline, and whether to
/// probe the server.
pub(crate) struct Call<'a, C: ClientConnection> {
    pub(crate) link: Arc<Link<C>>,
    pub(crate) deadline: Deadline,
    /// Whether the caller drops the request at its timeout, so that the request needs no timer of its own.
    pub(crate) caller_enforces_timeout: bool,
    /// The request's keys, if its reply counts towards a quorum. The lock manager then needs to know which
    /// server replied, so the request may have to probe the server. The probe uses the same keys.
    pub(crate) voting_keys: Option<&'a Resources>,
}

impl<'a, C: ClientConnection> Call<'a, C> {
    /// Sends a command once, and returns its reply.
    ///
    /// If the connection is ready, the command is sent directly. Without this shortcut, a lock and its unlock
    /// take 3% more instructions, as `tests/tools/instructions` counts them.
    #[allow(clippy::manual_async_fn, reason = "an `async fn` would store the large command twice")]
    pub(crate) fn send(&self, mut command: Command<'_>) -> impl Future<Output = Result<Reply, BackendError>> {
        async move {
            let Some((number, mut connection)) = self.ready_connection(&mut command) else {
                return box_cold(async { self.run(pin!(self.exchange(&mut command))).await }).await;
            };
            let in_flight = self.link.in_flight(&self.deadline);
            let reply = connection.send(C::pack(&command), self.deadline.timeout).await;
            let reply = in_flight.receive(number, reply);
            let reply =
                self.check_reply(&command, (number, reply)).map_err(|error| self.explain_error(error))?;
            if self.voting_keys.is_some() && self.link.has_replaced(number) {
                // The new connection may lead to another server, which has to be probed before the reply can
                // count.
                return box_cold(self.run(pin!(ready(Ok(reply))))).await;
            }
            Ok(reply)
        }
    }

    /// Returns the open connection and its number, unless the request needs a timer, a probe or a new
    /// connection.
    ///
    /// If the server behind that connection already knows the command's script, the command is changed to
    /// send the script's hash.
    fn ready_connection(&self, command: &mut Command<'_>) -> Option<(u64, C)> {
        self.link.open_connection(self.deadline.start, |server| {
            let is_ready = self.caller_enforces_timeout
                && (self.voting_keys.is_none() || server.needs_no_probe(self.deadline.start));
            if is_ready && self.script_hash(command).is_some_and(|hash| server.has_script(hash)) {
                command.use_evalsha();
            }
            is_ready
        })
    }

    /// Runs a request until its timeout, and probes the server if that is necessary.
    ///
    /// The request is passed pinned, because its future is large and would otherwise be copied at each level.
    pub(crate) async fn run<T: Send>(
        &self,
        request: Pin<&mut (impl Future<Output = Result<T, BackendError>> + Send)>,
    ) -> Result<T, BackendError> {
        let request = async {
            if self.caller_enforces_timeout {
                request.await
            } else {
                self.within(self.deadline.remaining(), request).await
            }
        };
        if let Some(keys) = self.needs_probe().filter(|_| self.link.identifies_server()) {
            return box_cold(self.with_probe(keys, request)).await;
        }
        let reply = request.await.map_err(|error| self.explain_error(error))?;
        // The link may have reconnected in the meantime, and the new connection may lead to another server.
        match self.needs_probe() {
            Some(keys) if self.link.identifies_server() => {
                box_cold(self.with_probe(keys, ready(Ok(reply)))).await
            }
            Some(keys) => {
                box_cold(eviction_probe::refresh(&self.link, keys, probe_timeout(self.deadline.remaining())))
                    .await;
                Ok(reply)
            }
            None => Ok(reply),
        }
    }

    /// Sends a command and checks its reply. A script that the server already knows is sent as its hash.
    async fn exchange(&self, command: &mut Command<'_>) -> Result<Reply, BackendError> {
        let hash = self.script_hash(command);
        let reply = self.link.send(command, hash, &self.deadline).await;
        self.check_reply(command, reply)
    }

    /// Returns the hash of the command's script, if the link keeps track of which scripts its server knows.
    fn script_hash(&self, command: &Command<'_>) -> Option<&'static str> {
        command.hash().filter(|_| self.link.identifies_server())
    }

    /// Checks that a reply fits its command, and remembers which scripts the server has run.
    fn check_reply(
        &self,
        command: &Command<'_>,
        (number, reply): NumberedReply,
    ) -> Result<Reply, BackendError> {
        match (&reply, self.script_hash(command)) {
            (Err(error), _) if command.is_by_hash() && is_hash_denied(error) => {
                return Err(self.handle_denial(error));
            }
            (Ok(_), Some(hash)) if !command.is_by_hash() => {
                self.link.server(|server| server.record_script(hash))
            }
            _ => {}
        }
        let reply = reply?.into_reply();
        if command.accepts(&reply) { Ok(reply) } else { Err(self.handle_unexpected_reply(number)) }
    }

    /// Returns the keys to send with a probe, or `None` if this request needs no probe. A probe may be needed
    /// if the reply counts towards a quorum, and the server is still unknown or its last answer is too old.
    fn needs_probe(&self) -> Option<&'a Resources> {
        self.voting_keys.filter(|_| !self.link.server(|it| it.needs_no_probe(self.deadline.start)))
    }

    /// Runs a request, and sends a probe alongside it if one is due.
    async fn with_probe<T: Send>(
        &self,
        keys: &Resources,
        request: impl Future<Output = Result<T, BackendError>> + Send,
    ) -> Result<T, BackendError> {
        let link = &self.link;
        let probe = || async {
            let server = link.destination();
            let send = |mut command| async move { self.exchange(&mut command).await };
            let probe = server.probe(keys, now, || link.is_connected(), send);
            self.within(probe_timeout(self.deadline.remaining()), pin!(probe)).await
        };
        link.destination().run_with_probe(|| link.server(Arc::clone), probe, request).await
    }

    /// Runs a request, and fails with a timeout error if it takes longer than `limit`.
    async fn within<T>(
        &self,
        limit: Duration,
        request: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        let Some(runtime) = C::runtime() else { return request.await };
        let timed_out = || Err(self.link.timed_out(self.deadline.timeout));
        within(&*runtime, limit, request).await.unwrap_or_else(timed_out)
    }

    /// Handles the denial of `SET` or `EVALSHA` by a server whose probe had reported that it allows them.
    ///
    /// A proxy may have switched to another server, so the link falls back to sending full scripts. The error
    /// is marked as unsent and rerouted, which makes the lock manager resend the request. Only the lock
    /// manager can resend safely, because it knows whether a release has been sent in the meantime.
    pub(crate) fn handle_denial(&self, error: &BackendError) -> BackendError {
        self.link.server(|server| server.fall_back_to_full_scripts());
        retryable_denial(error).unsent().rerouted()
    }

    /// Returns the error for a reply that does not fit its command, and stops trusting the connection with
    /// this number.
    pub(crate) fn handle_unexpected_reply(&self, number: u64) -> BackendError {
        self.link.distrust(number);
        Reply::unexpected()
    }

    /// Adds advice to the error of a request that counts towards a quorum, if a probe has shown that the
    /// server is a Sentinel.
    pub(crate) fn explain_error(&self, error: BackendError) -> BackendError {
        if self.voting_keys.is_some() {
            self.link.server(|server| server.explain_error(error))
        } else {
            error
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use futures_util::FutureExt as _;
    use redlock_core::{
        BackendErrorKind, LockBackend as _, Runtime, TokioRuntime,
        node::{Extend, Release},
    };
    use tokio::sync::Notify;

    use super::*;
    use crate::{Argument, Node, Value, scripts::SERVER_INFO};

    /// A connection to a fake server whose `run_id` is the given number.
    ///
    /// A command's first key selects the outcome: `broken` fails with a disconnection, `late` succeeds once
    /// the `Notify` is signalled, `misfit` gets a reply of the wrong type after yielding once, and other keys
    /// succeed immediately. A probe is packed as `who`, and returns the `run_id`.
    #[derive(Clone)]
    struct FakeConnection(u8, Arc<Notify>);

    impl ClientConnection for FakeConnection {
        type Packed = String;

        fn pack(command: &Command<'_>) -> String {
            match command.arguments().nth(command.first_key()) {
                Some(Argument::Text(key)) if command.script() != Some(SERVER_INFO.text) => key.to_owned(),
                _ => "who".to_owned(),
            }
        }

        async fn send(&mut self, key: String, _: Duration) -> Result<Value, BackendError> {
            match &*key {
                "who" => return Ok(Value::Text(format!("run_id:{:040}", self.0).into())),
                "broken" => return Err(BackendError::new(BackendErrorKind::Indeterminate, "").disconnected()),
                "late" => self.1.notified().await,
                "misfit" => {
                    tokio::task::yield_now().await;
                    return Ok(Value::Array(Vec::new()));
                }
                _ => {}
            }
            Ok(Value::Number(1))
        }

        fn runtime() -> Option<Arc<dyn Runtime>> {
            Some(Arc::new(TokioRuntime::current()))
        }
    }

    /// Returns a node that connects to a new fake server each time, and the signal for its `late` replies.
    fn fake_node() -> (Node<FakeConnection>, Arc<Notify>) {
        let (next_id, send_late_reply) = (AtomicU8::new(1), Arc::new(Notify::new()));
        let notify = send_late_reply.clone();
        let connect = move || {
            Box::pin(ready(Ok(FakeConnection(next_id.fetch_add(1, Ordering::Relaxed), notify.clone())))) as _
        };
        (Node::server(Arc::new(connect), None), send_late_reply)
    }

    /// Sends a first release, which never probes the server, and returns whether it succeeded.
    async fn release(node: &Node<FakeConnection>, key: &str) -> bool {
        let token = "0".repeat(40).parse().unwrap();
        node.release(Release::new(&key.into(), &token, Duration::from_secs(60))).await.is_ok()
    }

    #[tokio::test]
    async fn misfit_reply_on_a_closed_connection_discards_the_replies_behind_it() {
        let (node, send_late_reply) = fake_node();
        assert!(release(&node, "any").await);
        let misfit = async {
            assert!(!release(&node, "misfit").await);
            send_late_reply.notify_one();
        };
        let ((), behind, _) = tokio::join!(biased; misfit, release(&node, "late"), release(&node, "broken"));
        assert!(!behind, "the reply may belong to another request");
    }

    #[tokio::test]
    async fn misfit_reply_on_an_old_connection_leaves_the_new_connection_open() {
        let (node, send_late_reply) = fake_node();
        assert!(release(&node, "any").await);
        let mut misfit = pin!(release(&node, "misfit"));
        assert_eq!(misfit.as_mut().now_or_never(), None);
        assert!(!release(&node, "broken").await && release(&node, "any").await);
        let (on_new_connection, ()) = tokio::join!(biased; release(&node, "late"), async {
            assert!(!misfit.await);
            send_late_reply.notify_one();
        });
        assert!(on_new_connection);
    }

    #[tokio::test]
    async fn server_is_identified_again_when_a_successful_reply_arrives_after_a_reconnection() {
        let (node, send_late_reply) = fake_node();
        let (token, time) = ("0".repeat(40).parse().unwrap(), Duration::from_secs(60));
        let [any, late, broken] = ["any", "late", "broken"].map(Resources::from);
        let extend = |key| {
            let mut request = Extend::new(key, &token, time, time);
            request.caller_enforces_timeout = true;
            node.extend(request)
        };
        let server = || node.server().and_then(|server| server.id.as_deref()?.parse::<u8>().ok());

        extend(&any).await.unwrap();
        assert_eq!(server(), Some(1));
        let (extended, ()) = tokio::join!(extend(&late), async {
            node.release(Release::new(&broken, &token, time)).await.unwrap_err();
            node.release(Release::new(&any, &token, time)).await.unwrap();
            assert_eq!(server(), None, "a release must not probe the server");
            send_late_reply.notify_one();
        });
        assert!(extended.is_ok() && server() == Some(2));
    }
}
