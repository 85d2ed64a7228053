//! The errors of Redis, Valkey and the proxies in front of them.

use crate::{
    backend::{BackendError, BackendErrorKind},
    formatting::in_one_line,
};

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
    /// server, or has delivered an unrecognized error.
    ///
    /// Use [`Reconnect`](crate::reconnect::Reconnect) to limit how often you reconnect.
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
/// instead. Pass instructions for doing so as `how_to_open_it`. This function appends the instructions to the
/// error's message.
///
/// # Examples
///
/// ```
/// use redlock_core::{BackendError, BackendErrorKind, redis::{classify, of_single_server}};
///
/// let moved = BackendError::from(classify("MOVED 3999 127.0.0.1:6381"));
/// assert_eq!(moved.kind(), BackendErrorKind::Transient);
/// assert_eq!(of_single_server(moved, "open_cluster").kind(), BackendErrorKind::Rejected);
/// ```
///
/// A `CROSSSLOT` error also becomes [`Rejected`](BackendErrorKind::Rejected). Its message suggests a common
/// hash tag instead, because a Cluster refuses keys from different slots in one command, however the Cluster
/// is opened. All other errors are returned unchanged.
#[must_use]
pub fn of_single_server(error: BackendError, how_to_open_it: &str) -> BackendError {
    let code = error.message().split(' ').next().unwrap_or_default();
    if !OF_CLUSTERS.contains(&code) {
        return error;
    }
    let message = if code == "CROSSSLOT" {
        format!("{} ({HASH_TAG})", error.message())
    } else {
        format!(
            "{} (this server is part of a Cluster, which must be opened as one node: {how_to_open_it})",
            error.message()
        )
    };
    BackendError::new(BackendErrorKind::Rejected, message)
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
/// use redlock_core::{BackendErrorKind, redis::{Connection, classify}};
///
/// let error = classify("READONLY You can't write against a read only replica.");
/// assert_eq!((error.kind, error.connection), (BackendErrorKind::Transient, Connection::Replace));
/// ```
#[must_use]
pub fn classify(line: &str) -> ServerError {
    let (code, text) = line.trim_start().split_once(' ').unwrap_or((line.trim(), ""));
    let in_script = code == "ERR" && text.starts_with("Error running script");
    let has = |known: &[&str]| {
        // For an error inside of a script, Redis 6.2 replies ERR, with the error's own code in the text.
        known.contains(&code)
            || in_script
                && text
                    .split(|letter: char| !letter.is_ascii_alphanumeric())
                    .any(|word| known.contains(&word))
    };
    let says = |known: &[&str]| {
        let text = text.to_ascii_lowercase();
        // Redis 6.2 has no code before an error that a script has caught and returns.
        (code == "ERR" || code == "@user_script:") && known.iter().any(|words| text.contains(words))
    };
    let (kind, connection) = if has(&WRONG_SERVER) || has(&CLOSING) || says(&CLOSING_TEXTS) {
        (BackendErrorKind::Transient, Connection::Replace)
    } else if has(&TRANSIENT) {
        (BackendErrorKind::Transient, Connection::Keep)
    } else if has(&PERMANENT) || says(&PERMANENT_TEXTS) {
        (BackendErrorKind::Rejected, Connection::Keep)
    } else {
        (BackendErrorKind::Indeterminate, Connection::Replace)
    };
    ServerError { kind, connection, message: one_line(line) }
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
/// use redlock_core::{BackendErrorKind, redis::classify_setup};
///
/// assert_eq!(classify_setup("upstream failure").kind, BackendErrorKind::Transient);
/// assert_eq!(classify_setup("WRONGPASS x").kind, BackendErrorKind::Rejected);
/// ```
#[must_use]
pub fn classify_setup(line: &str) -> ServerError {
    let mut said = classify(line);
    if said.kind == BackendErrorKind::Indeterminate {
        said.kind = BackendErrorKind::Transient;
    }
    said
}

/// Returns `true` if `text` is a rustls error that says that the client or the server refused a certificate.
///
/// `text` can be the error's `Display` or `Debug` output. After such an error, the server has not executed
/// the request. Retrying cannot help until the certificates are corrected.
///
/// # Examples
///
/// ```
/// use redlock_core::redis::refuses_certificate;
///
/// assert!(refuses_certificate("invalid peer certificate: UnknownIssuer"));
/// assert!(!refuses_certificate("received fatal alert: HandshakeFailure"));
/// ```
#[must_use]
pub fn refuses_certificate(text: &str) -> bool {
    let has = |text: &str, words: &[&str]| words.iter().any(|word| text.contains(word));
    let mut alerts = ["received fatal alert: ", "AlertReceived("].into_iter();
    has(text, &["invalid peer certificate", "InvalidCertificate("])
        || alerts.find_map(|start| text.split_once(start)).is_some_and(|(_, alert)| {
            has(alert, &["ertificate", "UnknownCA", "AccessDenied", "DecryptError"])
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
/// use redlock_core::redis::certificate_remedy;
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

fn one_line(line: &str) -> String {
    let line = of_command(line);
    // Servers repeat a command that they do not know. Of ours, that would be the beginning of a script.
    let line = in_one_line(line.split(", with args beginning with").next().unwrap_or_default());
    if line.is_empty() {
        "the server sent an empty error message".to_owned()
    } else {
        line.chars().take(MAX_MESSAGE).collect()
    }
}

/// The error of the command in a script, without what Redis 6.2 puts before it.
fn of_command(line: &str) -> &str {
    let in_script =
        line.strip_prefix("ERR Error running script").and_then(|text| text.rsplit_once("@user_script"));
    let number = |letter: char| letter.is_ascii_digit() || ": -".contains(letter);
    in_script.map_or(line, |(_, text)| text.trim_start_matches(number))
}

const MAX_MESSAGE: usize = 256;
const HASH_TAG: &str =
    "give all names in a lock the same hash tag, as in {deploy}:shop and {deploy}:database";
/// Codes that only servers of a Cluster have.
const OF_CLUSTERS: [&str; 3] = ["MOVED", "ASK", "CROSSSLOT"];
/// Codes of servers that are not, or no longer, the right ones. They have written nothing.
const WRONG_SERVER: [&str; 4] = ["READONLY", "MASTERDOWN", "FAILOVER", "STALE"];
/// Errors of servers that close a connection, because they refuse all of its kind now.
const CLOSING: [&str; 1] = ["DENIED"];
const CLOSING_TEXTS: [&str; 1] = ["max number of clients"];
/// Codes of servers that cannot serve the request now, and have written nothing.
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
/// Codes of errors that last until the configuration or the request changes.
///
/// `FENCE` is that of our scripts: what is stored at a counter's key is none, or no number is left. They have
/// written nothing.
const PERMANENT: [&str; 7] = ["NOAUTH", "WRONGPASS", "NOPERM", "CROSSSLOT", "WRONGTYPE", "NOPROTO", "FENCE"];
const PERMANENT_TEXTS: [&str; 17] = [
    // Before a login, a server reads only short commands.
    "protocol error: unauthenticated",
    "unknown command",
    "syntax error",
    "wrong number of arguments",
    "invalid db index",
    "db index is out of range",
    "invalid expire time",
    "invalid password",
    "no password is set",
    "without any password configured",
    "user executing the script",
    "acl failure in script",
    "cluster support disabled",
    // Valkey without its module for Lua.
    "could not find scripting engine",
    // A Cluster has one database.
    "not allowed in cluster mode",
    // `DELEX` has no code for a key of another type.
    "key should be of string type",
    // A server of Redis 6.2 that replicates scripts, not their effects (`lua-replicate-commands no`).
    "write commands not allowed after non deterministic commands",
];

#[cfg(test)]
mod tests {
    use super::*;
    use BackendErrorKind::{Indeterminate, Rejected, Transient};

    fn meaning(line: &str) -> (BackendErrorKind, Connection) {
        let error = classify(line);
        (error.kind, error.connection)
    }

    #[test]
    fn every_code_and_text_has_its_kind_outside_and_inside_of_scripts() {
        let codes = [
            (&WRONG_SERVER[..], (Transient, Connection::Replace)),
            (&CLOSING[..], (Transient, Connection::Replace)),
            (&TRANSIENT[..], (Transient, Connection::Keep)),
            (&PERMANENT[..], (Rejected, Connection::Keep)),
        ];
        for (code, expected) in
            codes.into_iter().flat_map(|(codes, to)| codes.iter().map(move |code| (code, to)))
        {
            assert_eq!(meaning(code), expected, "{code}");
            assert_eq!(meaning(&format!("{code} some text")), expected, "{code}");
            let old = format!("ERR Error running script (call to f_1b): @user_script:6: -{code} some text");
            assert_eq!(meaning(&old), expected, "{old}");
        }
        for text in CLOSING_TEXTS {
            assert_eq!(meaning(&format!("ERR {text} reached")), (Transient, Connection::Replace), "{text}");
        }
        for text in PERMANENT_TEXTS {
            assert_eq!(meaning(&format!("ERR {text}")), (Rejected, Connection::Keep), "{text}");
            let caught = format!("@user_script: 3: {text}");
            assert_eq!(meaning(&caught), (Rejected, Connection::Keep), "{caught}");
        }
    }

    #[test]
    fn an_unknown_line_leaves_the_outcome_open() {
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
            assert_eq!(meaning(line), (Indeterminate, Connection::Replace), "{line:?}");
        }
    }

    #[test]
    fn a_refused_certificate_is_recognized_as_rustls_prints_it_and_by_its_debug() {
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
    fn one_server_of_a_cluster_is_no_node() {
        let single = |line: &str| of_single_server(classify(line).into(), "how");
        let crossed = single("CROSSSLOT x");
        assert_eq!((crossed.kind(), crossed.message()), (Rejected, &*format!("CROSSSLOT x ({HASH_TAG})")));
        for code in ["MOVED", "ASK"] {
            let error = single(&format!("{code} x"));
            let message =
                format!("{code} x (this server is part of a Cluster, which must be opened as one node: how)");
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
    fn a_message_is_one_line_of_a_bounded_length_in_the_servers_words() {
        assert_eq!(classify("OOM not\r\nallowed\t now").message, "OOM not allowed now");
        assert_eq!(classify("\r\n").message, "the server sent an empty error message");
        assert_eq!(classify("ERR \u{202e}x\u{1b}[2J").message, "ERR \\u{202e}x\\u{1b}[2J");
        let unknown = "ERR unknown command 'EVAL', with args beginning with: 'local function' '1' ";
        assert_eq!(classify(unknown).message, "ERR unknown command 'EVAL'");
        let old = "ERR Error running script (call to f_1b): @user_script:1: @user_script: 1: -OOM command not allowed";
        assert_eq!(classify(old).message, "OOM command not allowed");
        assert_eq!(classify(&"ä".repeat(1_000)).message.chars().count(), MAX_MESSAGE);
        let error = BackendError::from(classify("NOAUTH Authentication required."));
        assert_eq!(error.to_string(), "rejected: NOAUTH Authentication required.");
    }
}
