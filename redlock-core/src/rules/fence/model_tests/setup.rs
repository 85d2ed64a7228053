//! The configuration of the fencing model. A [`Setup`] selects the faults that can occur, such as data loss
//! and clock skew. It can also select one [`Deviation`], a deliberate bug that the model checker is expected
//! to find.

/// The options for a model with `A` attempts. Whatever the options, keys can vanish, and requests and replies
/// can be delayed, lost or reordered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup<const A: usize> {
    /// The resources that each attempt tries to lock, as a bit set.
    pub(super) wants: [u8; A],
    /// How many times each node can grant the same acquire request. A value above 1 models duplicated
    /// requests.
    pub(super) executions: u8,
    /// The highest initial value of a counter. The search tries every combination of values from 0 to this
    /// limit.
    pub(super) first_counters: u32,
    pub(super) clocks: Clocks,
    /// The maximum number of times that a node restarts and loses data, counted over all nodes.
    pub(super) losses: u8,
    /// What a node loses when it restarts.
    pub(super) loss: Loss,
    /// The length of the restart guard in ticks. A node's replies do not count for this long after it loses
    /// data.
    pub(super) guard: u8,
    /// The number of ticks within which an attempt must finish. `None` means no deadline.
    pub(super) patience: Option<u8>,
    /// The number of ticks after which an unchanged counter can expire. `None` means that counters never
    /// expire.
    pub(super) counter_ttl: Option<u8>,
    /// How many times each node can restore the keys of an attempt that has acquired its lock.
    pub(super) put_backs: u8,
    /// Whether holders extend their locks. An extension tells the nodes to raise their counters to the lock's
    /// fencing token.
    pub(super) extends: bool,
    /// Whether a key can vanish in a separate step. Otherwise a key vanishes only when the node grants it
    /// again, which needs fewer states. That shortcut hides no bug, because keeping a key longer only gives
    /// its holder more possible steps.
    pub(super) keys_vanish_in_steps: bool,
    /// The number of nodes that must agree on a fencing token. `None` means a majority.
    pub(super) quorum: Option<usize>,
    pub(super) deviation: Option<Deviation>,
}

/// How the model represents time and the numbers that clients propose as fencing tokens.
#[derive(Clone, Copy, Debug)]
pub(super) enum Clocks {
    /// Time does not pass. Whenever a node grants a lock, it can use any of these numbers as the client's
    /// proposal.
    Any(&'static [u32]),
    /// Time advances in ticks until it reaches `end`, and each client proposes the time on its own clock. The
    /// nodes' clocks are correct, and each client's clock is off by one of the `skews`. One tick equals the
    /// time by which a node lets a proposal be ahead of its own clock.
    Skewed { end: u8, skews: &'static [i8] },
}

/// The ways in which a node can lose data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// The node restarts without any data.
    All,
    /// The node restarts from a snapshot that it saved at any earlier time.
    Rollback,
}

/// A deliberate bug in the clients or the nodes, which the model checker must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Deviation {
    /// The client uses the highest granted counter as its fencing token, without raising the other counters.
    RaiseIsLeftOut,
    /// The client accepts a single node's counter as its fencing token.
    OneGrantIsAQuorum,
    /// The client accepts a raise that only one node has acknowledged.
    OneRaiseIsAQuorum,
    /// The client treats a counter above the requested number as an acknowledgement of its raise.
    HigherIsAcknowledged,
    /// When a raise finds a higher counter, the client uses that counter as its fencing token without raising
    /// again.
    HigherIsTheToken,
    /// The client counts the acknowledgements of one raise towards its next raise.
    OldAcknowledgementsCount,
    /// The client counts a node's duplicated reply as a second vote.
    OneNodeVotesTwice,
    /// The client's second attempt reuses the lock token of its first attempt, and counts the first attempt's
    /// grants.
    OldGrantsCount,
    /// When an extension finds a higher counter, the client adopts that counter as its fencing token.
    ExtensionChangesTheToken,
    /// The client accepts replies after the attempt's deadline.
    DeadlineIsIgnored,
    /// The node grants a lock without incrementing the counter.
    GrantDoesNotCount,
    /// The node sets the counter to the client's proposal, even if the counter was higher.
    ProposalReplaces,
    /// The node deletes a counter when the lock's key vanishes.
    CountersEndWithKeys,
    /// The node acknowledges a raise even if it does not hold the attempt's keys.
    RaiseNeedsNoKey,
    /// The node replies to a raise with the requested number, even if its counter is higher.
    RaiseAcknowledgesHigher,
    /// The node lowers a counter that is above the number in a raise.
    RaiseLowers,
    /// In a raise for several resources, the node checks only the first resource's key.
    RaiseNeedsOneKey,
    /// In a raise for several resources, the node changes only the first resource's counter.
    RaiseChangesOneCounter,
    /// When granting several resources, the node increments from the first resource's counter instead of the
    /// highest counter.
    OneCounterCounts,
    /// When granting several resources, the node increments each counter separately instead of setting them
    /// all to one number.
    EachCountsForItself,
    /// The node does not increment the counters if the attempt already holds some of the requested keys.
    PartlyHeldDoesNotCount,
    /// The node accepts a proposal that is too far ahead of its own clock.
    ProposalIsNotLimited,
    /// The client counts a node's reply to a raise while the restart guard should still exclude that node.
    GuardLetsRaisesPass,
}

impl<const A: usize> Setup<A> {
    /// The simplest configuration: all attempts want the same resource, no node loses data, and time does not
    /// pass.
    pub(super) const PLAIN: Self = Self {
        wants: [1; A],
        executions: 1,
        first_counters: 1,
        clocks: Clocks::Any(&[0]),
        losses: 0,
        loss: Loss::All,
        guard: 0,
        patience: None,
        counter_ttl: None,
        put_backs: 0,
        extends: false,
        keys_vanish_in_steps: false,
        quorum: None,
        deviation: None,
    };
}
