//! Turns clap's parse errors into short messages. For common mistakes, such as a missing `--` before the
//! command, this module replaces clap's text with a specific suggestion. It also has the helpers for
//! classifying and quoting the words of a command line.

use std::ffi::{OsStr, OsString};

use clap::{
    Arg, Command,
    error::{ContextKind, ContextValue, ErrorKind},
};

use crate::{address::is_sentinel, passwords};

/// Returns the message for a parse error. A recognized mistake gets a specific suggestion. Any other error
/// gets clap's message, without its blank lines and its `error: ` prefix.
pub(crate) fn explain(error: &clap::Error, definitions: &Command, line: &[OsString]) -> String {
    let suggestion = match error.kind() {
        ErrorKind::MissingSubcommand => {
            Some(format!("no subcommand was given; use one of: {}", subcommands(definitions).join(", ")))
        }
        ErrorKind::InvalidSubcommand => suggest_transposed_subcommand(error, definitions),
        ErrorKind::UnknownArgument => {
            suggest_wait_option(error, line).or_else(|| suggest_double_dash(definitions, line))
        }
        ErrorKind::MissingRequiredArgument => {
            suggest_quotes(line).or_else(|| suggest_double_dash(definitions, line))
        }
        _ => None,
    };
    if let Some(suggestion) = suggestion {
        let subcommand_prefix = if line.get(1).is_some_and(|word| word == "run") { "run " } else { "" };
        return format!("{suggestion}\nFor more information, try 'redlock {subcommand_prefix}--help'.");
    }
    let text = error.render().to_string();
    let lines = text.trim_prefix("error: ").lines().map(str::trim);
    // Drop clap's tip to put an unknown option after `--`. Following it would pass a mistyped `redlock`
    // option to the user's command.
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with("tip: to pass "));
    lines.collect::<Vec<_>>().join("\n")
}

fn subcommands(definitions: &Command) -> Vec<&str> {
    definitions.get_subcommands().filter(|known| !known.is_hide_set()).map(Command::get_name).collect()
}

/// Suggests the subcommand that has the same letters as the mistyped word, such as `run` for `rnu`. clap's
/// own suggestions miss such typos in short words.
fn suggest_transposed_subcommand(error: &clap::Error, definitions: &Command) -> Option<String> {
    let sorted = |word: &str| {
        let mut letters: Vec<char> = word.chars().collect();
        letters.sort_unstable();
        letters
    };
    let Some(ContextValue::String(given)) = error.get(ContextKind::InvalidSubcommand) else { return None };
    let meant = subcommands(definitions).into_iter().find(|known| sorted(known) == sorted(given))?;
    Some(format!("unrecognized subcommand '{given}'\ntip: a similar subcommand exists: '{meant}'"))
}

/// Suggests `--wait` to a user who typed `--timeout`, which is that option's name in flock(1). clap would
/// suggest `--at-most`, which stops the command instead of limiting the wait.
fn suggest_wait_option(error: &clap::Error, line: &[OsString]) -> Option<String> {
    let Some(ContextValue::String(given)) = error.get(ContextKind::InvalidArg) else { return None };
    (given == "--timeout" && line.get(1)? == "run").then(|| {
        "unexpected argument '--timeout' found\ntip: to limit how long to wait for the lock, use '--wait'"
            .to_owned()
    })
}

/// Returns the message for a `run` that has several lock names, but neither `--all` nor `--any`.
///
/// The further names may be the start of a command that has a `--` of its own, as in
/// `redlock run job kubectl exec pod -- rm data`, so the message shows a correction for each meaning.
pub(crate) fn explain_several_names(definitions: &Command, line: &[OsString]) -> String {
    let words = line.get(2..).unwrap_or_default();
    let (one_name, all_names) = match Start::of(definitions, words).filter(|start| !start.may_show_password) {
        Some(start) => (start.with_double_dash(), start.with_all_option()),
        None => (GENERIC_LINE.to_owned(), "redlock run --all [OPTIONS] RESOURCE... -- COMMAND".to_owned()),
    };
    format!(
        "several lock names need --any, or --all before the names\n\
         If the command begins after the first name, write: {one_name}\n\
         To lock all of the names, write: {all_names}"
    )
}

/// Returns whether `option` follows the second lock name, where it may be an option of the user's command, as
/// in `redlock run job cargo test --all -- --nocapture`.
pub(crate) fn may_belong_to_command(definitions: &Command, line: &[OsString], option: &str) -> bool {
    Start::of(definitions, line.get(2..).unwrap_or_default())
        .is_some_and(|start| start.rest.iter().take_while(|word| *word != "--").any(|word| word == option))
}

/// Suggests quotes if the line ends with a Sentinel URL, because a shell ends a command at an unquoted `&`.
fn suggest_quotes(line: &[OsString]) -> Option<String> {
    let last = line.last()?.to_string_lossy();
    is_sentinel(last.trim_prefix("--node=")).then(|| {
        "no command was given; if the Sentinel URL has an `&`, a shell needs quotes around the URL".to_owned()
    })
}

/// Suggests a corrected command line if the `--` before the command is missing, as in `redlock run job true`.
fn suggest_double_dash(definitions: &Command, line: &[OsString]) -> Option<String> {
    let (action, words) = line.get(1..)?.split_first()?;
    if action != "run" || words.iter().any(|word| word == "--") {
        return None;
    }
    let start = Start::of(definitions, words)?;
    let intro = if start.second_value.is_some() {
        "the `--` before the command is missing; write: "
    } else {
        "no command was given; put it after `--`, as in: "
    };
    let corrected = if start.shown.split(' ').any(|word| word == "--all" || word == "--any") {
        // The line does not show where the names end.
        "redlock run [OPTIONS] RESOURCE... -- COMMAND".to_owned()
    } else if start.may_show_password {
        GENERIC_LINE.to_owned()
    } else {
        start.with_double_dash()
    };
    Some(format!("{intro}{corrected}"))
}

/// The correction that is shown if the user's own line may contain a password.
const GENERIC_LINE: &str = "redlock run [OPTIONS] RESOURCE -- COMMAND";

/// The arguments of `redlock run`, split at the second word that is not part of an option.
///
/// That word is either a second lock name or the user's program. Corrections omit the words after it, because
/// a program's arguments may be secrets.
struct Start<'a> {
    /// The options and the first lock name, quoted for a shell.
    shown: String,
    second_value: Option<&'a OsString>,
    rest: &'a [OsString],
    may_show_password: bool,
}

impl<'a> Start<'a> {
    /// Splits the `words` after `run`. Returns `None` if they have an unknown option or no lock name.
    fn of(definitions: &Command, words: &'a [OsString]) -> Option<Self> {
        let run = definitions.find_subcommand("run")?;
        let (mut shown, mut has_resource, mut second_value) = (Vec::new(), false, None);
        let mut rest = words.iter();
        while let Some(word) = rest.next() {
            match classify(run, &word.to_string_lossy())? {
                Word::Flag | Word::OptionWithValue(..) => shown.push(quoted(word)),
                Word::OptionBeforeValue(_) => shown.extend([quoted(word), quoted(rest.next()?)]),
                Word::Value if has_resource => {
                    second_value = Some(word);
                    break;
                }
                Word::Value => {
                    has_resource = true;
                    shown.push(quoted(word));
                }
            }
        }
        let (start, rest) = words.split_at(words.len() - rest.len());
        // Corrections omit `rest`, but an `@` in it may end a password that begins in `start`.
        let may_show_password = start.iter().any(|word| passwords::may_be_in(&word.to_string_lossy()))
            || rest.iter().any(|word| word.to_string_lossy().contains('@'));
        has_resource.then(|| Self { shown: shown.join(" "), second_value, rest, may_show_password })
    }

    /// Returns the command line in which the second value is the program.
    fn with_double_dash(&self) -> String {
        let command = match self.second_value {
            None => "COMMAND".to_owned(),
            Some(word) if !self.rest.is_empty() => format!("{} ...", quoted(word)),
            Some(word) if is_shell_line(word) => format!("sh -c {}", quoted(word)),
            Some(word) => quoted(word),
        };
        format!("redlock run {} -- {command}", self.shown)
    }

    /// Returns the command line in which the second value is another lock name.
    fn with_all_option(&self) -> String {
        let second = self.second_value.map(|word| quoted(word)).unwrap_or_default();
        let more = if self.rest.first().is_some_and(|word| word != "--") { " ..." } else { "" };
        format!("redlock run --all {} {second}{more} -- COMMAND", self.shown)
    }
}

/// Returns whether `word` contains whitespace, which suggests a shell command line instead of a program name.
pub(crate) fn is_shell_line(word: &OsStr) -> bool {
    word.to_string_lossy().contains(char::is_whitespace)
}

/// The role of one word of a command line.
pub(crate) enum Word<'a> {
    /// One or more options that take no value, such as `-nv`.
    Flag,
    /// An option and its value in one word, such as `--ttl=10s` or `-w5`.
    OptionWithValue(&'a Arg, &'a str),
    /// An option whose value is the next word.
    OptionBeforeValue(&'a Arg),
    /// A positional argument, such as a lock name.
    Value,
}

/// Returns the role of `word` among the arguments of `subcommand`, or `None` for an unknown option.
pub(crate) fn classify<'a>(subcommand: &'a Command, word: &'a str) -> Option<Word<'a>> {
    let takes_value = |option: &Arg| option.get_action().takes_values();
    if let Some(long) = word.strip_prefix("--") {
        let (name, value) = long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
        let option = subcommand.get_arguments().find(|option| option.get_long() == Some(name))?;
        return Some(match value {
            _ if !takes_value(option) => Word::Flag,
            Some(value) => Word::OptionWithValue(option, value),
            None => Word::OptionBeforeValue(option),
        });
    }
    let Some(letters) = word.strip_prefix('-').filter(|letters| !letters.is_empty()) else {
        return Some(Word::Value);
    };
    for (position, letter) in letters.char_indices() {
        let option = subcommand.get_arguments().find(|option| option.get_short() == Some(letter))?;
        if takes_value(option) {
            return Some(match &letters[position + letter.len_utf8()..] {
                "" => Word::OptionBeforeValue(option),
                value => Word::OptionWithValue(option, value.trim_prefix('=')),
            });
        }
    }
    Some(Word::Flag)
}

/// Quotes `word` if necessary, so that the user can paste it into a shell.
pub(crate) fn quoted(word: &OsStr) -> String {
    let word = word.to_string_lossy();
    let is_plain = |letter: char| letter.is_alphanumeric() || "-_=./:,+%".contains(letter);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.into_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
