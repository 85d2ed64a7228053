//! The error that a backend returns for a failed request, and the kinds that tell the lock manager how to
//! react.

use std::{any::Any, error::Error as StdError, fmt, iter, sync::Arc, time::Duration};

use crate::{
    formatting::{full_error_text, panic_text, with_sources, without_secrets},
    token::Token,
};

/// The error that a backend returns when a request to its node fails.
///
/// The error has a [kind](BackendErrorKind), which tells the lock manager how to react, and a message for the
/// user. Keep the message to one line that the user can act on, and do not repeat the text of the
/// [source](Self::with_source). If another client holds the lock, the node returns
/// [`AcquireReply::Refused`](super::AcquireReply::Refused), not an error.
///
/// The [`error_messages`](crate::error_messages) module explains the messages of the Redis adapters.
#[derive(Clone)]
pub struct BackendError {
    kind: BackendErrorKind,
    // Boxed to keep the error small. Every reply that a lock stores reserves space for an error, but few
    // replies are errors.
    cause: Box<Cause>,
}

/// The fields of a `BackendError` other than its kind.
#[derive(Clone)]
struct Cause {
    message: String,
    source: Option<Arc<dyn StdError + Send + Sync>>,
    is_disconnected: bool,
    is_unsent: bool,
    is_rerouted: bool,
}

impl BackendError {
    /// Creates an error with the given kind and message.
    ///
    /// # Examples
    ///
    /// ```
    /// use redlock_core::node::{BackendError, BackendErrorKind};
    ///
    /// let error = BackendError::new(BackendErrorKind::Transient, "the server is loading its data");
    /// assert_eq!(error.kind(), BackendErrorKind::Transient);
    /// assert_eq!(error.message(), "the server is loading its data");
    /// assert_eq!(error.to_string(), "temporary error: the server is loading its data");
    /// ```
    pub fn new(kind: BackendErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            cause: Box::new(Cause {
                message: message.into(),
                source: None,
                is_disconnected: false,
                is_unsent: false,
                is_rerouted: false,
            }),
        }
    }

    /// Attaches the underlying error, such as the one that your client library returned.
    ///
    /// The message should add context to the source instead of repeating it. If the source
    /// quotes a PEM file or a command's arguments, the error keeps only the text before the quote.
    ///
    /// # Examples
    ///
    /// ```
    /// use redlock_core::node::{BackendError, BackendErrorKind};
    ///
    /// fn write_failed(cause: std::io::Error) -> BackendError {
    ///     BackendError::new(BackendErrorKind::Indeterminate, "cannot send the request").with_source(cause)
    /// }
    /// ```
    #[must_use]
    pub fn with_source(mut self, source: impl StdError + Send + Sync + 'static) -> Self {
        let text = full_error_text(&source);
        self.cause.source = Some(match without_secrets(&text) {
            Some(harmless) => Arc::new(Redacted(harmless)),
            None if without_secrets(&format!("{source:?}")).is_some() => Arc::new(Redacted(text)),
            None => Arc::new(source),
        });
        self
    }

    /// Marks the error as caused by a connection that closed before the reply arrived.
    ///
    /// Servers and load balancers close idle connections, so a new connection often succeeds. After such an
    /// error, the lock manager normally sends the request one more time, with the same lock token.
    ///
    /// # Examples
    ///
    /// ```
    /// use redlock_core::node::{BackendError, BackendErrorKind};
    ///
    /// let error = BackendError::new(BackendErrorKind::Indeterminate, "connection closed").disconnected();
    /// ```
    #[must_use]
    pub fn disconnected(mut self) -> Self {
        self.cause.is_disconnected = true;
        self
    }

    /// Marks the request as certainly not executed, because it was never sent or the server denied all of it.
    ///
    /// The lock manager then sends no release for keys that this request would have written. Do not use this
    /// mark if you are in doubt, because the keys of an executed request would stay until they expire.
    ///
    /// If a release fails with this mark, and its resend finds no keys, the lock counts as lost.
    #[must_use]
    pub fn unsent(mut self) -> Self {
        self.cause.is_unsent = true;
        self
    }

    /// Marks the error as caused by an outdated route, such as the connection to a former primary.
    ///
    /// The backend's next request takes a new route. The lock manager therefore resends the failed request
    /// once, unless that would write the keys after their release.
    #[must_use]
    pub fn rerouted(mut self) -> Self {
        self.cause.is_rerouted = true;
        self
    }

    /// Returns whether the same request is likely to succeed if it is sent again at once.
    pub(crate) fn is_worth_resending(&self) -> bool {
        self.cause.is_disconnected || self.cause.is_rerouted
    }

    /// Appends `advice` to the message, in parentheses.
    #[must_use]
    pub fn with_advice(mut self, advice: &str) -> Self {
        self.cause.message = format!("{} ({advice})", self.cause.message);
        self
    }

    /// Returns whether the request is known not to have been executed, so that it cannot have changed any
    /// keys.
    pub(crate) fn is_unsent(&self) -> bool {
        self.cause.is_unsent
    }

    /// Sets this error's source from the earlier `failure` that explains it, such as a failed attempt to
    /// connect. The source is `failure`'s own source if it has one, and otherwise `failure` itself.
    #[must_use]
    pub fn caused_by(mut self, failure: &Self) -> Self {
        self.cause.source = failure.cause.source.clone().or_else(|| Some(Arc::new(failure.clone())));
        self
    }

    /// Returns whether the error was marked as [`disconnected`](Self::disconnected), which means that the
    /// connection closed before the reply arrived.
    #[must_use]
    pub fn is_disconnected(&self) -> bool {
        self.cause.is_disconnected
    }

    /// Shortens every occurrence of `token` in the error's text to its first 8 characters, the lock token's
    /// [prefix](Token::prefix).
    ///
    /// Some servers and proxies quote the request in their error messages, which would leak the token into
    /// logs. The lock manager redacts the errors that it receives. Call this method yourself if you log an
    /// error before the manager sees it, for example in a backend that wraps another backend.
    ///
    /// # Examples
    ///
    /// ```
    /// use redlock_core::node::{Acquire, AcquireReply, Answer, BackendError, LockBackend};
    ///
    /// async fn logged(
    ///     node: &dyn LockBackend,
    ///     request: Acquire<'_>,
    /// ) -> Result<Answer<AcquireReply>, BackendError> {
    ///     let reply = node.acquire(request).await.map_err(|error| error.redact(request.token));
    ///     if let Err(error) = &reply {
    ///         eprintln!("acquire failed: {error}");
    ///     }
    ///     reply
    /// }
    /// ```
    #[must_use]
    pub fn redact(mut self, token: &Token) -> Self {
        self.redact_in_place(token);
        self
    }

    /// Shortens every occurrence of `token` to its prefix, in both the message and the source. This is the
    /// in-place form of [`BackendError::redact`].
    pub(crate) fn redact_in_place(&mut self, token: &Token) {
        if let Some(redacted) = token.redact_in(&self.cause.message) {
            self.cause.message = redacted;
        }
        if let Some(source) = &self.cause.source {
            // Check for the prefix first, because that is cheaper than building the redacted text. This code
            // runs for every request to a node that is down, and errors rarely contain the token.
            let has_token = |text: &str| text.contains(token.prefix()) && token.redact_in(text).is_some();
            let mut chain = iter::successors(Some(&**source as &dyn StdError), |&error| error.source());
            // Check the `Debug` output too, because it can contain details that `Display` omits.
            if chain.any(|error| has_token(&error.to_string())) || has_token(&format!("{source:?}")) {
                // The source's text cannot be edited, so replace the source with a redacted copy of that
                // text.
                let text = full_error_text(&**source);
                self.cause.source = Some(Arc::new(Redacted(token.redact_in(&text).unwrap_or(text))));
            }
        }
    }

    /// Creates the error for a node that did not reply within `timeout`.
    ///
    /// Its kind is [`BackendErrorKind::Indeterminate`], because the request may still have taken effect.
    #[must_use]
    pub fn timed_out(timeout: Duration) -> Self {
        // Print whole milliseconds. A timeout computed from a deadline would otherwise have too many digits
        // to read.
        Self::new(BackendErrorKind::Indeterminate, format!("no answer within {} ms", timeout.as_millis()))
    }

    /// Creates the error for a request that panicked. Its kind is `Indeterminate`, because the request may
    /// have taken effect before the panic.
    pub(crate) fn panicked(panic: &(dyn Any + Send)) -> Self {
        Self::new(BackendErrorKind::Indeterminate, format!("the request panicked: {}", panic_text(panic)))
    }

    /// Returns the error's kind, which says whether the request may have run and whether a retry can help.
    #[must_use]
    pub fn kind(&self) -> BackendErrorKind {
        self.kind
    }

    /// Returns the error's message, without the kind that `Display` puts before it.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.cause.message
    }
}

impl fmt::Display for BackendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The kind's own name appears in telemetry, but would mean little to the reader of a message.
        let kind = match self.kind {
            BackendErrorKind::Indeterminate => "no usable reply",
            BackendErrorKind::Transient => "temporary error",
            BackendErrorKind::Rejected => "rejected",
        };
        write!(f, "{kind}: {}", self.cause.message)
    }
}

impl fmt::Debug for BackendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BackendError({})", with_sources(self))
    }
}

impl StdError for BackendError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.cause.source.as_deref().map(|source| source as _)
    }
}

/// The replacement for a source error that contained a lock token. It holds the text of that error and of its
/// sources, with the token shortened to its prefix.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Redacted(String);

/// Says whether a failed request may have taken effect, and whether retrying it can help.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum BackendErrorKind {
    /// The request may or may not have taken effect.
    ///
    /// Use this kind if the connection was refused, was reset or timed out, or if the reply cannot be read or
    /// understood. The lock manager does not count the node's vote. Because the node may have stored the
    /// keys, the lock manager includes that node when it releases them. The call can be retried.
    Indeterminate,
    /// The server replied that it cannot serve the request at the moment, and it changed nothing.
    ///
    /// For example, the server is loading its data, is a read-only replica, is out of memory, or is busy. The
    /// server may recover, so the call can be retried.
    Transient,
    /// The server will keep rejecting the request until the server's configuration or the request changes.
    ///
    /// Typical causes are missing or wrong credentials, a missing permission, keys in different Cluster
    /// slots, a key of the wrong type, and an unknown command. If so many nodes reject a request that no
    /// quorum is possible, the call fails immediately with [`Error::Rejected`](crate::Error::Rejected).
    Rejected,
}

impl fmt::Display for BackendErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Indeterminate => "indeterminate",
            Self::Transient => "transient",
            Self::Rejected => "rejected",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_keeps_its_message_kind_and_source_separate() {
        let cause = std::io::Error::from(std::io::ErrorKind::BrokenPipe);
        let error = BackendError::new(BackendErrorKind::Transient, "cannot write").with_source(cause);
        assert_eq!(error.message(), "cannot write");
        assert_eq!(error.to_string(), "temporary error: cannot write");
        assert_eq!(error.source().map(ToString::to_string).as_deref(), Some("broken pipe"));
    }

    #[test]
    fn redacting_an_error_replaces_its_source_only_if_that_contains_the_lock_token() {
        let token: Token = "00112233445566778899aabbccddeeff".parse().unwrap();
        let error = |text: String| {
            BackendError::new(BackendErrorKind::Rejected, "no").with_source(std::io::Error::other(text))
        };
        let kept = error("no 00112233".to_owned()).redact(&token);
        assert!(kept.source().unwrap().is::<std::io::Error>());
        let redacted = error(format!("no {}", token.as_str())).redact(&token);
        assert_eq!(redacted.source().unwrap().to_string(), "no 00112233…");
        assert!(!format!("{redacted:?}").contains("0011223344"), "{redacted:?}");
    }

    #[test]
    fn timeout_error_shows_whole_milliseconds() {
        let error = BackendError::timed_out(Duration::from_nanos(49_829_658));
        assert_eq!(error.to_string(), "no usable reply: no answer within 49 ms");
    }
}
