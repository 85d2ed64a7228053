//! Starts, signals and stops the job, which consists of the user's command and the processes that it starts.
//!
//! These modules know nothing about Redis. The supervisor in `run` decides when to use them.

pub(crate) mod child;
pub(crate) mod process_tree;
pub(crate) mod processes;
pub(crate) mod signals;
pub(crate) mod survivors;
pub(crate) mod target;
pub(crate) mod watchdog;
