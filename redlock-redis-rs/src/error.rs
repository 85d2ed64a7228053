//! Converts redis-rs errors into the core's `BackendError`.
//!
//! The kind of a `BackendError` tells the lock manager whether a request may have taken effect and whether a
//! retry can help. The node classifies the server's error replies, so this module only reconstructs their
//! original text. Errors from redis-rs itself are classified here, by their message if their kind is too
//! general.

use redis::{ErrorKind, RedisError};
use redlock_core::{BackendError, BackendErrorKind};
use redlock_protocol as server;

/// Converts a redis-rs error into a `BackendError` of the appropriate kind.
pub(crate) fn classify(error: RedisError) -> BackendError {
    if let Some(line) = error_line(&error) {
        return server::classify(&line).into();
    }
    if let Some(remedy) = server::certificate_remedy(&error.to_string()) {
        let message = format!("certificate refused ({remedy})");
        return BackendError::new(BackendErrorKind::Rejected, message).with_source(error);
    }
    let (kind, message) = match error.kind() {
        ErrorKind::Client if error.to_string().starts_with(SETUP_ERROR_PREFIX) => {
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
        _ if is_cluster_auth_failure(&error) => (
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
        // rustls reports `InvalidContentType` when the bytes that it receives are not TLS.
        _ if error.to_string().contains("InvalidContentType") => (
            BackendErrorKind::Indeterminate,
            "the server does not use TLS on this port (use a `redis://` URL)",
        ),
        ErrorKind::ClusterConnectionNotFound => (
            BackendErrorKind::Indeterminate,
            "connection failed (check that the addresses in `CLUSTER SLOTS` are reachable)",
        ),
        ErrorKind::UnexpectedReturnType => {
            (BackendErrorKind::Indeterminate, "the server sent a reply of an unexpected type")
        }
        // Assume the worst for any other error: the server may have executed the request.
        _ => (BackendErrorKind::Indeterminate, "connection failed"),
    };
    BackendError::new(kind, message).with_source(error)
}

/// Reconstructs the text of the server's error reply, such as `NOAUTH Authentication required.` Returns
/// `None` if the error did not come from the server.
pub(crate) fn error_line(error: &RedisError) -> Option<String> {
    if !matches!(error.kind(), ErrorKind::Server(_) | ErrorKind::Extension) {
        return None;
    }
    let is_select = error.to_string().starts_with("Redis server refused to switch database");
    let select_code = is_select.then(|| infer_select_error_code(error.detail().unwrap_or_default()));
    // redis-rs splits the reply into a code and a detail. Join those parts, because the error's `Display`
    // output spells some codes differently from the server.
    let words = [select_code.or(error.code()), error.detail()];
    Some(words.into_iter().flatten().collect::<Vec<_>>().join(" "))
}

/// Marks an error reply as received during connection setup, so that `classify` knows that no lock request
/// has been sent yet. Returns other errors unchanged.
pub(crate) fn mark_as_setup_error(error: RedisError) -> RedisError {
    match error_line(&error) {
        Some(line) => (ErrorKind::Client, SETUP_ERROR_PREFIX, line).into(),
        None => error,
    }
}

/// Infers the error code of a failed `SELECT` from its message. redis-rs drops the code when it selects the
/// database on a new connection.
fn infer_select_error_code(text: &str) -> &'static str {
    let codes = [
        ("is loading", "LOADING"),
        ("is busy", "BUSY"),
        ("no permissions", "NOPERM"),
        ("Authentication required", "NOAUTH"),
    ];
    codes.into_iter().find(|(words, _)| text.contains(words)).map_or("ERR", |(_, code)| code)
}

/// Returns whether `error` is an error reply that can explain why the server closed a connection. That is the
/// case if the connection leads to the wrong server, if the server is closing it, or if the error is not
/// recognized. A missing login explains nothing, because the reply is to a command without credentials.
pub(crate) fn explains_closed_connection(error: &RedisError) -> bool {
    error_line(error).map(|line| server::classify(&line)).is_some_and(|classified| {
        classified.connection == server::Connection::Replace && classified.kind != BackendErrorKind::Rejected
    })
}

/// Returns whether `error` shows that the server will not serve this connection at all, for example because
/// it is in protected mode or has too many clients.
pub(crate) fn is_server_unusable(error: &RedisError) -> bool {
    error_line(error).is_some_and(|line| {
        let classified = server::classify(&line);
        (classified.kind, classified.connection) == (BackendErrorKind::Transient, server::Connection::Replace)
    })
}

/// Returns whether connecting to a Cluster failed because of the credentials or missing permissions. redis-rs
/// reports the cause only in the error's message.
fn is_cluster_auth_failure(error: &RedisError) -> bool {
    let text = error.to_string();
    text.starts_with("Failed to create initial connections")
        && ["AuthenticationFailed", "NOAUTH", "WRONGPASS", "NoPerm", "NOPERM"]
            .iter()
            .any(|word| text.contains(word))
}

/// Returns whether redis-rs failed to read one of the system's CA certificates. redis-rs loads those
/// certificates before it connects, even if the node has its own CA.
fn cannot_load_system_certificates(error: &RedisError) -> bool {
    let text = error.to_string();
    // Running out of file descriptors (`ENFILE` or `EMFILE`) is temporary, so the caller should retry.
    let is_temporary = text.contains("(os error 23)") || text.contains("(os error 24)");
    // redis-rs passes on the error of rustls-native-certs, which begins with one of these texts.
    let messages = ["failed to read PEM from file: ", "failed to open file: ", "opening directory: "];
    messages.iter().any(|message| text.contains(message)) && !is_temporary
}

/// The message prefix by which `classify` recognizes an error from `mark_as_setup_error`.
const SETUP_ERROR_PREFIX: &str = "the server refused the connection";

#[cfg(test)]
mod tests {
    use std::io;

    use redis::{ServerErrorKind, Value, parse_redis_value};

    use super::*;

    /// Parses `line` with redis-rs, as if a server had sent it as an error reply.
    fn parse_error_reply(line: &str) -> Value {
        parse_redis_value(format!("-{line}\r\n").as_bytes()).expect("redis-rs should parse the error reply")
    }

    fn classify_reply(line: &str) -> BackendError {
        let Value::ServerError(error) = parse_error_reply(line) else {
            panic!("{line:?} was not parsed as an error")
        };
        classify(error.into())
    }

    #[test]
    fn error_reply_text_survives_parsing_by_redis_rs() {
        // redis-rs has its own names for the first group of codes, which must not appear in the message.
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
            // redis-rs does not know the following codes.
            "DENIED x",
            "NOAUTH Authentication required.",
            "WRONGTYPE x",
            "NEWCODE x",
            "NEWCODE",
            "ERR_X y",
            "loading x",
            "upstream failure",
            // When a command in a script fails, old servers reply `ERR` and put the real code in the text.
            "ERR Error running script (call to f_1b): @user_script:6: -OOM command not allowed",
            "ERR Error running script (call to f_1b): @user_script:2: WRONGTYPE Operation against",
        ] {
            let (error, expected) = (classify_reply(line), server::classify(line));
            assert_eq!((error.kind(), error.message()), (expected.kind, &*expected.message), "{line}");
        }
        assert_eq!(classify_reply("").message(), "the server sent an empty error message");
    }

    #[test]
    fn error_replies_are_classified_by_their_code() {
        for (line, expected) in [
            ("READONLY x", BackendErrorKind::Transient),
            ("NOPERM x", BackendErrorKind::Rejected),
            ("NEWCODE x", BackendErrorKind::Indeterminate),
        ] {
            assert_eq!(classify_reply(line).kind(), expected, "{line}");
        }
    }

    #[test]
    fn wrong_server_and_unknown_errors_explain_a_closed_connection() {
        for (line, expected) in [
            ("READONLY You can't write against a read only replica.", true),
            ("MASTERDOWN Link with MASTER is down", true),
            ("ERR Error running script (call to f_1b): @user_script:6: -READONLY You can't write.", true),
            ("upstream failure", true),
            ("ERR READONLY is no code here", true),
            ("LOADING Redis is loading the dataset in memory", false),
            ("NOAUTH Authentication required.", false),
            ("ERR unknown command 'EVAL'", false),
        ] {
            let error = parse_error_reply(line).extract_error().expect_err("the reply should be an error");
            assert_eq!(explains_closed_connection(&error), expected, "{line}");
        }
        assert!(!explains_closed_connection(&io::Error::from(io::ErrorKind::TimedOut).into()));
    }

    #[test]
    fn error_code_of_a_failed_select_command_is_recovered_from_its_message() {
        for (line, expected) in [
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
            let (_, without_code) = line.split_once(' ').expect("the line should start with an error code");
            let error =
                RedisError::from((kind, "Redis server refused to switch database", without_code.to_owned()));
            let error = classify(error);
            assert_eq!((error.kind(), error.message()), (expected, line));
        }
    }

    #[test]
    fn io_and_parse_errors_are_indeterminate() {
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
    fn failure_to_read_system_certificates_is_permanent_unless_file_descriptors_ran_out() {
        for (cause, expected) in [
            ("Permission denied (os error 13)", BackendErrorKind::Rejected),
            ("Too many open files (os error 24)", BackendErrorKind::Indeterminate),
        ] {
            let error = io::Error::other(format!("failed to read PEM from file: {cause} at 'a.pem'")).into();
            assert_eq!(classify(error).kind(), expected, "{cause}");
        }
    }

    #[test]
    fn error_for_a_certificate_made_with_openssl_defaults_explains_the_fix() {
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
    fn credential_permission_and_config_errors_are_classified_as_rejected() {
        for kind in [ErrorKind::AuthenticationFailed, ErrorKind::InvalidClientConfig] {
            assert_eq!(classify((kind, "test").into()).kind(), BackendErrorKind::Rejected, "{kind:?}");
        }
        let no_permission = RedisError::from((ErrorKind::Server(ServerErrorKind::NoPerm), "test"));
        assert_eq!(classify(no_permission).kind(), BackendErrorKind::Rejected);
    }
}
