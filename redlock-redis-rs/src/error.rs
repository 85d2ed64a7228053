//! The class of each error of redis-rs and of the server.

use redis::{ErrorKind, RedisError};
use redlock_core::{BackendError, BackendErrorKind, redis as server};

pub(crate) fn classify(error: RedisError) -> BackendError {
    if let Some(line) = error_line(&error) {
        return server::classify(&line).into();
    }
    if let Some(remedy) = server::certificate_remedy(&error.to_string()) {
        let message = format!("certificate refused ({remedy})");
        return BackendError::new(BackendErrorKind::Rejected, message).with_source(error);
    }
    let (kind, message) = match error.kind() {
        ErrorKind::Client if error.to_string().starts_with(REFUSED) => {
            return server::classify_setup(error.detail().unwrap_or_default()).into();
        }
        ErrorKind::MasterNameNotFoundBySentinel | ErrorKind::NoValidReplicasFoundBySentinel => (
            BackendErrorKind::Transient,
            "no Sentinel reported a usable master (check the Sentinels and the master's name)",
        ),
        ErrorKind::AuthenticationFailed | ErrorKind::RESP3NotSupported => (
            BackendErrorKind::Rejected,
            "cannot log in (check the user name, the password and the protocol version)",
        ),
        ErrorKind::InvalidClientConfig | ErrorKind::EmptySentinelList => {
            (BackendErrorKind::Rejected, "cannot connect because the client configuration is invalid")
        }
        _ if is_refused_by_cluster(&error) => (
            BackendErrorKind::Rejected,
            "cannot log in (check the user name, the password and the protocol version)",
        ),
        _ if server::refuses_certificate(&error.to_string()) => (
            BackendErrorKind::Rejected,
            "certificate refused (check the CA, the host name and the client certificate)",
        ),
        _ if cannot_load_system_certificates(&error) => (
            BackendErrorKind::Rejected,
            "cannot load the system's CA certificates (fix the file, or set SSL_CERT_FILE to your CA's file)",
        ),
        // rustls has read something else than TLS.
        _ if error.to_string().contains("InvalidContentType") => (
            BackendErrorKind::Indeterminate,
            "the server does not use TLS on this port (use a `redis://` URL)",
        ),
        ErrorKind::UnexpectedReturnType => {
            (BackendErrorKind::Indeterminate, "the server sent a reply of an unexpected type")
        }
        // Unknown errors count as the worst case: the request may have been executed.
        _ => (BackendErrorKind::Indeterminate, "connection failed"),
    };
    BackendError::new(kind, message).with_source(error)
}

/// The line of a server's error.
pub(crate) fn error_line(error: &RedisError) -> Option<String> {
    if !matches!(error.kind(), ErrorKind::Server(_) | ErrorKind::Extension) {
        return None;
    }
    let is_select = error.to_string().starts_with("Redis server refused to switch database");
    let code_of_select = is_select.then(|| code_of_refused_select(error.detail().unwrap_or_default()));
    // redis-rs takes the line apart, and spells some of the codes differently.
    let words = [code_of_select.or(error.code()), error.detail()];
    Some(words.into_iter().flatten().collect::<Vec<_>>().join(" "))
}

/// Marks a server's error as one of a connection's set-up, to distinguish it from the error of a later
/// command.
pub(crate) fn refusal(error: RedisError) -> RedisError {
    match error_line(&error) {
        Some(line) => (ErrorKind::Client, REFUSED, line).into(),
        None => error,
    }
}

/// The error code of a refused SELECT on a new connection: redis-rs keeps only the text.
fn code_of_refused_select(text: &str) -> &'static str {
    let codes = [
        ("is loading", "LOADING"),
        ("is busy", "BUSY"),
        ("no permissions", "NOPERM"),
        ("Authentication required", "NOAUTH"),
    ];
    codes.into_iter().find(|(words, _)| text.contains(words)).map_or("ERR", |(_, code)| code)
}

/// Whether an error calls for another connection: that of a server that is not, or no longer, the right one,
/// or an unknown one.
pub(crate) fn asks_for_another_connection(error: &RedisError) -> bool {
    error_line(error).is_some_and(|line| server::classify(&line).connection == server::Connection::Replace)
}

/// Whether a server refuses every command over such a connection.
pub(crate) fn refuses_everybody(error: &RedisError) -> bool {
    error_line(error).is_some_and(|line| {
        let said = server::classify(&line);
        (said.kind, said.connection) == (BackendErrorKind::Transient, server::Connection::Replace)
    })
}

/// redis-rs reports only in the text why it could connect to none of a Cluster's servers.
fn is_refused_by_cluster(error: &RedisError) -> bool {
    let text = error.to_string();
    text.starts_with("Failed to create initial connections")
        && ["AuthenticationFailed", "NOAUTH", "WRONGPASS", "NoPerm", "NOPERM"]
            .iter()
            .any(|word| text.contains(word))
}

/// Returns whether redis-rs failed to read one of the system's CA certificates. It loads them before it
/// connects, even if the node has its own CA.
fn cannot_load_system_certificates(error: &RedisError) -> bool {
    let text = error.to_string();
    // Running out of file descriptors (`ENFILE` or `EMFILE`) is temporary, so the caller should retry.
    let is_temporary = text.contains("(os error 23)") || text.contains("(os error 24)");
    // redis-rs passes on the error of rustls-native-certs, which begins with one of these texts.
    let steps = ["failed to read PEM from file: ", "failed to open file: ", "opening directory: "];
    steps.iter().any(|step| text.contains(step)) && !is_temporary
}

/// The prefix of a server's error in the set-up of a connection.
const REFUSED: &str = "the server refused the connection";

#[cfg(test)]
mod tests {
    use std::io;

    use redis::{ServerErrorKind, Value, parse_redis_value};

    use super::*;

    fn parsed(line: &str) -> Value {
        parse_redis_value(format!("-{line}\r\n").as_bytes()).expect("an error line")
    }

    fn of_server(line: &str) -> BackendError {
        let Value::ServerError(error) = parsed(line) else { panic!("{line:?} is no error") };
        classify(error.into())
    }

    #[test]
    fn an_error_line_passes_through_redis_rs_unchanged() {
        // Each code that redis-rs knows is spelled in another way there.
        for line in [
            "ASK 1 127.0.0.1:1",
            "BUSY x",
            "CLUSTERDOWN The cluster is down",
            "CROSSSLOT x",
            "ERR max number of clients reached",
            "ERR unknown command 'EVAL'",
            "EXECABORT x",
            "LOADING x",
            "MASTERDOWN x",
            "MOVED 1 127.0.0.1:1",
            "NOPERM x",
            "NOSCRIPT No matching script.",
            "NOSUB x",
            "NOTBUSY x",
            "READONLY You can't write against a read only replica.",
            "TRYAGAIN x",
            // Others.
            "DENIED x",
            "NOAUTH Authentication required.",
            "WRONGTYPE x",
            "NEWCODE x",
            "NEWCODE",
            "ERR_X y",
            "loading x",
            "upstream failure",
            // Old servers have the code of an error inside of a script in the text.
            "ERR Error running script (call to f_1b): @user_script:6: -OOM command not allowed",
            "ERR Error running script (call to f_1b): @user_script:2: WRONGTYPE Operation against",
        ] {
            let (error, expected) = (of_server(line), server::classify(line));
            assert_eq!((error.kind(), error.message()), (expected.kind, &*expected.message), "{line}");
        }
        assert_eq!(of_server("").message(), "the server sent an empty error message");
    }

    #[test]
    fn an_error_line_keeps_its_kind() {
        for (line, expected) in [
            ("READONLY x", BackendErrorKind::Transient),
            ("NOPERM x", BackendErrorKind::Rejected),
            ("NEWCODE x", BackendErrorKind::Indeterminate),
        ] {
            assert_eq!(of_server(line).kind(), expected, "{line}");
        }
    }

    #[test]
    fn replies_and_errors_inside_of_scripts_can_ask_for_another_connection() {
        for (line, asks) in [
            ("READONLY You can't write against a read only replica.", true),
            ("MASTERDOWN Link with MASTER is down", true),
            ("ERR Error running script (call to f_1b): @user_script:6: -READONLY You can't write.", true),
            ("upstream failure", true),
            ("ERR READONLY is no code here", true),
            ("LOADING Redis is loading the dataset in memory", false),
            ("NOAUTH Authentication required.", false),
            ("ERR unknown command 'EVAL'", false),
        ] {
            let error = parsed(line).extract_error().expect_err("an error");
            assert_eq!(asks_for_another_connection(&error), asks, "{line}");
        }
        assert!(!asks_for_another_connection(&io::Error::from(io::ErrorKind::TimedOut).into()));
    }

    #[test]
    fn a_refused_select_has_the_code_that_redis_rs_drops() {
        for (answer, expected) in [
            (
                "BUSY Redis is busy running a script. You can only call SCRIPT KILL",
                BackendErrorKind::Transient,
            ),
            ("LOADING Redis is loading the dataset in memory", BackendErrorKind::Transient),
            ("ERR DB index is out of range", BackendErrorKind::Rejected),
            ("ERR invalid DB index", BackendErrorKind::Rejected),
            ("NOPERM User app has no permissions to run the 'select' command", BackendErrorKind::Rejected),
            ("NOAUTH Authentication required.", BackendErrorKind::Rejected),
            ("ERR Connection timed out", BackendErrorKind::Indeterminate),
        ] {
            let kind = ErrorKind::Server(ServerErrorKind::ResponseError);
            let (_, without_code) = answer.split_once(' ').expect("a code");
            let error =
                RedisError::from((kind, "Redis server refused to switch database", without_code.to_owned()));
            let error = classify(error);
            assert_eq!((error.kind(), error.message()), (expected, answer));
        }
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
            assert_eq!(
                classify(io::Error::from(kind).into()).kind(),
                BackendErrorKind::Indeterminate,
                "{kind}"
            );
        }
        for kind in [ErrorKind::Parse, ErrorKind::UnexpectedReturnType] {
            assert_eq!(
                classify((kind, "what is this").into()).kind(),
                BackendErrorKind::Indeterminate,
                "{kind:?}"
            );
        }
    }

    #[test]
    fn unreadable_system_certificates_are_rejected_unless_file_descriptors_ran_out() {
        for (cause, expected) in [
            ("Permission denied (os error 13)", BackendErrorKind::Rejected),
            ("Too many open files (os error 24)", BackendErrorKind::Indeterminate),
        ] {
            let error = io::Error::other(format!("failed to read PEM from file: {cause} at 'a.pem'")).into();
            assert_eq!(classify(error).kind(), expected, "{cause}");
        }
    }

    #[test]
    fn certificates_with_openssl_defaults_are_rejected_with_a_remedy() {
        for (cause, remedy) in
            [("CaUsedAsEndEntity", "CA:FALSE"), ("UnsupportedCertVersion", "subjectAltName")]
        {
            let text = format!("invalid peer certificate: Other(OtherError({cause}))");
            let error = classify(io::Error::other(text).into());
            assert!(
                error.kind() == BackendErrorKind::Rejected && error.message().contains(remedy),
                "{error}"
            );
        }
    }

    #[test]
    fn an_error_that_only_a_person_can_fix_is_rejected() {
        for kind in [ErrorKind::AuthenticationFailed, ErrorKind::InvalidClientConfig] {
            assert_eq!(classify((kind, "test").into()).kind(), BackendErrorKind::Rejected, "{kind:?}");
        }
        let no_permission = RedisError::from((ErrorKind::Server(ServerErrorKind::NoPerm), "test"));
        assert_eq!(classify(no_permission).kind(), BackendErrorKind::Rejected);
    }
}
