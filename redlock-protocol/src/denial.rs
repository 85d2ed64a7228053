//! Recognizes errors that mean that a command is unavailable on a server.
//!
//! A command is *denied* if the server does not support it, or if the Redis user may not call it. The server
//! has not executed a denied command, so the client can safely switch to an alternative, such as `SET`
//! instead of a script. This module also builds the errors that report a denial to the caller.

use redlock_core::{BackendError, BackendErrorKind};

/// Returns `true` if `error` means that the command `name` is unavailable, and so was not executed. Either
/// the server does not support the command or its options, or the Redis user may not call it.
///
/// A `NOPERM` error counts only if it names this command. The same code is also used when the user may not
/// access a key, or may not call a command inside a script or during connection setup.
pub(crate) fn is_denied(name: &str, error: &BackendError) -> bool {
    let text = error.message().to_ascii_lowercase();
    let no_permission =
        text.starts_with("noperm") && text.contains(&format!("'{}'", name.to_ascii_lowercase()));
    error.kind() == BackendErrorKind::Rejected
        && (no_permission || UNSUPPORTED_COMMAND_TEXTS.iter().any(|phrase| text.contains(phrase)))
}

/// Returns `true` if the error `text`, from a command or from inside a script, blames the Redis user's
/// permissions.
pub(crate) fn is_permission_error(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    text.starts_with("noperm")
        || text.contains("user executing the script")
        || text.contains("acl failure in script")
}

/// Returns `true` if `EVALSHA` failed because the script is no longer cached, or because `EVALSHA` itself is
/// denied.
pub(crate) fn is_hash_denied(error: &BackendError) -> bool {
    error.message().starts_with("NOSCRIPT") || is_denied("EVALSHA", error)
}

/// Converts a denial into a transient error, for when the next request will use a different command and can
/// therefore succeed.
pub(crate) fn retryable_denial(error: &BackendError) -> BackendError {
    let message =
        format!("{} (not executed; the next request will use a different command)", error.message());
    BackendError::new(BackendErrorKind::Transient, message)
}

/// Returns the error for a request that was sent to a Sentinel by mistake. The error keeps the server's
/// message, but replaces any [`REQUIRED_COMMANDS_HINT`] with advice on how to connect to the primary.
pub(crate) fn sentinel_error(error: &BackendError) -> BackendError {
    let server_message = error.message().split(" (").next().unwrap_or_default();
    BackendError::new(BackendErrorKind::Rejected, format!("{server_message} ({SENTINEL_HINT})"))
}

/// Returns the permanent error for a request that has no alternative command left to try. The message lists
/// the commands that a lock needs.
pub(crate) fn all_commands_denied(error: &BackendError) -> BackendError {
    BackendError::new(BackendErrorKind::Rejected, format!("{} ({REQUIRED_COMMANDS_HINT})", error.message()))
}

const REQUIRED_COMMANDS_HINT: &str =
    "a lock needs EVAL; without it, single-resource locks need SET and either DELIFEQ or DELEX";
const SENTINEL_HINT: &str = "this is a Sentinel: give the redlock command or redlock-fred a URL such as \
     'redis-sentinel://a:26379?node=b:26379&sentinelServiceName=NAME', or use `open_sentinel` with redis-rs";
/// Lowercase fragments of the error messages with which a server refuses a command or an option that it does
/// not support.
const UNSUPPORTED_COMMAND_TEXTS: [&str; 4] =
    ["unknown command", "syntax error", "wrong number of arguments", "could not find scripting engine"];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::classify;

    #[test]
    fn denial_is_recognized_only_if_the_command_itself_is_unavailable() {
        for (line, expected) in [
            ("NOPERM User x has no permissions to run the 'eval' command", true),
            ("NOPERM User x has no permissions to run the 'evalsha' command", false),
            ("NOPERM No permissions to access a key", false),
            ("ERR unknown command 'EVAL'", true),
            ("ERR syntax error", true),
            ("ERR Could not find scripting engine 'lua'", true),
            ("LOADING x", false),
            ("upstream failure", false),
        ] {
            assert_eq!(is_denied("EVAL", &classify(line).into()), expected, "{line}");
        }
        assert!(is_hash_denied(&classify("NOSCRIPT No matching script.").into()));
        assert!(!is_hash_denied(&classify("LOADING x").into()));
    }
}
