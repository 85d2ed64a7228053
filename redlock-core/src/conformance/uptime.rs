//! Clause 12: an uptime is never too long.

use std::time::Duration;

use super::{
    case::{Case, LONG},
    node_control::FaultOutcome,
    suite::RECOVERY,
    verdict::{Clause, Outcome, Verdict, Violation},
};
use crate::backend::{AcquireReply, BackendErrorKind};

pub(super) async fn an_uptime_grows_no_faster_than_time(case: Case<'_>) -> Outcome {
    let a = case.holder();
    let key = case.name("key");
    a.acquire(&key, LONG).await.must(AcquireReply::Granted)?;
    let start = case.now();
    let Some(before) = uptime(&case)? else { return Ok(UNKNOWN) };
    case.sleep(case.ttl).await;
    a.acquire(&key, LONG).await.must(AcquireReply::Granted)?;
    let Some(after) = uptime(&case)? else {
        return Err(
            case.violation(format!("an uptime of at least {before:?}"), "`uptime` returned a Rejected error")
        );
    };
    let most = before.saturating_add(case.now() - start);
    if after > most {
        return Err(case.violation(
            format!("an uptime of at most {most:?}, because it was {before:?} earlier"),
            format!("{after:?}"),
        ));
    }
    Ok(Verdict::Passed)
}

pub(super) async fn a_restart_begins_a_new_uptime(case: Case<'_>) -> Outcome {
    let a = case.holder();
    let key = case.name("key");
    a.acquire(&key, LONG).await.must(AcquireReply::Granted)?;
    if uptime(&case)?.is_none() {
        return Ok(UNKNOWN);
    }
    case.sleep(case.ttl).await;
    let restarted = case.now();
    let Some(node) = case.suite.node else { return Ok(NOT_RESTARTED) };
    if node.restart_empty().await == FaultOutcome::NotPossible {
        return Ok(NOT_RESTARTED);
    }
    case.note("the suite restarts the server without its keys");
    case.recovered().await?;
    // It may not be known with the very first reply.
    while case.suite.backend.uptime().is_err() && case.now() - restarted < RECOVERY {
        a.acquire(&key, LONG).await.ended()?.ok();
    }
    let (uptime, most) = (uptime(&case)?, case.now() - restarted);
    if uptime.is_none_or(|uptime| uptime > most) {
        return Err(case.violation(
            format!("an uptime of at most {most:?}, the time since the restart"),
            format!("{uptime:?}"),
        ));
    }
    Ok(Verdict::Passed)
}

/// `None` if the backend cannot tell.
fn uptime(case: &Case<'_>) -> Result<Option<Duration>, Violation> {
    match case.suite.backend.uptime() {
        Ok(uptime) => Ok(Some(uptime)),
        Err(error) if error.kind() == BackendErrorKind::Rejected => Ok(None),
        Err(error) => {
            let expected = "an uptime after a granted request, or a Rejected error if it is not supported";
            Err(case.violation_of(Clause::ClassifiedErrors, expected, error.to_string()))
        }
    }
}

pub(super) const UNKNOWN: Verdict =
    Verdict::Skipped("the backend cannot tell how long its server has been running");
const NOT_RESTARTED: Verdict = Verdict::Skipped("no node that can be restarted without its keys was given");
