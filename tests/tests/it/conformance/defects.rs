//! The defects that the suite has to find, each below the check that is for it and the clause that it
//! breaks: the request, and what a backend does wrong about it.

use std::{future::pending, num::NonZeroU64, time::Duration};

use futures_util::{FutureExt as _, future::BoxFuture};
use redlock_core::{
    BackendError,
    BackendErrorKind::{self, *},
    KeyState, LockBackend as _, MAX_TTL, MemoryBackend, Runtime as _,
    conformance::{self, Clause, Outcome, Suite},
};
use redlock_tests::harness::ms;
use tokio::{sync::oneshot, task::yield_now};

use super::defective::{
    Answer, Ask, Defective, Reply,
    Verb::{self, *},
    Wrong::{self, *},
};

pub(super) struct Defect {
    pub(super) check: &'static str,
    pub(super) run: for<'k> fn(&'k Suite<'k>) -> BoxFuture<'k, Outcome>,
    pub(super) clause: Clause,
    pub(super) verb: Verb,
    pub(super) what: &'static str,
    pub(super) wrong: Wrong,
}

macro_rules! wrong {
    ($it:ident $ask:ident Slowly $does:block) => { Slowly(|$it, $ask| Box::pin(async move $does)) };
    ($it:ident $ask:ident Unpolled {}) => { Unpolled };
    ($it:ident $ask:ident Server $does:block) => { Server(|$it| $does) };
    ($it:ident $ask:ident Uptime $does:block) => { Uptime(|$it| $does) };
    ($it:ident $ask:ident $kind:ident $does:block) => { $kind(|$it, $ask| $does) };
}

macro_rules! defects {
    (
        |$it:ident, $ask:ident|
        $([$check:ident: $clause:ident] $($verb:ident $what:literal $kind:ident $does:tt)+)+
    ) => {
        #[allow(unused_variables, reason = "few of them need both arguments")]
        pub(super) const DEFECTS: &[Defect] = &[$($(Defect {
            check: stringify!($check),
            run: |suite| conformance::$check(suite).boxed(),
            clause: Clause::$clause,
            verb: $verb,
            what: $what,
            wrong: wrong!($it $ask $kind $does),
        },)+)+];
    };
}

defects! { |it, ask|
    [a_free_key_is_granted_and_released: HeldByToken]
    Acquire "refuses everybody" Instead { Some(no()) }
    Release "does nothing" Instead { Some(yes()) }
    [a_held_key_is_refused_to_others: HeldByToken]
    Acquire "overwrites" First { if it.is_taken(ask) { it.remove(&ask.names) } }
    [only_the_holder_extends: HeldByToken]
    Extend "revives a key" First { take_the_free(it, ask) }
    Extend "ignores the token" First { be_the_holder(it, ask) }
    [only_the_holder_releases: HeldByToken]
    Release "ignores the token" First { be_the_holder(it, ask) }
    Release "always says removed" Instead { it.now(ask).is_ok().then(yes) }
    [others_leave_the_ttl_alone: HeldByToken]
    Acquire "extends when it is refused" First { if it.is_taken(ask) { it.set_ttl(&ask.names, ask.ttl) } }
    Extend "extends when it is refused" First { if it.is_taken(ask) { it.set_ttl(&ask.names, ask.ttl) } }
    [a_key_lives_for_its_ttl: HeldByToken]
    Any "forgets the TTL" First { ask.ttl = MAX_TTL }
    Any "takes ms for seconds" First { ask.ttl = (ask.ttl * 1000).min(MAX_TTL) }
    Any "rounds up to seconds" First { ask.ttl = ms(1000 * ask.ttl.as_millis().div_ceil(1000) as u64) }
    Any "cuts off a tenth of the TTL" First { ask.ttl -= ask.ttl / 10 }
    [a_lapsed_key_is_not_the_old_holders: HeldByToken]
    Any "trusts its memory of a grant" Instead { match ask.verb {
        Extend if !it.has_all(ask) => it.remembers(ask.token.as_str()).then(yes),
        Acquire => {
            it.memory().push_back(ask.token.as_str().to_owned());
            None
        }
        _ => None,
    } }
    [the_shortest_and_the_longest_ttl_are_kept: HeldByToken]
    Any "takes 1 ms for no TTL" First { if ask.ttl == ms(1) { ask.ttl = MAX_TTL } }
    Any "has 32 bits for the TTL" First { ask.ttl = ms(u64::from(ask.ttl.as_millis() as u32)) }
    [one_of_many_contenders_wins: HeldByToken]
    Acquire "looks, and then stores" Slowly {
        let is_taken = it.is_taken(&ask);
        yield_now().await;
        if is_taken {
            return no();
        }
        it.store(&ask.names, ask.token.as_str(), ask.ttl);
        yes()
    }
    [another_instance_sees_the_keys: HeldByToken]
    Any "has keys of its own" First { if it.is_second { rename(ask, |name| format!("{name}, too")) } }
    [another_instance_knows_the_server_by_the_same_identity: OneIdentity]
    Any "has an identity of its own" Server {
        if it.is_second { MemoryBackend::new(it.runtime.clone()).server() } else { it.node.server() }
    }
    [an_inspection_reports_the_keys: HeldByToken]
    Inspect "says free" Instead { Some(Ok(Reply::Keys(vec![KeyState::Free; ask.names.iter().len()]))) }
    Inspect "reverses the keys" First { ask.names = ask.names.as_slice().iter().rev().collect() }
    Inspect "shows another TTL" Instead {
        let state = |value: String| KeyState::held(value.as_bytes(), Some(MAX_TTL));
        let states = ask.names.iter().map(|name| it.node.get(name).map_or(KeyState::Free, state));
        Some(Ok(Reply::Keys(states.collect())))
    }
    [an_inspection_reports_the_keys: ClassifiedErrors]
    Inspect "is transient" Instead { Some(fail(Transient)) }

    [names_are_taken_byte_for_byte: HeldByToken]
    Any "trims names" First { rename(ask, |name| name.trim().to_owned()) }
    Any "cuts names at NUL" First { rename(ask, |name| name.split('\0').take(1).collect()) }
    Any "cuts names at 255 letters" First { rename(ask, |name| name.chars().take(255).collect()) }
    Any "has names in lower case" First { rename(ask, str::to_lowercase) }
    Any "normalizes names" First { rename(ask, |name| name.replace("e\u{301}", "é")) }
    Any "escapes names" First { rename(ask, |name| name.replace('\n', "\\n")) }
    [names_are_no_patterns_and_no_prefixes: HeldByToken]
    Any "releases by prefix" First { release_by_prefix(it, ask, "") }
    Any "releases by pattern" First { release_by_prefix(it, ask, "*") }
    [tokens_are_compared_byte_for_byte: HeldByToken]
    Any "has tokens in lower case" First { change_token(ask, str::to_lowercase) }
    Any "cuts tokens at 32 digits" First { change_token(ask, |token| token[..32].to_owned()) }
    Any "has tokens as numbers" First {
        change_token(ask, |token| format!("{:0>32}", token.trim_start_matches('0')));
    }

    [an_acquire_of_several_is_all_or_nothing: AllOrNothing]
    Acquire "takes the free ones" First { if it.is_taken(ask) { take_the_free(it, ask) } }
    Acquire "stops at the first refusal" Instead { one_by_one(it, ask) }
    Acquire "takes the first only" First { keep(ask, 1) }
    [an_extension_of_several_is_all_or_nothing: AllOrNothing]
    Extend "extends its own ones" First { begin_with_the_own(it, ask) }
    [a_release_of_several_removes_what_is_held: AllOrNothing]
    Release "stops at the first refusal" Instead { one_by_one(it, ask) }
    Release "needs all" Instead { (!it.has_all(ask)).then(no) }
    Release "says removed for some" Instead {
        let has_some = it.own(ask).iter().len() > 0;
        it.now(ask).is_ok().then(if has_some { yes } else { no })
    }
    [many_resources_are_one_request: AllOrNothing]
    Acquire "takes ten at most" First { keep(ask, 10) }
    [several_resources_are_taken_at_one_instant: AllOrNothing]
    Acquire "takes one after the other" Slowly {
        for (position, one) in each(&ask).iter().enumerate() {
            if let Ok(Reply::No) = it.now(one) {
                it.remove(&ask.names.iter().take(position).collect());
                return no();
            }
            yield_now().await;
        }
        yes()
    }

    [a_repeated_acquire_is_granted_and_extends_nothing: Idempotent]
    Acquire "refuses its holder" Instead { it.has_all(ask).then(no) }
    Acquire "renews the TTL" First { renew(it, ask) }
    [a_repeated_acquire_shortens_nothing: Idempotent]
    Acquire "renews a longer TTL" First { renew(it, ask) }
    [an_acquire_of_some_that_are_held_is_granted: Idempotent]
    Acquire "is in its own way" Instead { (it.own(ask).iter().len() > 0 && !it.has_all(ask)).then(no) }
    [an_extension_lengthens_the_ttl: ExtendNeverShortens]
    Extend "does nothing" Instead { it.has_all(ask).then(yes) }
    Extend "adds to the TTL" First { ask.ttl += it.left(ask) }
    [an_extension_of_several_lengthens_all: ExtendNeverShortens]
    Extend "extends the first only" First { keep(ask, 1) }
    [an_extension_never_shortens: ExtendNeverShortens]
    Extend "shortens" First { renew(it, ask) }
    Extend "shortens if it is for one" First { if ask.names.iter().len() == 1 { renew(it, ask) } }

    [a_replacement_gives_the_keys_to_the_new_token: HeldByToken]
    Replace "does nothing" Instead { it.has_all(ask).then(yes) }
    [a_replacement_gives_the_keys_to_the_new_token: ClassifiedErrors]
    Replace "is transient" Instead { Some(fail(Transient)) }
    [a_replacement_needs_the_old_token: HeldByToken]
    Replace "ignores the old token" First { be_the_holder(it, ask) }
    Replace "revives a key" First { take_the_free(it, ask) }
    [a_replacement_of_several_is_all_or_nothing: AllOrNothing]
    Replace "replaces its own ones" First { begin_with_the_own(it, ask) }
    [a_repeated_replacement_is_granted: Idempotent]
    Replace "needs all" Instead { (!it.has_all(ask)).then(no) }
    [a_replacement_lengthens_and_never_shortens: ExtendNeverShortens]
    Replace "shortens" First { renew(it, ask) }
    Replace "does not extend" First { ask.ttl = ms(1) }

    [requests_take_effect_in_order: InOrder]
    Acquire "is overtaken" Slowly {
        it.runtime.sleep(ms(5)).await;
        it.send(&ask).await
    }
    [a_long_request_is_not_overtaken: InOrder]
    Acquire "is overtaken if it is long" Slowly {
        if ask.names.iter().map(str::len).sum::<usize>() > 50_000 {
            it.runtime.sleep(ms(1)).await;
        }
        it.send(&ask).await
    }
    [a_request_that_was_never_polled_does_nothing: InOrder]
    Acquire "is sent before the poll" Unpolled {}
    [a_release_removes_what_a_dropped_acquire_left: InOrder]
    Acquire "is sent late if it is dropped" Slowly {
        let (waits, dropped) = oneshot::channel::<()>();
        let (late, request) = (it.clone(), ask.clone());
        it.runtime.spawn(Box::pin(async move {
            if dropped.await.is_err() {
                late.runtime.sleep(ms(10)).await;
                drop(late.send(&request).await);
            }
        }));
        yield_now().await;
        waits.send(()).unwrap();
        it.send(&ask).await
    }
    [replies_belong_to_their_requests: InOrder]
    Acquire "gets the next reply, whose it may be" Slowly {
        let is_granted = matches!(it.send(&ask).await?, Reply::Yes);
        it.memory().push_back(is_granted.to_string());
        yield_now().await;
        let next = it.memory().pop_front();
        if next.as_deref() == Some("true") { yes() } else { no() }
    }
    [order_is_kept_in_a_busy_task: InOrder]
    Acquire "is overtaken behind a hundred others" Slowly {
        if it.node.requests() % 100 > 97 {
            yield_now().await;
        }
        it.send(&ask).await
    }
    [many_requests_in_a_row_get_replies: InOrder]
    Acquire "refuses after 200 requests" Instead { (it.node.requests() > 200).then(no) }

    [a_request_is_one_command: OneRoundTrip]
    Acquire "is sent twice" First { drop(it.now(ask)) }
    AcquireFenced "is sent twice" First { drop(it.now(ask)) }
    Annotate "is sent twice" First { drop(it.now(ask)) }
    Acquire "is sent twice by readers" First { if ask.shared { drop(it.now(ask)) } }
    Acquire "is a command for each key" Instead { one_by_one(it, ask) }
    Release "looks first" First { drop(it.now(&ask.with(Inspect))) }
    [a_request_is_not_sent_again: OneRoundTrip]
    Acquire "is sent again after a timeout" Slowly {
        let answer = it.send(&ask).await;
        if answer.is_err() { it.send(&ask).await } else { answer }
    }

    [a_short_timeout_ends_the_request: BoundedByTimeout]
    Any "never ends within less than 1 ms" Slowly {
        if ask.timeout < ms(1) { pending().await } else { it.send(&ask).await }
    }
    [a_long_timeout_works: BoundedByTimeout]
    Any "rejects a long timeout" Instead { (ask.timeout == MAX_TTL).then(|| fail(Rejected)) }
    [a_stopped_node_fails_before_the_deadline: BoundedByTimeout]
    Any "ignores its timeout" First { ask.timeout = MAX_TTL }
    [a_stopped_node_fails_before_the_deadline: ClassifiedErrors]
    Any "is transient when it times out" Slowly { it.send(&ask).await.or_else(|_| fail(Transient)) }
    Any "is rejected when it times out" Slowly { it.send(&ask).await.or_else(|_| fail(Rejected)) }
    [a_slow_reply_is_awaited: BoundedByTimeout]
    Any "has a timeout of its own" First { ask.timeout = ask.timeout.min(ms(500)) }
    [a_release_behind_an_acquire_that_timed_out_leaves_no_key: InOrder]
    Release "is not sent to a stopped node" Slowly {
        let look = ask.with(Inspect);
        if it.send(&look).now_or_never().is_none() { it.never(&ask).await } else { it.send(&ask).await }
    }
    [a_node_that_is_down_fails_before_the_deadline: BoundedByTimeout]
    Any "hangs while the node is down" Slowly {
        let Ok(reply) = it.send(&ask).await else { return pending().await };
        Ok(reply)
    }
    Any "fails for ever once it has failed" Slowly {
        let answer = it.send(&ask).await;
        if answer.is_err() {
            it.memory().push_back("failed".to_owned());
        }
        if it.remembers("failed") { fail(Indeterminate) } else { answer }
    }
    [a_node_that_is_down_fails_before_the_deadline: ClassifiedErrors]
    Any "is rejected while the node is down" Slowly { it.send(&ask).await.or_else(|_| fail(Rejected)) }
    Acquire "is refused while the node is down" Slowly { it.send(&ask).await.or_else(|_| no()) }
    [nothing_is_sent_late: BoundedByTimeout]
    Acquire "is sent when the node is up again" Slowly {
        let answer = it.send(&ask).await;
        if answer.is_err() {
            let late = it.clone();
            it.runtime.spawn(Box::pin(async move {
                while late.send(&ask).await.is_err() {
                    late.runtime.sleep(ms(20)).await;
                }
            }));
        }
        answer
    }

    [a_watch_of_free_keys_completes_at_once: ClassifiedErrors]
    Watch "is transient" Instead { Some(fail(Transient)) }
    [a_watch_of_free_keys_completes_at_once: WatchMissesNothing]
    Watch "does not look" Slowly {
        if it.is_free(&ask) { it.never(&ask).await } else { it.send(&ask).await }
    }
    [a_watch_of_held_keys_waits: WatchMissesNothing]
    Watch "completes at once" Instead { Some(yes()) }
    [a_watch_of_held_keys_waits: BoundedByTimeout]
    Watch "ignores its timeout" First { ask.timeout = MAX_TTL }
    [a_release_beside_the_start_of_a_watch_is_not_missed: WatchMissesNothing]
    Watch "looks, and then listens" Slowly {
        if it.is_free(&ask) {
            return yes();
        }
        it.runtime.sleep(Duration::from_micros(500)).await;
        if it.is_free(&ask) { it.never(&ask).await } else { it.send(&ask).await }
    }
    [a_watch_ends_at_a_release_by_anybody: WatchMissesNothing]
    Any "hears its own instance only" Slowly {
        deaf_after(it.is_second && ask.verb == Release, &it, &ask).await
    }
    [all_watches_of_a_key_end_at_its_release: WatchMissesNothing]
    Watch "wakes one only" Slowly {
        match it.turn.try_lock() {
            Ok(_only) => it.send(&ask).await,
            Err(_) => it.never(&ask).await,
        }
    }
    [a_watch_ends_at_the_expiry: WatchMissesNothing]
    Watch "misses the expiry" Slowly {
        let (left, start) = (it.left(&ask), it.runtime.now());
        let answer = it.send(&ask).await;
        let has_expired = !left.is_zero() && it.runtime.now() - start >= left;
        if has_expired { it.never(&ask).await } else { answer }
    }
    [a_watch_of_several_waits_for_all: WatchMissesNothing]
    Watch "ends at the first key" First {
        ask.names = it.free(ask).iter().chain(&ask.names).take(1).collect();
    }
    [a_watch_goes_on_after_an_extension: WatchMissesNothing]
    Any "hears nothing after an extension" Slowly { deaf_after(ask.verb == Extend, &it, &ask).await }

    [a_fenced_acquire_stores_the_token: HeldByToken]
    AcquireFenced "stores nothing" Instead {
        let answer = it.now(ask);
        it.remove(&it.own(ask));
        Some(answer)
    }
    AcquireFenced "overwrites" First { if it.is_taken(ask) { it.remove(&ask.names) } }
    [a_grant_counts_on_or_up_to_the_proposal: CountersOnlyGrow]
    AcquireFenced "does not count on" Instead {
        let before = it.highest(ask);
        it.now(ask).is_ok().then(|| it.count(ask, before.max(ask.number).max(1)))
    }
    AcquireFenced "ignores the proposal" First { ask.number = 0 }
    AcquireFenced "goes down to the proposal" Instead {
        (it.now(ask).is_ok() && ask.number > 0).then(|| it.count(ask, ask.number))
    }
    [a_proposal_is_limited_by_the_nodes_clock: CountersOnlyGrow]
    AcquireFenced "takes any proposal" Instead {
        (it.now(ask).is_ok() && ask.number > HIGHEST).then(|| it.count(ask, HIGHEST - 100))
    }
    [a_repeated_fenced_acquire_keeps_the_counter: Idempotent]
    AcquireFenced "counts again" First { if it.has_all(ask) { count_on(it, ask) } }
    AcquireFenced "refuses its holder" Instead { it.has_all(ask).then(no) }
    [a_fenced_acquire_of_several_is_all_or_nothing: AllOrNothing]
    AcquireFenced "takes the free ones" First { if it.is_taken(ask) { take_the_free(it, ask) } }
    AcquireFenced "counts when it is refused" First { if it.is_taken(ask) { count_on(it, ask) } }
    [several_resources_get_one_number: CountersOnlyGrow]
    AcquireFenced "counts each for itself" Instead {
        send_each(it, ask);
        Some(counter(it.highest(ask)))
    }
    AcquireFenced "counts the first only" Instead {
        let answer = it.now(&each(ask)[0]);
        it.now(&ask.with(Acquire)).is_ok().then_some(answer)
    }
    [a_raise_sets_what_is_lower_and_leaves_what_is_higher: CountersOnlyGrow]
    Raise "does nothing" Instead { it.has_all(ask).then(|| counter(ask.number)) }
    Raise "lowers" Instead { it.has_all(ask).then(|| it.count(ask, ask.number)) }
    Raise "acknowledges what is higher" Instead { match it.now(ask) {
        Ok(Reply::Counter(_)) => Some(counter(ask.number)),
        answer => Some(answer),
    } }
    [a_raise_needs_the_token: HeldByToken]
    Raise "ignores the token" First { be_the_holder(it, ask) }
    Raise "raises a free key" Instead { it.is_free(ask).then(|| it.count(ask, ask.number)) }
    Raise "raises when it is refused" First { if !it.has_all(ask) { drop(it.count(ask, ask.number)) } }
    [a_raise_of_several_is_all_or_nothing: AllOrNothing]
    Raise "raises its own ones" First { begin_with_the_own(it, ask) }
    Raise "raises the first only" First { keep(ask, 1) }
    [a_raise_extends_by_its_ttl_and_never_shortens: ExtendNeverShortens]
    Raise "does not extend" First { ask.ttl = Duration::ZERO }
    Raise "always extends" First { if ask.ttl.is_zero() { ask.ttl = MAX_TTL } }
    Raise "shortens" First { renew(it, ask) }
    [a_counter_outlives_its_key: CountersOnlyGrow]
    Release "removes the counter" Instead { forget_counters(it, ask) }
    Replace "removes the counter" Instead { forget_counters(it, ask) }
    AcquireFenced "lets the counter end with the key" First { ask.counter_ttl = Some(ask.ttl) }
    [a_counter_lives_for_its_ttl: CountersOnlyGrow]
    Any "keeps counters for ever" First { ask.counter_ttl = None }
    Any "removes counters early" First { ask.counter_ttl = ask.counter_ttl.map(|ttl| ttl / 4) }
    [a_raise_keeps_the_counter_alive: CountersOnlyGrow]
    Raise "leaves the TTL of a higher counter" Instead {
        (it.has_all(ask) && it.highest(ask) >= ask.number).then(|| counter(it.highest(ask)))
    }
    [counters_are_exact_up_to_the_highest: CountersOnlyGrow]
    Any "has 14 digits for a counter" Instead { match it.now(ask) {
        Ok(Reply::Counter(all)) if all.get() > HIGHEST / 2 => Some(it.count(ask, all.get() / 100 * 100)),
        answer => Some(answer),
    } }
    AcquireFenced "grants the last number again" Instead {
        (it.highest(ask) == HIGHEST).then(|| it.now(&ask.with(Acquire)).and(counter(HIGHEST)))
    }
    AcquireFenced "is transient without a number" Instead {
        (it.highest(ask) == HIGHEST).then(|| fail(Transient))
    }
    AcquireFenced "takes the key without a number" First {
        if it.highest(ask) == HIGHEST { take_the_free(it, ask) }
    }
    Raise "goes beyond the highest" Instead { (ask.number > HIGHEST).then(|| counter(ask.number)) }

    [shortened_keys_expire_on_time: ShorteningIsNeverEarly]
    Shorten "shortens too much" First { ask.ttl /= 2 }
    Shorten "does not shorten" Instead { Some(yes()) }
    Shorten "also lengthens" First { renew(it, ask) }
    [shortening_needs_the_token: ShorteningIsNeverEarly]
    Shorten "shortens the keys of any token" First { it.set_ttl(&ask.names, ask.ttl) }
    [shortening_affects_only_one_reader: ShorteningIsNeverEarly]
    Shorten "shortens the key of all readers" Instead { it.set_ttl(&ask.names, ask.ttl); Some(yes()) }

    [a_note_is_shown_while_its_token_holds_the_key: NoteChangesNoLock]
    Annotate "does nothing" Instead { Some(yes()) }
    Annotate "keeps the first note" Instead { keep_the_first_note(it, ask) }
    Inspect "shows the note of another" Instead {
        let Ok(Reply::Keys(states)) = it.now(ask) else { return None };
        let noted = |(name, state): (&str, KeyState)| match it.node.note(name) {
            Some(note) if ask.notes => state.with_note(note.as_bytes()),
            _ => state,
        };
        Some(Ok(Reply::Keys(ask.names.iter().zip(states).map(noted).collect())))
    }
    [a_note_is_stored_as_it_is: NoteChangesNoLock]
    Annotate "cuts the note" First { ask.note = ask.note.take().map(|note| note.chars().take(64).collect()) }
    [a_note_needs_the_token: NoteChangesNoLock]
    Annotate "ignores the token" First { be_the_holder(it, ask) }
    Annotate "writes beside a free key" Instead {
        let free = it.free(ask);
        it.store(&free, ask.token.as_str(), MAX_TTL);
        let answer = it.now(ask);
        it.remove(&free);
        Some(answer)
    }
    [a_note_is_removed_by_its_token_alone: NoteChangesNoLock]
    Annotate "removes nothing" Instead { ask.note.is_none().then(yes) }
    Annotate "removes the note of another" First { if ask.note.is_none() { be_the_holder(it, ask) } }
    Annotate "removes beside held keys only" First { if ask.note.is_none() { ask.names = it.own(ask) } }
    [a_note_is_beside_each_key_that_the_token_holds: NoteChangesNoLock]
    Annotate "writes beside the first only" First { keep(ask, 1) }
    Annotate "needs all" Instead { (!it.has_all(ask)).then(no) }
    [a_note_leaves_the_key_as_it_is: NoteChangesNoLock]
    Annotate "extends the key" First { it.set_ttl(&it.own(ask), MAX_TTL) }
    Annotate "shortens the key" First { it.set_ttl(&it.own(ask), ms(10)) }
    Annotate "stores the note as the key" First { it.store(&it.own(ask), "a note", MAX_TTL) }
    [a_note_lives_as_long_as_its_key: NoteChangesNoLock]
    Annotate "outlives the key" Instead {
        let (own, left) = (it.own(ask), it.left(ask));
        it.set_ttl(&own, MAX_TTL);
        let answer = it.now(ask);
        it.set_ttl(&own, left);
        Some(answer)
    }
    Annotate "keeps the expiry of the first note" Instead { keep_the_first_note(it, ask) }

    [readers_share_a_key_and_keep_others_out: ReadersShare]
    Any "takes readers for writers" First { ask.shared = false }
    Release "frees the key for the first reader that leaves" Instead {
        let answer = it.now(ask);
        if let Ok(Reply::Yes) = answer {
            it.remove(&ask.names);
        }
        Some(answer)
    }
    [a_key_is_held_until_the_last_reader_is_out: ReadersShare]
    Acquire "lets the key end with the first reader" Instead { keep_the_expiry(it, ask) }
    Release "lets the key outlive the last reader" Instead { keep_the_expiry(it, ask) }
    [a_reader_is_out_after_its_own_ttl: ReadersShare]
    Extend "lets a reader in again" First { if ask.shared { ask.verb = Acquire } }
    [a_reader_acquires_again_and_extends_as_any_holder: ReadersShare]
    Acquire "extends a reader" First { if ask.shared { drop(it.now(&ask.with(Extend))) } }
    Extend "shortens a reader" Instead { and_then(it, ask, &[Release, Acquire]) }
    [a_reader_takes_the_place_of_another: ReadersShare]
    Replace "leaves the old reader" Instead { and_then(it, ask, &[Acquire]) }
    [several_keys_are_read_together_or_not_at_all: AllOrNothing]
    Acquire "reads the free ones" First { if ask.shared { send_each(it, ask) } }
    [new_readers_wait_while_they_are_held_back: ReadersShare]
    HoldBack "does nothing" Instead { Some(yes()) }
    HoldBack "has no end" First { if !ask.ttl.is_zero() { ask.ttl = MAX_TTL } }
    [a_watch_of_a_reader_ends_when_new_ones_are_let_in: WatchMissesNothing]
    Watch "waits for those who read" First { ask.shared = false }

    [an_uptime_grows_no_faster_than_time: UptimeNeverTooLong]
    Any "counts time twice" Uptime { Ok(2 * it.runtime.elapsed()) }
    [an_uptime_grows_no_faster_than_time: ClassifiedErrors]
    Any "has a transient uptime" Uptime { Err(BackendError::new(Transient, "not yet")) }
    [a_restart_begins_a_new_uptime: UptimeNeverTooLong]
    Any "forgets a restart" Uptime { Ok(it.runtime.elapsed()) }
}

fn yes() -> Answer {
    Ok(Reply::Yes)
}

fn no() -> Answer {
    Ok(Reply::No)
}

fn counter(counter: u64) -> Answer {
    Ok(Reply::Counter(NonZeroU64::new(counter).unwrap()))
}

fn fail(kind: BackendErrorKind) -> Answer {
    Err(BackendError::new(kind, "a defect"))
}

fn rename(ask: &mut Ask, change: fn(&str) -> String) {
    ask.names = ask.names.iter().map(change).collect();
}

fn change_token(ask: &mut Ask, change: fn(&str) -> String) {
    ask.token = change(ask.token.as_str()).parse().unwrap();
}

fn keep(ask: &mut Ask, most: usize) {
    ask.names = ask.names.iter().take(most).collect();
}

/// The request for each name alone.
fn each(ask: &Ask) -> Vec<Ask> {
    ask.names.iter().map(|name| Ask { names: name.into(), ..ask.clone() }).collect()
}

fn send_each(it: &Defective, ask: &mut Ask) {
    each(ask).iter().for_each(|one| drop(it.now(one)));
}

fn one_by_one(it: &Defective, ask: &mut Ask) -> Option<Answer> {
    let refused = each(ask).iter().map(|one| it.now(one)).find(|answer| !matches!(answer, Ok(Reply::Yes)));
    Some(refused.unwrap_or_else(yes))
}

fn begin_with_the_own(it: &Defective, ask: &mut Ask) {
    drop(it.now(&Ask { names: it.own(ask), ..ask.clone() }));
}

/// Sends the request with the token that is there.
fn be_the_holder(it: &Defective, ask: &mut Ask) {
    let value = ask.names.iter().find_map(|name| it.node.get(name));
    ask.token = value.and_then(|value| value.parse().ok()).unwrap_or_else(|| ask.token.clone());
}

fn take_the_free(it: &Defective, ask: &mut Ask) {
    it.store(&it.free(ask), ask.token.as_str(), ask.ttl);
}

/// Lets its keys expire after the TTL, also if that is earlier than before.
fn renew(it: &Defective, ask: &mut Ask) {
    if !ask.ttl.is_zero() {
        it.set_ttl(&it.own(ask), ask.ttl);
    }
}

/// The request leaves the expiry of keys as it was.
fn keep_the_expiry(it: &Defective, ask: &mut Ask) -> Option<Answer> {
    let left = it.left(ask);
    let answer = it.now(ask);
    if !left.is_zero() {
        it.set_ttl(&ask.names, left);
    }
    Some(answer)
}

/// A grant is followed by other requests of the same token.
fn and_then(it: &Defective, ask: &mut Ask, verbs: &[Verb]) -> Option<Answer> {
    let answer = it.now(ask);
    if let Ok(Reply::Yes) = answer {
        verbs.iter().for_each(|verb| drop(it.now(&ask.with(*verb))));
    }
    Some(answer)
}

/// Also releases the keys that begin with a name which ends in `mark`.
fn release_by_prefix(it: &Defective, ask: &mut Ask, mark: &str) {
    if ask.verb == Acquire {
        it.memory().extend(ask.names.iter().map(str::to_owned));
    }
    if ask.verb == Release {
        let prefixes: Vec<_> = ask.names.iter().filter_map(|name| name.strip_suffix(mark)).collect();
        let is_longer = |name: &&String| {
            prefixes.iter().any(|prefix| name.len() > prefix.len() && name.starts_with(prefix))
        };
        let names = it.memory().iter().filter(is_longer).collect();
        it.remove(&it.own(&Ask { names, ..ask.clone() }));
    }
}

/// Once something has happened that it does not hear, no watch ends.
async fn deaf_after(is_unheard: bool, it: &Defective, ask: &Ask) -> Answer {
    if is_unheard {
        it.memory().push_back("unheard".to_owned());
    }
    let answer = it.send(ask).await;
    if ask.verb == Watch && it.remembers("unheard") { it.never(ask).await } else { answer }
}

fn count_on(it: &Defective, ask: &mut Ask) {
    drop(it.count(ask, it.highest(ask) + 1));
}

fn forget_counters(it: &Defective, ask: &mut Ask) -> Option<Answer> {
    let answer = it.now(ask);
    ask.names.iter().for_each(|name| it.node.remove_counter(name));
    Some(answer)
}

fn keep_the_first_note(it: &Defective, ask: &mut Ask) -> Option<Answer> {
    (ask.note.is_some() && ask.names.iter().any(|name| it.node.note(name).is_some())).then(yes)
}

/// The last number for a counter.
const HIGHEST: u64 = (1 << 53) - 1;
