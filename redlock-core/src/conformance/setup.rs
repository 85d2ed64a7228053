//! Holds what a `Suite` was configured with, so that the checks can read it without depending on the code
//! that runs them.

use std::time::Duration;

use super::node_control::NodeControl;
use crate::{backend::LockBackend, runtime::Runtime};

/// The backend under test and the settings of a run. The methods of `Suite` document each field.
pub(super) struct Setup<'a> {
    pub(super) backend: &'a dyn LockBackend,
    pub(super) runtime: &'a dyn Runtime,
    pub(super) node: Option<&'a dyn NodeControl>,
    pub(super) second: Option<&'a dyn LockBackend>,
    pub(super) slack: Duration,
    pub(super) timeout: Duration,
    pub(super) ttl: Duration,
    pub(super) run: u64,
}
