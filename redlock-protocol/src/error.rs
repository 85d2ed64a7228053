//! Classifies the error replies of Redis, Valkey and the proxies in front of them.
//!
//! For each error, a backend needs to know whether the request may have taken effect, whether a retry can
//! help, and whether to reconnect. [`classify`] decides this by looking up the error's code or text in the
//! tables at the end of this file. The module also recognizes TLS certificate errors.
//!
//! If you add an error on which users have to act, add its message to `docs/errors.md`, or if it is rare, to
//! `error_messages.md` in redlock-core.

use redlock_core::{BackendError, BackendErrorKind, node::in_one_line};

use crate::client::LeadsTo;

/// An error reply from a server, classified so that a backend knows how to react.
///
/// [`classify`] and [`classify_setup`] return this type. Convert it into a [`BackendError`] with `into()`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerError {
    /// Whether the request may have changed any keys, and whether a retry can help.
    pub kind: BackendErrorKind,
    /// Whether to keep or replace the connection that delivered the error.
    pub connection: Connection,
    /// The server's error message, as one line of at most 256 characters. Unprintable characters are escaped.
    pub message: String,
}

/// What a backend should do with its connection after an error reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Connection {
    /// Keep the connection, because a new connection would get the same error.
    Keep,
    /// Open a new connection. The current connection leads to the wrong server, is being closed by the
    /// server, is not logged in, or has delivered an unrecognized error.
    ///
    /// Use [`Reconnect`](redlock_core::reconnect::Reconnect) to limit how often you reconnect.
    Replace,
}

impl From<ServerError> for BackendError {
    fn from(error: ServerError) -> Self {
        Self::new(error.kind, error.message)
    }
}

/// Turns a Redis Cluster error into a permanent error with advice, for a backend that expects a standalone
/// server.
///
/// A `MOVED` or `ASK` reply shows that the server belongs to a Cluster. A backend for standalone servers does
/// not follow these redirections, so retrying cannot help. The user must open the whole Cluster as one node
/// instead.
///
/// A `CROSSSLOT` error also becomes [`Rejected`](BackendErrorKind::Rejected). Its message suggests a common
/// hash tag instead, because a Cluster refuses keys from different slots in one command, however the Cluster
/// is opened. All other errors are returned unchanged.
fn of_single_server(error: BackendError) -> BackendError {
    let code = error.message().split(' ').next().unwrap_or_default();
    if !CLUSTER_CODES.contains(&code) {
        return error;
    }
    let message = if code == "CROSSSLOT" {
        format!("{} ({HASH_TAG_HINT})", error.message())
    } else {
        format!("{} (this server is part of a Cluster; {OPEN_CLUSTER})", error.message())
    };
    BackendError::new(BackendErrorKind::Rejected, message)
}

/// Converts an error reply into the error of a request that was sent over a connection of this kind.
///
/// A former primary refuses the command, so resending it is safe. The error makes the link or the Cluster
/// client look for the new primary, and is marked so that the lock manager resends the request.
pub(crate) fn of_request(mut error: ServerError, leads_to: LeadsTo, is_caller_managed: bool) -> BackendError {
    if error.message.starts_with("READONLY") && is_caller_managed && leads_to != LeadsTo::Cluster {
        error.message = format!("{} ({DEMOTED_HINT})", error.message);
    }
    let (code, is_single_server) =
        (error.message.split(' ').next().unwrap_or_default(), leads_to == LeadsTo::Server);
    if WRONG_SERVER.contains(&code) || code == "MOVED" && !is_single_server {
        BackendError::from(error).unsent().rerouted()
    } else if code == "OOM" {
        BackendError::new(error.kind, format!("{} ({FULL_HINT})", error.message))
    } else if is_single_server || code == "CROSSSLOT" {
        of_single_server(error.into())
    } else {
        error.into()
    }
}

/// Classifies the error reply to a command that ran `script`, if it ran one.
///
/// A server that forbids or lacks one of the script's commands often reports only the number of the line. The
/// message then names the commands in that line.
pub(crate) fn classify_in(script: Option<&str>, reply: &str) -> ServerError {
    let mut error = classify(reply);
    let lowercase = reply.to_ascii_lowercase();
    if UNNAMED_COMMAND_TEXTS.iter().any(|words| lowercase.contains(words))
        && let Some((_, location)) = reply.split_once("@user_script:")
        && let Some(Ok(number)) = location.split([':', '.']).next().map(str::parse::<usize>)
        && let Some(line) = script.and_then(|script| script.lines().nth(number.wrapping_sub(1)))
    {
        let mut names: Vec<_> =
            line.split("redis.call('").skip(1).filter_map(|call| call.split('\'').next()).collect();
        names.dedup();
        if !names.is_empty() {
            error.message += &format!(" (the lock needs '{}')", names.join("' and '"));
        }
    }
    error
}

/// Returns `true` if the server has refused a command only because a script called it.
pub(crate) fn is_forbidden_in_scripts(reply: &str) -> bool {
    reply.contains(FORBIDDEN_IN_SCRIPTS)
}

/// Classifies a server's error reply, so that a backend knows whether to retry and whether to reconnect.
///
/// Pass the text of the reply without the leading `-` of the Redis protocol. The result has one of three
/// kinds:
///
/// * [`Rejected`](BackendErrorKind::Rejected) if the error will persist until the configuration or the
///   request changes. `NOAUTH` and `NOPERM` are examples.
/// * [`Transient`](BackendErrorKind::Transient) if the error is temporary and the server wrote nothing.
///   `LOADING` and `OOM` are examples.
/// * [`Indeterminate`](BackendErrorKind::Indeterminate) if the error is not recognized. The request may have
///   taken effect.
///
/// # Examples
///
/// ```
/// use redlock_core::BackendErrorKind;
/// use redlock_protocol::{Connection, classify};
///
/// let error = classify("READONLY You can't write against a read only replica.");
/// assert_eq!((error.kind, error.connection), (BackendErrorKind::Transient, Connection::Replace));
/// ```
#[must_use]
pub fn classify(line: &str) -> ServerError {
    let (code, text) = line.trim_start().split_once(' ').unwrap_or((line.trim(), ""));
    let in_script = code == "ERR" && text.starts_with("Error running script");
    let has_code = |known: &[&str]| {
        // Redis 6.2 reports an error inside a script with the code `ERR`, and puts the original code in the
        // text. For such errors, search the text too.
        known.contains(&code)
            || in_script
                && text
                    .split(|letter: char| !letter.is_ascii_alphanumeric())
                    .any(|word| known.contains(&word))
    };
    let has_text = |known: &[&str]| {
        let text = text.to_ascii_lowercase();
        // In Redis 6.2, an error that a script catches and returns starts with `@user_script:` instead of a
        // code.
        (code == "ERR" || code == "@user_script:") && known.iter().any(|words| text.contains(words))
    };
    let (kind, connection) = if has_code(&WRONG_SERVER) || has_code(&CLOSING) || has_text(&CLOSING_TEXTS) {
        (BackendErrorKind::Transient, Connection::Replace)
    } else if has_code(&TRANSIENT) {
        (BackendErrorKind::Transient, Connection::Keep)
    } else if has_code(&NOT_LOGGED_IN) || has_text(&NOT_LOGGED_IN_TEXTS) {
        (BackendErrorKind::Rejected, Connection::Replace)
    } else if has_code(&PERMANENT) || has_text(&PERMANENT_TEXTS) || line.starts_with(GARNET_FENCE) {
        (BackendErrorKind::Rejected, Connection::Keep)
    } else {
        (BackendErrorKind::Indeterminate, Connection::Replace)
    };
    ServerError { kind, connection, message: display_message(line) }
}

/// Classifies an error reply that arrives while a connection is being set up.
///
/// Use this function for replies to `AUTH`, `HELLO` and `SELECT`, and for an error that the server sends as
/// soon as you connect. This function differs from [`classify`] only for unrecognized errors. They are
/// [`Transient`](BackendErrorKind::Transient) instead of [`Indeterminate`](BackendErrorKind::Indeterminate),
/// because no lock request has been sent yet, so no key can have changed.
///
/// # Examples
///
/// ```
/// use redlock_core::BackendErrorKind;
/// use redlock_protocol::classify_setup;
///
/// assert_eq!(classify_setup("upstream failure").kind, BackendErrorKind::Transient);
/// assert_eq!(classify_setup("WRONGPASS x").kind, BackendErrorKind::Rejected);
/// ```
#[must_use]
pub fn classify_setup(line: &str) -> ServerError {
    let mut error = classify(line);
    if error.kind == BackendErrorKind::Indeterminate {
        error.kind = BackendErrorKind::Transient;
    }
    error
}

/// Returns `true` if `text` is a rustls error that says that the client or the server refused a certificate.
///
/// `text` can be the error's `Display` or `Debug` output. After such an error, the server has not executed
/// the request. Retrying cannot help until the certificates are corrected.
///
/// # Examples
///
/// ```
/// use redlock_protocol::refuses_certificate;
///
/// assert!(refuses_certificate("invalid peer certificate: UnknownIssuer"));
/// assert!(!refuses_certificate("received fatal alert: HandshakeFailure"));
/// ```
#[must_use]
pub fn refuses_certificate(text: &str) -> bool {
    let contains_any = |text: &str, words: &[&str]| words.iter().any(|word| text.contains(word));
    let mut alerts = ["received fatal alert: ", "AlertReceived("].into_iter();
    contains_any(text, &["invalid peer certificate", "InvalidCertificate("])
        || alerts.find_map(|start| text.split_once(start)).is_some_and(|(_, alert)| {
            contains_any(alert, &["ertificate", "UnknownCA", "AccessDenied", "DecryptError"])
        })
}

/// Returns advice for a certificate that OpenSSL accepts but rustls refuses, given the text of rustls's
/// error.
///
/// There is advice for two cases: a CA certificate that the server uses as its own, and an X.509 version 1
/// certificate. The `openssl` command creates such certificates by default. This function returns `None` for
/// any other error.
///
/// # Examples
///
/// ```
/// use redlock_protocol::certificate_remedy;
///
/// let remedy = certificate_remedy("invalid peer certificate: Other(OtherError(CaUsedAsEndEntity))");
/// assert!(remedy.is_some_and(|remedy| remedy.contains("CA:FALSE")));
/// assert_eq!(certificate_remedy("invalid peer certificate: UnknownIssuer"), None);
/// ```
#[must_use]
pub fn certificate_remedy(text: &str) -> Option<&'static str> {
    if text.contains("CaUsedAsEndEntity") {
        Some("the server uses a CA certificate as its own; reissue it with basicConstraints=CA:FALSE")
    } else if text.contains("UnsupportedCertVersion") {
        Some("X.509 version 1 is not supported; reissue the certificate with a subjectAltName extension")
    } else {
        None
    }
}

/// Turns a server's error reply into a message for users: one printable line of bounded length.
fn display_message(line: &str) -> String {
    let line = strip_script_suffix(strip_script_prefix(line));
    // An "unknown command" error quotes the first arguments of the command. Remove them, because they would
    // only show the beginning of a Lua script.
    let line = in_one_line(line.split(", with args beginning with").next().unwrap_or_default());
    if line.is_empty() {
        "the server sent an empty error message".to_owned()
    } else {
        line.chars().take(MAX_MESSAGE_CHARS).collect()
    }
}

/// Removes the prefix that Redis 6.2 adds to an error inside a script ("ERR Error running script", the
/// script's name and a line number). Returns other errors unchanged.
fn strip_script_prefix(line: &str) -> &str {
    let in_script =
        line.strip_prefix("ERR Error running script").and_then(|text| text.rsplit_once("@user_script"));
    let is_line_number_char = |letter: char| letter.is_ascii_digit() || ": -".contains(letter);
    in_script.map_or(line, |(_, text)| text.trim_start_matches(is_line_number_char))
}

/// Removes the suffix that Redis 7 and later add to an error inside a script (a line number, and except on
/// Valkey 9.1 the script's hash). Returns other errors unchanged.
fn strip_script_suffix(line: &str) -> &str {
    match line.rsplit_once(" script: ") {
        Some((message, location)) if location.contains("on @user_script:") => message,
        _ => line,
    }
}

/// The number of characters after which a server's error message is truncated.
const MAX_MESSAGE_CHARS: usize = 256;
/// The advice that is added to an `OOM` error.
const FULL_HINT: &str = "the server is full; delete data or raise maxmemory, but do not turn on eviction";
/// The advice that is added to a `READONLY` error on a caller-managed connection.
const DEMOTED_HINT: &str = "after a failover, your connection can stay on the old primary, so it may have to be \
     replaced; a node from `from_client` reconnects by itself";
/// The advice that is added to a `CROSSSLOT` error.
const HASH_TAG_HINT: &str =
    "give all names in a lock the same hash tag, as in {deploy}:shop and {deploy}:database";
/// The advice in the error for a server that turns out to be part of a Cluster. The `redlock` command prints
/// the same error but does not support Clusters, so the text addresses its users too.
const OPEN_CLUSTER: &str = "the redlock command needs standalone servers, and a Rust program can open the \
     whole Cluster as one node with `open_cluster` or `redis-cluster://`";
/// The error codes that show that the server is part of a Redis Cluster.
const CLUSTER_CODES: [&str; 3] = ["MOVED", "ASK", "CROSSSLOT"];
/// The error codes that mean that the connection leads to the wrong server, such as a primary that has become
/// a replica. The server has written nothing.
const WRONG_SERVER: [&str; 4] = ["READONLY", "MASTERDOWN", "FAILOVER", "STALE"];
/// The error codes that a server sends before it closes a connection that it does not accept. `DENIED` comes
/// from protected mode.
const CLOSING: [&str; 1] = ["DENIED"];
/// Lowercase fragments of the `ERR` messages that a server sends before it closes a connection that it does
/// not accept.
const CLOSING_TEXTS: [&str; 1] = ["max number of clients"];
/// The error codes that mean that the server temporarily cannot serve the request. The server has written
/// nothing.
const TRANSIENT: [&str; 13] = [
    "LOADING",
    "CLUSTERDOWN",
    "TRYAGAIN",
    "MOVED",
    "ASK",
    "BUSY",
    "OOM",
    "MISCONF",
    "NOREPLICAS",
    "INPROG",
    "NOTREADY",
    "UNKILLABLE",
    "NOSCRIPT",
];
/// The error codes that mean that the connection is not logged in. A proxy can lose the login of an open
/// connection, and a new connection logs in again.
const NOT_LOGGED_IN: [&str; 1] = ["NOAUTH"];
/// A server accepts only short commands from a client that has not authenticated, so a script causes this
/// `ERR` message instead of `NOAUTH`.
const NOT_LOGGED_IN_TEXTS: [&str; 1] = ["protocol error: unauthenticated"];
/// Returns `true` if a command has failed because its key holds a value of another type. Such a key cannot
/// hold a lock token.
pub(crate) fn is_wrong_type(error: &BackendError) -> bool {
    let text = error.message().to_ascii_lowercase();
    error.kind() == BackendErrorKind::Rejected
        && ["wrongtype operation against a key", DELEX_WRONG_TYPE].iter().any(|phrase| text.contains(phrase))
}

/// `DELEX` sends this error instead of `WRONGTYPE` if the key is not a string.
const DELEX_WRONG_TYPE: &str = "key should be of string type";
/// Part of the error for a command that the server allows only outside scripts.
const FORBIDDEN_IN_SCRIPTS: &str = "command is not allowed from script";
/// Lowercase fragments of the errors with which a server refuses a script's command without naming it.
const UNNAMED_COMMAND_TEXTS: [&str; 3] =
    ["command called from", "can't run this command", FORBIDDEN_IN_SCRIPTS];
/// The start of a `FENCE` error on Garnet, which puts `ERR` in front of the errors that a script returns.
const GARNET_FENCE: &str = "ERR FENCE ";
/// The codes of errors that persist until the configuration or the request changes.
///
/// `FENCE` comes from this library's scripts. It means that a fencing counter's key holds something other
/// than a counter, or that the counter has reached its maximum. In both cases, the script has written
/// nothing.
const PERMANENT: [&str; 6] = ["WRONGPASS", "NOPERM", "CROSSSLOT", "WRONGTYPE", "NOPROTO", "FENCE"];
/// Lowercase fragments of the `ERR` messages that persist until the configuration or the request changes.
/// These errors have no code of their own.
const PERMANENT_TEXTS: [&str; 19] = [
    "unknown command",
    "unknown redis command",
    FORBIDDEN_IN_SCRIPTS,
    "syntax error",
    "wrong number of arguments",
    "invalid db index",
    "db index is out of range",
    "invalid expire time",
    // Some versions of Garnet send this error for a TTL above 2^31 - 1 ms, which is 24.8 days.
    "not an integer or out of range",
    "invalid password",
    "no password is set",
    "without any password configured",
    "user executing the script",
    "acl failure in script",
    "cluster support disabled",
    // Valkey sends this error if its Lua module is not loaded.
    "could not find scripting engine",
    // Valkey Clusters before version 9 and all Redis Clusters refuse `SELECT` with any database other than 0.
    "not allowed in cluster mode",
    DELEX_WRONG_TYPE,
    // Redis 6.2 sends this error if it replicates whole scripts instead of their effects
    // (`lua-replicate-commands no`), and a script writes after calling a command such as `TIME`.
    "write commands not allowed after non deterministic commands",
];

#[cfg(test)]
mod tests {
    use BackendErrorKind::{Indeterminate, Rejected, Transient};

    use super::*;

    fn classification(line: &str) -> (BackendErrorKind, Connection) {
        let error = classify(line);
        (error.kind, error.connection)
    }

    #[test]
    fn known_errors_are_classified_the_same_inside_and_outside_scripts() {
        let codes = [
            (&WRONG_SERVER[..], (Transient, Connection::Replace)),
            (&CLOSING[..], (Transient, Connection::Replace)),
            (&TRANSIENT[..], (Transient, Connection::Keep)),
            (&NOT_LOGGED_IN[..], (Rejected, Connection::Replace)),
            (&PERMANENT[..], (Rejected, Connection::Keep)),
        ];
        for (code, expected) in
            codes.into_iter().flat_map(|(codes, to)| codes.iter().map(move |code| (code, to)))
        {
            assert_eq!(classification(code), expected, "{code}");
            assert_eq!(classification(&format!("{code} some text")), expected, "{code}");
            let old = format!("ERR Error running script (call to f_1b): @user_script:6: -{code} some text");
            assert_eq!(classification(&old), expected, "{old}");
        }
        for text in CLOSING_TEXTS {
            assert_eq!(
                classification(&format!("ERR {text} reached")),
                (Transient, Connection::Replace),
                "{text}"
            );
        }
        for text in PERMANENT_TEXTS {
            assert_eq!(classification(&format!("ERR {text}")), (Rejected, Connection::Keep), "{text}");
            let caught = format!("@user_script: 3: {text}");
            assert_eq!(classification(&caught), (Rejected, Connection::Keep), "{caught}");
        }
    }

    #[test]
    fn command_that_a_script_cannot_call_is_rejected_and_named() {
        let script = Some("redis.call('GET', key)\nif redis.call('PTTL', key) then redis.call('TIME') end");
        for reply in [
            "ERR Unknown Redis command called from script script: 814f, on @user_script:2.",
            "ERR Unknown command called from script script: on @user_script:2.",
            "ERR This Valkey command is not allowed from script script: on @user_script:2.",
            "ERR The user executing the script can't run this command or subcommand script: 814f, on @user_script:2.",
            "ERR Error running script (call to f_814f): @user_script:2: @user_script: 2: Unknown Redis command \
             called from Lua script",
        ] {
            let ServerError { kind, message, .. } = classify_in(script, reply);
            assert!(kind == Rejected && !message.contains("user_script"), "{message}");
            assert!(message.ends_with(" (the lock needs 'PTTL' and 'TIME')"), "{message}");
        }
        for reply in [
            "ERR Unknown command called from script script: on @user_script:0.",
            "ERR Unknown command called from script",
            "WRONGTYPE Operation against a key script: on @user_script:1.",
        ] {
            assert_eq!(classify_in(script, reply), classify(reply));
        }
    }

    #[test]
    fn permanent_errors_of_garnet_are_rejected() {
        for line in ["ERR FENCE a holds other data", "ERR value is not an integer or out of range."] {
            assert_eq!(classification(line), (Rejected, Connection::Keep), "{line}");
        }
    }

    #[test]
    fn unrecognized_error_is_indeterminate_and_replaces_the_connection() {
        for line in [
            "",
            " ",
            "ERR",
            "upstream failure",
            "no upstream host",
            "ERR Connection timed out",
            "loading x",
            "ERR_X y",
            "NEWCODE y",
            "ERR Error running script: Script killed by user",
            "ERR READONLY is no code here",
            "READONLYX y",
            "upstream said: unknown command",
        ] {
            assert_eq!(classification(line), (Indeterminate, Connection::Replace), "{line:?}");
        }
    }

    #[test]
    fn refused_certificate_is_recognized_in_display_and_debug_output() {
        for (text, expected) in [
            ("invalid peer certificate: UnknownIssuer", true),
            ("InvalidCertificate(Expired)", true),
            ("received fatal alert: CertificateRequired", true),
            ("AlertReceived(UnknownCA)", true),
            ("received fatal alert: HandshakeFailure", false),
            ("certificate", false),
        ] {
            assert_eq!(refuses_certificate(text), expected, "{text}");
        }
    }

    #[test]
    fn cluster_errors_on_a_standalone_node_are_rejected_with_advice() {
        let single = |line: &str| of_single_server(classify(line).into());
        let crossed = single("CROSSSLOT x");
        assert_eq!(
            (crossed.kind(), crossed.message()),
            (Rejected, &*format!("CROSSSLOT x ({HASH_TAG_HINT})"))
        );
        for code in ["MOVED", "ASK"] {
            let error = single(&format!("{code} x"));
            let message = format!("{code} x (this server is part of a Cluster; {OPEN_CLUSTER})");
            assert_eq!((error.kind(), error.message()), (Rejected, &*message));
        }
        for line in ["CLUSTERDOWN The cluster is down", "LOADING x", "ERR MOVED x", "MOVEDX y"] {
            let plain = BackendError::from(classify(line));
            assert_eq!(
                (single(line).kind(), single(line).message()),
                (plain.kind(), plain.message()),
                "{line}"
            );
        }
    }

    #[test]
    fn server_error_message_becomes_one_escaped_line_of_bounded_length() {
        assert_eq!(classify("OOM not\r\nallowed\t now").message, "OOM not allowed now");
        assert_eq!(classify("\r\n").message, "the server sent an empty error message");
        assert_eq!(classify("ERR \u{202e}x\u{1b}[2J").message, "ERR \\u{202e}x\\u{1b}[2J");
        let unknown = "ERR unknown command 'EVAL', with args beginning with: 'local function' '1' ";
        assert_eq!(classify(unknown).message, "ERR unknown command 'EVAL'");
        let old = "ERR Error running script (call to f_1b): @user_script:1: @user_script: 1: -OOM command not allowed";
        assert_eq!(classify(old).message, "OOM command not allowed");
        let new = "WRONGTYPE Operation against a key script: 3760262d, on @user_script:3.";
        assert_eq!(classify(new).message, "WRONGTYPE Operation against a key");
        assert_eq!(classify("ERR bad script: too long").message, "ERR bad script: too long");
        assert_eq!(classify(&"ä".repeat(1_000)).message.chars().count(), MAX_MESSAGE_CHARS);
        let error = BackendError::from(classify("NOAUTH Authentication required."));
        assert_eq!(error.to_string(), "rejected: NOAUTH Authentication required.");
    }
}
