//! Wakers and timers for the simulated runtime.
//!
//! Waking a task adds it to the simulation's ready queue. A sleeping task registers its waker in `Timers`, a
//! priority queue ordered by true time. The runtime fires the earliest timer whenever no task is ready.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use super::SimRuntime;

/// A waker that adds its task to the ready queue, unless the task is already queued.
pub(super) struct TaskWaker {
    pub(super) runtime: SimRuntime,
    pub(super) task: usize,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let mut state = self.runtime.state();
        if !state.ready.contains(&self.task) {
            state.ready.push_back(self.task);
        }
    }
}

/// The timers of all processes in a simulation.
#[derive(Default)]
pub(super) struct Timers {
    /// A min-heap of timers. Each key has the deadline in nanoseconds in its high bits and the timer's number
    /// in its low bits, so timers with equal deadlines fire in the order in which they were set. The key is a
    /// single integer because comparing keys is the simulation's most frequent comparison.
    due: BinaryHeap<Reverse<u128>>,
    /// The deadline and waker of each timer, indexed by timer number. An entry is `None` once its timer has
    /// fired or been cancelled.
    entries: Vec<Option<(Duration, Waker)>>,
}

impl Timers {
    fn register(&mut self, due: Duration, waker: Waker) -> usize {
        let number = self.entries.len();
        self.due.push(Reverse((due.as_nanos() << NUMBER_BITS) + number as u128));
        self.entries.push(Some((due, waker)));
        number
    }

    /// Removes the earliest pending timer, and returns its deadline in true time and its waker.
    pub(super) fn next(&mut self) -> Option<(Duration, Waker)> {
        loop {
            let Reverse(next) = self.due.pop()?;
            if let Some(timer) = self.entries[(next & NUMBER_MASK) as usize].take() {
                return Some(timer);
            }
        }
    }

    /// Returns the number of pending timers.
    pub(super) fn count(&self) -> usize {
        self.entries.iter().flatten().count()
    }
}

/// A future that completes when its process's clock reaches `until`. Dropping it cancels the timer.
pub(super) struct Timer {
    runtime: SimRuntime,
    until: Duration,
    /// The timer's deadline in true time, its number in `Timers`, and its waker. This is `None` while the
    /// timer is not registered.
    registration: Option<(Duration, usize, Waker)>,
}

impl Timer {
    pub(super) fn new(runtime: SimRuntime, until: Duration) -> Self {
        Self { runtime, until, registration: None }
    }
}

impl Future for Timer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Self { runtime, until, registration } = &mut *self;
        let mut state = runtime.state();
        match registration {
            Some((due, number, waker)) if state.elapsed < *due => {
                // Most timers are polled several times by the same task, so clone the waker only if it
                // changed.
                if !waker.will_wake(cx.waker()) {
                    waker.clone_from(cx.waker());
                    state.timers.entries[*number] = Some((*due, waker.clone()));
                }
                return Poll::Pending;
            }
            _ => {}
        }
        let old_wakers =
            registration.take().map(|(_, number, waker)| (waker, state.timers.entries[number].take()));
        // Calculate the deadline even if the previous deadline has passed. If the clock was frozen in the
        // meantime, it has not reached `until` yet, and the timer must be registered again.
        let due = state.processes[runtime.process].clock.true_time_at(*until);
        let poll = if state.elapsed < due {
            let waker = cx.waker().clone();
            *registration = Some((due, state.timers.register(due, waker.clone()), waker));
            Poll::Pending
        } else {
            Poll::Ready(())
        };
        // Unlock the state mutex before dropping the old wakers, because a waker may own a value whose
        // destructor uses the runtime.
        drop(state);
        drop(old_wakers);
        poll
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        if let Some((_, number, _)) = self.registration {
            let timer = self.runtime.state().timers.entries[number].take();
            // The state mutex is unlocked by now. That matters because the waker may own a value whose
            // destructor uses the runtime.
            drop(timer);
        }
    }
}

/// The number of low bits in a heap key that hold the timer's number. This is enough for all timers of a
/// simulation, and the remaining 96 bits can hold even `Duration::MAX` in nanoseconds.
const NUMBER_BITS: u32 = 32;
const NUMBER_MASK: u128 = (1 << NUMBER_BITS) - 1;
