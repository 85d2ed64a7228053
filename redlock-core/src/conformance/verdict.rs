//! The results of the checks.

use std::{collections::BTreeMap, error::Error, fmt};

/// A clause of the contract of [`LockBackend`](crate::LockBackend).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Clause {
    /// 1: a key is held by a token.
    HeldByToken = 1,
    /// 2: all or nothing.
    AllOrNothing,
    /// 3: idempotent in the token.
    Idempotent,
    /// 4: extend never shortens.
    ExtendNeverShortens,
    /// 5: in order.
    InOrder,
    /// 6: one round trip, at most once.
    OneRoundTrip,
    /// 7: bounded by the timeout.
    BoundedByTimeout,
    /// 8: classified errors.
    ClassifiedErrors,
    /// 9: one identity.
    OneIdentity,
    /// 10: a watch waits, and misses nothing.
    WatchMissesNothing,
    /// 11: counters only grow.
    CountersOnlyGrow,
    /// 12: an uptime is never too long.
    UptimeNeverTooLong,
    /// 13: a note changes no lock.
    NoteChangesNoLock = 13,
    /// 14: readers keep writers out, and no other reader.
    ReadersShare = 14,
    /// 15: shortening is never early.
    ShorteningIsNeverEarly = 15,
}

impl Clause {
    /// The number in the contract.
    #[must_use]
    pub fn number(self) -> u8 {
        self as u8
    }

    /// The title in the contract.
    #[must_use]
    pub fn title(self) -> &'static str {
        match self {
            Self::HeldByToken => "a key is held by a token",
            Self::AllOrNothing => "all or nothing",
            Self::Idempotent => "idempotent in the token",
            Self::ExtendNeverShortens => "extend never shortens",
            Self::InOrder => "in order",
            Self::OneRoundTrip => "one round trip, at most once",
            Self::BoundedByTimeout => "bounded by the timeout",
            Self::ClassifiedErrors => "classified errors",
            Self::OneIdentity => "one identity",
            Self::WatchMissesNothing => "a watch waits, and misses nothing",
            Self::CountersOnlyGrow => "counters only grow",
            Self::UptimeNeverTooLong => "an uptime is never too long",
            Self::NoteChangesNoLock => "a note changes no lock",
            Self::ReadersShare => "readers keep writers out, and no other reader",
            Self::ShorteningIsNeverEarly => "shortening is never early",
        }
    }

    /// The clause in short, with what often breaks it.
    #[must_use]
    pub fn rule(self) -> &'static str {
        match self {
            Self::HeldByToken => {
                "a key is free, or holds one token until its TTL has passed; only that token extends or \
                 releases it"
            }
            Self::AllOrNothing => {
                "a request for several keys changes all of them or none, at one instant; a release removes \
                 those that hold the token"
            }
            Self::Idempotent => {
                "a second acquire with the token is granted again, and the keys live neither longer nor \
                 shorter for it"
            }
            Self::ExtendNeverShortens => "keys live until the TTL from now, or longer if they did before",
            Self::InOrder => {
                "requests for one key take effect in the order of their first polls, also behind one that \
                 was dropped; several connections do not keep it, nor does a wait before the command is \
                 queued"
            }
            Self::OneRoundTrip => {
                "a request is one command, sent at most once; a client library may resend by default"
            }
            Self::BoundedByTimeout => {
                "a request ends at its timeout, waits for a reply until then, and sends nothing later; a \
                 queue has to drop what was given up"
            }
            Self::ClassifiedErrors => {
                "a request that may have run is indeterminate; one that has changed nothing is transient if \
                 a retry may help, else rejected"
            }
            Self::OneIdentity => "a server has one id over every connection, and no two servers share one",
            Self::WatchMissesNothing => {
                "a watch ends once its keys are free, or have become free since its first poll, and not \
                 before"
            }
            Self::CountersOnlyGrow => {
                "a counter outlives its key, and only a grant or a raise changes it, to a higher number"
            }
            Self::UptimeNeverTooLong => "after a grant, its server has been running for the uptime at least",
            Self::NoteChangesNoLock => {
                "a note changes no key and decides no request; it is shown only while its token holds the key"
            }
            Self::ReadersShare => {
                "readers hold a key together, each until its own TTL has passed; for everybody else it is held \
                 until the last of them is out"
            }
            Self::ShorteningIsNeverEarly => {
                "a key that holds the token expires after the requested TTL, unless it expires sooner anyway; \
                 other holders and other readers are not affected"
            }
        }
    }
}

/// `clause 5 (in order)`
impl fmt::Display for Clause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "clause {} ({})", self.number(), self.title())
    }
}

/// The result of one check: a [`Violation`] when the backend breaks the contract.
pub type Outcome = Result<Verdict, Violation>;

/// The result of a check that found no violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// The backend keeps this part of the contract.
    Passed,
    /// The check did not run, for this reason.
    Skipped(&'static str),
}

impl Verdict {
    /// Passed only if both are.
    pub(super) fn and(self, other: Self) -> Self {
        if self == Self::Passed { other } else { self }
    }
}

/// How a backend broke its contract. Its text has the clause, the check, the requests and replies until then,
/// the expected result, the actual one, and the clause's [rule](Clause::rule).
#[derive(Clone, Debug)]
pub struct Violation {
    pub(super) clause: Clause,
    pub(super) check: &'static str,
    pub(super) steps: Vec<String>,
    pub(super) expected: String,
    pub(super) seen: String,
}

impl Violation {
    /// The clause that it breaks.
    #[must_use]
    pub fn clause(&self) -> Clause {
        self.clause
    }

    /// The check that found it: the name of a function of [this module](super).
    #[must_use]
    pub fn check(&self) -> &'static str {
        self.check
    }

    /// The steps until then, with their replies. The holders are A, B, C and so on. A step that is not the
    /// last is marked when its reply is the wrong one.
    #[must_use]
    pub fn steps(&self) -> &[String] {
        &self.steps
    }

    /// The expected result.
    #[must_use]
    pub fn expected(&self) -> &str {
        &self.expected
    }

    /// The actual result.
    #[must_use]
    pub fn seen(&self) -> &str {
        &self.seen
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}, found by {}", self.clause, self.check)?;
        for step in &self.steps {
            writeln!(f, "    {step}")?;
        }
        writeln!(f, "  expected: {}", self.expected)?;
        writeln!(f, "  seen:     {}", self.seen)?;
        write!(f, "  rule:     {}", self.clause.rule())
    }
}

impl Error for Violation {}

/// All violations of the contract by a backend.
#[derive(Clone)]
pub struct Violations {
    pub(super) backend: String,
    pub(super) violations: Vec<Violation>,
}

impl Violations {
    /// One by one; never empty.
    #[must_use]
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Violation> {
        self.violations.iter()
    }
}

impl fmt::Display for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = self.violations.len();
        let noun = if number == 1 { "violation" } else { "violations" };
        write!(f, "{number} {noun} of the contract by {}", self.backend)?;
        for violation in &self.violations {
            write!(f, "\n\n{violation}")?;
        }
        Ok(())
    }
}

/// The same as `Display`, for the message of a panic.
impl fmt::Debug for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Error for Violations {}

/// The report for a backend that keeps the contract.
///
/// A backend can keep the contract and still lack protections, because only three methods are required.
/// Printing the report lists the missing protections first, and then the number of skipped checks for each
/// reason.
#[derive(Clone, Debug, Default)]
pub struct Passed {
    pub(super) passed: Vec<&'static str>,
    pub(super) skipped: Vec<(&'static str, &'static str)>,
    pub(super) missing_protections: Vec<&'static str>,
}

impl Passed {
    /// The checks that passed.
    #[must_use]
    pub fn passed(&self) -> &[&'static str] {
        &self.passed
    }

    /// The checks that did not run, each with the reason.
    #[must_use]
    pub fn skipped(&self) -> &[(&'static str, &'static str)] {
        &self.skipped
    }
}

impl fmt::Display for Passed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.missing_protections.is_empty() {
            writeln!(f, "The backend lacks these protections:")?;
            for protection in &self.missing_protections {
                writeln!(f, "  * {protection}")?;
            }
            writeln!(f, "If the backend wraps another backend, forward every method of `LockBackend`.\n")?;
        }
        write!(f, "{} checks passed, {} skipped", self.passed.len(), self.skipped.len())?;
        let mut skipped_by_reason = BTreeMap::<&str, usize>::new();
        for (_, reason) in &self.skipped {
            *skipped_by_reason.entry(reason).or_default() += 1;
        }
        for (reason, checks) in skipped_by_reason {
            write!(f, "\n  {checks} skipped because {reason}")?;
        }
        Ok(())
    }
}
