//! A queue in front of a Cluster's connection. Written by hand, since that connection accepts only so many
//! commands at a time, lets later ones overtake those that wait, and has no option against it. A release must
//! not overtake its acquire.

use std::{
    collections::{HashMap, VecDeque},
    future::Future,
    pin::Pin,
    task::{Context, Waker},
};

use redis::{
    Arg, Cmd, ErrorKind, RedisError, RedisResult, Value, aio::ConnectionLike,
    cluster_async::ClusterConnection, cluster_routing::Slot,
};
use tokio::sync::{mpsc, oneshot};

use crate::{
    failover::FailoverCheck,
    runtime::{runtime, unconstrained},
};

/// A Cluster's connection. Commands for one slot take effect in the order of their first polls: each is sent
/// once the connection has answered the one before, or given it up.
#[derive(Clone)]
pub(crate) struct Queued {
    queue: mpsc::UnboundedSender<Event>,
    failover: FailoverCheck,
}

enum Event {
    /// The slot is that of all keys of the command.
    Asked(Option<Slot>, Command),
    Answered(Option<Slot>),
}

/// A command that starts when it gets the connection, unless its caller has gone.
type Command = Box<dyn FnOnce(ClusterConnection) -> Sending + Send>;
type Sending = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Queued {
    /// A task on the caller's runtime processes the queue.
    pub(crate) fn new(connection: ClusterConnection) -> Self {
        let (queue, events) = mpsc::unbounded_channel();
        let passing = Passing { connection, answered: queue.downgrade(), waiting: HashMap::new() };
        if let Some(runtime) = runtime() {
            runtime.spawn(Box::pin(unconstrained(passing.run(events))));
        }
        Self { queue, failover: FailoverCheck::default() }
    }

    /// Whether the task has ended, with its runtime.
    pub(crate) fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Sends a command once it is its turn.
    pub(crate) async fn send(&self, command: Cmd) -> RedisResult<Value> {
        let (sender, answer) = oneshot::channel();
        let slot = first_key(&command).map(Slot::for_key);
        let failover = self.failover.clone();
        let begin = move |mut connection: ClusterConnection| -> Sending {
            Box::pin(async move {
                if sender.is_closed() {
                    return;
                }
                let reply = connection.req_packed_command(&command).await;
                if reply.as_ref().is_err_and(RedisError::is_timeout)
                    && let Some(key) = first_key(&command)
                {
                    failover.start(connection, key);
                }
                drop(sender.send(reply));
            })
        };
        // If the task has ended with its runtime, the sender of the answer is dropped, too.
        drop(self.queue.send(Event::Asked(slot, Box::new(begin))));
        answer.await.unwrap_or_else(|_| Err(RedisError::from((ErrorKind::Io, TASK_ENDED))))
    }
}

/// The task that sends the commands.
struct Passing {
    connection: ClusterConnection,
    answered: mpsc::WeakUnboundedSender<Event>,
    /// For each slot with a command in flight: the commands behind it.
    waiting: HashMap<Option<Slot>, VecDeque<Command>>,
}

impl Passing {
    async fn run(mut self, mut events: mpsc::UnboundedReceiver<Event>) {
        while let Some(event) = events.recv().await {
            match event {
                Event::Asked(slot, command) => match self.waiting.get_mut(&slot) {
                    Some(behind) => behind.push_back(command),
                    None => {
                        self.waiting.insert(slot, VecDeque::from([command]));
                        self.next(slot);
                    }
                },
                Event::Answered(slot) => self.next(slot),
            }
        }
    }

    /// Sends the next command of a slot that has none in flight.
    fn next(&mut self, slot: Option<Slot>) {
        while let Some(command) = self.waiting.get_mut(&slot).and_then(VecDeque::pop_front) {
            let mut sending = command(self.connection.clone());
            // It is ready at once when its caller has gone.
            let began = sending.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            if began.is_pending()
                && let Some(runtime) = runtime()
            {
                let turn = Turn { slot, answered: self.answered.clone() };
                runtime.spawn(Box::pin(unconstrained(finish(sending, turn))));
                return;
            }
        }
        self.waiting.remove(&slot);
    }
}

async fn finish(sending: Sending, turn: Turn) {
    // Dropped after the command, even if that panics.
    let _turn = turn;
    sending.await;
}

/// A command's turn at the head of its slot. However it ends, the next command follows: a task that panics
/// must not block those behind it forever.
struct Turn {
    slot: Option<Slot>,
    answered: mpsc::WeakUnboundedSender<Event>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(answered) = self.answered.upgrade() {
            drop(answered.send(Event::Answered(self.slot)));
        }
    }
}

/// Whether the connection accepts no more commands: it ends with its runtime only, and else recovers by
/// itself when one of its servers is gone.
pub(crate) fn has_ended(error: &RedisError) -> bool {
    let text = error.to_string();
    text.contains(TASK_ENDED) || text.contains(CLUSTER_TASK_ENDED)
}

/// Returns the first key of an `EVAL`.
fn first_key(command: &Cmd) -> Option<&[u8]> {
    let mut arguments = command.args_iter();
    let key = arguments.nth(FIRST_KEY)?;
    match key {
        Arg::Simple(key) => Some(key),
        _ => None,
    }
}

/// After `EVAL`, the script and the number of keys.
const FIRST_KEY: usize = 3;
const TASK_ENDED: &str = "the connection's runtime has been shut down";
/// The error of redis-rs for a cluster connection whose task has ended.
const CLUSTER_TASK_ENDED: &str = "redis_cluster: Unable to";

#[cfg(test)]
mod tests {
    use std::{
        future::poll_fn,
        panic::{AssertUnwindSafe, catch_unwind},
        pin::pin,
        task::Poll,
    };

    use super::*;

    #[test]
    fn a_command_that_panics_while_it_waits_ends_its_turn() {
        let (queue, mut events) = mpsc::unbounded_channel();
        let slot = Some(Slot::for_key(b"x"));
        let mut waited = false;
        let sending: Sending = Box::pin(poll_fn(move |_| {
            assert!(!waited, "out of order");
            waited = true;
            Poll::Pending
        }));
        let mut finishing = pin!(finish(sending, Turn { slot, answered: queue.downgrade() }));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(finishing.as_mut().poll(&mut cx).is_pending());
        assert!(events.try_recv().is_err(), "it is in flight");
        catch_unwind(AssertUnwindSafe(|| finishing.as_mut().poll(&mut cx))).unwrap_err();
        assert!(matches!(events.try_recv(), Ok(Event::Answered(ended)) if ended == slot));
    }
}
