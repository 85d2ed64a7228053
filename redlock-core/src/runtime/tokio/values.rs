//! Stores one value for each tokio runtime, on behalf of `PerRuntime`. A value must be dropped when its
//! runtime shuts down, but a runtime's handle offers no notification of that event. Each entry therefore
//! spawns a task that never completes, and that removes the entry when the runtime drops the task.

use std::{
    future::pending,
    mem::DropGuard,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use tokio::{
    runtime::{Handle, Id},
    task::AbortHandle,
};

use super::is_multi_thread;

/// A map from tokio runtimes to values. Each value is removed when its runtime shuts down.
pub(in crate::runtime) struct RuntimeValues<T> {
    values: Arc<Values<T>>,
}

/// The list of entries. Every request looks up its runtime here, and a process has so few runtimes that a
/// linear search is faster than hashing.
type Values<T> = Mutex<Vec<Entry<T>>>;

struct Entry<T> {
    runtime: Id,
    is_multi_thread: bool,
    value: Arc<T>,
    /// The task that removes this entry when the runtime shuts down, or `None` until that task has been
    /// spawned. Dropping the entry aborts the task.
    cleanup_task: Option<AbortHandle>,
}

impl<T: Send + Sync + 'static> RuntimeValues<T> {
    pub(in crate::runtime) fn new() -> Self {
        Self { values: Arc::default() }
    }

    /// Returns the value for the caller's runtime. Outside tokio, it returns the value of a multi-thread
    /// runtime if there is one and `may_borrow` allows it.
    pub(in crate::runtime) fn get(
        &self,
        make: impl FnOnce() -> T,
        may_borrow: fn() -> bool,
    ) -> Option<Arc<T>> {
        let Ok(current) = Handle::try_current() else {
            if !may_borrow() {
                return None;
            }
            return Some(lock(&self.values).iter().find(|entry| entry.is_multi_thread)?.value.clone());
        };
        let id = current.id();
        let value = {
            let mut values = lock(&self.values);
            if let Some(entry) = values.iter().find(|entry| entry.runtime == id) {
                return Some(entry.value.clone());
            }
            let value = Arc::new(make());
            let is_multi_thread = is_multi_thread(&current);
            values.push(Entry { runtime: id, is_multi_thread, value: value.clone(), cleanup_task: None });
            value
        };
        let guard = DropGuard::new(Arc::downgrade(&self.values), move |values| remove(&values, id));
        // The mutex must be unlocked here. A runtime that is shutting down drops the new task immediately,
        // and the guard's destructor locks the mutex.
        let cleanup_task = current.spawn(async move {
            let _guard = guard;
            pending::<()>().await;
        });
        if let Some(entry) = lock(&self.values).iter_mut().find(|entry| entry.runtime == id) {
            entry.cleanup_task = Some(cleanup_task.abort_handle());
        }
        Some(value)
    }
}

impl<T> Drop for Entry<T> {
    fn drop(&mut self) {
        if let Some(cleanup_task) = &self.cleanup_task {
            cleanup_task.abort();
        }
    }
}

/// Removes the entry of the runtime with this ID. A task on that runtime calls this function when it is
/// dropped, which happens when the runtime shuts down.
fn remove<T>(values: &Weak<Values<T>>, id: Id) {
    if let Some(values) = values.upgrade() {
        let removed = {
            let mut values = lock(&values);
            let position = values.iter().position(|entry| entry.runtime == id);
            // Keep the order, so that callers outside tokio continue to borrow the same value.
            position.map(|position| values.remove(position))
        };
        // Drop the value after unlocking the mutex, because its destructor can run arbitrary code.
        drop(removed);
    }
}

fn lock<T>(values: &Values<T>) -> MutexGuard<'_, Vec<Entry<T>>> {
    values.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use tokio::runtime::{Builder, Runtime};

    use crate::PerRuntime;

    fn current_thread() -> Runtime {
        Builder::new_current_thread().build().unwrap()
    }

    fn multi_thread() -> Runtime {
        Builder::new_multi_thread().worker_threads(1).build().unwrap()
    }

    /// Returns a factory that produces 0, 1, 2 and so on, so that a test can tell the values apart.
    fn counting_factory() -> impl Fn() -> usize {
        let made = AtomicUsize::new(0);
        move || made.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the value that a caller on `runtime` gets.
    fn value_on(runtime: &Runtime, values: &PerRuntime<usize>) -> usize {
        let _inside = runtime.enter();
        *values.get()
    }

    #[test]
    fn each_runtime_gets_its_own_value_until_it_shuts_down() {
        for first in [current_thread(), multi_thread()] {
            let second = current_thread();
            let values = PerRuntime::new(counting_factory());
            assert_eq!([&first, &second, &first].map(|runtime| value_on(runtime, &values)), [0, 1, 0]);
            let held = {
                let _inside = first.enter();
                values.get()
            };
            drop(first);
            assert_eq!(Arc::strong_count(&held), 1, "the value must be removed when its runtime shuts down");
            assert_eq!(value_on(&second, &values), 1);

            assert_eq!(second.metrics().num_alive_tasks(), 1);
            drop(values);
            second.block_on(async { tokio::task::yield_now().await });
            assert_eq!(
                second.metrics().num_alive_tasks(),
                0,
                "dropping the container must end its cleanup task"
            );
        }
    }

    #[test]
    fn caller_outside_tokio_can_opt_to_share_the_value_of_a_multi_thread_runtime() {
        let (current_thread, multi_thread) = (current_thread(), multi_thread());
        for (may_borrow, outside) in [((|| true) as fn() -> bool, 1), (|| false, 2)] {
            let values = PerRuntime::new(counting_factory());
            assert_eq!([&current_thread, &multi_thread].map(|runtime| value_on(runtime, &values)), [0, 1]);
            assert_eq!(*values.get_or_borrow(may_borrow), outside);
        }
    }
}
