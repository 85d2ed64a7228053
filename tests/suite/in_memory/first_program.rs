//! Tests the first program of docs/guide.md, which must fail if its work outlasts the lock.

use std::{assert_matches, time::Duration};

use redlock_core::{Error, Redlock};
use redlock_tests::harness::Harness;

use crate::manual::assert_recipe_is_printed;

/// Runs the program's locking lines, with `work` in place of the comment that stands for the work.
#[allow(clippy::print_stdout, reason = "the program on the page prints")]
async fn first_program(redlock: &Redlock, work: impl AsyncFnOnce()) -> Result<(), Error> {
    // The recipe begins here.
    let lock = redlock.lock("invoice:42", Duration::from_secs(10)).await?;
    println!("locked for {:.1?}", lock.remaining());
    // Do the work here.
    // The recipe ends here.
    work().await;
    // The recipe begins here.
    lock.unlock().await?;

    // `unlock` returns once a majority has replied. Wait for the last server before the program exits.
    redlock.idle().await;
    // The recipe ends here.
    Ok(())
}

#[test]
fn first_program_matches_the_page() {
    assert_recipe_is_printed(include_str!("first_program.rs"), include_str!("../../../docs/guide.md"));
}

#[test]
fn first_program_succeeds_if_the_work_ends_within_the_ttl() {
    Harness::new(3).test(async |harness| {
        first_program(&harness.redlock(), async || harness.sleep(9_000).await).await.unwrap();
        harness.assert_free("invoice:42");
    });
}

#[test]
fn first_program_returns_lost_if_the_work_outlasts_the_ttl() {
    Harness::new(3).test(async |harness| {
        let result = first_program(&harness.redlock(), async || harness.sleep(11_000).await).await;
        assert_matches!(result, Err(Error::Lost(_)));
    });
}
