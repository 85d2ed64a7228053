//! Randomized tests that run for as long as you let them.
//!
//! Each test has a program in the directory `bin`, and `docs/testing.md` explains how to run it. The
//! [`simulation`] and the check of the [`promises`] run in simulated time, and can replay a seed exactly. The
//! other four tests use real servers.

pub mod chaos;
pub mod fencing;
pub mod operations;
pub mod promises;
pub mod simulation;
pub mod soak;
