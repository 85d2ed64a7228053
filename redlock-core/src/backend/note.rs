//! The note that tells other clients and operators who holds a lock. A note's length is limited when it is
//! created. Notes read from a server are also truncated and escaped, because another client may have stored
//! arbitrary bytes.

use std::{env, fmt, process, sync::Arc};

use crate::formatting::printable;

/// A short text that tells other clients and operators who holds a lock.
///
/// Set a note for all locks with [`RedlockBuilder::note`](crate::RedlockBuilder::note), or for one lock with
/// [`LockRequest::note`](crate::LockRequest::note). The servers store the note next to the lock's keys while
/// the lock is held. The note appears in the error of a client that finds the lock held, and in the result of
/// [`Redlock::inspect`](crate::Redlock::inspect).
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use redlock_core::node::Note;
///
/// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
/// let note = Note::of_process("nightly report");
/// let lock = redlock.lock("report", Duration::from_secs(10)).note(note).await?;
/// # Ok(())
/// # }
/// ```
///
/// A note is only informational, and locking never depends on it. Do not put secrets in a note, because any
/// client that can read the servers' keys can also read the note.
#[derive(Clone, PartialEq, Eq, Hash)]
// `Arc<String>` is one word, whereas `Arc<str>` is two. Every lock reserves space for a note, so the size
// matters.
pub struct Note(Arc<String>);

impl Note {
    /// The maximum length of a note, in bytes of UTF-8.
    pub const MAX_LEN: usize = 256;

    /// Creates a note that contains only `text`.
    ///
    /// # Examples
    ///
    /// ```
    /// use redlock_core::node::Note;
    ///
    /// assert_eq!(Note::new("nightly report").as_str(), "nightly report");
    /// ```
    ///
    /// A text longer than [`MAX_LEN`](Self::MAX_LEN) bytes is truncated at a character boundary.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        let mut text = text.into();
        text.truncate(text.floor_char_boundary(Self::MAX_LEN));
        Self(Arc::new(text))
    }

    /// Creates a note that identifies this process, in the form `HOST pid PID: TEXT`.
    ///
    /// # Examples
    ///
    /// ```
    /// use redlock_core::node::Note;
    ///
    /// // For example, "build-3 pid 42: nightly report".
    /// let note = Note::of_process("nightly report");
    /// assert!(note.as_str().ends_with(": nightly report"));
    /// ```
    ///
    /// If `text` is empty, the note is just `HOST pid PID`.
    ///
    /// On Linux and Android, the host name comes from the kernel. On other systems, or if the kernel's host
    /// name cannot be read, the name comes from the environment variable `HOSTNAME` or `COMPUTERNAME`. If no
    /// host name is available, the note omits it. To supply a host name yourself, use [`Note::new`].
    #[must_use]
    pub fn of_process(text: impl AsRef<str>) -> Self {
        Self::new(describe_process(host_name().as_deref(), process::id(), text.as_ref()))
    }

    /// Returns the note's text. Unlike `Display`, this does not escape unprintable characters.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&printable(self.as_str()))
    }
}

impl fmt::Debug for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Note").field(&self.as_str()).finish()
    }
}

/// Creates a note with [`Note::new`], which truncates a long text.
impl From<&str> for Note {
    fn from(text: &str) -> Self {
        Self::new(text)
    }
}

/// Creates a note with [`Note::new`], which truncates a long text.
impl From<String> for Note {
    fn from(text: String) -> Self {
        Self::new(text)
    }
}

/// Makes untrusted text from a server, such as another client's note, safe to print.
///
/// The text is truncated to `Note::MAX_LEN` bytes. Line breaks are escaped, and so are characters that could
/// move a terminal's cursor or reorder the surrounding text.
pub(crate) fn sanitize(text: &[u8]) -> String {
    printable(&String::from_utf8_lossy(&text[..text.len().min(Note::MAX_LEN)]))
}

/// Formats `HOST pid PID: TEXT`, leaving out an unknown host or an empty text.
fn describe_process(host: Option<&str>, pid: u32, text: &str) -> String {
    let host = host.map_or_else(String::new, |host| format!("{host} "));
    if text.is_empty() { format!("{host}pid {pid}") } else { format!("{host}pid {pid}: {text}") }
}

/// Returns this machine's host name from the kernel or, failing that, from an environment variable.
fn host_name() -> Option<String> {
    let from_kernel = if cfg!(any(target_os = "linux", target_os = "android")) {
        std::fs::read_to_string("/proc/sys/kernel/hostname").ok()
    } else {
        None
    };
    let from_env = || ["HOSTNAME", "COMPUTERNAME"].into_iter().find_map(|name| env::var(name).ok());
    let host = from_kernel.or_else(from_env)?;
    Some(host.trim().to_owned()).filter(|host| !host.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_note_is_truncated_at_a_character_boundary() {
        assert_eq!(Note::new("a".repeat(256)).as_str().len(), 256);
        assert_eq!(Note::new("a".repeat(257)).as_str().len(), 256);
        // The euro sign takes 3 bytes, so the limit of 256 bytes falls inside the 86th character.
        let long = Note::new("\u{20ac}".repeat(86));
        assert_eq!((long.as_str().len(), long.as_str().chars().count()), (255, 85));
    }

    #[test]
    fn note_describing_a_process_has_its_pid_and_any_hostname_and_text() {
        assert_eq!(describe_process(Some("build-3"), 42, "nightly report"), "build-3 pid 42: nightly report");
        assert_eq!(describe_process(None, 42, "nightly report"), "pid 42: nightly report");
        assert_eq!(describe_process(Some("build-3"), 42, ""), "build-3 pid 42");
        let pid = format!("pid {}: x", process::id());
        assert!(Note::of_process("x").as_str().ends_with(&pid));
        #[cfg(target_os = "linux")]
        assert_ne!(Note::of_process("x").as_str(), pid, "on Linux, the note must include the host name");
    }

    #[test]
    fn untrusted_note_is_sanitized_to_one_printable_line() {
        for (stored, shown) in [
            (&b"host pid 1: it's \"C:\\\""[..], "host pid 1: it's \"C:\\\""),
            ("n\u{e4}chtlich \u{6771}".as_bytes(), "n\u{e4}chtlich \u{6771}"),
            (b"a\nb\r\x1b[2J\0", "a\\nb\\r\\u{1b}[2J\\0"),
            // A right-to-left override, which reorders the following text, and a zero-width space.
            ("\u{202e}x\u{200b}".as_bytes(), "\\u{202e}x\\u{200b}"),
            (b"\xff", "\u{fffd}"),
        ] {
            assert_eq!(sanitize(stored), shown);
        }
        assert_eq!(sanitize(&[b'a'; 1_000]).len(), Note::MAX_LEN);
        assert_eq!(Note::new("a\nb").to_string(), "a\\nb");
    }

    #[test]
    fn optional_note_is_the_size_of_one_pointer() {
        assert_eq!(size_of::<Option<Note>>(), size_of::<usize>());
    }
}
