//! Converts fred errors into the core's `BackendError`.
//!
//! The kind of a `BackendError` tells the lock manager whether a request may have taken effect and whether a
//! retry can help. fred uses one type for its own errors and for the server's error replies. This module
//! tells them apart, passes the replies to the node for classification, and classifies fred's own errors
//! itself.

use std::io;

use fred::error::{Error, ErrorKind};
use redlock_core::{BackendError, BackendErrorKind};
use redlock_protocol::{
    self as server,
    sentinel::{ADDRESS_ADVICE, PASSWORD_ADVICE, TLS_ADVICE},
};

/// Converts a fred error into a `BackendError` of the appropriate kind.
pub(crate) fn classify(error: Error) -> BackendError {
    match error.details() {
        // fred does not say whether the redirection was `MOVED` or `ASK`. After `MOVED`, it has reloaded its
        // slot map.
        REDIRECTED if *error.kind() == ErrorKind::Routing => {
            let message =
                "the keys are on another server of the Cluster, or are being moved (try again later)";
            return BackendError::new(BackendErrorKind::Transient, message).unsent().rerouted();
        }
        ABANDONED => {
            let message = "the connection was closed because the Cluster's primaries have changed";
            return BackendError::new(BackendErrorKind::Indeterminate, message).rerouted();
        }
        _ => {}
    }
    if let Some(line) = error_line(&error) {
        let mut classified = server::classify(line);
        if line.trim_start().starts_with(CLUSTER_DOWN) {
            classified.kind = BackendErrorKind::Indeterminate;
        }
        return classified.into();
    }
    if let Some(remedy) = server::certificate_remedy(error.details()) {
        return BackendError::new(BackendErrorKind::Rejected, format!("TLS failed ({remedy})"))
            .with_source(readable(error));
    }
    let (kind, message) = match error.kind() {
        ErrorKind::Config | ErrorKind::Url | ErrorKind::InvalidArgument => {
            (BackendErrorKind::Rejected, "the fred client's configuration is invalid")
        }
        // The TLS handshake failed, so the server executed nothing. Retrying cannot help until a certificate
        // is replaced.
        #[cfg(feature = "rustls")]
        ErrorKind::IO | ErrorKind::Tls if server::refuses_certificate(error.details()) => (
            BackendErrorKind::Rejected,
            "TLS failed (check the CA, the host name and the client certificate)",
        ),
        // rustls reports `InvalidContentType` when the bytes that it receives are not TLS.
        #[cfg(feature = "rustls")]
        ErrorKind::IO | ErrorKind::Tls if error.details().contains("InvalidContentType") => (
            BackendErrorKind::Indeterminate,
            "the server does not use TLS on this port (use a `redis://` URL)",
        ),
        ErrorKind::Sentinel if error.details().starts_with(NO_PRIMARY) => (
            BackendErrorKind::Transient,
            "no Sentinel reported a usable primary (check the Sentinels and `sentinelServiceName`)",
        ),
        // fred discards the reason why it could not use a Sentinel.
        _ if reached_no_sentinel(&error) => (
            BackendErrorKind::Indeterminate,
            "cannot connect or log in to any Sentinel (check the addresses and the Sentinels' password)",
        ),
        // Assume the worst for any other error: the server may have executed the request.
        _ => (BackendErrorKind::Indeterminate, "connection failed"),
    };
    BackendError::new(kind, message).with_source(readable(error))
}

/// Returns whether fred has tried every Sentinel, and could not connect or log in to any of them.
pub(crate) fn reached_no_sentinel(error: &Error) -> bool {
    *error.kind() == ErrorKind::Sentinel && error.details().starts_with("Failed to connect to all")
}

/// Replaces the details of an I/O error, which fred stores as `Debug` text, with the error's usual message.
fn readable(error: Error) -> Error {
    match io_message(error.details()) {
        Some(message) if *error.kind() == ErrorKind::IO => Error::new(ErrorKind::IO, message),
        _ => error,
    }
}

/// Returns the message of the `io::Error` whose `Debug` text is `debug`, or `None` for any other text.
fn io_message(debug: &str) -> Option<String> {
    if let Some(fields) = debug.strip_prefix("Os { code: ") {
        return Some(io::Error::from_raw_os_error(fields.split_once(',')?.0.parse().ok()?).to_string());
    }
    if let Some(kind) = debug.strip_prefix("Kind(") {
        let words = kind.strip_suffix(')')?.chars().flat_map(|letter| {
            letter.is_ascii_uppercase().then_some(' ').into_iter().chain([letter.to_ascii_lowercase()])
        });
        return Some(words.skip(1).collect());
    }
    let fields = debug.strip_prefix("Custom { kind: ").or_else(|| debug.strip_prefix("Error { kind: "))?;
    let cause = fields.split_once(": ")?.1.strip_suffix(" }")?;
    Some(match cause.strip_circumfix('"', '"') {
        Some(text) => text.replace("\\\"", "\""),
        None => io_message(cause).unwrap_or_else(|| cause.to_owned()),
    })
}

/// Converts an error that occurred during connection setup, before any lock request was sent.
pub(crate) fn classify_setup(error: Error) -> BackendError {
    match error_line(&error) {
        Some(line) => server::classify_setup(line).into(),
        None => classify(error),
    }
}

/// Converts the error of a failed connection attempt, and marks it as `disconnected` if the server seems to
/// have closed the connection.
pub(crate) fn classify_connect_error(error: Error) -> BackendError {
    let seems_closed = seems_closed_by_server(&error);
    let classified = classify_setup(error);
    if classified.kind() == BackendErrorKind::Indeterminate && seems_closed {
        return classified.disconnected();
    }
    classified
}

/// Converts the error of a failed attempt to connect through Sentinels, and adds advice on its likely cause.
pub(crate) fn classify_sentinel_error(error: Error) -> BackendError {
    // fred does not report a Sentinel's refusal, so a refused connection is the primary's.
    if error.details().contains("ConnectionRefused") {
        return classify_setup(error).with_advice(ADDRESS_ADVICE);
    }
    let may_be_login = reached_no_sentinel(&error) || error.details().starts_with("NOAUTH");
    let classified = classify_setup(error);
    if may_be_login && cfg!(feature = "sentinel-auth") {
        classified.with_advice(PASSWORD_ADVICE)
    } else {
        classified
    }
}

/// Applies [`classify_sentinel_error`], and suggests TLS if a server may have closed the connection.
pub(crate) fn classify_plaintext_sentinel_error(error: Error) -> BackendError {
    let may_be_closed = match error.kind() {
        // fred takes a closed connection for an empty reply.
        ErrorKind::Sentinel => reached_no_sentinel(&error) || error.details().starts_with(NO_PRIMARY),
        _ => error_line(&error).is_none() && seems_closed_by_server(&error),
    };
    let classified = classify_sentinel_error(error);
    if may_be_closed { classified.with_advice(TLS_ADVICE) } else { classified }
}

/// Returns whether a connection attempt seems to have failed because the server closed the connection.
///
/// fred reports a closed connection in many different ways, so any unexplained error counts. A timeout does
/// not count, and neither does an I/O error of another kind, such as a refused connection, a failed DNS
/// lookup or a lack of file descriptors.
fn seems_closed_by_server(error: &Error) -> bool {
    let closed_kinds =
        ["ConnectionReset", "ConnectionAborted", "BrokenPipe", "NotConnected", "UnexpectedEof"];
    match io_message(error.details()) {
        Some(_) => closed_kinds.iter().any(|kind| error.details().contains(kind)),
        None => *error.kind() != ErrorKind::Timeout,
    }
}

/// Returns whether `error` means that the connection has ended. fred then fails all commands in flight with
/// the same error.
pub(crate) fn is_broken(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::IO | ErrorKind::Canceled | ErrorKind::Parse | ErrorKind::Protocol)
        || error.details().trim_start().starts_with(CLUSTER_DOWN)
        || ["Failed to route command.", "Failed to send command to router."].contains(&error.details())
}

/// Returns the text of the server's error reply, or `None` if the error comes from fred itself.
///
/// fred keeps the text of a reply unchanged, so most replies can be recognized by their uppercase error code.
/// A reply that fred does not recognize has the kind `Unknown`. Some of fred's own errors have that kind too,
/// and are treated as replies. Nothing is lost by that, because neither kind of error reveals whether the
/// request was executed.
pub(crate) fn error_line(error: &Error) -> Option<&str> {
    let line = error.details();
    if line == "No response!" {
        // fred substitutes this text when the server's error reply is empty.
        return Some("");
    }
    let code = line.split(' ').next().unwrap_or_default();
    let has_code = !code.is_empty() && code.bytes().all(|letter| letter.is_ascii_uppercase());
    (has_code || *error.kind() == ErrorKind::Unknown && line != ABANDONED).then_some(line)
}

/// The start of fred's error for a Sentinel that has named no primary.
const NO_PRIMARY: &str = "Missing primary address";
/// fred's error for a command that a server of a Cluster has redirected instead of executing it.
const REDIRECTED: &str = "Too many redirections.";
/// fred's error for a command in flight to a server that is no longer a primary in the reloaded slot map.
const ABANDONED: &str = "Too many failed write attempts.";
/// The error code that makes fred close the connection and fail every request in flight with the same error.
/// The server may have executed some of those requests, or may still do so, so their outcome is
/// indeterminate.
const CLUSTER_DOWN: &str = "CLUSTERDOWN";

#[cfg(test)]
mod tests {
    use super::*;

    /// Classifies `line` as an error reply from a server. It uses the kind `Unknown`, which fred gives to
    /// most replies. A separate test covers the other kinds.
    fn classify_reply(line: &str) -> BackendError {
        classify(Error::new(ErrorKind::Unknown, line.to_owned()))
    }

    #[test]
    fn error_replies_are_classified_and_keep_their_text() {
        for (line, expected) in [
            ("READONLY You can't write against a read only replica.", BackendErrorKind::Transient),
            ("NOPERM x", BackendErrorKind::Rejected),
            ("ERR unknown command 'EVAL'", BackendErrorKind::Rejected),
            ("NEWCODE", BackendErrorKind::Indeterminate),
            ("ERR_X y", BackendErrorKind::Indeterminate),
            ("upstream failure", BackendErrorKind::Indeterminate),
        ] {
            let error = classify_reply(line);
            assert_eq!((error.kind(), error.message()), (expected, line));
        }
        // fred reports an empty error reply as "No response!".
        let error = classify_reply("No response!");
        let expected = (BackendErrorKind::Indeterminate, "the server sent an empty error message");
        assert_eq!((error.kind(), error.message()), expected);
    }

    #[test]
    fn only_a_closed_connection_is_marked_for_the_advice_to_use_tls() {
        let is_marked = |error: io::Error| seems_closed_by_server(&error.into());
        assert!(is_marked(io::ErrorKind::ConnectionReset.into()));
        assert!(is_marked(io::ErrorKind::UnexpectedEof.into()));
        assert!(!is_marked(io::Error::from_raw_os_error(24)), "too many open files");
        assert!(!is_marked(io::ErrorKind::ConnectionRefused.into()));
        assert!(!is_marked(io::Error::other("failed to lookup address information")));
    }

    #[test]
    fn server_error_code_takes_precedence_over_fred_error_kind() {
        for (kind, line, expected) in [
            (ErrorKind::Auth, "NOAUTH Authentication required.", BackendErrorKind::Rejected),
            (ErrorKind::InvalidArgument, "WRONGTYPE x", BackendErrorKind::Rejected),
            (ErrorKind::Cluster, "MOVED 1 127.0.0.1:1", BackendErrorKind::Transient),
            (ErrorKind::Config, "ERR This instance has cluster support disabled", BackendErrorKind::Rejected),
        ] {
            let error = classify(Error::new(kind, line.to_owned()));
            assert_eq!((error.kind(), error.message()), (expected, line));
        }
    }

    #[test]
    fn clusterdown_error_is_indeterminate() {
        for line in ["CLUSTERDOWN The cluster is down", " CLUSTERDOWN", "CLUSTERDOWN"] {
            let error = classify_reply(line);
            assert_eq!((error.kind(), error.message()), (BackendErrorKind::Indeterminate, line.trim()));
        }
    }

    #[test]
    fn script_errors_from_old_servers_are_classified_by_their_inner_code() {
        let line =
            "ERR Error running script (call to f_1b): @user_script:2: WRONGTYPE Operation against a key";
        assert_eq!(classify_reply(line).kind(), BackendErrorKind::Rejected);
    }

    #[test]
    fn io_and_unknown_errors_are_indeterminate() {
        for kind in [
            io::ErrorKind::ConnectionRefused,
            io::ErrorKind::ConnectionReset,
            io::ErrorKind::BrokenPipe,
            io::ErrorKind::TimedOut,
            io::ErrorKind::UnexpectedEof,
        ] {
            let error = classify(io::Error::from(kind).into());
            assert_eq!(error.kind(), BackendErrorKind::Indeterminate, "{kind}");
        }
        for kind in [
            ErrorKind::IO,
            ErrorKind::Timeout,
            ErrorKind::Canceled,
            ErrorKind::Routing,
            ErrorKind::Protocol,
            ErrorKind::Backpressure,
            ErrorKind::Unknown,
        ] {
            let error = classify(Error::new(kind.clone(), "Something went wrong."));
            assert_eq!(error.kind(), BackendErrorKind::Indeterminate, "{kind:?}");
        }
    }

    #[test]
    fn io_errors_are_printed_as_plain_text() {
        for cause in [
            io::Error::from_raw_os_error(111),
            io::Error::other("failed to lookup address information: Name or service not known"),
            io::Error::new(io::ErrorKind::TimedOut, "no reply from \"a\", kind: b"),
            io::Error::new(io::ErrorKind::InvalidData, io::Error::from_raw_os_error(104)),
            io::Read::read_exact(&mut io::empty(), &mut [0]).unwrap_err(),
            io::ErrorKind::ConnectionReset.into(),
        ] {
            let expected = cause.to_string();
            let error = classify(cause.into());
            let source = std::error::Error::source(&error).unwrap().downcast_ref::<Error>().unwrap();
            assert_eq!((source.kind(), source.details()), (&ErrorKind::IO, &*expected));
        }
    }

    #[test]
    fn error_for_a_certificate_made_with_openssl_defaults_explains_the_fix() {
        let error =
            classify(Error::new(ErrorKind::IO, "InvalidCertificate(Other(OtherError(CaUsedAsEndEntity)))"));
        assert!(
            error.kind() == BackendErrorKind::Rejected && error.message().contains("CA:FALSE"),
            "{error}"
        );
    }

    #[test]
    fn config_and_url_errors_are_classified_as_rejected() {
        for kind in [ErrorKind::Config, ErrorKind::Url] {
            let error = classify(Error::new(kind.clone(), "Invalid client configuration."));
            assert_eq!(error.kind(), BackendErrorKind::Rejected, "{kind:?}");
        }
    }
}
