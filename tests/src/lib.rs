//! The foundations of the redlock crates' tests: a simulated runtime, and real servers.

// A panic is how a test fails.
#![allow(clippy::missing_panics_doc)]

use std::error::Error;

use rand::{TryRng, rngs::SysRng};

pub mod adapter;
pub mod bench;
pub mod chaos;
pub mod cluster;
pub mod fake;
pub mod fencing;
pub mod harness;
pub mod netns;
pub mod proxy;
pub mod sentinel;
pub mod server;
pub mod sim_runtime;
pub mod simulation;
pub mod soak;

/// Reads the seed of an option: a number, or `random`.
///
/// # Errors
///
/// Anything else, or a system without random numbers.
pub fn seed(text: &str) -> Result<u64, Box<dyn Error + Send + Sync>> {
    Ok(if text == "random" { SysRng.try_next_u64()? } else { text.parse()? })
}

/// The examples of the README.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
pub struct Readme;

/// The samples of the guide.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guide.md")]
pub struct Guide;

/// The samples of the page about fencing tokens.
#[cfg(doctest)]
#[doc = include_str!("../../docs/fencing.md")]
pub struct FencingTokens;

/// The sample of the page about sharing.
#[cfg(doctest)]
#[doc = include_str!("../../docs/sharing.md")]
pub struct Sharing;

/// The sample of the page about options.
#[cfg(doctest)]
#[doc = include_str!("../../docs/options.md")]
pub struct Options;

/// The samples of the recipes.
#[cfg(doctest)]
#[doc = include_str!("../../docs/recipes.md")]
pub struct Recipes;
