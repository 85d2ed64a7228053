//! The conformance suite passes a backend that keeps the contract, and finds each defect with the check that
//! is for it.

use std::collections::BTreeSet;

use redlock_core::{
    LockBackend,
    conformance::{self, Suite, Violation, Violations},
};
use redlock_tests::harness::{Harness, Plain};

use self::{
    defective::{Defective, Verb, Wrong},
    defects::{DEFECTS, Defect},
};

mod defective;
mod defects;

/// What the check that is for a defect says about it.
fn found(defect: &Defect) -> Option<Violation> {
    Harness::new(1).test(async |harness| {
        let backend = Defective::new(harness, defect.verb, defect.wrong);
        let (node, second) = (&backend.node, backend.second());
        (defect.run)(&Suite::new(&backend, &harness.runtime).node(node).second(&second)).await.err()
    })
}

fn defect(what: &str) -> &'static Defect {
    DEFECTS.iter().find(|defect| defect.what == what).unwrap()
}

#[test]
fn every_defect_is_found_as_a_violation_of_its_clause_and_every_check_finds_one() {
    let is_missed = |defect: &&Defect| {
        let found = found(defect).map(|violation| (violation.clause(), violation.check()));
        found != Some((defect.clause, defect.check))
    };
    let missed: Vec<_> = DEFECTS.iter().filter(is_missed).map(|defect| (defect.verb, defect.what)).collect();
    assert_eq!(missed, []);
    let passed = Harness::new(1).test(async |harness| {
        let backend = Defective::new(harness, Verb::Any, Wrong::First(|_, _| {}));
        let second = backend.second();
        Suite::new(&backend, &harness.runtime).node(&backend.node).second(&second).check().await.unwrap()
    });
    assert_eq!(passed.skipped(), [], "without a defect, the same backend passes");
    let finds: BTreeSet<_> = DEFECTS.iter().map(|defect| defect.check).collect();
    assert_eq!(finds, passed.passed().iter().copied().collect());
}

#[test]
fn checks_that_did_not_run_are_listed_with_the_reason() {
    Harness::new(1).test(async |harness| {
        let (node, runtime) = (&harness.nodes[0], &harness.runtime);
        let passed = conformance::check(node, runtime).await.unwrap();
        assert_eq!(passed.skipped().len(), 10, "{passed}");
        assert!(
            passed.skipped().contains(&("nothing_is_sent_late", "no node that can be shut down was given"))
        );

        let plain = Plain(node.clone());
        let passed = Suite::new(&plain, runtime).node(node).second(&plain).check().await.unwrap();
        assert!(!passed.skipped().is_empty());
        for (check, reason) in passed.skipped() {
            assert!(reason.starts_with("the backend"), "{check}: {reason}");
        }
    });
}

#[test]
fn report_lists_missing_protections_first_and_groups_skipped_checks() {
    Harness::new(1).test(async |harness| {
        let (node, runtime) = (&harness.nodes[0], &harness.runtime);
        let report = conformance::check(&Plain(node.clone()), runtime).await.unwrap().to_string();
        let lines: Vec<_> = report.lines().collect();
        assert_eq!(lines[0], "The backend lacks these protections:");
        for (line, protection) in
            lines[1..].iter().zip(["One vote per", "The restart guard", "Fencing tokens"])
        {
            assert!(line.starts_with(&format!("  * {protection}")), "{report}");
        }
        assert!(lines.contains(&"  14 skipped because the backend has no fencing tokens"), "{report}");
        assert!(lines.len() < 20, "{report}");
    });
}

#[test]
fn boxed_backend_keeps_every_ability() {
    Harness::new(1).test(async |harness| {
        let (node, runtime) = (&harness.nodes[0], &harness.runtime);
        let boxed: Box<dyn LockBackend> = Box::new(node.clone());
        let report = conformance::check(&boxed, runtime).await.unwrap().to_string();
        assert_eq!(report, conformance::check(node, runtime).await.unwrap().to_string());
        assert!(!report.contains("lacks"), "{report}");
        assert_eq!(boxed.name(), Some("node 0"));
    });
}

#[test]
fn a_run_reports_all_violations_unless_not_even_one_key_can_be_held() {
    let violations = |what| -> Violations {
        Harness::new(1).test(async |harness| {
            let backend = Defective::new(harness, defect(what).verb, defect(what).wrong);
            conformance::check(&backend, &harness.runtime).await.unwrap_err()
        })
    };
    let one = violations("has names in lower case");
    assert_eq!(format!("{one:?}"), one.to_string());
    assert!(one.to_string().starts_with("1 violation of the `LockBackend` contract by Defective\n"), "{one}");
    let many = violations("rounds up to seconds");
    assert!(many.iter().len() > 5, "{many}");
    let first = violations("refuses everybody");
    assert_eq!(first.iter().len(), 1, "{first}");
}

#[test]
fn a_violation_shows_the_steps_the_expected_and_the_actual_result() {
    assert_eq!(
        found(defect("refuses its holder")).unwrap().to_string(),
        "\
violation of clause 3 (idempotent in the token), found by the check \
         a_repeated_acquire_is_granted_and_extends_nothing
    A sends acquire (TTL 200ms) for \"one\", \"two\": Granted
    A sends acquire (TTL 200ms) for \"one\", \"two\": Refused  <- the check failed here
    A sends acquire (TTL 200ms) for \"one\", \"two\": Refused
  expected: Granted
  actual:   Refused
  rule:     Repeating an acquire with the same token must succeed, and must not change when the keys \
         expire."
    );
}

#[test]
fn a_violation_says_what_a_probe_of_the_suite_means() {
    for (what, expected) in [
        ("is sent when the node is up again", "Granted, because \"key 0\" should be free"),
        ("shortens if it is for one", "Granted, because A should hold \"alone\""),
    ] {
        assert_eq!(found(defect(what)).unwrap().expected(), expected);
    }
}

/// Of hundreds of requests that are under way at once, those around the wrong reply are shown.
#[test]
fn a_violation_shows_the_request_that_broke_the_order() {
    let violation = found(defect("is overtaken behind a hundred others")).unwrap();
    let marked = violation.steps().iter().position(|step| step.ends_with("  <- the check failed here"));
    assert!(marked.is_some_and(|position| position > 0), "{violation}");
    assert!(violation.steps()[marked.unwrap()].contains(violation.seen()), "{violation}");
}

#[test]
fn a_run_can_be_sent_to_another_thread() {
    fn sendable<T: Send>(_: T) {}
    let harness = Harness::new(1);
    let suite = Suite::new(&harness.nodes[0], &harness.runtime);
    sendable(suite.check());
    sendable(conformance::an_extension_lengthens_the_ttl(&suite));
}
