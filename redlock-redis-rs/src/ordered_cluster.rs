//! Keeps the commands for each hash slot in order on a Cluster connection.
//!
//! A release must not overtake its acquire, or the acquire would leave a key that blocks other clients until
//! its TTL expires. However, redis-rs's Cluster connection accepts only a limited number of commands at a
//! time, and lets new commands overtake the waiting ones, with no option to prevent that. This module
//! therefore keeps a FIFO queue for each slot. A background task sends a slot's next command only after the
//! previous command has finished.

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

/// A Cluster connection that sends the commands for each hash slot one at a time, in the order in which their
/// futures were first polled. Each command waits until the previous command has received a reply or failed.
#[derive(Clone)]
pub(crate) struct OrderedConnection {
    queue: mpsc::UnboundedSender<Event>,
    failover: FailoverCheck,
}

/// A message to the `Dispatcher` task.
enum Event {
    /// A caller wants to send this command. All keys of the command are in the given slot.
    Submitted(Option<Slot>, QueuedCommand),
    /// The command that was in flight for this slot has finished, so the next command can be sent.
    Finished(Option<Slot>),
}

/// A queued command. Calling it with the connection returns the future that sends it. That future sends
/// nothing if the caller has stopped waiting for the reply.
type QueuedCommand = Box<dyn FnOnce(ClusterConnection) -> Sending + Send>;
type Sending = Pin<Box<dyn Future<Output = ()> + Send>>;

impl OrderedConnection {
    /// Wraps `connection`, and spawns the task that processes the queues on the caller's runtime.
    pub(crate) fn new(connection: ClusterConnection) -> Self {
        let (queue, events) = mpsc::unbounded_channel();
        let dispatcher = Dispatcher { connection, events: queue.downgrade(), waiting: HashMap::new() };
        if let Some(runtime) = runtime() {
            runtime.spawn(Box::pin(unconstrained(dispatcher.run(events))));
        }
        Self { queue, failover: FailoverCheck::default() }
    }

    /// Returns whether the dispatcher task has ended, which happens when its runtime shuts down.
    pub(crate) fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Queues `command` behind the earlier commands for its slot, and waits for its reply.
    pub(crate) async fn send(&self, command: Cmd) -> RedisResult<Value> {
        let (sender, receiver) = oneshot::channel();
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
        // If the dispatcher task has ended, the command is dropped together with its reply channel. The next
        // line turns that into an error.
        drop(self.queue.send(Event::Submitted(slot, Box::new(begin))));
        receiver.await.unwrap_or_else(|_| Err(RedisError::from((ErrorKind::Io, TASK_ENDED))))
    }
}

/// The state of the background task that sends the queued commands.
struct Dispatcher {
    connection: ClusterConnection,
    /// The channel on which finished commands notify this task. The sender is weak, so that the task ends
    /// when the last `OrderedConnection` is dropped.
    events: mpsc::WeakUnboundedSender<Event>,
    /// The commands that are waiting in each slot. A slot has an entry exactly while it has a command in
    /// flight.
    waiting: HashMap<Option<Slot>, VecDeque<QueuedCommand>>,
}

impl Dispatcher {
    async fn run(mut self, mut events: mpsc::UnboundedReceiver<Event>) {
        while let Some(event) = events.recv().await {
            match event {
                Event::Submitted(slot, command) => match self.waiting.get_mut(&slot) {
                    Some(queue) => queue.push_back(command),
                    None => {
                        self.waiting.insert(slot, VecDeque::from([command]));
                        self.send_next(slot);
                    }
                },
                Event::Finished(slot) => self.send_next(slot),
            }
        }
    }

    /// Sends the next waiting command for `slot`, or removes the slot's entry if no command is waiting. The
    /// slot must not have a command in flight.
    fn send_next(&mut self, slot: Option<Slot>) {
        while let Some(command) = self.waiting.get_mut(&slot).and_then(VecDeque::pop_front) {
            let mut sending = command(self.connection.clone());
            // If the caller has stopped waiting, the future completes on this first poll without sending
            // anything, and the loop moves on to the next command.
            let first_poll = sending.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            if first_poll.is_pending()
                && let Some(runtime) = runtime()
            {
                let guard = SlotGuard { slot, events: self.events.clone() };
                runtime.spawn(Box::pin(unconstrained(finish(sending, guard))));
                return;
            }
        }
        self.waiting.remove(&slot);
    }
}

/// Runs a command to completion, and then lets the next command for its slot start.
async fn finish(sending: Sending, guard: SlotGuard) {
    // The guard is dropped when the command completes, or when it panics.
    let _guard = guard;
    sending.await;
}

/// Tells the dispatcher, when dropped, that the command in flight for `slot` has finished. Doing this in
/// `Drop` ensures that a command that panics does not block its slot forever.
struct SlotGuard {
    slot: Option<Slot>,
    events: mpsc::WeakUnboundedSender<Event>,
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        if let Some(events) = self.events.upgrade() {
            drop(events.send(Event::Finished(self.slot)));
        }
    }
}

/// Returns whether `error` means that a background task of the connection has ended, so that the connection
/// must be replaced. That happens only when the runtime shuts down. redis-rs recovers from other failures,
/// such as the loss of a server, by itself.
pub(crate) fn is_task_ended(error: &RedisError) -> bool {
    let text = error.to_string();
    text.contains(TASK_ENDED) || text.contains(CLUSTER_TASK_ENDED)
}

/// Returns the first key of an `EVAL` command, which determines the command's hash slot.
fn first_key(command: &Cmd) -> Option<&[u8]> {
    let mut arguments = command.args_iter();
    let key = arguments.nth(FIRST_KEY)?;
    match key {
        Arg::Simple(key) => Some(key),
        _ => None,
    }
}

/// The index of the first key in an `EVAL` command. It follows the command name, the script and the key
/// count.
const FIRST_KEY: usize = 3;
/// The error message for a command that was dropped because the task that sends it has ended.
const TASK_ENDED: &str = "the connection's runtime has been shut down";
/// The start of redis-rs's error message when the task of its Cluster connection has ended.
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
    fn panicking_command_does_not_block_its_hash_slot() {
        let (queue, mut events) = mpsc::unbounded_channel();
        let slot = Some(Slot::for_key(b"x"));
        let mut was_polled = false;
        let sending: Sending = Box::pin(poll_fn(move |_| {
            assert!(!was_polled, "this command deliberately panics on its second poll");
            was_polled = true;
            Poll::Pending
        }));
        let mut finishing = pin!(finish(sending, SlotGuard { slot, events: queue.downgrade() }));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(finishing.as_mut().poll(&mut cx).is_pending());
        assert!(events.try_recv().is_err(), "the slot should stay busy while the command is in flight");
        catch_unwind(AssertUnwindSafe(|| finishing.as_mut().poll(&mut cx))).unwrap_err();
        assert!(matches!(events.try_recv(), Ok(Event::Finished(ended)) if ended == slot));
    }
}
