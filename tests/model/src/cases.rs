//! The searches, and the result that each must have.

use crate::{
    invariants::Invariant::{ChainExclusion, Exclusion, Survival},
    rule::{Exemption, Rule, Uptime},
    search::{
        Case,
        Expected::{self, Breaks, Holds},
    },
    setup::{
        Disk,
        Role::{Reads, TakesOver, Writes},
        Setup,
    },
};

const fn case(name: &'static str, expected: Expected, setup: Setup) -> Case {
    Case { name, expected, setup }
}

/// Two clients with different TTLs compete for the lock.
const DIFFERENT_TTLS: Setup = Setup {
    rule: Rule::RENEWAL,
    max_ttl: 3,
    clients: &[Writes(&[2]), Writes(&[3])],
    restarts: 1,
    disks: &[Disk::Everything, Disk::Nothing, Disk::Snapshot],
    extends: true,
    restores: true,
    guarded_servers_store: true,
    late_copies: false,
};
/// Two clients with the same TTL compete for the lock.
const SAME_TTL: Setup = Setup { max_ttl: 2, clients: &[Writes(&[2]), Writes(&[2])], ..DIFFERENT_TTLS };
/// Two clients choose a new TTL for each round.
const CHANGING_TTLS: Setup = Setup { clients: &[Writes(&[1, 2, 3]), Writes(&[2, 3])], ..DIFFERENT_TTLS };
/// Three clients compete for the lock. This also covers a client that tries again after a rollback.
const THREE_WRITERS: Setup = Setup { clients: &[Writes(&[2]), Writes(&[2]), Writes(&[2])], ..SAME_TTL };
/// A transfer is delivered twice.
const DUPLICATE: Setup =
    Setup { clients: &[Writes(&[2]), TakesOver(0, &[2]), TakesOver(0, &[2])], ..SAME_TTL };
/// A lock is transferred while a third client competes for it.
const TRANSFER: Setup = Setup { clients: &[Writes(&[2]), TakesOver(0, &[2]), Writes(&[2])], ..SAME_TTL };
/// Two readers and a writer compete for the lock. A single reader would behave exactly like a writer.
const TWO_READERS: Setup = Setup { clients: &[Reads(&[2]), Reads(&[1]), Writes(&[2])], ..SAME_TTL };
/// A shared lock is transferred while a writer competes for it.
const READER_TRANSFER: Setup =
    Setup { clients: &[Reads(&[2]), TakesOver(0, &[2]), Writes(&[2])], ..SAME_TTL };
/// A lock is transferred twice in a row while a fourth client competes for it. Without that client, no two
/// clients could be active at once.
const CHAIN: Setup =
    Setup { clients: &[Writes(&[2]), TakesOver(0, &[2]), TakesOver(1, &[2]), Writes(&[2])], ..SAME_TTL };
/// A lock is transferred twice in a row, and the first transfer is delivered twice.
const CHAIN_DUPLICATE: Setup =
    Setup { clients: &[Writes(&[2]), TakesOver(0, &[2]), TakesOver(1, &[2]), TakesOver(0, &[2])], ..CHAIN };

const EMPTY: &[Disk] = &[Disk::Nothing];
const SNAPSHOT: &[Disk] = &[Disk::Snapshot];
/// With these disks, the search also checks that holders can extend their locks.
const INTACT: &[Disk] = &[Disk::Everything];

const NEW_LOCKS_ONLY: Rule = Rule::NEW_LOCKS_ONLY;
const VOTED_BEFORE: Rule = Rule { extension: Exemption::VotedBefore, ..Rule::RENEWAL };
const GRACE: Rule = Rule { extension: Exemption::VoteRanOutJustNow, ..Rule::RENEWAL };
const AT_REPLY: Rule = Rule { uptime: Uptime::AtReply, ..Rule::RENEWAL };
const INHERITED: Rule = Rule { takeover: Exemption::VoteIsRunning, ..Rule::RENEWAL };
const NEVER: Rule = Rule { extension: Exemption::Never, ..Rule::RENEWAL };

/// Adds late copies of every request, and sets the number of restarts.
const fn with_late_copies(restarts: u8, setup: Setup) -> Setup {
    Setup { restarts, late_copies: true, ..setup }
}

pub const ALL: &[Case] = &[
    // A guard that applies only to new locks.
    case(
        "new-locks-only/no-restart",
        Holds,
        Setup { rule: NEW_LOCKS_ONLY, ..with_late_copies(0, DIFFERENT_TTLS) },
    ),
    case(
        "new-locks-only/restored-key",
        Breaks(Exclusion),
        Setup { rule: NEW_LOCKS_ONLY, disks: EMPTY, guarded_servers_store: false, ..SAME_TTL },
    ),
    case(
        "new-locks-only/uncounted-key",
        Breaks(Exclusion),
        Setup { rule: NEW_LOCKS_ONLY, disks: EMPTY, restores: false, ..SAME_TTL },
    ),
    case(
        "new-locks-only/duplicate-takeover",
        Breaks(Exclusion),
        Setup { rule: NEW_LOCKS_ONLY, extends: false, ..DUPLICATE },
    ),
    case(
        "new-locks-only/takeover-of-uncounted-key",
        Breaks(Exclusion),
        Setup { rule: NEW_LOCKS_ONLY, extends: false, disks: EMPTY, ..TRANSFER },
    ),
    case(
        "new-locks-only/takeover-of-released-key",
        Breaks(Exclusion),
        Setup { rule: NEW_LOCKS_ONLY, extends: false, disks: SNAPSHOT, ..TRANSFER },
    ),
    case(
        "new-locks-only/two-readers",
        Breaks(Exclusion),
        Setup { rule: NEW_LOCKS_ONLY, ..with_late_copies(1, TWO_READERS) },
    ),
    case(
        "new-locks-only/reader-transfer",
        Breaks(Exclusion),
        Setup { rule: NEW_LOCKS_ONLY, extends: false, ..READER_TRANSFER },
    ),
    case(
        "new-locks-only/chain",
        Breaks(ChainExclusion),
        Setup { rule: NEW_LOCKS_ONLY, extends: false, ..CHAIN },
    ),
    case(
        "new-locks-only/chain-duplicate",
        Breaks(ChainExclusion),
        Setup { rule: NEW_LOCKS_ONLY, extends: false, ..CHAIN_DUPLICATE },
    ),
    // Rules that differ from the library's rule in one point.
    case(
        "variant/voted-before",
        Breaks(Exclusion),
        Setup { rule: VOTED_BEFORE, ..with_late_copies(1, DIFFERENT_TTLS) },
    ),
    case("variant/voted-before-without-copies", Holds, Setup { rule: VOTED_BEFORE, ..DIFFERENT_TTLS }),
    case(
        "variant/one-tick-of-grace",
        Breaks(Exclusion),
        Setup { rule: GRACE, disks: EMPTY, ..with_late_copies(1, DIFFERENT_TTLS) },
    ),
    case(
        "variant/uptime-at-reply",
        Breaks(Exclusion),
        Setup { rule: AT_REPLY, disks: EMPTY, ..with_late_copies(2, SAME_TTL) },
    ),
    case(
        "variant/takeover-inherits-votes",
        Breaks(Exclusion),
        Setup { rule: INHERITED, ..with_late_copies(1, DUPLICATE) },
    ),
    case("variant/never-votes", Breaks(Survival), Setup { rule: NEVER, disks: INTACT, ..SAME_TTL }),
    // The library's rule.
    case("renewal/different-ttls", Holds, with_late_copies(1, DIFFERENT_TTLS)),
    case("renewal/two-restarts", Holds, with_late_copies(2, SAME_TTL)),
    case("renewal/changing-ttls", Holds, with_late_copies(1, CHANGING_TTLS)),
    case("renewal/three-clients", Holds, with_late_copies(1, THREE_WRITERS)),
    case("renewal/duplicate-takeover", Holds, with_late_copies(1, DUPLICATE)),
    case("renewal/transfer", Holds, with_late_copies(1, TRANSFER)),
    case("renewal/two-readers", Holds, with_late_copies(1, TWO_READERS)),
    case("renewal/reader-transfer", Holds, with_late_copies(1, READER_TRANSFER)),
    case("renewal/chain", Holds, with_late_copies(1, CHAIN)),
    case("renewal/chain-duplicate", Holds, with_late_copies(1, CHAIN_DUPLICATE)),
    case("renewal/survival", Holds, Setup { disks: INTACT, ..with_late_copies(3, SAME_TTL) }),
    case("large/different-ttls", Holds, with_late_copies(2, DIFFERENT_TTLS)),
    case("large/duplicate-takeover", Holds, with_late_copies(2, DUPLICATE)),
    case("large/transfer", Holds, with_late_copies(2, TRANSFER)),
    case("large/three-restarts", Holds, with_late_copies(3, SAME_TTL)),
    case("large/voted-before-without-copies", Holds, Setup { rule: VOTED_BEFORE, restarts: 2, ..SAME_TTL }),
];
