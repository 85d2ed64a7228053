//! Tests the parts of the `redlock` command that need no server: argument parsing, error messages, help,
//! shell completions and manual pages. Each test runs the binary and checks its exit code and output.
//!
//! Because this crate has an integration test, `cargo test` also builds the binary. The tests with real
//! servers, which are in the `tests` package, rely on that.

use std::{
    ffi::OsStr,
    fs::File,
    io,
    os::unix::ffi::OsStrExt,
    process::{Command, Output, Stdio},
};

#[test]
fn help_lists_examples_and_every_exit_code() {
    let help = redlock(&["run", "--help"]);
    assert_eq!(help.status.code(), Some(0));
    let text = String::from_utf8_lossy(&help.stdout);
    for word in [
        "\n  64  ",
        "\n  69  ",
        "\n  71  ",
        "\n  75  ",
        "\n  78  ",
        "\n  79  ",
        "\n  124  ",
        "\n  126  ",
        "\n  127  ",
        "128+N",
        "Examples:",
        "REDLOCK_NODES",
        "REDLOCK_HOLDER",
        "--foreground",
        "--note",
        "--kill-after",
        "--at-least",
        "[default: 30s, or --at-least if that is shorter]",
    ] {
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ") + &text;
        assert!(text.contains(word), "{word:?} is not in\n{text}");
    }
    let help = redlock(&["status", "--help"]);
    assert!(String::from_utf8_lossy(&help.stdout).contains("\n  75  held"));
}

#[test]
fn version_option_prints_the_crate_version() {
    let version = redlock(&["--version"]);
    assert_eq!(version.status.code(), Some(0));
    assert_eq!(version.stdout, format!("redlock {}\n", env!("CARGO_PKG_VERSION")).as_bytes());
}

#[test]
fn invalid_arguments_exit_with_64() {
    for line in [
        &[][..],
        &["walk"],
        &["run", "x"],
        &["run", "x", "--"],
        &["run", "--", "true"],
        &["run", "--node", "a:1", "--ttl", "soon", "x", "--", "true"],
        &["run", "--node", "a:1", "--ttl", "1ms", "x", "--", "true"],
        &["run", "--node", "a:1", "x", "x", "--", "true"],
        &["run", "--node", "a:1", "", "--", "true"],
        &["run", "--node", "a:1", "--node", "redis://a:1", "x", "--", "true"],
        &["run", "--node", "ftp://user:secret@a", "x", "--", "true"],
        &["run", "--node", "a:1", "--no-wait", "--wait", "1s", "x", "--", "true"],
        &["run", "x", "--", "true"],
        &["run", "--node", "a:1", "--ttl", "10s", "--max-ttl", "9s", "x", "--", "true"],
        &["run", "--node", "a:1", "--max-ttl", "1ms", "x", "--", "true"],
        &["status", "--node", "a:1", "--max-ttl", "1ms"],
        &["status", "x"],
    ] {
        let output = redlock(line);
        assert_eq!(output.status.code(), Some(64), "{line:?}");
        assert!(!output.stderr.is_empty(), "{line:?}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.stdout.is_empty() && !stderr.contains("secret"), "{line:?}: {stderr}");
    }
}

#[test]
fn node_list_that_is_not_utf_8_is_an_error() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redlock"));
    command.args(["status", "x"]).env("REDLOCK_NODES", OsStr::from_bytes(b"redis://\xff:1"));
    let output = command.output().expect("the command can be run");
    assert_eq!(output.status.code(), Some(64));
    assert_eq!(String::from_utf8_lossy(&output.stderr), "redlock: REDLOCK_NODES is not valid UTF-8\n");
}

/// Puts each character that separates URLs or their parts into a password, and passes the URL both in
/// `REDLOCK_NODES` and with `--node`.
#[test]
fn no_part_of_a_password_is_printed() {
    let separators = [",", " ", "/", "?", "#", "@", ":", "%", "\t", "\n", "/?db=4&", ", ", "#,"];
    for separator in separators {
        for list in [
            format!("redis://app:12345{separator}hidden@127.0.0.1:1"),
            format!("redis://app:1{separator}hidden@127.0.0.1:1,redis://a.example"),
            format!("redis://hidden{separator}hidden@127.0.0.1:x"),
            format!("redis://:1{separator}hidden{separator}hidden@127.0.0.1:1?db=4"),
            format!("app:1{separator}hidden@127.0.0.1:1"),
        ] {
            let mut by_variable = Command::new(env!("CARGO_BIN_EXE_redlock"));
            by_variable.args(["status", "--timeout", "10ms", "x"]).env("REDLOCK_NODES", &list);
            let by_variable = by_variable.output().expect("the command can be run");
            let by_argument = redlock(&["status", "--timeout", "10ms", "--node", &list, "x"]);
            for output in [by_variable, by_argument] {
                let printed = format!("{output:?}");
                assert!(!printed.contains("hidden") && !printed.contains("12345"), "{list:?}: {printed}");
            }
        }
    }
}

#[test]
fn separator_in_a_password_gets_a_hint_to_percent_encode_it() {
    for separator in [",", " ", "/", "?", "#"] {
        let list = format!("redis://a.example,redis://app:12345{separator}hidden@b.example");
        let mut command = Command::new(env!("CARGO_BIN_EXE_redlock"));
        command.args(["run", "--no-wait", "x", "--", "true"]).env("REDLOCK_NODES", &list);
        let output = command.output().expect("the command can be run");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(64), "{list}: {stderr}");
        assert!(
            stderr.contains("REDLOCK_NODES: entry ") && stderr.contains("percent-encoded"),
            "{list}: {stderr}"
        );
    }
}

#[test]
fn invalid_host_characters_get_a_hint_on_separating_nodes() {
    for list in [
        "a.example;b.example",
        "a.example:1;b.example:1",
        "redis://a.example;redis://b.example",
        "a.example|b.example",
        "redis://a.example -a hidden",
        "redis://a.example --pass hidden",
        "[a.example,b.example]\u{a0}",
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_redlock"));
        let output =
            command.args(["run", "-n", "--quiet", "x", "--", "true"]).env("REDLOCK_NODES", list).output();
        let output = output.expect("the command can be run");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(64), "{list}: {stderr}");
        assert!(stderr.contains("; separate nodes with commas or spaces"), "{list}: {stderr}");
        assert!(!stderr.contains("example") && !stderr.contains("hidden"), "{list}: {stderr}");
    }
    for node in ["a.example b.example", "a.example:1;b.example:1", "redis://a -a hidden"] {
        let stderr = usage_error(&["run", "-n", "--node", node, "x", "--", "true"]);
        assert!(
            stderr.contains("with commas, or repeat --node for each") && !stderr.contains("hidden"),
            "{node}: {stderr}"
        );
    }
}

#[test]
fn node_option_takes_a_comma_separated_list() {
    for (value, nodes) in [
        ("127.0.0.1:1,127.0.0.1:2, 127.0.0.1:3", 3),
        ("redis://:secret@127.0.0.1:1/2,redis://:secret@127.0.0.1:2/2", 2),
        ("redis+unix:///nonexistent/a,redis+unix:///nonexistent/b", 2),
        // These commas are part of a single URL.
        ("redis://:one,two@127.0.0.1:1", 1),
        ("redis+unix:///nonexistent/a,b", 1),
    ] {
        let output = redlock(&["status", "--timeout", "10ms", "--node", value]);
        assert_eq!(count_nodes(&output), nodes, "{value}: {output:?}");
    }
    // An empty entry is an error, because it may come from an unset shell variable. Skipping the entry would
    // silently shorten the list of nodes.
    assert!(usage_error(&["status", "--node", "127.0.0.1:1,,127.0.0.1:3"]).contains("entry 2: "));
}

#[test]
fn node_list_ignores_a_byte_order_mark() {
    let output = status_of_list("\u{feff}redis://127.0.0.1:1,127.0.0.1:2");
    assert_eq!(count_nodes(&output), 2, "{output:?}");
}

#[test]
fn node_list_in_quotes_is_refused_with_a_message_about_the_quotes() {
    for list in ["'127.0.0.1:1','127.0.0.1:2'", "\"redis://:hidden@127.0.0.1:1,redis://127.0.0.1:2\""] {
        let output = status_of_list(list);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(64), "{list}: {stderr}");
        assert!(stderr.contains("remove the quotes") && !stderr.contains("commas"), "{list}: {stderr}");
        assert!(!stderr.contains("hidden"), "{stderr}");
    }
}

#[test]
fn node_list_is_refused_only_if_a_comment_hides_a_later_node() {
    for (list, is_refused) in [
        ("127.0.0.1:1,#b,c", true),
        ("127.0.0.1:1 # b:6379 redis://:hidden@c", true),
        ("127.0.0.1:1  # eu b:6379  # us c:6379  # asia", true),
        ("127.0.0.1:1 # eu b:6379 # us", true),
        ("127.0.0.1:1 # rack # 4", false),
        ("127.0.0.1:1,#b:6379,#c:6379", false),
        ("127.0.0.1:1 # replaces b:6379, c:6379", false),
        ("#b:6379,c:6379\n127.0.0.1:1, # first, for now", false),
    ] {
        let output = status_of_list(list);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(stderr.contains("comments out"), is_refused, "{list}: {stderr}");
        assert_refused_or_one_node(&output, is_refused);
        assert!(!stderr.contains("hidden"), "{stderr}");
    }
}

#[test]
fn comment_in_the_node_list_ends_at_every_kind_of_line_break() {
    for line_break in ["\n", "\r\n", "\r"] {
        let lines = ["127.0.0.1:1", "# the others", "127.0.0.1:2,#b", "127.0.0.1:3"];
        let list = lines.join(line_break);
        assert_eq!(count_nodes(&status_of_list(&list)), 3, "{line_break:?}");
        let output = status_of_list(&list.replace("#b", "#b,c"));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains("a `#` in line 3 "), "{line_break:?}: {stderr}");
    }
}

#[test]
fn node_list_is_refused_if_it_seems_to_be_cut_off_after_a_comma() {
    for (list, is_refused) in [
        ("127.0.0.1:1,", true),
        ("127.0.0.1:1 # eu,", false),
        ("127.0.0.1:1, \r\n", true),
        ("#a\n127.0.0.1:1,\n", false),
    ] {
        let output = status_of_list(list);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(stderr.contains("ends with a comma"), is_refused, "{list}: {stderr}");
        assert_refused_or_one_node(&output, is_refused);
    }
}

fn assert_refused_or_one_node(output: &Output, is_refused: bool) {
    if is_refused {
        assert_eq!(output.status.code(), Some(64), "{output:?}");
    } else {
        assert_eq!(count_nodes(output), 1, "{output:?}");
    }
}

#[test]
fn several_names_need_all_or_any_and_the_error_shows_both_corrections() {
    for (line, one_name, all_names) in [
        ("job kubectl exec hidden -- rm data", "job -- kubectl ...", "--all job kubectl ... -- COMMAND"),
        ("job cargo test --all -- hidden", "job -- cargo ...", "--all job cargo ... -- COMMAND"),
        ("-w 5 a b -- hidden", "-w 5 a -- b ...", "--all -w 5 a b -- COMMAND"),
        (
            "--node redis://:hidden@a a b -- true",
            "[OPTIONS] RESOURCE -- COMMAND",
            "--all [OPTIONS] RESOURCE... -- COMMAND",
        ),
    ] {
        let stderr = usage_error(&["run"].into_iter().chain(line.split(' ')).collect::<Vec<_>>());
        for corrected in [one_name, all_names] {
            assert!(stderr.contains(&format!("write: redlock run {corrected}\n")), "{line}: {stderr}");
        }
        assert!(!stderr.contains("hidden"), "{stderr}");
    }
    assert!(usage_error(&["run", "--all", "--any", "a", "b", "--", "true"]).contains("cannot be used with"));
}

#[test]
fn oversized_input_is_refused_with_its_limit() {
    let numbered = |prefix: &str, count| (1..=count).map(|n| format!("{prefix}{n}")).collect::<Vec<_>>();
    let (long, names) = ("x".repeat(65_537), numbered("n", 10_001).join(" "));
    let mut cases = vec![
        (format!("run {long} -- true"), "the maximum is 65536"),
        (format!("status {long}"), "the maximum is 65536"),
        (format!("run --all {names} -- true"), "at most 10000"),
        (format!("status {names}"), "at most 10000"),
        ("status --permits 10000 a b".to_owned(), "at most 10000"),
        (format!("run --permits 10000 {} -- true", &long[..500]), "at most 4194304 bytes"),
        (format!("status --node {}", numbered("127.0.0.1:", 100).join(",")), "the maximum is 100"),
    ];
    if cfg!(feature = "tls") {
        cases.push(("status --cacert /dev/zero".to_owned(), "the limit of 4 MiB"));
    }
    for (line, limit) in cases {
        let mut words: Vec<_> = line.split(' ').collect();
        words.insert(1, "--node=127.0.0.1:101");
        let stderr = usage_error(&words);
        assert!(stderr.contains(limit), "{line:.60}: {stderr}");
    }
}

#[test]
fn error_for_the_unknown_timeout_option_suggests_the_wait_option() {
    for line in [&["run", "--timeout", "5", "job", "--", "true"][..], &["run", "--timeout=5", "job", "true"]]
    {
        let stderr = usage_error(line);
        assert!(stderr.contains("'--wait'") && !stderr.contains("--at-most"), "{stderr}");
    }
}

#[test]
fn unsupported_url_parts_are_named_in_an_error() {
    for (rest, part) in [
        ("?db=4", "the parameter `db`"),
        ("/?password=hidden", "the parameter `password`"),
        ("#x", "fragment"),
    ] {
        let output = redlock(&["run", "--no-wait", "--node", &format!("a.example{rest}"), "x", "--", "true"]);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(64), "{rest}: {stderr}");
        assert!(
            stderr.starts_with("redlock: --node: entry 1: ") && stderr.contains(part),
            "{rest}: {stderr}"
        );
        assert!(!stderr.contains("hidden"), "{stderr}");
    }
}

#[test]
fn every_error_line_starts_with_the_program_name() {
    for line in [
        &[][..],
        &["rnu"],
        &["run"],
        &["run", "job", "true"],
        &["run", "--ttl", "abc", "job", "--", "true"],
        &["run", "--no-wait", "--wait", "1s", "job", "--", "true"],
        &["run", "--verbos", "job", "--", "true"],
        &["status"],
        &["status", "job"],
        &["completions", "cmd.exe"],
    ] {
        let output = redlock(line);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(64), "{line:?}: {stderr}");
        let has_prefix =
            |line: &str| line.strip_prefix("redlock: ").is_some_and(|rest| !rest.trim().is_empty());
        assert!(!stderr.is_empty() && stderr.lines().all(has_prefix), "{line:?}: {stderr}");
        assert!(!stderr.contains("error: "), "the `error:` prefix is redundant: {stderr}");
    }
}

#[test]
fn misspelled_subcommand_or_option_gets_a_suggestion() {
    for (line, suggestion) in [
        (&["rnu", "job", "--", "true"][..], "'run'"),
        (&["stauts", "job"], "'status'"),
        (&["run", "--ttll", "5s", "job", "--", "true"], "'--ttl'"),
    ] {
        let stderr = usage_error(line);
        assert!(stderr.contains("similar") && stderr.contains(suggestion), "{line:?}: {stderr}");
    }
}

#[test]
fn missing_double_dash_error_shows_the_corrected_command_line() {
    for (line, corrected) in [
        (&["run", "job", "true"][..], "redlock run job -- true"),
        (&["run", "--ttl", "10s", "-nv", "job", "make", "-j4"], "redlock run --ttl 10s -nv job -- make ..."),
        (
            &["run", "--ttl=10s", "-w5", "my job", "-k", "1s", "./x"],
            "redlock run --ttl=10s -w5 'my job' -k 1s -- ./x",
        ),
        (&["run", "job", "mysql", "--password=hidden"], "redlock run job -- mysql ..."),
        (&["run", "job", "env", "TOKEN=hidden", "make"], "redlock run job -- env ..."),
        (&["run", "job", "TOKEN=hidden", "make"], "redlock run [OPTIONS] RESOURCE -- COMMAND"),
        (&["run", "--node", "redis://:1", "hidden", "2", "3@a"], "redlock run [OPTIONS] RESOURCE -- COMMAND"),
        (&["run", "--all", "a", "b", "true"], "redlock run [OPTIONS] RESOURCE... -- COMMAND"),
        (&["run", "--node", "a:1", "job", "true"], "redlock run --node a:1 job -- true"),
        (&["run", "job", "cd a && b"], "redlock run job -- sh -c 'cd a && b'"),
        // If a URL contains a password, any later word may be part of that password. The message therefore
        // shows the general syntax instead of repeating the words.
        (
            &["run", "--node", "redis://:1 hidden@a", "job", "true"],
            "redlock run [OPTIONS] RESOURCE -- COMMAND",
        ),
        (
            &["run", "--node", "redis://:1", "hidden", "2@a", "job"],
            "redlock run [OPTIONS] RESOURCE -- COMMAND",
        ),
    ] {
        let stderr = usage_error(line);
        let first = stderr.lines().next().unwrap_or_default();
        assert_eq!(
            first,
            format!("redlock: the `--` before the command is missing; write: {corrected}"),
            "{stderr}"
        );
        assert!(!stderr.contains("hidden"), "{stderr}");
    }
    let stderr = usage_error(&["run", "--ttl", "10s", "job"]);
    assert!(
        stderr.starts_with(
            "redlock: no command was given; put it after `--`, as in: redlock run --ttl 10s job -- COMMAND\n"
        ),
        "{stderr}"
    );
}

#[test]
fn unknown_options_and_invalid_values_are_not_blamed_on_a_missing_double_dash() {
    for (line, fault) in [
        (&["run", "job", "--verbos"][..], "'--verbos'"),
        (&["run", "-x", "job", "true"], "'-x'"),
        (&["run", "--ttl", "soon", "job", "true"], "'soon'"),
        (&["run", "job", "--", "--"], ""),
        (&["status", "--", "a", "--ttl"], ""),
    ] {
        let stderr = usage_error(line);
        assert!(!stderr.contains("`--`") && stderr.contains(fault), "{line:?}: {stderr}");
    }
}

#[test]
fn invalid_duration_gets_a_readable_explanation() {
    for (option, words) in [
        ("--ttl=0", "the duration must be at least 3ms"),
        ("--ttl=2ms", "the duration must be at least 3ms"),
        ("--ttl=101y", "the duration must be at most 100 years"),
        ("--ttl=abc", "expected a duration such as 10s or 1h30m"),
        ("--ttl=", "expected a duration such as 10s or 1h30m"),
        ("--ttl=5M", "the unit M is ambiguous"),
        ("--at-least=1h 10M", "the unit M is ambiguous"),
        ("--at-most=10M", "the unit M is ambiguous"),
        ("--wait=-1", "expected a duration such as 10s or 1h30m"),
        ("--wait=1e300", "expected a duration such as 10s or 1h30m"),
        ("--at-most=5x", "expected a duration such as 10s or 1h30m"),
        ("--at-least=0", "the duration must be at least 3ms"),
        ("--at-least=101y", "the duration must be at most 100 years"),
        ("--at-least=36499d", "needs a TTL of 36867d"),
    ] {
        let stderr = usage_error(
            &["run", "--node", "a:1", "--ttl=15s", option, "job", "--", "true"][..]
                .iter()
                .copied()
                .filter(|word| !(option.starts_with("--ttl") && *word == "--ttl=15s"))
                .collect::<Vec<_>>(),
        );
        assert!(stderr.contains(words), "{option}: {stderr}");
    }
    let stderr = usage_error(&["status", "--node", "a:1", "--timeout=0", "job"]);
    assert!(stderr.contains("the timeout must be greater than zero"), "{stderr}");
}

#[test]
fn completions_are_generated_for_each_shell() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let output = redlock(&["completions", shell]);
        let script = String::from_utf8_lossy(&output.stdout);
        assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(0), &b""[..]), "{shell}");
        for word in ["status", "kill-after", "conflict-exit-code", "at-least", "orphans"] {
            assert!(script.contains(word), "{word} is not in the script for {shell}:\n{script}");
        }
        assert!(!script.contains("watchdog"), "{shell}:\n{script}");
    }
}

#[test]
fn bash_completes_subcommands_and_options() {
    let script = String::from_utf8(redlock(&["completions", "bash"]).stdout).expect("UTF-8");
    for (words, expected) in
        [("redlock r", "run"), ("redlock run --kill-a", "--kill-after"), ("redlock co", "completions")]
    {
        let complete = r#"eval "$1"; COMP_WORDS=($2); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            _redlock redlock "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"; echo "${COMPREPLY[@]}""#;
        let output =
            Command::new("bash").args(["-c", complete, "bash", &script, words]).output().expect("bash");
        assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), expected, "{words}: {output:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn failed_write_to_stdout_is_an_error_except_for_a_broken_pipe() {
    for line in [
        &["status", "--node", "127.0.0.1:1"][..],
        &["status", "--json", "--node", "127.0.0.1:1"],
        &["--version"],
        &["run", "--help"],
        &["completions", "bash"],
        &["man"],
    ] {
        let run = |stdout: Stdio| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_redlock"));
            let output = command.args(line).stdout(stdout).output().expect("the command can be run");
            (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
        };
        let full = File::options().write(true).open("/dev/full").expect("a full device");
        let (code, stderr) = run(full.into());
        assert_eq!(code, Some(74), "{line:?}: {stderr}");
        assert!(stderr.starts_with("redlock: cannot write to standard output: No space left"), "{stderr}");
        let (reader, writer) = io::pipe().expect("a pipe");
        drop(reader);
        let (code, stderr) = run(writer.into());
        assert_eq!((code, stderr.as_str()), (Some(if line[0] == "status" { 69 } else { 0 }), ""), "{line:?}");
    }
}

#[test]
fn manual_has_a_page_for_each_subcommand() {
    for (line, words) in [
        (&["man"][..], &[".TH redlock 1", "redlock\\-run(1)", "redlock\\-status(1)"][..]),
        (
            &["man", "run"],
            &[
                ".TH redlock-run 1",
                "<RESOURCE>... \\-\\- <COMMAND>...",
                "\\-\\-kill\\-after",
                "\\-\\-orphans",
                "\n\\fB124\\fR\n",
            ],
        ),
        (&["man", "status"], &[".TH redlock-status 1", "\\-\\-timeout"]),
    ] {
        let output = redlock(line);
        let page = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        for word in words {
            assert!(page.contains(word), "{word} is not in\n{page}");
        }
        assert!(!page.contains("watchdog(1)") && !page.contains("redlock\\-man"), "{page}");
    }
}

/// Runs `redlock status` with `list` in `REDLOCK_NODES`.
fn status_of_list(list: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redlock"));
    command.args(["status", "--timeout", "10ms"]).env("REDLOCK_NODES", list);
    command.output().expect("the command can be run")
}

/// Returns the number of nodes in the output of `redlock status`. The function counts the "no vote" lines,
/// because no node is reachable in these tests.
fn count_nodes(status: &Output) -> usize {
    String::from_utf8_lossy(&status.stdout).matches(": no vote: ").count()
}

/// Runs `redlock` with the arguments in `line`, asserts that it exits with 64 (usage error), and returns its
/// standard error.
fn usage_error(line: &[&str]) -> String {
    let output = redlock(line);
    assert_eq!(output.status.code(), Some(64), "{line:?}: {output:?}");
    String::from_utf8(output.stderr).expect("UTF-8")
}

fn redlock(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redlock"));
    command.args(arguments).env_remove("REDLOCK_NODES").output().expect("the command can be run")
}
