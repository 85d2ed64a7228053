//! Simulated processes, and the faults that a test can inject into them.
//!
//! A process is a group of tasks that share a clock. A test can stop a process while its clock keeps running,
//! freeze it together with its clock, or kill it. A test can also shift the process's clocks, or delay the
//! start of its new tasks.

use std::time::Duration;

use super::{SimRuntime, State, Task, clock::Clock};

#[derive(Default)]
pub(super) struct Process {
    pub(super) stopped: bool,
    pub(super) killed: bool,
    /// The numbers of the tasks that are ready, but cannot run until the process is resumed or thawed.
    pub(super) parked: Vec<usize>,
    pub(super) clock: Clock,
    /// How many milliseconds the process's wall clock is ahead. A negative value means that it is behind.
    pub(super) wall_clock_skew: i64,
    /// The upper limit of the random delay before a newly spawned task starts.
    pub(super) spawn_delay: Duration,
}

impl Process {
    /// Returns whether the process is stopped or frozen. Its tasks cannot run in either state.
    pub(super) fn is_paused(&self) -> bool {
        self.stopped || self.clock.frozen_at.is_some()
    }
}

impl State {
    /// Moves the tasks that were parked while `process` was paused back into the ready queue.
    fn unpark(&mut self, process: usize) {
        let parked = std::mem::take(&mut self.processes[process].parked);
        self.ready.extend(parked);
    }
}

impl SimRuntime {
    /// Stops the process, like SIGSTOP. Its tasks do not run, but its clock keeps advancing.
    pub fn stop(&self) {
        self.state().processes[self.process].stopped = true;
    }

    /// Resumes a stopped process.
    pub fn resume(&self) {
        let mut state = self.state();
        state.processes[self.process].stopped = false;
        state.unpark(self.process);
    }

    /// Stops both the process and its clocks, as when a hypervisor suspends a virtual machine. The process
    /// cannot tell afterwards that time has passed.
    pub fn freeze(&self) {
        let mut state = self.state();
        let now = state.elapsed;
        state.processes[self.process].clock.freeze(now);
    }

    /// Resumes a frozen process. Its clocks continue from the time at which they were frozen.
    pub fn thaw(&self) {
        let mut state = self.state();
        let now = state.elapsed;
        state.processes[self.process].clock.thaw(now);
        state.unpark(self.process);
    }

    /// Returns whether the process is frozen.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.state().processes[self.process].clock.frozen_at.is_some()
    }

    /// Kills the process: its tasks are dropped, and it never runs again.
    pub fn kill(&self) {
        let killed_tasks: Vec<Task> = {
            let mut state = self.state();
            state.processes[self.process].killed = true;
            let take_if_ours = |task: &mut Option<Task>| task.take_if(|task| task.process == self.process);
            state.tasks.iter_mut().filter_map(take_if_ours).collect()
        };
        // Drop the tasks after unlocking the state mutex, because their destructors may use the runtime. The
        // process is already marked as killed, so any task that a destructor spawns is discarded.
        drop(killed_tasks);
    }

    /// Returns whether the process has been killed.
    #[must_use]
    pub fn is_killed(&self) -> bool {
        self.state().processes[self.process].killed
    }

    /// Returns whether the process is stopped or frozen.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.state().processes[self.process].is_paused()
    }

    /// Makes every task that the process spawns from now on start after a random delay of up to `delay`.
    pub fn delay_spawned(&self, delay: Duration) {
        self.state().processes[self.process].spawn_delay = delay;
    }

    /// Makes the process's clock jump forward by the given duration.
    pub fn jump(&self, by: Duration) {
        self.state().processes[self.process].clock.ahead += by;
    }

    /// Offsets the process's wall clock by `millis` milliseconds: ahead if positive, behind if negative. The
    /// monotonic clock is not affected.
    pub fn skew_wall_clock(&self, millis: i64) {
        self.state().processes[self.process].wall_clock_skew = millis;
    }

    /// Returns how much true time passes while the process's drifting clock advances by `duration`.
    #[must_use]
    pub fn in_true_time(&self, duration: Duration) -> Duration {
        Clock::new(self.state().processes[self.process].clock.drift_ppm).true_time_at(duration)
    }
}
