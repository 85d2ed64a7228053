//! Commands that a server refuses as such.

use crate::backend::{BackendError, BackendErrorKind};

/// Whether the server does not know a command, or not in this form, or the user may not call it. Nothing was
/// executed then. The user may also have no permission for a key, for a command inside of a script, or for
/// one that sets up the connection.
pub(super) fn is_denied(name: &str, error: &BackendError) -> bool {
    let text = error.message().to_ascii_lowercase();
    let no_permission =
        text.starts_with("noperm") && text.contains(&format!("'{}'", name.to_ascii_lowercase()));
    error.kind() == BackendErrorKind::Rejected
        && (no_permission || DENIALS.iter().any(|words| text.contains(words)))
}

/// Whether the server takes no script by this hash: it has lost it, or denies the command.
pub(super) fn is_hash_denied(error: &BackendError) -> bool {
    error.message().starts_with("NOSCRIPT") || is_denied("EVALSHA", error)
}

/// The error for a request of which another form will be served.
pub(super) fn not_executed(error: &BackendError) -> BackendError {
    let message =
        format!("{} (not executed; the next request will use a different command)", error.message());
    BackendError::new(BackendErrorKind::Transient, message)
}

/// The error for a request that a Sentinel has denied, in the server's words and without [`HINT`].
pub(super) fn of_sentinel(error: &BackendError) -> BackendError {
    let words = error.message().split(" (").next().unwrap_or_default();
    BackendError::new(BackendErrorKind::Rejected, format!("{words} ({SENTINEL})"))
}

/// The error for a request of which every form is denied.
pub(super) fn in_every_form(error: &BackendError) -> BackendError {
    BackendError::new(BackendErrorKind::Rejected, format!("{} ({HINT})", error.message()))
}

const HINT: &str =
    "a lock needs EVAL; without it, single-resource locks need SET and either DELIFEQ or DELEX";
const SENTINEL: &str =
    "this is a Sentinel: use its master's address, or connect with `open_sentinel` or `redis-sentinel://`";
const DENIALS: [&str; 4] =
    ["unknown command", "syntax error", "wrong number of arguments", "could not find scripting engine"];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::classify;

    #[test]
    fn a_command_is_denied_by_its_name_and_not_for_a_key_or_another_command() {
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
