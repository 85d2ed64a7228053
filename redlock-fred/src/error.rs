//! The class of each error of fred and of the server.

use fred::error::{Error, ErrorKind};
use redlock_core::{BackendError, BackendErrorKind, redis as server};

pub(crate) fn classify(error: Error) -> BackendError {
    if let Some(line) = error_line(&error) {
        let mut said = server::classify(line);
        if line.trim_start().starts_with(SHARED) {
            said.kind = BackendErrorKind::Indeterminate;
        }
        return said.into();
    }
    if let Some(remedy) = server::certificate_remedy(error.details()) {
        return BackendError::new(BackendErrorKind::Rejected, format!("TLS failed ({remedy})"))
            .with_source(error);
    }
    let (kind, message) = match error.kind() {
        ErrorKind::Config | ErrorKind::Url | ErrorKind::InvalidArgument => {
            (BackendErrorKind::Rejected, "the fred client's configuration is invalid")
        }
        // In the handshake: nothing was executed, and nothing will be until one of the certificates changes.
        #[cfg(feature = "rustls")]
        ErrorKind::IO | ErrorKind::Tls if server::refuses_certificate(error.details()) => (
            BackendErrorKind::Rejected,
            "TLS failed (check the CA, the host name and the client certificate)",
        ),
        // rustls has read something else than TLS.
        #[cfg(feature = "rustls")]
        ErrorKind::IO | ErrorKind::Tls if error.details().contains("InvalidContentType") => (
            BackendErrorKind::Indeterminate,
            "the server does not use TLS on this port (use a `redis://` URL)",
        ),
        // The last server redirected the request, so it has not executed it.
        ErrorKind::Routing if error.details() == "Too many redirections." => (
            BackendErrorKind::Transient,
            "the keys are being moved to another server of the Cluster (try again later)",
        ),
        // Unknown errors count as the worst case: the request may have been executed.
        _ => (BackendErrorKind::Indeterminate, "connection failed"),
    };
    BackendError::new(kind, message).with_source(error)
}

/// The class of an error that prevented a connection.
pub(crate) fn classify_setup(error: Error) -> BackendError {
    match error_line(&error) {
        Some(line) => server::classify_setup(line).into(),
        None => classify(error),
    }
}

/// Why there is no connection. fred names the ways in which a server closes one differently, but not those in
/// which it cannot be reached.
pub(crate) fn not_connected(error: Error) -> BackendError {
    let is_unreachable = matches!(error.kind(), ErrorKind::Timeout)
        || matches!(error.kind(), ErrorKind::IO) && error.details().contains("efused");
    let found = classify_setup(error);
    if found.kind() == BackendErrorKind::Indeterminate && !is_unreachable {
        return found.disconnected();
    }
    found
}

/// Whether this is the end of a connection. All commands in flight then fail with the same error.
pub(crate) fn is_broken(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::IO | ErrorKind::Canceled | ErrorKind::Parse | ErrorKind::Protocol)
        || error.details().trim_start().starts_with(SHARED)
        || ["Failed to route command.", "Failed to send command to router."].contains(&error.details())
}

/// The error line of a server, or `None` for an error of fred itself. fred keeps the server's line as it was.
/// A line without a code that fred knows has the kind `Unknown`, as do some errors of fred itself, which say
/// as little.
pub(crate) fn error_line(error: &Error) -> Option<&str> {
    let line = error.details();
    if line == "No response!" {
        // fred's text for an empty line.
        return Some("");
    }
    let code = line.split(' ').next().unwrap_or_default();
    let has_code = !code.is_empty() && code.bytes().all(|letter| letter.is_ascii_uppercase());
    (has_code || *error.kind() == ErrorKind::Unknown).then_some(line)
}

/// The code with which fred closes a connection. fred then fails every request in flight with it, also those
/// that the server has executed or will execute.
const SHARED: &str = "CLUSTERDOWN";

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    /// A server's line. fred gives most lines the kind `Unknown`; of the others the kind does not matter.
    fn of_server(line: &str) -> BackendError {
        classify(Error::new(ErrorKind::Unknown, line.to_owned()))
    }

    #[test]
    fn an_error_line_keeps_its_kind_and_text() {
        for (line, expected) in [
            ("READONLY You can't write against a read only replica.", BackendErrorKind::Transient),
            ("NOPERM x", BackendErrorKind::Rejected),
            ("ERR unknown command 'EVAL'", BackendErrorKind::Rejected),
            ("NEWCODE", BackendErrorKind::Indeterminate),
            ("ERR_X y", BackendErrorKind::Indeterminate),
            ("upstream failure", BackendErrorKind::Indeterminate),
        ] {
            let error = of_server(line);
            assert_eq!((error.kind(), error.message()), (expected, line));
        }
        // What fred makes of an empty line.
        let error = of_server("No response!");
        let expected = (BackendErrorKind::Indeterminate, "the server sent an empty error message");
        assert_eq!((error.kind(), error.message()), expected);
    }

    #[test]
    fn a_code_counts_whichever_kind_fred_gives_it() {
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
    fn an_error_that_fred_shares_among_requests_says_nothing_about_one() {
        for line in ["CLUSTERDOWN The cluster is down", " CLUSTERDOWN", "CLUSTERDOWN"] {
            let error = of_server(line);
            assert_eq!((error.kind(), error.message()), (BackendErrorKind::Indeterminate, line.trim()));
        }
    }

    #[test]
    fn errors_inside_of_scripts_are_found_in_the_text_of_old_servers() {
        let line =
            "ERR Error running script (call to f_1b): @user_script:2: WRONGTYPE Operation against a key";
        assert_eq!(of_server(line).kind(), BackendErrorKind::Rejected);
    }

    #[test]
    fn an_open_outcome_is_indeterminate() {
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
            let error = classify(Error::new(kind.clone(), "Too many failed write attempts."));
            assert_eq!(error.kind(), BackendErrorKind::Indeterminate, "{kind:?}");
        }
    }

    #[test]
    fn certificates_with_openssl_defaults_are_rejected_with_a_remedy() {
        let error =
            classify(Error::new(ErrorKind::IO, "InvalidCertificate(Other(OtherError(CaUsedAsEndEntity)))"));
        assert!(
            error.kind() == BackendErrorKind::Rejected && error.message().contains("CA:FALSE"),
            "{error}"
        );
    }

    #[test]
    fn an_error_that_only_a_person_can_fix_is_rejected() {
        for kind in [ErrorKind::Config, ErrorKind::Url] {
            let error = classify(Error::new(kind.clone(), "Invalid client configuration."));
            assert_eq!(error.kind(), BackendErrorKind::Rejected, "{kind:?}");
        }
    }
}
