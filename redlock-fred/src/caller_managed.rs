//! Sends commands through a client that the application also uses, and checks that each grant belongs to its
//! request.
//!
//! fred matches replies to commands by their order, and the application's commands can break that order. For
//! example, fred discards any array of three values that begins with `message`, and it expects no reply to a
//! `SUBSCRIBE` that the server then refuses. A lock request could therefore receive the grant that belongs to
//! another request. To rule that out, a grant counts only if the reply itself identifies its request.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use fred::{clients::Client, interfaces::ClientLike, types::Value};
use redlock_core::{BackendError, BackendErrorKind, Runtime, node::LocalAddress};
use redlock_protocol::{ClientConnection, Command, Value as Reply};

use crate::{
    backlog::Backlog,
    connection::{Connection, Packed, SendResult, Sending, local_address, send_command},
};

/// A client that the caller passed to `FredBackend::over`. The caller is responsible for connecting it.
#[derive(Clone)]
pub(crate) struct CallerManaged {
    client: Client,
    backlog: Backlog,
}

/// How a command's reply shows that it belongs to the command.
pub(crate) enum Proof {
    /// The script returns this unique tag together with its result.
    Tag(String),
    /// The command is the `SET NX GET` of a user who may not run scripts, and its grant is a plain nil. This
    /// second command confirms a grant by returning the lock token, which no other attempt uses.
    Confirmation(Packed),
    /// The command is a native release, whose reply cannot grant a lock.
    Unnecessary,
}

impl CallerManaged {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, backlog: Backlog::default() }
    }

    /// Sends a command unless the backlog is full, and returns the reply that fred attributes to the command.
    async fn send_unverified(&self, mut packed: Packed, timeout: Duration) -> SendResult {
        let key = packed.arguments.get_mut(packed.first_key);
        let reply_guard = key.map(|key| self.backlog.admit(key, self.client.is_clustered())).transpose()?;
        let command = send_command(&self.client, packed, timeout);
        let command = async move {
            let reply = command.await;
            drop(reply_guard);
            reply
        };
        Sending::new(Box::pin(command), timeout).await
    }
}

impl ClientConnection for CallerManaged {
    type Packed = (Packed, Proof);

    fn pack(command: &Command<'_>) -> (Packed, Proof) {
        let mut packed = Connection::pack(command);
        let proof = match command.script() {
            Some(script) => {
                let tag = format!("redlock:{}", NEXT_TAG.fetch_add(1, Ordering::Relaxed));
                packed.arguments[0] = Value::from([BEFORE_SCRIPT, script, AFTER_SCRIPT].concat());
                packed.arguments.push(Value::from(tag.as_str()));
                Proof::Tag(tag)
            }
            None if command.name() == "SET" => {
                // The server counts this command as a write, although the value and the expiry stay the same.
                // Dragonfly lacks `IFEQ`, so it cannot confirm a grant without scripts.
                let (key, token) = (packed.arguments[0].clone(), packed.arguments[1].clone());
                let arguments =
                    vec![key, token.clone(), "IFEQ".into(), token, "GET".into(), "KEEPTTL".into()];
                Proof::Confirmation(Packed { arguments, ..packed })
            }
            None => Proof::Unnecessary,
        };
        (packed, proof)
    }

    async fn send(&mut self, (packed, proof): (Packed, Proof), timeout: Duration) -> SendResult {
        match proof {
            Proof::Tag(tag) => untag(self.send_unverified(packed, timeout).await?, &tag),
            Proof::Confirmation(confirmation) => {
                let token = confirmation.arguments[1].clone();
                // Queue both commands at once, so that the lock's release cannot come between them.
                let (reply, confirmed) = tokio::join!(
                    biased;
                    self.send_unverified(packed, timeout),
                    self.send_unverified(confirmation, timeout),
                );
                let reply = reply?;
                if !matches!(reply, Reply::Nil) {
                    return Ok(reply);
                }
                match confirmed {
                    Ok(Reply::Text(value)) if token.as_bytes() == Some(&value) => Ok(reply),
                    Ok(Reply::Error(_)) | Err(_) => Err(BackendError::new(
                        BackendErrorKind::Indeterminate,
                        "the server did not confirm its grant",
                    )),
                    Ok(_) => Err(unverified()),
                }
            }
            Proof::Unnecessary => self.send_unverified(packed, timeout).await,
        }
    }

    fn runtime() -> Option<Arc<dyn Runtime>> {
        Connection::runtime()
    }

    fn is_from_sentinel(&self) -> bool {
        self.client.uses_sentinels()
    }

    fn local_address(&self) -> Option<LocalAddress> {
        local_address(&self.client)
    }
}

/// Returns the script's result if `reply` carries `tag`. An error reply has no tag, but grants nothing
/// either.
fn untag(reply: Reply, tag: &str) -> SendResult {
    match reply {
        Reply::Array(mut values) if matches!(&values[..], [Reply::Text(first), _] if first == tag.as_bytes()) => {
            Ok(values.swap_remove(1))
        }
        Reply::Error(_) => Ok(reply),
        _ => Err(unverified()),
    }
}

fn unverified() -> BackendError {
    let message =
        "the reply may belong to another command of the fred client (use `FredBackend::from_client`)";
    BackendError::new(BackendErrorKind::Indeterminate, message)
}

/// The source of tags. All nodes share it, because several nodes can use one client.
static NEXT_TAG: AtomicU64 = AtomicU64::new(0);
/// The Lua code that is put around a script. It takes the tag from the last argument, so the server caches
/// one text for each script.
// This code adds no line, because a server's error identifies a command of the script by its line number.
const BEFORE_SCRIPT: &str = "local tag = table.remove(ARGV) local reply = (function() ";
const AFTER_SCRIPT: &str = "
end)()
if type(reply) == 'table' and reply.err then return reply end
return {tag, reply or false}";
