//! Turns lock requests into Redis commands, independently of any client library. Each request becomes a
//! single command, usually a Lua script, so that it is atomic and takes one round trip. The commands are
//! idempotent, which makes it safe to repeat a request with the same lock token. A [`Command`] borrows its
//! keys and arguments from the request, and an adapter copies them into its client library's format.

use std::{fmt, iter, sync::LazyLock, time::Duration};

use redlock_core::{
    Resources, Token,
    node::{
        Acquire, AcquireFenced, Annotate, Extend, HoldBack, Inspect, Note, Raise, Release, Replace,
        SHARED_MARKER, Shorten,
    },
};

use crate::{
    reply::{Reply, Shape},
    scripts::{self, Script},
    side_key::{SideKey, SideKind},
};

/// The Redis command that carries out one lock request.
///
/// Each request is a single command, so it is atomic and takes one round trip. To send a command, write its
/// [name](Self::name) followed by its [arguments](Self::arguments). A [`Node`](crate::Node) creates the
/// commands, and passes them to [`ClientConnection::pack`](crate::ClientConnection::pack).
///
/// # Examples
///
/// ```
/// use redlock_protocol::{Argument, Command};
///
/// fn words(command: &Command<'_>) -> Vec<String> {
///     let word = |argument| match argument {
///         Argument::Text(text) => text.to_owned(),
///         Argument::Side(key) => key.to_string(),
///         Argument::Number(number) => number.to_string(),
///     };
///     [command.name().to_owned()].into_iter().chain(command.arguments().map(word)).collect()
/// }
/// ```
#[derive(Clone, Copy)]
pub struct Command<'a> {
    name: &'static str,
    /// The script to run, or `None` for a native command such as `SET`.
    pub(crate) script: Option<&'static Script>,
    /// The lock keys, one for each resource.
    keys: &'a Resources,
    /// The kinds of extra key that the script needs, such as fencing counters. For each kind in turn, the
    /// command lists one extra key for each lock key.
    side_keys: &'static [SideKind],
    /// The arguments that follow the keys, which a script receives as `ARGV`. `None` entries are skipped.
    trailing_args: [Option<Argument<'a>>; MAX_TRAILING_ARGS],
    /// The last argument of a [stamped](Self::stamped) script that can return its server's report.
    fresh: Option<&'a str>,
    /// The replies that are valid for this command.
    shape: Shape,
}

/// One argument of a [`Command`].
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
#[allow(clippy::exhaustive_enums, reason = "an adapter must handle every variant to send a command")]
pub enum Argument<'a> {
    /// A string, such as a script, a key, a lock token or a keyword of the command.
    Text(&'a str),
    /// An extra key that belongs to a lock, such as its fencing counter. Send it as one string, which you get
    /// from `to_string` or by concatenating its [parts](SideKey::parts).
    Side(SideKey<'a>),
    /// An integer, such as the number of keys, a fencing token or a TTL in milliseconds.
    Number(u64),
}

/// A native command that deletes a key only if the key holds a given value. Such a command can release a lock
/// without a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    /// `DELIFEQ`, available in Valkey 9.0 and newer.
    Delifeq,
    /// `DELEX` with the `IFEQ` option, available in Redis 8.4 and newer, and in Valkey 9.2 and newer.
    Delex,
}

impl Removal {
    pub(crate) fn name(self) -> &'static str {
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
    pub(crate) fn acquire(request: &Acquire<'a>) -> Self {
        let script = pick_script(request.resources, &scripts::ACQUIRE_ONE, &scripts::ACQUIRE);
        let restore_flag = (request.shared && request.again).then(|| text_arg(scripts::RESTORE_FLAG));
        let arguments = [Some(token_arg(request.token)), Some(millis_arg(request.ttl)), restore_flag];
        let side_keys = &[SideKind::Readers, SideKind::HoldBack];
        Self::eval(script, request.resources, arguments).or_shared(
            request.shared,
            &scripts::ACQUIRE_SHARED,
            side_keys,
        )
    }

    /// Makes an acquire script identify the current holder when it refuses the request.
    ///
    /// Call this method on the result of [`Command::acquire`] or [`Command::acquire_fenced`]. Instead of 0,
    /// the server then replies with [`HELD_BY_PREFIX`](scripts::HELD_BY_PREFIX), followed by the start of the
    /// held key's value.
    pub(crate) fn naming_holder(mut self) -> Self {
        if self.shape == Shape::Fenced {
            self.shape = Shape::FencedOrHeldBy;
            // The prefix must be the fifth argument, so the optional counter TTL before it cannot be omitted.
            // A TTL of 0 also means that the counters never expire.
            self.trailing_args[3].get_or_insert(Argument::Number(0));
            self.trailing_args[4] = Some(text_arg(scripts::HELD_BY_PREFIX));
        } else {
            self.shape = Shape::VoteOrHeldBy;
            // The restore flag uses the same position, and takes precedence if it is set.
            self.trailing_args[2].get_or_insert(text_arg(scripts::HELD_BY_PREFIX));
        }
        self
    }

    /// Returns the command that extends a lock.
    ///
    /// The server replies 1 if the request's lock token held every key, and 0 otherwise. After a reply of 1,
    /// no key expires before the requested TTL has passed. Interpret the reply with [`Reply::vote`].
    pub(crate) fn extend(request: &Extend<'a>) -> Self {
        let script = pick_script(request.resources, &scripts::EXTEND_ONE, &scripts::EXTEND);
        let arguments = [Some(token_arg(request.token)), Some(millis_arg(request.ttl)), None];
        Self::eval(script, request.resources, arguments).or_shared(
            request.shared,
            &scripts::EXTEND_SHARED,
            READERS,
        )
    }

    /// Returns the command that shortens a lock, so that its keys expire within the requested TTL. The server
    /// replies 1 if the request's lock token held every key, and 0 otherwise.
    pub(crate) fn shorten(request: &Shorten<'a>) -> Self {
        let arguments = [Some(token_arg(request.token)), Some(millis_arg(request.ttl)), None];
        let exclusive = Self::eval(&scripts::SHORTEN, request.resources, arguments);
        exclusive.or_shared(request.shared, &scripts::SHORTEN_SHARED, READERS)
    }

    /// Returns the command that releases a lock.
    ///
    /// The server replies 1 if the request's lock token held every key, and 0 otherwise. In both cases, the
    /// server releases the keys that this lock token held.
    pub(crate) fn release(request: &Release<'a>) -> Self {
        let script = pick_script(request.resources, &scripts::RELEASE_ONE, &scripts::RELEASE);
        let exclusive = Self::eval(script, request.resources, [Some(token_arg(request.token)), None, None]);
        exclusive.or_shared(request.shared, &scripts::RELEASE_SHARED, READERS)
    }

    /// Returns the command that transfers a lock from an old lock token to a new lock token.
    ///
    /// The server replies 1 if the new token now holds every key for at least the requested TTL. It replies 0
    /// if any key held neither token. Interpret the reply with [`Reply::vote`].
    pub(crate) fn replace(request: &Replace<'a>) -> Self {
        let arguments =
            [Some(token_arg(request.new)), Some(millis_arg(request.ttl)), Some(token_arg(request.old))];
        let exclusive = Self::eval(&scripts::REPLACE, request.resources, arguments);
        exclusive.or_shared(request.shared, &scripts::EXTEND_SHARED, READERS)
    }

    /// Returns the command that acquires a lock and advances its fencing counters.
    ///
    /// If the request's lock token now holds every key, the server replies with the highest of the keys'
    /// fencing counters. The server replies 0 if another lock token holds a key. Interpret the reply with
    /// [`Reply::fenced`].
    pub(crate) fn acquire_fenced(request: &AcquireFenced<'a>) -> Self {
        let script = pick_script(request.resources, &scripts::ACQUIRE_FENCED_ONE, &scripts::ACQUIRE_FENCED);
        let proposal = Argument::Number(request.proposal);
        let arguments = [token_arg(request.token), millis_arg(request.ttl), proposal].map(Some);
        Self::with_counters(script, request.resources, arguments, request.counter_ttl)
    }

    /// Returns the command that raises a lock's fencing counters to at least the requested fencing token.
    ///
    /// If the request's lock token holds every key, the server replies with the highest of the keys'
    /// counters. Otherwise it replies 0. Interpret the reply with [`Reply::fenced`].
    pub(crate) fn raise(request: &Raise<'a>) -> Self {
        let script = pick_script(request.resources, &scripts::RAISE_ONE, &scripts::RAISE);
        let (fence, ttl) = (Argument::Number(request.fence.get()), request.ttl.unwrap_or(Duration::ZERO));
        let arguments = [token_arg(request.token), fence, millis_arg(ttl)].map(Some);
        Self::with_counters(script, request.resources, arguments, request.counter_ttl)
    }

    /// Returns the command that makes new readers wait, to give a waiting writer priority.
    ///
    /// For the request's TTL, the server refuses new shared locks on those keys that currently have readers.
    /// A TTL of zero cancels an earlier request that had the same [`owner`](HoldBack::owner). The server
    /// replies 1 in both cases.
    pub(crate) fn hold_back(request: &HoldBack<'a>) -> Self {
        let owner = request.owner.map_or(text_arg(""), token_arg);
        let eval = Self::eval(
            &scripts::HOLD_BACK,
            request.resources,
            [Some(millis_arg(request.ttl)), Some(owner), None],
        );
        Self { side_keys: &[SideKind::HoldBack], ..eval }
    }

    /// Returns the command that writes or removes a [`Note`], the text that describes a lock's holder.
    ///
    /// The server stores the note for every key that the request's lock token holds. If the request has no
    /// note, the server instead removes the notes that were written with this lock token. The server replies
    /// 1 in both cases.
    pub(crate) fn annotate(request: &Annotate<'a>) -> Self {
        let Annotate { token, shared, .. } = request;
        let [value, prefix] = if *shared { [SHARED_MARKER; 2] } else { [token.as_str(), token.prefix()] };
        let arguments = [Some(text_arg(value)), Some(text_arg(prefix)), request.note.map(text_arg)];
        let eval = Self::eval(&scripts::ANNOTATE, request.resources, arguments);
        Self { side_keys: &[SideKind::Note], ..eval }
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
    /// Pass these elements to [`key_state`](crate::key_state).
    pub(crate) fn inspect(request: &Inspect<'a>) -> Self {
        let prefix_len = Argument::Number(Token::PREFIX_LEN as u64);
        let (script, max_note_len, side_keys) = if request.notes {
            let max_note_len = scripts::NOTE_PREFIX.len() + Token::PREFIX_LEN + 1 + Note::MAX_LEN;
            (&scripts::INSPECT_WITH_NOTES, Some(Argument::Number(max_note_len as u64)), &[SideKind::Note][..])
        } else {
            (&scripts::INSPECT, None, &[][..])
        };
        let eval = Self::eval(script, request.resources, [Some(prefix_len), max_note_len, None]);
        Self { shape: Shape::Any, side_keys, ..eval }
    }

    /// Returns the command that asks a server for its identity, role, uptime and settings.
    ///
    /// Pass the keys of the lock request that the command accompanies. The server checks a script's keys
    /// against the Redis user's ACL, so with these keys, a user that may run the acquire script may also run
    /// this command. The server reports its details only if the user may call `INFO`. Otherwise the reply
    /// starts with `refused:`, followed by the reason.
    pub(crate) fn server_info(keys: &'a Resources) -> Self {
        // The note's key is passed in `ARGV` instead of `KEYS`. The Redis user may have no permission for
        // that key, and the server would then reject the whole script.
        let note = keys.iter().next().map(|name| Argument::Side(SideKey::note(name)));
        Self { shape: Shape::Value, ..Self::eval(&scripts::SERVER_INFO, keys, [note, None, None]) }
    }

    /// Returns a variant of the command whose script also identifies its server, or `None` for a native
    /// command.
    ///
    /// If `fresh` lists the servers whose reports the client has, any other server also returns its report.
    /// [`Script::stamped`] describes the list and the reply.
    pub(crate) fn stamped(self, fresh: Option<&'a str>) -> Option<Self> {
        Some(Self { script: Some(self.script?.stamped(fresh.is_some())), fresh, ..self })
    }

    /// Returns a command that does nothing on the server that stores `keys`.
    pub(crate) fn nothing(keys: &'a Resources) -> Self {
        Self::eval(&scripts::NOTHING, keys, [None; 3])
    }

    /// Returns a stamped command that only asks the server that stores `keys` for its report.
    pub(crate) fn stamped_report(keys: &'a Resources) -> Self {
        Self { fresh: Some(""), ..Self::eval(scripts::NOTHING.stamped(true), keys, [None; 3]) }
    }

    /// Returns a plain `INFO` command, which probes the server without a script. Some proxies close the
    /// connection when they receive this command, because it has no key.
    pub(crate) fn info() -> Self {
        Self { name: "INFO", shape: Shape::Value, ..Self::without_script(&NO_KEYS) }
    }

    /// Returns `CLIENT TRACKING ON`. After this command, whenever the connection reads a key, the server
    /// sends an invalidation message at that key's next change.
    pub(crate) fn enable_tracking() -> Self {
        let trailing_args = [Some(text_arg("TRACKING")), Some(text_arg("ON")), None, None, None];
        Self { name: "CLIENT", trailing_args, shape: Shape::Any, ..Self::without_script(&NO_KEYS) }
    }

    /// Returns the `GET` command for `key`, which must contain exactly one resource.
    pub(crate) fn get(key: &'a Resources) -> Self {
        Self { name: "GET", shape: Shape::Value, ..Self::without_script(key) }
    }

    /// Returns the `SET` command that acquires an exclusive lock on a single resource without a script.
    ///
    /// The server replies with the key's previous value. Nil means that the request has acquired the lock.
    /// The request's own lock token means that the caller already held the lock, and any other value means
    /// that another client holds it. In those two cases, the key is unchanged.
    pub(crate) fn acquire_natively(request: &Acquire<'a>) -> Self {
        let trailing_args = [
            token_arg(request.token),
            text_arg("NX"),
            text_arg("GET"),
            text_arg("PX"),
            millis_arg(request.ttl),
        ]
        .map(Some);
        Self { name: "SET", trailing_args, shape: Shape::Value, ..Self::without_script(request.resources) }
    }

    /// Returns the command that releases a lock, using the native command `removal`, or a script if `removal`
    /// is `None`. A native command supports only an exclusive lock on a single resource.
    pub(crate) fn release_by(request: &Release<'a>, removal: Option<Removal>) -> Self {
        match removal {
            Some(removal) => Self::remove(removal, request.resources, request.token.as_str()),
            None => Self::release(request),
        }
    }

    /// Returns a command that tests whether the server supports `removal` and allows the Redis user to call
    /// it.
    ///
    /// The command deletes nothing, because it compares the key with a value that no client uses as a lock
    /// token. `keys` must contain exactly one resource.
    pub(crate) fn probe_removal(keys: &'a Resources, removal: Removal) -> Self {
        Self::remove(removal, keys, PROBE_VALUE)
    }

    /// Returns the native command that deletes a single key if the key holds `token`.
    fn remove(removal: Removal, keys: &'a Resources, token: &'a str) -> Self {
        let token = Some(Argument::Text(token));
        let trailing_args = match removal {
            Removal::Delifeq => [token, None, None, None, None],
            Removal::Delex => [Some(text_arg("IFEQ")), token, None, None, None],
        };
        Self { name: removal.name(), trailing_args, ..Self::without_script(keys) }
    }

    /// Returns an `EVAL` command that has no extra keys and expects a reply of 1 or 0.
    fn eval(script: &'static Script, keys: &'a Resources, arguments: [Option<Argument<'a>>; 3]) -> Self {
        let [first, second, third] = arguments;
        let trailing_args = [first, second, third, None, None];
        Self { name: "EVAL", script: Some(script), trailing_args, ..Self::without_script(keys) }
    }

    /// Switches to the shared-lock `script` and its `side_keys` if `shared` is true, keeping the other
    /// arguments. Otherwise returns the command unchanged.
    fn or_shared(self, shared: bool, script: &'static Script, side_keys: &'static [SideKind]) -> Self {
        if shared { Self { script: Some(script), side_keys, ..self } } else { self }
    }

    /// Returns an `EVAL` command for a fencing script. The counter keys follow the lock keys, and
    /// `counter_ttl`, if there is one, follows the other arguments.
    fn with_counters(
        script: &'static Script,
        keys: &'a Resources,
        arguments: [Option<Argument<'a>>; 3],
        counter_ttl: Option<Duration>,
    ) -> Self {
        let [first, second, third] = arguments;
        let trailing_args = [first, second, third, counter_ttl.map(millis_arg), None];
        let side_keys = &[SideKind::Counter];
        Self { trailing_args, side_keys, shape: Shape::Fenced, ..Self::eval(script, keys, arguments) }
    }

    /// Returns a command with only its keys set. The other constructors use it to fill in default fields.
    fn without_script(keys: &'a Resources) -> Self {
        Self {
            name: "",
            script: None,
            keys,
            side_keys: &[],
            trailing_args: [None; MAX_TRAILING_ARGS],
            fresh: None,
            shape: Shape::Vote,
        }
    }

    /// Returns the SHA-1 hash of the command's script, or `None` if the command is never sent by its hash.
    ///
    /// An inspection is always sent in full, because the `redlock` command does not resend it if the server
    /// has flushed its scripts.
    pub(crate) fn hash(&self) -> Option<&'static str> {
        self.script.filter(|_| self.shape != Shape::Any).map(Script::hash)
    }

    /// Makes the command send its script's hash instead of the text. The server must already have the script.
    pub(crate) fn use_evalsha(&mut self) {
        self.name = "EVALSHA";
    }

    /// Returns whether the command sends its script's hash instead of the script.
    pub(crate) fn is_by_hash(&self) -> bool {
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
            take(Argument::Text(self.script().unwrap_or_else(|| script.hash())));
            take(Argument::Number(self.number_of_keys() as u64));
        }
        self.keys.iter().for_each(|key| take(Argument::Text(key)));
        for kind in self.side_keys {
            self.keys.iter().for_each(|key| take(Argument::Side(SideKey::new(key, *kind))));
        }
        self.trailing_args.iter().flatten().copied().for_each(&mut take);
        self.fresh.map(Argument::Text).into_iter().for_each(take);
    }

    /// Returns the number of [arguments](Self::arguments). The command's name is not counted.
    #[must_use]
    pub fn len(&self) -> usize {
        let after_keys = self.trailing_args.iter().flatten().count() + usize::from(self.fresh.is_some());
        self.first_key() + self.number_of_keys() + after_keys
    }

    fn number_of_keys(&self) -> usize {
        self.keys.iter().len() * (1 + self.side_keys.len())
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
    pub(crate) fn accepts(&self, reply: &Reply) -> bool {
        self.shape.accepts(reply)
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

/// Returns the cheaper `single` script if there is exactly one key, and the `general` script otherwise.
fn pick_script(keys: &Resources, single: &'static Script, general: &'static Script) -> &'static Script {
    if keys.iter().len() == 1 { single } else { general }
}

fn token_arg(token: &Token) -> Argument<'_> {
    text_arg(token.as_str())
}

fn text_arg(text: &str) -> Argument<'_> {
    Argument::Text(text)
}

/// Converts a TTL to an argument in whole milliseconds, rounding down.
fn millis_arg(ttl: Duration) -> Argument<'static> {
    Argument::Number(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}

static NO_KEYS: LazyLock<Resources> = LazyLock::new(|| iter::empty::<String>().collect());
/// The largest number of arguments that any command has after its keys.
const MAX_TRAILING_ARGS: usize = 5;
/// The extra keys that a script needs to extend, shorten, transfer or release a shared lock.
const READERS: &[SideKind] = &[SideKind::Readers];
/// The value that `Command::probe_removal` sends in place of a lock token. No lock key holds this value, so
/// the probe never deletes a key.
const PROBE_VALUE: &str = "redlock: whether this command is known and allowed";

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the command's arguments as strings, and checks that `Command::len` matches their number.
    fn argument_strings(command: Command<'_>) -> Vec<String> {
        let strings = command.arguments().map(|argument| match argument {
            Argument::Text(text) => text.to_owned(),
            Argument::Side(key) => key.to_string(),
            Argument::Number(number) => number.to_string(),
        });
        let strings: Vec<_> = strings.collect();
        assert_eq!(strings.len(), command.len());
        strings
    }

    #[test]
    fn arguments_are_in_the_order_that_redis_expects() {
        let (resources, token) = ("a".into(), "0123456789".repeat(4).parse().unwrap());
        let acquire = Command::acquire_natively(&Acquire::new(&resources, &token, SECOND, SECOND));
        assert_eq!((acquire.name(), acquire.script(), acquire.first_key()), ("SET", None, 0));
        assert_eq!(argument_strings(acquire), ["a", token.as_str(), "NX", "GET", "PX", "1000"]);

        let release = Release::new(&resources, &token, SECOND);
        let removals = [Removal::Delifeq, Removal::Delex];
        let natively = removals.map(|removal| Command::release_by(&release, Some(removal)));
        assert_eq!(natively.map(|command| command.name()), ["DELIFEQ", "DELEX"]);
        assert_eq!(
            natively.map(argument_strings),
            [vec!["a", token.as_str()], vec!["a", "IFEQ", token.as_str()]]
        );
        let probes = removals.map(|removal| argument_strings(Command::probe_removal(&resources, removal)));
        assert!(probes.iter().flatten().all(|word| word != token.as_str()), "{probes:?}");

        let eval = Command::release(&release);
        assert_eq!((eval.name(), eval.first_key()), ("EVAL", 2));
        assert_eq!(eval.script(), argument_strings(eval).first().map(String::as_str));
        assert_eq!(argument_strings(eval)[1..], ["1", "a", token.as_str()]);
        let mut by_hash = eval;
        by_hash.use_evalsha();
        assert_eq!((by_hash.name(), by_hash.script(), by_hash.first_key()), ("EVALSHA", None, 2));
        assert_eq!(
            (argument_strings(by_hash)[0].len(), &argument_strings(by_hash)[1..]),
            (40, &argument_strings(eval)[1..])
        );
    }

    /// The test also checks that the counters' TTL is omitted if the counters never expire.
    #[test]
    fn fencing_counter_keys_follow_the_lock_keys_in_command_arguments() {
        let token: Token = "0123456789".repeat(4).parse().unwrap();
        let (one, two, fence) = ("a".into(), ["a", "{b}"].into(), NonZeroU64::new(7).unwrap());
        let fenced = |resources, counter_ttl| {
            let acquire = Acquire::new(resources, &token, SECOND, SECOND);
            Command::acquire_fenced(&AcquireFenced::new(acquire, 5, counter_ttl))
        };
        let (ttl, counters) = ("1000", ["{a}:fence", "{b}.fence"]);
        let forever = fenced(&one, None);
        assert_eq!(forever.first_key(), 2);
        assert_eq!(argument_strings(forever)[1..], ["2", "a", counters[0], token.as_str(), ttl, "5"]);
        let limited = argument_strings(fenced(&two, Some(3 * SECOND)));
        assert_eq!(
            limited[1..],
            ["4", "a", "{b}", counters[0], counters[1], token.as_str(), ttl, "5", "3000"]
        );

        let raise = Raise::new(&one, &token, fence, Some(SECOND), SECOND);
        assert_eq!(
            argument_strings(Command::raise(&raise))[2..],
            ["a", counters[0], token.as_str(), "7", "0", "1000"]
        );
        let raise = Raise::extending(Extend::new(&two, &token, SECOND, SECOND), fence, None);
        assert_eq!(argument_strings(Command::raise(&raise))[6..], [token.as_str(), "7", ttl]);
    }

    /// The test also checks that the note's text is the last argument, and is omitted to remove the note.
    #[test]
    fn keys_that_store_notes_follow_the_lock_keys_in_command_arguments() {
        let token: Token = "0123456789".repeat(4).parse().unwrap();
        let two = ["a", "{b}c"].into();
        let annotate = |note| argument_strings(Command::annotate(&Annotate::new(&two, &token, note, SECOND)));
        let keys = ["4", "a", "{b}c", "{a}:note", "{b}c.note"];
        assert_eq!(annotate(Some("who"))[1..6], keys);
        assert_eq!(annotate(Some("who"))[6..], [token.as_str(), "01234567", "who"]);
        assert_eq!(annotate(None)[6..], [token.as_str(), "01234567"]);

        let inspect = Inspect::new(&two, SECOND);
        assert_eq!(argument_strings(Command::inspect(&inspect))[1..], ["2", "a", "{b}c", "8"]);
        let with_notes = argument_strings(Command::inspect(&inspect.with_notes()));
        assert_eq!(
            (&with_notes[1..6], &with_notes[6..]),
            (&keys.map(String::from)[..], &["8", "270"].map(String::from)[..])
        );
    }

    #[test]
    fn commands_accept_only_replies_of_the_expected_type() {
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
        let only_one_and_zero = [1, 1, 0, 0, 0, 0, 0, 0];
        assert_eq!(accepted(Command::acquire(&acquire)), only_one_and_zero);
        assert_eq!(accepted(Command::release(&release)), only_one_and_zero);
        assert_eq!(accepted(Command::release_by(&release, Some(Removal::Delex))), only_one_and_zero);
        assert_eq!(accepted(Command::acquire_natively(&acquire)), [0, 0, 0, 0, 0, 1, 1, 0]);
        assert_eq!(accepted(Command::inspect(&Inspect::new(&resources, SECOND))), [1; 8]);
        assert_eq!(
            accepted(Command::annotate(&Annotate::new(&resources, &token, None, SECOND))),
            only_one_and_zero
        );
        let fenced = [1, 1, 1, 1, 0, 0, 0, 0];
        assert_eq!(accepted(Command::acquire_fenced(&AcquireFenced::new(acquire, 0, None))), fenced);
        let raise = Raise::new(&resources, &token, NonZeroU64::MIN, None, SECOND);
        assert_eq!(accepted(Command::raise(&raise)), fenced);
    }

    #[test]
    fn command_debug_output_hides_the_lock_token() {
        let (resources, token) = ("a".into(), "0123456789".repeat(4).parse().unwrap());
        let release = Release::new(&resources, &token, SECOND);
        for command in [Command::release(&release), Command::release_by(&release, Some(Removal::Delifeq))] {
            let printed = format!("{command:?} {:?}", command.arguments().collect::<Vec<_>>());
            assert!(!printed.contains("0123"), "{printed}");
        }
    }
}
