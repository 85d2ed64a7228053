//! The requests as commands: one for each request, so that it is one round trip, all or nothing, and
//! idempotent in the token.

use std::{fmt, iter, sync::LazyLock, time::Duration};

use super::{
    reply::{Reply, Shape},
    scripts::{self, Script},
    side_key::{SideKey, SideKind},
};
use crate::{
    backend::{
        Acquire, AcquireFenced, Annotate, Extend, HoldBack, Raise, Release, Replace, Shorten,
        inspect::Inspect, note::Note,
    },
    resources::Resources,
    token::{SHARED, Token},
};

/// The Redis command that carries out one lock request.
///
/// Each request is a single command, so it is atomic and takes one round trip. To send a command, write its
/// [name](Self::name) followed by its [arguments](Self::arguments). All public constructors return an `EVAL`
/// command, which every version of Redis and Valkey supports.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use redlock_core::{Extend, redis::{Argument, Command}};
///
/// let (resources, token) = (["a", "b"].into(), "0".repeat(40).parse()?);
/// let (ttl, timeout) = (Duration::from_secs(10), Duration::from_millis(500));
/// let command = Command::extend(&Extend::new(&resources, &token, ttl, timeout));
/// let arguments: Vec<_> = command.arguments().collect();
/// assert_eq!((command.name(), arguments[1]), ("EVAL", Argument::Number(2)));
/// assert_eq!(arguments[command.first_key()], Argument::Text("a"));
/// assert_eq!(arguments[4..], [Argument::Text(token.as_str()), Argument::Number(10_000)]);
/// # Ok::<(), redlock_core::InvalidToken>(())
/// ```
#[derive(Clone, Copy)]
pub struct Command<'a> {
    name: &'static str,
    script: Option<&'static Script>,
    keys: &'a Resources,
    /// Which keys beside them follow the keys, one kind after the other.
    beside: &'static [SideKind],
    rest: [Option<Argument<'a>>; MAX_REST],
    shape: Shape,
}

/// One argument of a [`Command`].
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
#[allow(clippy::exhaustive_enums, reason = "whoever sends it has to know each kind")]
pub enum Argument<'a> {
    /// A string, such as a script, a key, a lock token or a keyword of the command.
    Text(&'a str),
    /// An extra key that belongs to a lock, such as its fencing counter. Send it as one string, which you get
    /// from `to_string` or by concatenating its [parts](SideKey::parts).
    Side(SideKey<'a>),
    /// An integer, such as the number of keys, a fencing token or a TTL in milliseconds.
    Number(u64),
}

/// A command that removes a key if it holds a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    /// `DELIFEQ`, of Valkey from 9.0.
    Delifeq,
    /// `DELEX` with `IFEQ`, of Redis from 8.4, and Valkey from 9.2.
    Delex,
}

impl Removal {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Delifeq => "DELIFEQ",
            Self::Delex => "DELEX",
        }
    }
}

impl<'a> Command<'a> {
    /// Returns the command that acquires a lock.
    ///
    /// The server replies 1 if every key is now held with the request's lock token. The server replies 0 if
    /// it refuses the request, for example because a key is held with another lock token. Interpret the reply
    /// with [`Reply::vote`].
    #[must_use]
    pub fn acquire(request: &Acquire<'a>) -> Self {
        let script = of(request.resources, &scripts::ACQUIRE_ONE, &scripts::ACQUIRE);
        let again = Some(word(scripts::AGAIN)).filter(|_| request.shared && request.again);
        let arguments = [Some(text(request.token)), Some(ms(request.ttl)), again];
        let beside = &[SideKind::Readers, SideKind::Waits];
        Self::eval(script, request.resources, arguments).or_of_reader(request.shared, &scripts::READ, beside)
    }

    /// As [`Command::acquire`] or [`Command::acquire_fenced`], but in place of 0 it replies with
    /// [`WHO`](scripts::WHO) and the beginning of the value of a key that another token holds.
    pub(super) fn naming_holder(mut self) -> Self {
        if self.shape == Shape::Fenced {
            self.shape = Shape::FencedOrHeldBy;
            self.rest[3].get_or_insert(Argument::Number(0));
            self.rest[4] = Some(word(scripts::WHO));
        } else {
            self.shape = Shape::VoteOrHeldBy;
            self.rest[2].get_or_insert(word(scripts::WHO));
        }
        self
    }

    /// Returns the command that extends a lock.
    ///
    /// The server replies 1 if the request's lock token held every key, and 0 otherwise. After a reply of 1,
    /// no key expires before the requested TTL has passed. Interpret the reply with [`Reply::vote`].
    #[must_use]
    pub fn extend(request: &Extend<'a>) -> Self {
        let script = of(request.resources, &scripts::EXTEND_ONE, &scripts::EXTEND);
        let arguments = [Some(text(request.token)), Some(ms(request.ttl)), None];
        Self::eval(script, request.resources, arguments).or_of_reader(
            request.shared,
            &scripts::READ_ON,
            READERS,
        )
    }

    /// Returns the command that shortens a lock, so that its keys expire within the requested TTL. The server
    /// replies 1 if the request's lock token held every key, and 0 otherwise.
    #[must_use]
    pub fn shorten(request: &Shorten<'a>) -> Self {
        let arguments = [Some(text(request.token)), Some(ms(request.ttl)), None];
        let exclusive = Self::eval(&scripts::SHORTEN, request.resources, arguments);
        exclusive.or_of_reader(request.shared, &scripts::SHORTEN_READER, READERS)
    }

    /// Returns the command that releases a lock.
    ///
    /// The server replies 1 if the request's lock token held every key, and 0 otherwise. In both cases, the
    /// server releases the keys that this lock token held.
    #[must_use]
    pub fn release(request: &Release<'a>) -> Self {
        let script = of(request.resources, &scripts::RELEASE_ONE, &scripts::RELEASE);
        let plain = Self::eval(script, request.resources, [Some(text(request.token)), None, None]);
        plain.or_of_reader(request.shared, &scripts::READ_NO_MORE, READERS)
    }

    /// Returns the command that transfers a lock from an old lock token to a new lock token.
    ///
    /// The server replies 1 if the new token now holds every key for at least the requested TTL. It replies 0
    /// if any key held neither token. Interpret the reply with [`Reply::vote`].
    #[must_use]
    pub fn replace(request: &Replace<'a>) -> Self {
        let arguments = [Some(text(request.new)), Some(ms(request.ttl)), Some(text(request.old))];
        let plain = Self::eval(&scripts::REPLACE, request.resources, arguments);
        plain.or_of_reader(request.shared, &scripts::READ_ON, READERS)
    }

    /// Returns the command that acquires a lock and advances its fencing counters.
    ///
    /// If the request's lock token now holds every key, the server replies with the highest of the keys'
    /// fencing counters. The server replies 0 if another lock token holds a key. Interpret the reply with
    /// [`Reply::fenced`].
    #[must_use]
    pub fn acquire_fenced(request: &AcquireFenced<'a>) -> Self {
        let script = of(request.resources, &scripts::ACQUIRE_FENCED_ONE, &scripts::ACQUIRE_FENCED);
        let proposal = Argument::Number(request.proposal);
        let arguments = [text(request.token), ms(request.ttl), proposal].map(Some);
        Self::with_counters(script, request.resources, arguments, request.counter_ttl)
    }

    /// Returns the command that raises a lock's fencing counters to at least the requested fencing token.
    ///
    /// If the request's lock token holds every key, the server replies with the highest of the keys'
    /// counters. Otherwise it replies 0. Interpret the reply with [`Reply::fenced`].
    #[must_use]
    pub fn raise(request: &Raise<'a>) -> Self {
        let script = of(request.resources, &scripts::RAISE_ONE, &scripts::RAISE);
        let (fence, ttl) = (Argument::Number(request.fence.get()), request.ttl.unwrap_or(Duration::ZERO));
        let arguments = [text(request.token), fence, ms(ttl)].map(Some);
        Self::with_counters(script, request.resources, arguments, request.counter_ttl)
    }

    /// Returns the command that makes new readers wait, so that they cannot starve a waiting writer.
    ///
    /// For the request's TTL, the server refuses new shared locks on those keys that currently have readers.
    /// A TTL of zero cancels an earlier request that had the same [`owner`](HoldBack::owner). The server
    /// replies 1 in both cases.
    #[must_use]
    pub fn hold_back(request: &HoldBack<'a>) -> Self {
        let owner = request.owner.map_or(word(""), text);
        let eval =
            Self::eval(&scripts::HOLD_BACK, request.resources, [Some(ms(request.ttl)), Some(owner), None]);
        Self { beside: &[SideKind::Waits], ..eval }
    }

    /// Returns the command that writes or removes a [`Note`], the text that describes a lock's holder.
    ///
    /// The server stores the note for every key that the request's lock token holds. If the request has no
    /// note, the server instead removes the notes that were written with this lock token. The server replies
    /// 1 in both cases.
    #[must_use]
    pub fn annotate(request: &Annotate<'a>) -> Self {
        let Annotate { token, shared, .. } = request;
        let [value, prefix] = if *shared { [SHARED; 2] } else { [token.as_str(), token.prefix()] };
        let arguments = [Some(word(value)), Some(word(prefix)), request.note.map(word)];
        let eval = Self::eval(&scripts::ANNOTATE, request.resources, arguments);
        Self { beside: &[SideKind::Note], ..eval }
    }

    /// Returns the command that reads the state of keys without changing them.
    ///
    /// The server replies with an array that has one entry for each key. Each entry is itself an array:
    ///
    /// * The first element is the first 8 bytes of the key's value, or nil if the key does not exist.
    /// * The second element is the key's remaining TTL in milliseconds.
    /// * The third element is the value of the [extra key](SideKey::note) that stores the holder's [`Note`],
    ///   or nil. This element is present only if the request [asks for notes](Inspect::with_notes).
    ///
    /// Pass these elements to [`key_state`](super::key_state).
    #[must_use]
    pub fn inspect(request: &Inspect<'a>) -> Self {
        let length = Argument::Number(Token::PREFIX_LEN as u64);
        let (script, longest, beside) = if request.notes {
            let longest = scripts::NOTE_MARK.len() + Token::PREFIX_LEN + 1 + Note::MAX_LEN;
            (&scripts::INSPECT_WITH_NOTES, Some(Argument::Number(longest as u64)), &[SideKind::Note][..])
        } else {
            (&scripts::INSPECT, None, &[][..])
        };
        let eval = Self::eval(script, request.resources, [Some(length), longest, None]);
        Self { shape: Shape::Any, beside, ..eval }
    }

    /// Returns the command that asks a server for its identity, role, uptime and settings.
    ///
    /// Pass the keys of the lock request that the command accompanies. The server checks a script's keys
    /// against the Redis user's ACL, so with these keys, a user that may run the acquire script may also run
    /// this command. The server reports its details only if the user may call `INFO`. Otherwise the reply
    /// starts with `refused:`, followed by the reason.
    ///
    /// [`Node`](super::Node) sends this command and parses the reply for you.
    #[must_use]
    pub fn server_info(keys: &'a Resources) -> Self {
        // No key of the script, as the user may have no permission for it.
        let note = keys.iter().next().map(|name| Argument::Side(SideKey::note(name)));
        Self { shape: Shape::Value, ..Self::eval(&scripts::SERVER_INFO, keys, [note, None, None]) }
    }

    /// Replies with what the server reveals about itself. Some proxies close the connection at it, as it has
    /// no key.
    pub(super) fn info() -> Self {
        Self { name: "INFO", shape: Shape::Value, ..Self::without_script(&NO_KEYS) }
    }

    /// From now on, the server reports the next change of each key that is read over the connection.
    pub(super) fn track() -> Self {
        let rest = [Some(word("TRACKING")), Some(word("ON")), None, None, None];
        Self { name: "CLIENT", rest, shape: Shape::Any, ..Self::without_script(&NO_KEYS) }
    }

    /// For one key. Replies with what it holds.
    pub(super) fn get(key: &'a Resources) -> Self {
        Self { name: "GET", shape: Shape::Value, ..Self::without_script(key) }
    }

    /// For one key. Replies with the value that the key had: nil, and it now holds the token; the token, and
    /// it is as it was; or another, which it keeps.
    pub(super) fn acquire_natively(request: &Acquire<'a>) -> Self {
        let rest = [text(request.token), word("NX"), word("GET"), word("PX"), ms(request.ttl)].map(Some);
        Self { name: "SET", rest, shape: Shape::Value, ..Self::without_script(request.resources) }
    }

    /// As [`Command::release`]; with a removal, by that, and for one key.
    pub(super) fn release_by(request: &Release<'a>, removal: Option<Removal>) -> Self {
        match removal {
            Some(removal) => Self::remove(removal, request.resources, request.token.as_str()),
            None => Self::release(request),
        }
    }

    /// For one key. As [`Command::release_by`], with a token that nobody has: whether the server has
    /// the command, and the user may call it.
    pub(super) fn probe(keys: &'a Resources, removal: Removal) -> Self {
        Self::remove(removal, keys, NOBODY)
    }

    fn remove(removal: Removal, keys: &'a Resources, token: &'a str) -> Self {
        let token = Some(Argument::Text(token));
        let rest = match removal {
            Removal::Delifeq => [token, None, None, None, None],
            Removal::Delex => [Some(word("IFEQ")), token, None, None, None],
        };
        Self { name: removal.name(), rest, ..Self::without_script(keys) }
    }

    fn eval(script: &'static Script, keys: &'a Resources, arguments: [Option<Argument<'a>>; 3]) -> Self {
        let [first, second, third] = arguments;
        let rest = [first, second, third, None, None];
        Self { name: "EVAL", script: Some(script), rest, ..Self::without_script(keys) }
    }

    /// The request itself, or with the same arguments that of a reader.
    fn or_of_reader(self, shared: bool, script: &'static Script, beside: &'static [SideKind]) -> Self {
        if shared { Self { script: Some(script), beside, ..self } } else { self }
    }

    fn with_counters(
        script: &'static Script,
        keys: &'a Resources,
        arguments: [Option<Argument<'a>>; 3],
        counter_ttl: Option<Duration>,
    ) -> Self {
        let [first, second, third] = arguments;
        let rest = [first, second, third, counter_ttl.map(ms), None];
        let beside = &[SideKind::Counter];
        Self { rest, beside, shape: Shape::Fenced, ..Self::eval(script, keys, arguments) }
    }

    fn without_script(keys: &'a Resources) -> Self {
        Self { name: "", script: None, keys, beside: &[], rest: [None; MAX_REST], shape: Shape::Vote }
    }

    /// The hash of its script.
    pub(super) fn hash(&self) -> Option<&'static str> {
        self.script.map(|script| script.hash)
    }

    /// Puts the hash in place of the script, for a server that has it.
    pub(super) fn name_by_hash(&mut self) {
        self.name = "EVALSHA";
    }

    /// Returns whether the command sends its script's hash instead of the script.
    pub(super) fn is_by_hash(&self) -> bool {
        self.name == "EVALSHA"
    }

    /// Returns the name of the Redis command, such as `EVAL`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the Lua script of an `EVAL` command, or `None` for any other command.
    ///
    /// The script is also the command's first argument. This method returns it as a `'static` string, so that
    /// a client library can avoid copying it.
    #[must_use]
    pub fn script(&self) -> Option<&'static str> {
        self.script.filter(|_| self.name == "EVAL").map(|script| script.text)
    }

    /// Returns the arguments that follow the command's name, in order.
    pub fn arguments(&self) -> impl Iterator<Item = Argument<'a>> + use<'a> {
        let mut all = Vec::with_capacity(self.len());
        self.for_each_argument(|argument| all.push(argument));
        all.into_iter()
    }

    /// Calls `take` with each argument, in order. This is faster than iterating over
    /// [`arguments`](Self::arguments).
    #[inline]
    pub fn for_each_argument(&self, mut take: impl FnMut(Argument<'a>)) {
        if let Some(script) = self.script {
            take(Argument::Text(self.script().unwrap_or(script.hash)));
            take(Argument::Number(self.number_of_keys() as u64));
        }
        self.keys.iter().for_each(|key| take(Argument::Text(key)));
        for kind in self.beside {
            self.keys.iter().for_each(|key| take(Argument::Side(SideKey::new(key, *kind))));
        }
        self.rest.iter().flatten().copied().for_each(take);
    }

    /// Returns the number of [arguments](Self::arguments). The command's name is not counted.
    #[must_use]
    pub fn len(&self) -> usize {
        self.first_key() + self.number_of_keys() + self.rest.iter().flatten().count()
    }

    fn number_of_keys(&self) -> usize {
        self.keys.iter().len() * (1 + self.beside.len())
    }

    /// Returns `true` if the command has no arguments.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the index of the first key in the [arguments](Self::arguments). A Cluster client can use that
    /// key to route the command.
    #[must_use]
    pub fn first_key(&self) -> usize {
        if self.script.is_some() { 2 } else { 0 }
    }

    /// Returns `true` if `reply` is a possible reply to this command.
    ///
    /// If this method returns `false`, fail the request with [`Reply::unexpected`] and replace the
    /// connection. The reply may have been meant for another request, and then later replies on that
    /// connection would be mismatched too.
    #[must_use]
    pub fn accepts(&self, reply: &Reply) -> bool {
        self.shape.has(reply)
    }
}

/// Omits the arguments, because they include the lock's token.
impl fmt::Debug for Command<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut printed = f.debug_struct("Command");
        printed.field("name", &self.name).field("script", &self.script()).field("keys", &self.keys);
        printed.finish_non_exhaustive()
    }
}

/// Omits the content of `Text`, because it may be a lock's token.
impl fmt::Debug for Argument<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("Text(..)"),
            Self::Side(key) => f.debug_tuple("Side").field(key).finish(),
            Self::Number(number) => f.debug_tuple("Number").field(number).finish(),
        }
    }
}

/// The script for one key, which is short: the server hashes it, and parses it when it is new.
fn of(keys: &Resources, one: &'static Script, several: &'static Script) -> &'static Script {
    if keys.iter().len() == 1 { one } else { several }
}

fn text(token: &Token) -> Argument<'_> {
    word(token.as_str())
}

fn word(word: &str) -> Argument<'_> {
    Argument::Text(word)
}

fn ms(ttl: Duration) -> Argument<'static> {
    Argument::Number(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}

static NO_KEYS: LazyLock<Resources> = LazyLock::new(|| iter::empty::<String>().collect());
const MAX_REST: usize = 5;
const READERS: &[SideKind] = &[SideKind::Readers];
/// No client's value of a key.
const NOBODY: &str = "redlock: whether this command is known and allowed";

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn words(command: Command<'_>) -> Vec<String> {
        let words = command.arguments().map(|argument| match argument {
            Argument::Text(text) => text.to_owned(),
            Argument::Side(key) => key.to_string(),
            Argument::Number(number) => number.to_string(),
        });
        let words: Vec<_> = words.collect();
        assert_eq!(words.len(), command.len());
        words
    }

    #[test]
    fn a_command_has_its_arguments_in_the_servers_order() {
        let (resources, token) = ("a".into(), "0123456789".repeat(4).parse().unwrap());
        let acquire = Command::acquire_natively(&Acquire::new(&resources, &token, SECOND, SECOND));
        assert_eq!((acquire.name(), acquire.script(), acquire.first_key()), ("SET", None, 0));
        assert_eq!(words(acquire), ["a", token.as_str(), "NX", "GET", "PX", "1000"]);

        let release = Release::new(&resources, &token, SECOND);
        let removals = [Removal::Delifeq, Removal::Delex];
        let natively = removals.map(|removal| Command::release_by(&release, Some(removal)));
        assert_eq!(natively.map(|command| command.name()), ["DELIFEQ", "DELEX"]);
        assert_eq!(natively.map(words), [vec!["a", token.as_str()], vec!["a", "IFEQ", token.as_str()]]);
        let probes = removals.map(|removal| words(Command::probe(&resources, removal)));
        assert!(probes.iter().flatten().all(|word| word != token.as_str()), "{probes:?}");

        let eval = Command::release(&release);
        assert_eq!((eval.name(), eval.first_key()), ("EVAL", 2));
        assert_eq!(eval.script(), words(eval).first().map(String::as_str));
        assert_eq!(words(eval)[1..], ["1", "a", token.as_str()]);
        let mut by_hash = eval;
        by_hash.name_by_hash();
        assert_eq!((by_hash.name(), by_hash.script(), by_hash.first_key()), ("EVALSHA", None, 2));
        assert_eq!((words(by_hash)[0].len(), &words(by_hash)[1..]), (40, &words(eval)[1..]));
    }

    #[test]
    fn the_counters_follow_the_keys_and_a_lifetime_without_end_is_left_out() {
        let token: Token = "0123456789".repeat(4).parse().unwrap();
        let (one, two, fence) = ("a".into(), ["a", "{b}"].into(), NonZeroU64::new(7).unwrap());
        let fenced = |resources, counter_ttl| {
            let acquire = Acquire::new(resources, &token, SECOND, SECOND);
            Command::acquire_fenced(&AcquireFenced::new(acquire, 5, counter_ttl))
        };
        let (ttl, counters) = ("1000", ["{a}:fence", "{b}.fence"]);
        let forever = fenced(&one, None);
        assert_eq!(forever.first_key(), 2);
        assert_eq!(words(forever)[1..], ["2", "a", counters[0], token.as_str(), ttl, "5"]);
        let limited = words(fenced(&two, Some(3 * SECOND)));
        assert_eq!(
            limited[1..],
            ["4", "a", "{b}", counters[0], counters[1], token.as_str(), ttl, "5", "3000"]
        );

        let raise = Raise::new(&one, &token, fence, Some(SECOND), SECOND);
        assert_eq!(words(Command::raise(&raise))[2..], ["a", counters[0], token.as_str(), "7", "0", "1000"]);
        let raise = Raise::extending(Extend::new(&two, &token, SECOND, SECOND), fence, None);
        assert_eq!(words(Command::raise(&raise))[6..], [token.as_str(), "7", ttl]);
    }

    #[test]
    fn the_notes_keys_follow_the_keys_and_the_text_is_the_last_argument() {
        let token: Token = "0123456789".repeat(4).parse().unwrap();
        let two = ["a", "{b}c"].into();
        let annotate = |note| words(Command::annotate(&Annotate::new(&two, &token, note, SECOND)));
        let keys = ["4", "a", "{b}c", "{a}:note", "{b}c.note"];
        assert_eq!(annotate(Some("who"))[1..6], keys);
        assert_eq!(annotate(Some("who"))[6..], [token.as_str(), "01234567", "who"]);
        assert_eq!(annotate(None)[6..], [token.as_str(), "01234567"]);

        let inspect = Inspect::new(&two, SECOND);
        assert_eq!(words(Command::inspect(&inspect))[1..], ["2", "a", "{b}c", "8"]);
        let with_notes = words(Command::inspect(&inspect.with_notes()));
        assert_eq!(
            (&with_notes[1..6], &with_notes[6..]),
            (&keys.map(String::from)[..], &["8", "270"].map(String::from)[..])
        );
    }

    #[test]
    fn only_the_replies_of_a_command_are_accepted() {
        let (resources, token) = ("a".into(), "0".repeat(40).parse().unwrap());
        let acquire = Acquire::new(&resources, &token, SECOND, SECOND);
        let release = Release::new(&resources, &token, SECOND);
        let replies = [
            Reply::Number(1),
            Reply::Number(0),
            Reply::Number(7),
            Reply::Number(8),
            Reply::Number(-1),
            Reply::Nil,
            Reply::Text(Vec::new()),
            Reply::Other,
        ];
        let accepted = |command: Command<'_>| {
            replies.iter().map(|reply| u8::from(command.accepts(reply))).collect::<Vec<_>>()
        };
        let done = [1, 1, 0, 0, 0, 0, 0, 0];
        assert_eq!(accepted(Command::acquire(&acquire)), done);
        assert_eq!(accepted(Command::release(&release)), done);
        assert_eq!(accepted(Command::release_by(&release, Some(Removal::Delex))), done);
        assert_eq!(accepted(Command::acquire_natively(&acquire)), [0, 0, 0, 0, 0, 1, 1, 0]);
        assert_eq!(accepted(Command::inspect(&Inspect::new(&resources, SECOND))), [1; 8]);
        assert_eq!(accepted(Command::annotate(&Annotate::new(&resources, &token, None, SECOND))), done);
        let fenced = [1, 1, 1, 1, 0, 0, 0, 0];
        assert_eq!(accepted(Command::acquire_fenced(&AcquireFenced::new(acquire, 0, None))), fenced);
        let raise = Raise::new(&resources, &token, NonZeroU64::MIN, None, SECOND);
        assert_eq!(accepted(Command::raise(&raise)), fenced);
    }

    #[test]
    fn a_printed_command_has_no_token() {
        let (resources, token) = ("a".into(), "0123456789".repeat(4).parse().unwrap());
        let release = Release::new(&resources, &token, SECOND);
        for command in [Command::release(&release), Command::release_by(&release, Some(Removal::Delifeq))] {
            let printed = format!("{command:?} {:?}", command.arguments().collect::<Vec<_>>());
            assert!(!printed.contains("0123"), "{printed}");
        }
    }
}
