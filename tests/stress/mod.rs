//! Randomized tests that run for as long as you let them.
//!
//! Each test has a program in the directory `bin`, and `docs/testing.md` explains how to run it. The
//! [`simulation`] runs in simulated time and can replay a seed exactly. The other three tests use real
//! servers.

pub mod chaos;
pub mod fencing;
pub mod simulation;
pub mod soak;
