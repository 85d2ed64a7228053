//! Detects words that were meant as part of an option's value, but that would become lock names.
//!
//! For example, `--at-least 10 min job` parses as ten seconds and the two locks `min` and `job`. Because any
//! word is a valid lock name, this module refuses a command line only if the mistake is unmistakable.

use std::{
    ffi::{OsStr, OsString},
    net::IpAddr,
    time::Duration,
};

use clap::{Arg, Command};

use crate::{
    address::{host_and_port, is_url},
    command_line::{
        duration::duration,
        usage::{Word, classify, quoted},
    },
    passwords,
};

/// Returns an error message with the corrected command line if `line` has stray words.
///
/// clap must have accepted `line` as a `run` or `status` command with `resources` lock names.
pub(crate) fn explain(definitions: &Command, line: &[OsString], resources: usize) -> Option<String> {
    let (action, words) = line.get(1..)?.split_first()?;
    let subcommand = definitions.find_subcommand(action)?;
    let (words, tail) = words.split_at(words.iter().position(|word| word == "--").unwrap_or(words.len()));
    let words: Vec<&str> = words.iter().map(|word| word.to_str()).collect::<Option<_>>()?;

    let mut corrected = vec!["redlock".to_owned(), subcommand.get_name().to_owned()];
    let (mut first_option, mut names_left) = (None, resources);
    let mut rest = &words[..];
    while let Some(word) = rest.split_off_first() {
        corrected.push((*word).to_owned());
        let (option, value) = match classify(subcommand, word)? {
            Word::Flag | Word::Value => continue,
            Word::OptionWithValue(option, value) => (option, value),
            Word::OptionBeforeValue(option) => {
                let value = *rest.split_off_first()?;
                corrected.push(value.to_owned());
                (option, value)
            }
        };
        let following = &rest[..rest.iter().take_while(|word| !word.starts_with('-')).count()];
        let (count, separator) = match value_name(option) {
            "TIME" => (rest_of_duration(value, following), ""),
            "URL" => (further_nodes(value, following), ","),
            _ => continue,
        };
        // `run` needs a lock name, so if these words are the only names, accept them as names. `status` also
        // works without a name, so for `status` several addresses after `--node` are still a mistake.
        let is_list_for_status = action == "status" && separator == "," && count > 1;
        if count == 0 || (count == names_left && !is_list_for_status) {
            continue;
        }
        for word in rest.split_off(..count)? {
            let word = if separator.is_empty() { word.to_lowercase() } else { (*word).to_owned() };
            let value = corrected.last_mut()?;
            *value = format!("{}{separator}{word}", value.trim_end_matches(','));
        }
        names_left -= count;
        first_option = first_option.or(option.get_long());
    }
    let option = first_option?;

    // Do not print secrets. Omit the arguments of the user's command, and show only a generic example if the
    // line contains credentials.
    let remedy = if words.iter().any(|word| passwords::may_be_in(word)) {
        let example = if option == "node" { "URL,URL,URL" } else { "1h30m" };
        format!("write the value as one word, as in: --{option} {example}")
    } else {
        let corrected = corrected.iter().map(OsStr::new).chain(tail.iter().take(2).map(OsString::as_os_str));
        let more = if tail.len() > 2 { " ..." } else { "" };
        format!("write: {}{more}", corrected.map(quoted).collect::<Vec<_>>().join(" "))
    };
    Some(format!(
        "--{option} takes one word, so the rest of its value would be used as lock names\n{remedy}\n\
         If you did mean lock names, put them before --{option}."
    ))
}

fn value_name(option: &Arg) -> &str {
    option.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str())
}

/// Returns how many of the `following` words continue the duration `value`.
///
/// A word continues a duration if it is the unit for a plain number (`10 min`), or if it adds a smaller part
/// to a duration that already has a unit (`1h 30m` or `1h 30 min`).
fn rest_of_duration(value: &str, following: &[&str]) -> usize {
    let is_number = |word: &str| word.parse::<f64>().is_ok();
    let with_unit = |number: &str, unit: &str| {
        let is_pair = is_number(number) && !unit.is_empty() && unit.chars().all(char::is_alphabetic);
        let unit = lowercase_units(unit)?;
        duration(&format!("{number}{unit}")).ok().filter(|_| is_pair && !LIKELY_NAMES.contains(&&*unit))
    };
    let (mut previous, mut count) = match following.first().and_then(|unit| with_unit(value, unit)) {
        Some(first) if !first.is_zero() => (first, 1),
        _ if is_number(value) => return 0,
        _ => (duration(value).unwrap_or(Duration::ZERO), 0),
    };
    loop {
        let (part, words) = match following[count..] {
            [number, unit, ..] if is_number(number) => (with_unit(number, unit), 2),
            [word, ..] if !is_number(word) => {
                (lowercase_units(word).and_then(|word| duration(&word).ok()), 1)
            }
            _ => return count,
        };
        match part {
            Some(part) if part < previous => (previous, count) = (part, count + words),
            _ => return count,
        }
    }
}

/// Returns `word` in lower case, or `None` if it has a unit of one or two letters that is not in lower case.
/// Such a word is probably a lock name (`MS`, `3D`), and `M` could mean minutes or months.
fn lowercase_units(word: &str) -> Option<String> {
    let mut units = word.split(|letter: char| !letter.is_alphabetic());
    units.all(|unit| unit.chars().count() > 2 || unit == unit.to_lowercase()).then(|| word.to_lowercase())
}

/// Returns how many of the `following` words are further servers after the `--node` value `value`.
///
/// Lock names such as `account:42` have the same form as `host:port`, so a word counts as a server only if
/// it is a Redis URL or resembles the address in `value`.
fn further_nodes(value: &str, following: &[&str]) -> usize {
    let (node_host, node_port) = host_and_port(value.split(',').next().unwrap_or(value));
    let resembles_node = |word: &str| match host_and_port(word) {
        _ if is_url(word) => true,
        _ if word.contains('/') => false,
        (host, Some(_)) if is_same_site(host, node_host) => true,
        (_, Some(port)) => port.abs_diff(node_port.unwrap_or(DEFAULT_PORT)) <= NEARBY_PORTS,
        (host, None) => node_port.is_none() && is_ip(host) && is_ip(node_host),
    };
    let is_list = |word: &str| !word.is_empty() && word.split_terminator(',').all(resembles_node);
    let count = following.iter().take_while(|word| is_list(word)).count();
    // A single word such as the lock name `account:6379` may resemble an address by chance, so require
    // stronger evidence if there is only one.
    let is_certain = |word: &str| {
        let (host, port) = host_and_port(word);
        let is_host = is_same_site(host, node_host) || host.contains('.');
        is_url(word) || word.contains(',') || (port.is_some() && is_host)
    };
    if count == 1 && !is_certain(following[0]) { 0 } else { count }
}

/// Returns whether two hosts are the same, or belong to the same domain.
fn is_same_site(host: &str, other: &str) -> bool {
    let is_same_domain = domain(host).zip(domain(other)).is_some_and(|(a, b)| a.eq_ignore_ascii_case(b));
    is_same_domain || (!host.is_empty() && host.eq_ignore_ascii_case(other))
}

/// Returns the last two labels that follow the first label of a host name: `example.com` for
/// `db.eu.example.com`, and `internal` for `db.internal`.
fn domain(host: &str) -> Option<&str> {
    let (_, parent) = host.split_once('.').filter(|_| !is_ip(host))?;
    Some(parent.rmatch_indices('.').nth(1).map_or(parent, |(dot, _)| &parent[dot + 1..]))
}

fn is_ip(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok()
}

/// Units that are more likely to be lock names, such as a region or a namespace. No option needs a duration
/// that short.
const LIKELY_NAMES: [&str; 2] = ["us", "ns"];
const DEFAULT_PORT: u16 = 6379;
/// The largest difference between two port numbers that still suggests servers of the same deployment. Such
/// servers usually have the same port or consecutive ports.
const NEARBY_PORTS: u16 = 10;

#[cfg(test)]
mod tests {
    use crate::command_line::arguments::{NotRun, parse};

    /// Returns the error message for a command line, or `None` if the line is accepted.
    fn refusal(line: &str) -> Option<String> {
        match parse(["redlock"].into_iter().chain(line.split(' ')).map(Into::into)) {
            Err(NotRun::Usage(failure)) => Some(failure.message),
            _ => None,
        }
    }

    #[test]
    fn error_for_an_option_value_split_by_spaces_shows_the_corrected_command_line() {
        for (line, corrected) in [
            ("run --at-least 10 min job -- ls", "run --at-least 10min job -- ls"),
            ("run job --ttl=10 s -- ls hidden", "run job --ttl=10s -- ls ..."),
            ("run -qw5 minutes job -- ls", "run -qw5minutes job -- ls"),
            ("run --at-most 1h 30m job -- ls", "run --at-most 1h30m job -- ls"),
            ("run --at-most 1 hour 30 min 5s job -- ls", "run --at-most 1hour30min5s job -- ls"),
            ("run --node a:6379 b:6379 c:6379 job -- ls", "run --node a:6379,b:6379,c:6379 job -- ls"),
            ("run --node a:7001 a:7002 account:42 -- ls", "run --node a:7001,a:7002 account:42 -- ls"),
            ("run --node a redis://b job -- ls", "run --node a,redis://b job -- ls"),
            ("run --node a:1 b:1,c:1 job -- ls", "run --node a:1,b:1,c:1 job -- ls"),
            ("run --node a:1, b:1, c:1 job -- ls", "run --node a:1,b:1,c:1 job -- ls"),
            (
                "run --node 10.0.0.1 10.0.0.2 10.0.0.3 x -- ls",
                "run --node 10.0.0.1,10.0.0.2,10.0.0.3 x -- ls",
            ),
            ("run --node a:1 b:1 c:1 -w 1 h job -- ls", "run --node a:1,b:1,c:1 -w 1h job -- ls"),
            ("status --node a:6379 b:6379 c:6379", "status --node a:6379,b:6379,c:6379"),
            ("run --at-least 10 Minutes job -- ls", "run --at-least 10minutes job -- ls"),
            ("run --at-most 1h 30MIN 5 Sec job -- ls", "run --at-most 1h30min5sec job -- ls"),
            ("run --node h:7001 h:7101 h:7201 job -- ls", "run --node h:7001,h:7101,h:7201 job -- ls"),
            ("run --node redis://h H:7101 job -- ls", "run --node redis://h,H:7101 job -- ls"),
            (
                "run --node 127.0.0.1:1 127.0.0.1:99 job -- ls",
                "run --node 127.0.0.1:1,127.0.0.1:99 job -- ls",
            ),
            ("run --node a.lan:1 b.lan:99 job -- ls", "run --node a.lan:1,b.lan:99 job -- ls"),
            (
                "run --node a.x.db.test:1 b.y.db.test:99 j -- ls",
                "run --node a.x.db.test:1,b.y.db.test:99 j -- ls",
            ),
            ("status --max-ttl 1 min job", "status --max-ttl 1min job"),
        ] {
            let message = refusal(line).unwrap_or_default();
            assert!(message.contains(&format!("\nwrite: redlock {corrected}\n")), "{line}: {message}");
            assert_eq!(refusal(corrected), None, "{corrected}");
        }
    }

    #[test]
    fn lock_names_resembling_durations_or_addresses_are_accepted() {
        for options in [
            "--ttl 10s days",
            "--ttl 10s days job",
            "--ttl 10 days",
            "--wait 0 days job",
            "--ttl 30s 3d job",
            "--ttl 1h 30 job",
            "--ttl 10 5s job",
            "min job --at-least 10",
            "--note 10 min job",
            "--node a:6379 account:42",
            "--node a:6379 account:42 account:43 job",
            "--node a:6379 account:6379 job",
            "--node a:6379 10.0.0.5:22 job",
            "--node 10.0.0.1 10.0.0.5 job",
            "--node a:6379 https://b:6379 https://c:6379 job",
            "--node a:6379 redis://b:6379",
            "--node a x y z",
            "--wait 600 us eu",
            "--wait 600 US EU",
            "--wait 600 ns db",
            "--at-least 10 M job",
            "--at-least 1h 10M job",
            "--wait 600 MS NY",
            "--wait 60 D E",
            "--wait 1w 3D job",
            "--node a.db.test:6379 a.shop.test:443 job",
            "--node a.db.test:6379 b.db.test job",
            "--node 10.0.0.1:6379 10.1.0.1:22 job",
            "--node unix:///a :80 job",
        ] {
            assert_eq!(refusal(&format!("run --all {options} -- ls --ttl 10 min")), None, "{options}");
        }
    }

    #[test]
    fn error_for_space_separated_nodes_hides_passwords() {
        for nodes in ["redis://:hidden@a redis://:hidden@b", "unix:///a?pass=hidden unix:///b?pass=hidden"] {
            let message = refusal(&format!("run --node {nodes} job -- ls")).unwrap_or_default();
            assert!(message.contains("--node URL,URL,URL") && !message.contains("hidden"), "{message}");
        }
    }
}
