//! Carries out one request of a [`Node`](crate::Node), from sending its command to checking the reply.
//!
//! In the general case, [`Call::run`] enforces the timeout, and finds out which server replied if the lock
//! manager needs to know. `probe.rs` does that for a connection that leads to one server, and `stamps.rs` for
//! any other connection. Inside it, [`Call::exchange`] sends the command over the node's [`Link`], which
//! connects if necessary. Most commands need none of that, so [`Call::send`] takes a shortcut for them. On
//! both paths, [`Call::check_reply`] checks that the reply fits the command.
//!
//! A grant must belong to its request. Client libraries match replies to commands by their order. Following a
//! Cluster's redirections can upset that order, so neither adapter follows them. On a fred client that the
//! application shares, a grant must identify its request.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use redlock_core::{BackendError, Resources, node::Answer};

use crate::{
    client::{ClientConnection, LeadsTo},
    command::Command,
    denial::is_hash_denied,
    futures::{box_cold, within},
    link::{Deadline, Link, NO_CONNECTION, Numbered},
    reply::{Reply, Value},
    reports::without_report,
};

/// The state that is needed to carry out one request on one node: the link, the deadline, and which facts the
/// answer needs.
pub(crate) struct Call<'a, C: ClientConnection> {
    pub(crate) link: Arc<Link<C>>,
    pub(crate) deadline: Deadline,
    /// Whether the caller drops the request at its timeout, so that the request needs no timer of its own.
    pub(crate) caller_enforces_timeout: bool,
    pub(crate) facts: Facts<'a>,
}

/// Whether a request's answer needs the facts about its server. A probe for those facts carries the request's
/// keys.
#[derive(Clone, Copy)]
pub(crate) enum Facts<'a> {
    Unneeded,
    /// The request concerns a held lock. Its answer has facts only if they need no stamp, because a stamp
    /// would double the server's time for each extension.
    IfCheap(&'a Resources),
    /// The request concerns a new lock, so its reply is not a vote without the facts.
    Needed(&'a Resources),
}

impl<C: ClientConnection> Call<'_, C> {
    /// Sends a command once, and returns its reply.
    ///
    /// If the connection is ready, the command is sent directly. Without this shortcut, a lock and its unlock
    /// take 3% more instructions, as `tests/tools/instructions` counts them.
    #[allow(clippy::manual_async_fn, reason = "an `async fn` would store the large command twice")]
    pub(crate) fn send(
        &self,
        mut command: Command<'_>,
    ) -> impl Future<Output = Result<Answer<Reply>, BackendError>> {
        async move {
            let Some((number, mut connection, facts)) = self.ready_connection(&mut command) else {
                return box_cold(self.run(&mut command, checked_reply)).await;
            };
            let in_flight = self.link.in_flight(&command, &self.deadline);
            let reply = connection.send(C::pack(&command), self.deadline.timeout).await;
            let reply = in_flight.receive(number, reply);
            match self.check_reply(&command, (number, reply), checked_reply) {
                Ok(reply) => Ok(facts.map(|()| reply)),
                Err(error) => Err(self.explain_error(error)),
            }
        }
    }

    /// Returns the open connection's number, the connection and its server's facts, unless the request needs
    /// a timer, a probe, a stamp or a new connection.
    ///
    /// If the server behind that connection already knows the command's script, the command is changed to
    /// send the script's hash.
    fn ready_connection(&self, command: &mut Command<'_>) -> Option<(u64, C, Answer<()>)> {
        self.link.open_connection(self.deadline.start, |server| {
            let facts = match self.facts {
                _ if !self.caller_enforces_timeout => return None,
                Facts::Unneeded => ().into(),
                Facts::IfCheap(_) | Facts::Needed(_) => server.fresh_facts(self.deadline.start)?,
            };
            if self.script_hash(command).is_some_and(|hash| server.has_script(hash)) {
                command.use_evalsha();
            }
            Some(facts)
        })
    }

    /// Fails with an unsent error if the connection has closed unnoticed while it was idle.
    ///
    /// A resent release that finds no keys proves a loss only if the first copy was never sent. Even an error
    /// at that copy's first poll cannot prove this, because a thread can be preempted for a whole round trip.
    /// This method therefore polls a harmless command once, and drops it. Another thread may still send that
    /// command in between.
    pub(crate) fn ensure_open(&self, keys: &Resources) -> Result<(), BackendError> {
        if let Some((number, mut connection)) = self.link.idle_connection(self.deadline.start)
            && connection.hides_closing()
            // A Cluster client replaces its own connections, and would always send the command.
            && self.link.leads_to != LeadsTo::Cluster
            && let Some(Err(error)) =
                connection.send(C::pack(&Command::nothing(keys)), self.deadline.timeout).now_or_never()
            && error.is_disconnected()
        {
            return self
                .link
                .in_flight(&Command::nothing(keys), &self.deadline)
                .receive(number, Err(error.unsent()))
                .map(drop);
        }
        Ok(())
    }

    /// Sends a command once, and finds out which server replied if that is necessary. `parse` returns `None`
    /// for a reply that does not fit the command.
    pub(crate) async fn run<T: Send>(
        &self,
        command: &mut Command<'_>,
        parse: impl FnOnce(&Command<'_>, Value) -> Option<T> + Send,
    ) -> Result<Answer<T>, BackendError> {
        match self.facts {
            Facts::Unneeded => self.request(command, parse).await.1.map(Answer::from),
            Facts::IfCheap(keys) | Facts::Needed(keys) if self.link.is_pinned() => {
                box_cold(self.with_probe(keys, self.request(command, parse))).await
            }
            Facts::IfCheap(_) => self.request(command, parse).await.1.map(without_report),
            Facts::Needed(keys) => self.with_stamp(keys, command, parse).await,
        }
    }

    /// Sends a command like [`exchange`](Self::exchange), and enforces the timeout unless the caller does.
    pub(crate) async fn request<T>(
        &self,
        command: &mut Command<'_>,
        parse: impl FnOnce(&Command<'_>, Value) -> Option<T>,
    ) -> Numbered<T> {
        // The future is large, so pin it here instead of copying it at each level.
        let exchange = pin!(self.exchange(command, parse));
        if self.caller_enforces_timeout {
            return exchange.await;
        }
        let timed_out = || (NO_CONNECTION, Err(self.link.timed_out(self.deadline.timeout)));
        self.within(self.deadline.remaining(), exchange).await.unwrap_or_else(timed_out)
    }

    /// Sends a command and checks its reply. A script that the server already knows is sent as its hash.
    pub(crate) async fn exchange<T>(
        &self,
        command: &mut Command<'_>,
        parse: impl FnOnce(&Command<'_>, Value) -> Option<T>,
    ) -> Numbered<T> {
        let hash = self.script_hash(command);
        let (number, reply) = self.link.send(command, hash, &self.deadline).await;
        (number, self.check_reply(command, (number, reply), parse))
    }

    /// Returns the hash of the command's script, if the link keeps track of which scripts its server knows.
    fn script_hash(&self, command: &Command<'_>) -> Option<&'static str> {
        self.link.is_pinned().then(|| command.hash()).flatten()
    }

    /// Checks that a reply fits its command, and remembers which scripts the server has run.
    pub(crate) fn check_reply<T>(
        &self,
        command: &Command<'_>,
        (number, reply): Numbered,
        parse: impl FnOnce(&Command<'_>, Value) -> Option<T>,
    ) -> Result<T, BackendError> {
        match (&reply, self.script_hash(command)) {
            (Err(error), _) if command.is_by_hash() && is_hash_denied(error) => {
                return Err(self.link.server(|server| server.handle_denial(error)));
            }
            (Ok(_), Some(hash)) if !command.is_by_hash() => {
                self.link.server(|server| server.record_script(hash))
            }
            _ => {}
        }
        parse(command, reply?).ok_or_else(|| self.handle_unexpected_reply(number))
    }

    /// Returns the future's output, or `None` if the future takes longer than `limit`.
    pub(crate) async fn within<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        let Some(runtime) = C::runtime() else { return Some(future.await) };
        within(&*runtime, limit, future).await
    }

    /// Returns the error for a reply that does not fit its command, and stops trusting the connection with
    /// this number.
    fn handle_unexpected_reply(&self, number: u64) -> BackendError {
        self.link.distrust(number);
        Reply::unexpected()
    }

    /// Adds advice to the error of a request that counts towards a quorum, if a probe has shown that the
    /// server is a Sentinel.
    pub(crate) fn explain_error(&self, error: BackendError) -> BackendError {
        match self.facts {
            Facts::Unneeded => error,
            Facts::IfCheap(_) | Facts::Needed(_) => self.link.server(|server| server.explain_error(error)),
        }
    }
}

/// Returns the reply if it fits the command.
pub(crate) fn checked_reply(command: &Command<'_>, reply: Value) -> Option<Reply> {
    Some(reply.into_reply()).filter(|reply| command.accepts(reply))
}

#[cfg(test)]
mod tests {
    use std::{
        future::ready,
        sync::atomic::{AtomicU8, Ordering},
    };

    use redlock_core::{
        BackendErrorKind, LockBackend as _, Runtime, TokioRuntime,
        node::{Extend, Release},
    };
    use tokio::sync::Notify;

    use super::*;
    use crate::{Argument, Node, scripts::SERVER_INFO};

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
        node.release(Release::new(&key.into(), &token, Duration::from_mins(1))).await.is_ok()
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
    async fn reply_that_arrives_after_a_reconnection_has_the_facts_of_its_own_connection() {
        let (token, time) = ("0".repeat(40).parse().unwrap(), Duration::from_mins(1));
        let [any, late] = ["any", "late"].map(Resources::from);
        for caller_enforces_timeout in [false, true] {
            let (node, send_late_reply) = fake_node();
            let server_of = async |key| {
                let mut request = Extend::new(key, &token, time, time);
                request.caller_enforces_timeout = caller_enforces_timeout;
                node.extend(request).await.unwrap().server?.id.as_deref()?.parse::<u8>().ok()
            };
            assert_eq!(server_of(&any).await, Some(1));
            let servers = tokio::join!(biased; server_of(&late), async {
                assert!(!release(&node, "broken").await);
                let second = server_of(&any).await;
                send_late_reply.notify_one();
                second
            });
            assert_eq!(servers, (Some(1), Some(2)));
        }
    }
}
