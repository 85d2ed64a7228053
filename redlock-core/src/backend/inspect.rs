//! The request that reads the state of keys, and the types that describe who holds them. These types keep
//! only the first 8 bytes of a key's value, so they identify a holder without revealing its lock token.

use std::{fmt, time::Duration};

use crate::{
    backend::note,
    resources::Resources,
    token::{SHARED_MARKER, Token},
};

/// A request to read the state of keys, for [`LockBackend::inspect`](crate::LockBackend::inspect).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Inspect<'a> {
    /// The keys to read.
    pub resources: &'a Resources,
    /// How long the node may take to reply, including the time to connect.
    pub timeout: Duration,
    /// Whether to read each holder's [`Note`](crate::Note) as well.
    ///
    /// On a Redis server, notes are stored in separate keys, so the Redis user needs permission to read those
    /// keys too.
    pub notes: bool,
}

impl<'a> Inspect<'a> {
    /// Creates a request that reads the keys but not their notes.
    #[must_use]
    pub fn new(resources: &'a Resources, timeout: Duration) -> Self {
        Self { resources, timeout, notes: false }
    }

    /// Returns the request with `notes` set, so that the node also reads each holder's [`Note`](crate::Note).
    #[must_use]
    pub fn with_notes(self) -> Self {
        Self { notes: true, ..self }
    }
}

/// The state of one key on one node: free, or held.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum KeyState {
    /// The key does not exist, so no client holds it on this node.
    Free,
    /// The key exists, which normally means that a client holds it on this node.
    #[non_exhaustive]
    Held {
        /// The first 8 bytes of the key's value, normally the [prefix](Token::prefix) of the holder's lock
        /// token.
        holder: String,
        /// The key's remaining TTL, or `None` if the key never expires.
        remaining: Option<Duration>,
        /// The holder's [note](crate::Note), if the holder has one and the request asked for notes.
        ///
        /// Another client may have written this text, so its unprintable characters are escaped.
        note: Option<String>,
    },
}

impl KeyState {
    /// Creates the state of a key that contains `value` and expires after `remaining`.
    ///
    /// The state keeps only the first [`Token::PREFIX_LEN`] bytes of the value, so it does not reveal the
    /// whole lock token. Bytes that are not printable ASCII are escaped.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::{assert_matches, time::Duration};
    /// use redlock_core::node::KeyState;
    ///
    /// let state = KeyState::held(b"0123456789abcdef", Some(Duration::from_secs(5)));
    /// assert_matches!(state, KeyState::Held { holder, .. } if holder == "01234567");
    /// ```
    #[must_use]
    pub fn held(value: &[u8], remaining: Option<Duration>) -> Self {
        let start = &value[..value.len().min(Token::PREFIX_LEN)];
        Self::Held { holder: start.escape_ascii().to_string(), remaining, note: None }
    }

    /// Adds the holder's note to the state of a held key.
    ///
    /// The text is truncated to [`Note::MAX_LEN`](crate::Note::MAX_LEN) bytes, and unprintable characters are
    /// escaped. If the key is free, the state does not change.
    #[must_use]
    pub fn with_note(self, text: &[u8]) -> Self {
        match self {
            Self::Free => Self::Free,
            Self::Held { holder, remaining, .. } => {
                Self::Held { holder, remaining, note: Some(note::sanitize(text)) }
            }
        }
    }
}

/// The first 8 bytes of a key's value, which identify the key's holder without revealing the whole lock
/// token.
///
/// For a lock, these bytes are the token's [prefix](Token::prefix). `Display` escapes any bytes that are not
/// printable ASCII.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HolderPrefix([u8; Token::PREFIX_LEN]);

impl HolderPrefix {
    /// Returns the prefix that identifies the holder of a key that contains `value`.
    ///
    /// # Examples
    ///
    /// ```
    /// use redlock_core::node::HolderPrefix;
    ///
    /// assert_eq!(HolderPrefix::of(b"0123456789abcdef").to_string(), "01234567");
    /// ```
    #[must_use]
    pub fn of(value: &[u8]) -> Self {
        let mut prefix = [0; Token::PREFIX_LEN];
        prefix.iter_mut().zip(value).for_each(|(byte, value_byte)| *byte = *value_byte);
        Self(prefix)
    }

    /// Returns whether the key is held by the readers of a [shared lock](crate::LockRequest::shared).
    #[must_use]
    pub fn is_shared(self) -> bool {
        self.0 == *SHARED_MARKER.as_bytes()
    }
}

impl fmt::Display for HolderPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = self.0.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        self.0[..end].escape_ascii().fmt(f)
    }
}

/// The client that holds a resource. It is identified by the first 8 characters of its lock token, and by the
/// [`Note`](crate::Note) that it attached to the lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Holder {
    /// The first 8 characters of the holder's lock token (its [prefix](Token::prefix)), or `(shared)` if
    /// readers hold the resource.
    pub prefix: String,
    /// The holder's [note](crate::Note), with unprintable characters escaped.
    pub note: String,
}

impl Holder {
    /// Returns the holder of the first key that has a note, or `None` if no key has a note.
    pub(crate) fn first_with_note(states: Vec<KeyState>) -> Option<Self> {
        states.into_iter().find_map(|state| match state {
            KeyState::Held { holder, note: Some(note), .. } => Some(Self { prefix: holder, note }),
            _ => None,
        })
    }
}

/// Formats the holder as its prefix and note, for example `01234567 (HOST pid 42: nightly report)`.
///
/// If readers hold the resource, the text is the word `including` and one reader's note, for example
/// `including HOST pid 42: nightly report`.
impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.prefix == SHARED_MARKER {
            return write!(f, "including {}", self.note);
        }
        write!(f, "{} ({})", self.prefix, self.note)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holder_is_displayed_as_the_escaped_prefix_of_the_key_value() {
        for (value, shown) in
            [(&b"0123456789abcdef"[..], "01234567"), (b"ab", "ab"), (b"\x00\xff\n", "\\x00\\xff\\n")]
        {
            let KeyState::Held { holder, .. } = KeyState::held(value, None) else { panic!("{value:?}") };
            assert_eq!((&*holder, &*HolderPrefix::of(value).to_string()), (shown, shown));
        }
    }
}
