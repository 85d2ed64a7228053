//! What decides, without clock, network or async: each function gets time and random numbers as arguments.

pub(crate) mod admission;
pub(crate) mod backoff;
pub(crate) mod drift;
pub(crate) mod fence;
pub(crate) mod quorum;
pub(crate) mod renewal;
pub(crate) mod retry;
