//! Texts of others, such as names, errors and notes: cut, in one line, and printable.

use std::{
    any::Any,
    error::Error,
    fmt::{self, Write as _},
};

/// `Debug` as `Display`: an error that leaves `main` is printed with it.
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

/// As much of a text as an error or a log has room for. `Debug` quotes it.
pub(crate) struct Excerpt<'a>(pub(crate) &'a str);

impl Excerpt<'_> {
    /// The beginning, and whether there is more.
    fn cut(&self) -> (&str, bool) {
        let end = self.0.char_indices().nth(LONGEST).map(|(end, _)| end);
        (&self.0[..end.unwrap_or(self.0.len())], end.is_some())
    }
}

impl fmt::Display for Excerpt<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (start, more) = self.cut();
        f.write_str(start)?;
        if more { f.write_char('…') } else { Ok(()) }
    }
}

impl fmt::Debug for Excerpt<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (start, more) = self.cut();
        write!(f, "{start:?}")?;
        if more { f.write_char('…') } else { Ok(()) }
    }
}

/// As much of [`all_of`] an error as a log has room for.
pub(crate) fn with_sources(error: &dyn Error) -> String {
    Excerpt(&all_of(error)).to_string()
}

/// An error and its sources, as the client library prints them. A source is left out when the text already
/// has it: some errors print their source themselves.
pub(crate) fn all_of(error: &dyn Error) -> String {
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

/// The message of a panic. That of a failed assertion has several lines.
pub(crate) fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message");
    in_one_line(text)
}

/// The words of a text that anybody may have written. What moves the cursor or reorders the line is escaped.
pub(crate) fn in_one_line(text: &str) -> String {
    printable(&text.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// The text with what is invisible, or reorders what is around it, escaped.
pub(crate) fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for letter in text.chars() {
        // Quotes and backslashes stay: what matters is that nothing is invisible.
        if matches!(letter, '"' | '\'' | '\\') {
            shown.push(letter);
        } else {
            shown.extend(letter.escape_debug());
        }
    }
    shown
}

/// In characters: more than names and errors usually have.
const LONGEST: usize = 400;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{MemoryBackend, Redlock, TokioRuntime};

    #[test]
    fn a_long_text_is_cut_after_a_whole_character() {
        let whole = "é".repeat(LONGEST);
        assert_eq!(Excerpt(&whole).to_string(), whole);
        assert_eq!(Excerpt(&format!("{whole}é")).to_string(), format!("{whole}…"));
        assert_eq!(format!("{:?}", Excerpt(&format!("{whole}é"))), format!("{whole:?}…"));
        assert_eq!(format!("{:?}", Excerpt("a\n")), r#""a\n""#);
    }

    /// What a caller can print of a manager with a node of this name, of a lock on it, and of errors.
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
    async fn whatever_a_caller_prints_is_a_line() {
        let down = "indeterminate: connection refused";
        let no_quorum = format!("(1 attempt; a: {down}; node 1: {down}; node 2: {down})");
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
            r#"Contended("a" (1 attempt; a: refused; node 1: refused; node 2: refused))"#,
            r#""a" is held by another call of this `Redlock`, 01234567 (1 attempt; a: refused; node 1: refused; node 2: refused)"#,
            &format!(r#"NoQuorum("b" {no_quorum})"#),
            &format!(r#"could not get a quorum of servers for "b" {no_quorum}"#),
            r#"LockParts { resources: ["a"], token: Token(01234567…), ttl: 10s, remaining: 9.898s, .. }"#,
        ];
        assert_eq!(printed("a").await, expected);
        for text in printed(&"a".repeat(10_000_000)).await {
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
    fn every_source_of_an_error_is_printed_once() {
        let io = || Some(Box::new(Cause { text: "refused (os error 111)", source: None }));
        let expected = "connection failed: io: refused (os error 111)";
        assert_eq!(failed(Cause { text: "io: refused (os error 111)", source: io() }), expected);
        assert_eq!(failed(Cause { text: "io", source: io() }), expected);
    }

    #[test]
    fn a_source_of_several_lines_is_printed_in_one() {
        let source = Cause { text: "parse error at 1\n\n  unexpected end\n", source: None };
        assert_eq!(failed(source), "connection failed: parse error at 1 unexpected end");
    }

    #[test]
    fn a_text_moves_no_cursor_and_reorders_nothing_however_often_it_is_printed() {
        let shown = in_one_line("\u{202e}it's\u{1b}[2J\r\n\u{85}\u{2028} \"\u{e4}\"\0");
        assert_eq!(shown, "\\u{202e}it's\\u{1b}[2J \"\u{e4}\"\\0");
        assert_eq!(in_one_line(&shown), shown);
    }

    #[test]
    fn a_panic_is_printed_in_one_line() {
        assert_eq!(panic_text(&"no"), "no");
        assert_eq!(panic_text(&"failed\n  left: 1\n right: 2".to_owned()), "failed left: 1 right: 2");
        assert_eq!(panic_text(&7), "no message");
    }
}
