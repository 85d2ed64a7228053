//! Makes text from outside the library safe to include in error messages and logs.
//!
//! Resource names, notes and the errors of servers can be very long, span several lines or contain control
//! characters. The helpers in this module truncate such text, join its lines, and escape the characters that
//! are not printable.

use std::{
    any::Any,
    error::Error,
    fmt::{self, Write as _},
};

/// Implements `Debug` for error types by calling `Display`. Rust uses `Debug` to print an error that `main`
/// returns, so the `Debug` output should be readable too.
macro_rules! debug_as_display {
    ($($Error:ty),*) => {$(
        /// Prints the same text as `Display`.
        impl ::std::fmt::Debug for $Error {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                ::std::fmt::Display::fmt(self, f)
            }
        }
    )*};
}

pub(crate) use debug_as_display;

/// Prints a text, truncated to a length that suits an error message or a log line. `Debug` also puts the text
/// in quotes.
pub(crate) struct Excerpt<'a>(pub(crate) &'a str);

impl Excerpt<'_> {
    /// Returns the part of the text that is printed, and whether anything was cut off.
    fn truncated(&self) -> (&str, bool) {
        let end = self.0.char_indices().nth(MAX_EXCERPT_CHARS).map(|(end, _)| end);
        (&self.0[..end.unwrap_or(self.0.len())], end.is_some())
    }
}

impl fmt::Display for Excerpt<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (start, is_truncated) = self.truncated();
        f.write_str(start)?;
        if is_truncated { f.write_char('…') } else { Ok(()) }
    }
}

impl fmt::Debug for Excerpt<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (start, is_truncated) = self.truncated();
        write!(f, "{start:?}")?;
        if is_truncated { f.write_char('…') } else { Ok(()) }
    }
}

/// Formats an error and its chain of sources on one line, truncated to a length that suits a log.
pub(crate) fn with_sources(error: &dyn Error) -> String {
    Excerpt(&full_error_text(error)).to_string()
}

/// Formats an error and its chain of sources on one line, without truncating the result.
///
/// Some errors include their source in their own message. A source is therefore skipped if the text already
/// ends with it.
pub(crate) fn full_error_text(error: &dyn Error) -> String {
    let mut text = in_one_line(&error.to_string());
    let mut source = error.source();
    while let Some(error) = source {
        let cause = in_one_line(&error.to_string());
        if !text.ends_with(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
        source = error.source();
    }
    text
}

/// Returns the message of a panic on one line. The message of a failed assertion would otherwise span several
/// lines.
pub(crate) fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message");
    in_one_line(text)
}

/// Makes untrusted text safe to print on one line. Each run of whitespace becomes one space, and characters
/// that could move the cursor or reorder the line are escaped.
///
/// Use this function on a server's error message before you put it into a
/// [`BackendError`](crate::BackendError).
///
/// # Examples
///
/// ```
/// use redlock_core::node::in_one_line;
///
/// assert_eq!(in_one_line("ERR no\r\n  such \x1b[2Jkey"), "ERR no such \\u{1b}[2Jkey");
/// ```
#[must_use]
pub fn in_one_line(text: &str) -> String {
    printable(&text.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Escapes the characters in `text` that are invisible or that reorder the text around them.
pub(crate) fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        // `escape_debug` would also escape quotes and backslashes. They are visible, so leave them unchanged.
        if matches!(character, '"' | '\'' | '\\') {
            shown.push(character);
        } else {
            shown.extend(character.escape_debug());
        }
    }
    shown
}

/// Cuts a client library's error text where it begins to quote a secret. Returns `None` if it quotes none.
///
/// A PEM parser quotes the line that it cannot read as a list of bytes, and that line may be a whole private
/// key. A server quotes the arguments of an unknown command, which may be a login.
///
/// # Examples
///
/// ```
/// use redlock_core::node::without_secrets;
///
/// let text = format!("illegal section start: {:?}", b"-----BEGIN PRIVATE KEY----- MIGH");
/// assert!(!without_secrets(&text).unwrap().contains("45, 45"));
/// assert_eq!(without_secrets("wrong address: [127, 0, 0, 1]"), None);
/// ```
#[must_use]
pub fn without_secrets(text: &str) -> Option<String> {
    let bytes = PEM_QUOTES.iter().filter_map(|words| Some(text.find(words)? + words.len())).min();
    let quotes = [
        (bytes, "(text withheld; check that the PEM file is complete and has its line breaks)"),
        (text.find("-----BEGIN"), "(PEM text withheld)"),
        (text.find(", with args beginning with"), ""),
    ];
    let (start, remark) = quotes.into_iter().filter_map(|(start, remark)| Some((start?, remark))).min()?;
    Some(text[..start].to_owned() + remark)
}

/// The words after which the PEM parser quotes its input. It has two such errors, each with a `Display` and a
/// `Debug` form.
const PEM_QUOTES: [&str; 4] =
    ["illegal section start: ", "section end marker: ", "IllegalSectionStart ", "MissingSectionEnd "];
/// The number of characters after which an [`Excerpt`] is truncated. Typical names and error messages are
/// shorter.
const MAX_EXCERPT_CHARS: usize = 500;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{MemoryBackend, Redlock, TokioRuntime};

    #[test]
    fn long_text_is_truncated_at_a_character_boundary() {
        let whole = "é".repeat(MAX_EXCERPT_CHARS);
        assert_eq!(Excerpt(&whole).to_string(), whole);
        assert_eq!(Excerpt(&format!("{whole}é")).to_string(), format!("{whole}…"));
        assert_eq!(format!("{:?}", Excerpt(&format!("{whole}é"))), format!("{whole:?}…"));
        assert_eq!(format!("{:?}", Excerpt("a\n")), r#""a\n""#);
    }

    /// Returns the printed forms of a manager, a request, a lock, its handles and several errors. `name` is
    /// used as the name of both the first node and the resource.
    ///
    /// Also asserts that none of the texts contains the whole lock token.
    async fn printed(name: &str) -> Vec<String> {
        let (runtime, ttl) = (TokioRuntime::current(), Duration::from_secs(10));
        let nodes = [(); 3].map(|()| MemoryBackend::new(runtime.clone()));
        let named = nodes[0].clone().with_name(name);
        let redlock = Redlock::builder(runtime).node(named).nodes(nodes[1..].to_vec()).build().unwrap();
        let request = redlock.lock(name, ttl);
        let mut printed = vec![format!("{redlock:?}"), format!("{request:?}")];
        let lock = request.await.unwrap();
        let token = lock.token().as_str().to_owned();
        let lease = lock.lease();
        printed.push(format!("{lock:?}"));
        let guard = lock.keep_alive();
        printed.extend([format!("{guard:?}"), format!("{lease:?}")]);
        let twice = redlock.lock([name, name], ttl).await.unwrap_err();
        let contended = redlock.try_lock(name, ttl).await.unwrap_err();
        nodes.iter().for_each(MemoryBackend::shut_down);
        let no_quorum = redlock.try_lock("b", ttl).await.unwrap_err();
        for error in [twice, contended, no_quorum] {
            printed.extend([format!("{error:?}"), error.to_string()]);
        }
        printed.push(format!("{:?}", guard.stop().into_parts()));
        assert!(printed.iter().all(|text| !text.contains(&token)), "{printed:#?}");
        printed.iter().map(|text| text.replace(&token[..8], "01234567")).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn public_types_print_one_short_line_without_the_lock_token() {
        let down = "no usable reply: connection refused";
        let no_quorum = format!("(1 attempt; a, node 1, node 2: {down})");
        let lock = r#"Lock { resources: ["a"], token: Token(01234567…), remaining: 9.898s, .. }"#;
        let waiters = "waiters: Waiters { resources: 0, waiting: 0 }";
        let expected = [
            &format!(r#"Redlock {{ nodes: ["a", "node 1", "node 2"], {waiters}, .. }}"#),
            r#"LockRequest { resources: ["a"], ttl: 10s, .. }"#,
            lock,
            &format!("KeepAlive({lock})"),
            &format!("Lease({lock})"),
            r#"InvalidRequest(the resource "a" is named more than once)"#,
            r#"invalid request: the resource "a" is named more than once"#,
            r#"Contended("a" (1 attempt; a, node 1, node 2: held))"#,
            r#""a" is held by another call of this `Redlock` (token 01234567...) (1 attempt; a, node 1, node 2: held)"#,
            &format!(r#"NoQuorum("b" {no_quorum})"#),
            &format!(r#"could not get a quorum of servers for "b" {no_quorum}"#),
            r#"LockParts { resources: ["a"], token: Token(01234567…), ttl: 10s, remaining: 9.898s, .. }"#,
        ];
        assert_eq!(printed("a").await, expected);
        for text in printed(&"a".repeat(20_000)).await {
            assert!(text.len() < 1_500, "{} bytes: {:.300}", text.len(), text);
        }
    }

    #[derive(Debug, thiserror::Error)]
    #[error("{text}")]
    struct Cause {
        text: &'static str,
        source: Option<Box<Cause>>,
    }

    fn failed(cause: Cause) -> String {
        with_sources(&Cause { text: "connection failed", source: Some(Box::new(cause)) })
    }

    #[test]
    fn error_sources_are_printed_without_repetition() {
        let io = || Some(Box::new(Cause { text: "refused (os error 111)", source: None }));
        let expected = "connection failed: io: refused (os error 111)";
        assert_eq!(failed(Cause { text: "io: refused (os error 111)", source: io() }), expected);
        assert_eq!(failed(Cause { text: "io", source: io() }), expected);
    }

    #[test]
    fn multiline_error_source_is_printed_on_one_line() {
        let source = Cause { text: "parse error at 1\n\n  unexpected end\n", source: None };
        assert_eq!(failed(source), "connection failed: parse error at 1 unexpected end");
    }

    #[test]
    fn control_characters_are_escaped_exactly_once() {
        let shown = in_one_line("\u{202e}it's\u{1b}[2J\r\n\u{85}\u{2028} \"\u{e4}\"\0");
        assert_eq!(shown, "\\u{202e}it's\\u{1b}[2J \"\u{e4}\"\\0");
        assert_eq!(in_one_line(&shown), shown);
    }

    #[test]
    fn only_the_pem_parsers_byte_lists_are_withheld() {
        let bytes = format!("{:?}", b"a line that is long enough to be part of a key");
        for quote in [
            "illegal section start: ",
            "missing section end marker: ",
            "IllegalSectionStart { line: ",
            "MissingSectionEnd { end_marker: ",
        ] {
            let harmless = without_secrets(&format!("cannot parse: {quote}{bytes}")).unwrap();
            assert!(harmless.contains("line breaks") && !harmless.contains('['), "{harmless}");
        }
        // rustls prints the identifier of an RSA-PSS signature in this form.
        let algorithm = format!("UnsupportedSignatureAlgorithmContext {{ signature_algorithm_id: {bytes} }}");
        assert_eq!(without_secrets(&algorithm), None);
    }

    #[test]
    fn panic_message_is_printed_on_one_line() {
        assert_eq!(panic_text(&"no"), "no");
        assert_eq!(panic_text(&"failed\n  left: 1\n right: 2".to_owned()), "failed left: 1 right: 2");
        assert_eq!(panic_text(&7), "no message");
    }
}
