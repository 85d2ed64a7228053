//! Runs every row of [`redlock_tests::bench`] except `allocations`, which has its own binary. The
//! following commands run both binaries:
//!
//! ```text
//! cargo bench -p redlock-tests                          # runs all rows, and updates docs/performance.md
//! cargo bench -p redlock-tests -- one-task --rounds 3   # runs one row, with fewer rounds
//! ```

fn main() {
    redlock_tests::bench::run(None);
}
