//! One request to a server: its commands, its time, and what has to be known of the server for its reply.

use std::{future::ready, pin::pin, sync::Arc, time::Duration};

use super::{
    command::Command,
    denial::{is_hash_denied, not_executed},
    known_server::{KnownServer, now},
    link::{ClientConnection, Deadline, Link},
    reply::{Reply, Shape, Value},
    server_probe::ServerProbe,
};
use crate::{
    backend::BackendError,
    resources::Resources,
    runtime::{rarely, within},
};

pub(super) struct Call<'a, C: ClientConnection> {
    pub(super) link: Arc<Link<C>>,
    pub(super) deadline: Deadline,
    /// Whether the caller drops it at the timeout.
    pub(super) is_cut_off: bool,
    /// Its keys, if the reply counts together with those of other nodes: then the server has to be known.
    pub(super) counts_for: Option<&'a Resources>,
}

/// What is kept of a command to read its reply.
#[derive(Clone, Copy)]
struct Asked {
    shape: Shape,
    /// That of its script, if the server may take one.
    hash: Option<&'static str>,
    is_by_hash: bool,
}

impl Asked {
    fn pack<C: ClientConnection>(self, command: &mut Command<'_>) -> C::Packed {
        if self.is_by_hash {
            command.name_by_hash();
        }
        C::pack(command)
    }
}

impl<C: ClientConnection> Call<'_, C> {
    /// Sends a command, once, and checks that the reply is one to it. The command is made where it is needed,
    /// so that the future has no room for it.
    pub(super) async fn send<'a>(
        &self,
        command: impl Fn() -> Command<'a> + Send + Sync,
    ) -> Result<Reply, BackendError> {
        let Some((number, mut connection, packed, asked)) = self.at_once(command()) else {
            return rarely(self.send_with_care(command())).await;
        };
        let under_way = self.link.under_way(&self.deadline);
        let reply = connection.send(packed, self.deadline.timeout).await;
        let (reply, is_replaced) = under_way.receive((number, reply));
        let reply = self.read(asked, reply).map_err(|error| self.explain(error))?;
        if is_replaced {
            return rarely(self.with_care(ready(Ok(reply)))).await;
        }
        Ok(reply)
    }

    /// The connection for a command that needs no [care](Self::with_care): the connection is open, its server
    /// is known, and the caller enforces the timeout.
    #[inline]
    fn at_once(&self, mut command: Command<'_>) -> Option<(u64, C, C::Packed, Asked)> {
        let mut asked = self.asked(&command);
        let (number, connection) = self.link.open(self.deadline.begun, |server| {
            asked.is_by_hash = asked.hash.is_some_and(|hash| server.has_script(hash));
            self.is_cut_off && self.knows_enough(server)
        })?;
        Some((number, connection, asked.pack::<C>(&mut command), asked))
    }

    async fn send_with_care(&self, command: Command<'_>) -> Result<Reply, BackendError> {
        self.with_care(self.exchange(command)).await
    }

    /// Sends a command over the open connection, or over the next one.
    async fn exchange(&self, mut command: Command<'_>) -> Result<Reply, BackendError> {
        let mut asked = self.asked(&command);
        let begun = self.link.begin(self.deadline, asked.hash, |has_script| {
            asked.is_by_hash = has_script;
            asked.pack::<C>(&mut command)
        })?;
        self.read(asked, self.link.under_way(&self.deadline).receive(begun.await).0)
    }

    fn asked(&self, command: &Command<'_>) -> Asked {
        let hash = command.hash().filter(|_| self.link.asks_server());
        Asked { shape: command.shape(), hash, is_by_hash: false }
    }

    fn read(&self, asked: Asked, reply: Result<Value, BackendError>) -> Result<Reply, BackendError> {
        match (&reply, asked.hash) {
            (Err(error), _) if asked.is_by_hash && is_hash_denied(error) => return Err(self.denied(error)),
            (Ok(_), Some(hash)) if !asked.is_by_hash => self.link.server(|server| server.learn_script(hash)),
            _ => {}
        }
        let reply = reply?.into_reply();
        if asked.shape.has(&reply) { Ok(reply) } else { Err(self.unexpected()) }
    }

    /// Another server may have taken the place of the one that has said what it takes. Whoever sends the request
    /// again has to know whether its release is behind it already.
    pub(super) fn denied(&self, error: &BackendError) -> BackendError {
        self.link.server(|server| server.distrust());
        not_executed(error).unsent().disconnected()
    }

    pub(super) fn unexpected(&self) -> BackendError {
        self.link.distrust();
        Reply::unexpected()
    }

    pub(super) fn explain(&self, error: BackendError) -> BackendError {
        if self.counts_for.is_some() { self.link.server(|server| server.explain(error)) } else { error }
    }

    fn knows_enough(&self, server: &KnownServer) -> bool {
        self.counts_for.is_none() || !self.link.asks_server() || server.is_settled()
    }

    /// Runs a request until its timeout, and asks the server about itself if that is due.
    pub(super) async fn with_care<T: Send>(
        &self,
        request: impl Future<Output = Result<T, BackendError>> + Send,
    ) -> Result<T, BackendError> {
        let is_known = || self.link.server(|server| self.knows_enough(server));
        let request = pin!(request);
        let request = async {
            if self.is_cut_off { request.await } else { self.within(self.deadline.left(), request).await }
        };
        match self.counts_for {
            Some(keys) if !is_known() => self.asking(keys, request).await,
            keys => {
                let reply = request.await.map_err(|error| self.explain(error))?;
                // It may have come over a connection that was made meanwhile.
                match keys.filter(|_| !is_known()) {
                    Some(keys) => self.asking(keys, ready(Ok(reply))).await,
                    None => Ok(reply),
                }
            }
        }
    }

    async fn asking<T: Send>(
        &self,
        keys: &Resources,
        request: impl Future<Output = Result<T, BackendError>> + Send,
    ) -> Result<T, BackendError> {
        let link = &self.link;
        let ask = || async {
            let server = link.destination();
            let question =
                server.question(keys, now, || link.is_connected(), |command| self.exchange(command));
            self.within(ServerProbe::patience(self.deadline.left()), pin!(question)).await
        };
        link.destination().along_with(|| link.server(Arc::clone), ask, request).await
    }

    async fn within<T>(
        &self,
        left: Duration,
        request: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        let Some(runtime) = C::runtime() else { return request.await };
        let timed_out = || Err(self.link.timed_out(self.deadline.timeout));
        within(&*runtime, left, request).await.unwrap_or_else(timed_out)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use tokio::sync::Notify;

    use super::*;
    use crate::{
        BackendErrorKind, Extend, LockBackend as _, Release, Runtime, TokioRuntime,
        redis::{Argument, Node, scripts::SERVER_INFO},
    };

    /// A connection to the server of this number. The name of a key says what becomes of its command.
    #[derive(Clone)]
    struct Numbered(u8, Arc<Notify>);

    impl ClientConnection for Numbered {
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
                _ => {}
            }
            Ok(Value::Number(1))
        }

        fn runtime() -> Option<Arc<dyn Runtime>> {
            Some(Arc::new(TokioRuntime::current()))
        }
    }

    #[tokio::test]
    async fn a_grant_over_a_connection_that_was_replaced_meanwhile_comes_with_a_known_server() {
        let (made, replies) = (AtomicU8::new(1), Arc::new(Notify::new()));
        let late = replies.clone();
        let connect =
            move || Box::pin(ready(Ok(Numbered(made.fetch_add(1, Ordering::Relaxed), late.clone())))) as _;
        let node = Node::server(Arc::new(connect), None);
        let (token, time) = ("0".repeat(40).parse().unwrap(), Duration::from_secs(60));
        let [any, late, broken] = ["any", "late", "broken"].map(Resources::from);
        let extend = |key| {
            node.extend(Extend { caller_enforces_timeout: true, ..Extend::new(key, &token, time, time) })
        };
        let server = || node.server().and_then(|server| server.id.as_deref()?.parse::<u8>().ok());

        extend(&any).await.unwrap();
        assert_eq!(server(), Some(1));
        let (extended, ()) = tokio::join!(extend(&late), async {
            node.release(Release::new(&broken, &token, time)).await.unwrap_err();
            node.release(Release::new(&any, &token, time)).await.unwrap();
            assert_eq!(server(), None, "a release does not ask");
            replies.notify_one();
        });
        assert!(extended.is_ok() && server() == Some(2));
    }
}
