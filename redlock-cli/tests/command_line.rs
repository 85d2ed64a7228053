//! The `redlock` command without a server. As these tests are in this crate, `cargo test` also builds the
//! command, which the tests on real servers run.

use std::{
    ffi::OsStr,
    fs::File,
    io,
    os::unix::ffi::OsStrExt,
    process::{Command, Output, Stdio},
};

#[test]
fn the_help_has_examples_and_every_exit_code() {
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
    assert!(!text.contains("watchdog"), "{text}");
    let help = redlock(&["status", "--help"]);
    assert!(String::from_utf8_lossy(&help.stdout).contains("\n  75  held"));
}

#[test]
fn the_version_is_the_crates() {
    let version = redlock(&["--version"]);
    assert_eq!(version.status.code(), Some(0));
    assert_eq!(version.stdout, format!("redlock {}\n", env!("CARGO_PKG_VERSION")).as_bytes());
}

#[test]
fn invalid_arguments_have_an_exit_code_of_their_own() {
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
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.stdout.is_empty() && !said.contains("secret"), "{line:?}: {said}");
    }
}

#[test]
fn a_list_of_nodes_that_is_not_utf_8_is_reported() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redlock"));
    command.args(["status", "x"]).env("REDLOCK_NODES", OsStr::from_bytes(b"redis://\xff:1"));
    let output = command.output().expect("the command can be run");
    assert_eq!(output.status.code(), Some(64));
    assert_eq!(String::from_utf8_lossy(&output.stderr), "redlock: REDLOCK_NODES is not valid UTF-8\n");
}

/// Any character in a password, and both ways to list the nodes.
#[test]
fn no_part_of_a_password_is_printed() {
    let lists = [",", " ", "/", "?", "#", "@", ":", "%", "\t", "\n", "/?db=4&", ", ", "#,"];
    for odd in lists {
        for list in [
            format!("redis://app:12345{odd}hidden@127.0.0.1:1"),
            format!("redis://app:1{odd}hidden@127.0.0.1:1,redis://a.example"),
            format!("redis://hidden{odd}hidden@127.0.0.1:x"),
            format!("redis://:1{odd}hidden{odd}hidden@127.0.0.1:1?db=4"),
            format!("app:1{odd}hidden@127.0.0.1:1"),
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
fn the_error_for_a_separator_in_a_password_asks_for_encoding() {
    for odd in [",", " ", "/", "?", "#"] {
        let list = format!("redis://a.example,redis://app:12345{odd}hidden@b.example");
        let mut command = Command::new(env!("CARGO_BIN_EXE_redlock"));
        command.args(["run", "--no-wait", "x", "--", "true"]).env("REDLOCK_NODES", &list);
        let output = command.output().expect("the command can be run");
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(64), "{list}: {said}");
        assert!(said.contains("REDLOCK_NODES: entry ") && said.contains("percent-encoded"), "{list}: {said}");
    }
}

#[test]
fn a_node_with_characters_that_no_host_has_is_an_error_that_says_how_to_separate_nodes() {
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
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(64), "{list}: {said}");
        assert!(said.contains("or brackets; separate nodes with commas or spaces"), "{list}: {said}");
        assert!(!said.contains("example") && !said.contains("hidden"), "{list}: {said}");
    }
    for node in ["a.example b.example", "a.example:1;b.example:1", "redis://a -a hidden"] {
        let said = said(&["run", "-n", "--node", node, "x", "--", "true"]);
        assert!(
            said.contains("with commas, or repeat --node for each") && !said.contains("hidden"),
            "{node}: {said}"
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
    // An unset shell variable must not shorten the list silently.
    assert!(said(&["status", "--node", "127.0.0.1:1,,127.0.0.1:3"]).contains("entry 2: "));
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
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(64), "{list}: {said}");
        assert!(said.contains("remove the quotes") && !said.contains("commas"), "{list}: {said}");
        assert!(!said.contains("hidden"), "{said}");
    }
}

#[test]
fn node_list_warns_only_if_a_comment_hides_a_later_node() {
    for (list, warns) in [
        ("127.0.0.1:1,#b,c", true),
        ("127.0.0.1:1 # b:6379 redis://:hidden@c", true),
        ("127.0.0.1:1,#b:6379,#c:6379", false),
        ("127.0.0.1:1 # replaces b:6379, c:6379", false),
        ("#b:6379,c:6379\n127.0.0.1:1, # first, for now", false),
    ] {
        let output = status_of_list(list);
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!((count_nodes(&output), said.contains("comments out")), (1, warns), "{list}: {said}");
        assert!(!said.contains("hidden"), "{said}");
    }
}

#[test]
fn flock_timeout_option_gets_the_suggestion_to_use_wait() {
    for line in [&["run", "--timeout", "5", "job", "--", "true"][..], &["run", "--timeout=5", "job", "true"]]
    {
        let said = said(line);
        assert!(said.contains("'--wait'") && !said.contains("--at-most"), "{said}");
    }
}

#[test]
fn a_part_of_a_url_that_would_be_ignored_is_an_error_that_names_it() {
    for (rest, part) in [
        ("?db=4", "the parameter `db`"),
        ("/?password=hidden", "the parameter `password`"),
        ("#x", "fragment"),
    ] {
        let output = redlock(&["run", "--no-wait", "--node", &format!("a.example{rest}"), "x", "--", "true"]);
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(64), "{rest}: {said}");
        assert!(said.starts_with("redlock: --node: entry 1: ") && said.contains(part), "{rest}: {said}");
        assert!(!said.contains("hidden"), "{said}");
    }
}

#[test]
fn every_line_of_standard_error_names_the_program() {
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
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(64), "{line:?}: {said}");
        let named = |line: &str| line.strip_prefix("redlock: ").is_some_and(|rest| !rest.trim().is_empty());
        assert!(!said.is_empty() && said.lines().all(named), "{line:?}: {said}");
        assert!(!said.contains("error: "), "redlock: error: says it twice: {said}");
    }
}

#[test]
fn a_misspelled_word_gets_a_suggestion() {
    for (line, suggestion) in [
        (&["rnu", "job", "--", "true"][..], "'run'"),
        (&["stauts", "job"], "'status'"),
        (&["run", "--tll", "5s", "job", "--", "true"], "'--ttl'"),
    ] {
        let said = said(line);
        assert!(said.contains("similar") && said.contains(suggestion), "{line:?}: {said}");
    }
}

#[test]
fn a_command_without_dashes_is_an_error_that_shows_the_corrected_line() {
    for (line, corrected) in [
        (&["run", "job", "true"][..], "redlock run job -- true"),
        (&["run", "--ttl", "10s", "-nv", "job", "make", "-j4"], "redlock run --ttl 10s -nv job -- make ..."),
        (
            &["run", "--ttl=10s", "-w5", "my job", "-k", "1s", "./x"],
            "redlock run --ttl=10s -w5 'my job' -k 1s -- ./x",
        ),
        (&["run", "job", "mysql", "--password=hidden"], "redlock run job -- mysql ..."),
        (&["run", "--node", "a:1", "job", "true"], "redlock run --node a:1 job -- true"),
        (&["run", "job", "cd a && b"], "redlock run job -- sh -c 'cd a && b'"),
        // Any word of such a line may be part of a password.
        (
            &["run", "--node", "redis://:1 hidden@a", "job", "true"],
            "redlock run [OPTIONS] RESOURCE... -- COMMAND",
        ),
        (
            &["run", "--node", "redis://:1", "hidden", "2@a", "job"],
            "redlock run [OPTIONS] RESOURCE... -- COMMAND",
        ),
    ] {
        let said = said(line);
        let first = said.lines().next().unwrap_or_default();
        assert_eq!(
            first,
            format!("redlock: the `--` before the command is missing; write: {corrected}"),
            "{said}"
        );
        assert!(!said.contains("hidden"), "{said}");
    }
    let said = said(&["run", "--ttl", "10s", "job"]);
    assert!(
        said.starts_with(
            "redlock: no command was given; put it after `--`, as in: redlock run --ttl 10s job -- COMMAND\n"
        ),
        "{said}"
    );
}

#[test]
fn other_errors_are_not_reported_as_missing_dashes() {
    for (line, fault) in [
        (&["run", "job", "--verbos"][..], "'--verbos'"),
        (&["run", "-x", "job", "true"], "'-x'"),
        (&["run", "--ttl", "soon", "job", "true"], "'soon'"),
        (&["run", "job", "--", "--"], ""),
        (&["status", "--", "a", "--ttl"], ""),
    ] {
        let said = said(line);
        assert!(!said.contains("`--`") && said.contains(fault), "{line:?}: {said}");
    }
}

#[test]
fn an_invalid_duration_is_explained_in_the_units_that_people_write() {
    for (option, words) in [
        ("--ttl=0", "the duration must be at least 3ms"),
        ("--ttl=2ms", "the duration must be at least 3ms"),
        ("--ttl=101y", "the duration must be at most 100 years"),
        ("--ttl=abc", "expected a duration such as 10s or 2m"),
        ("--ttl=", "expected a duration such as 10s or 2m"),
        ("--ttl=5M", "the unit M is ambiguous"),
        ("--at-least=1h 10M", "the unit M is ambiguous"),
        ("--at-most=10M", "the unit M is ambiguous"),
        ("--wait=-1", "expected a duration such as 10s or 2m"),
        ("--wait=1e300", "expected a duration such as 10s or 2m"),
        ("--at-most=5x", "expected a duration such as 10s or 2m"),
        ("--at-least=0", "the duration must be at least 3ms"),
        ("--at-least=101y", "the duration must be at most 100 years"),
        ("--at-least=36499d", "needs a TTL of 100years"),
    ] {
        let said = said(
            &["run", "--node", "a:1", "--ttl=15s", option, "job", "--", "true"][..]
                .iter()
                .copied()
                .filter(|word| !(option.starts_with("--ttl") && *word == "--ttl=15s"))
                .collect::<Vec<_>>(),
        );
        assert!(said.contains(words), "{option}: {said}");
    }
    let said = said(&["status", "--node", "a:1", "--timeout=0", "job"]);
    assert!(said.contains("the timeout must be greater than zero"), "{said}");
}

#[test]
fn completions_are_made_for_each_shell() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let output = redlock(&["completions", shell]);
        let script = String::from_utf8_lossy(&output.stdout);
        assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(0), &b""[..]), "{shell}");
        for word in ["status", "kill-after", "conflict-exit-code", "at-least"] {
            assert!(script.contains(word), "{word} is not in the script for {shell}:\n{script}");
        }
        assert!(!script.contains("watchdog"), "{shell}:\n{script}");
    }
}

#[test]
fn bash_completes_actions_and_options() {
    let script = String::from_utf8(redlock(&["completions", "bash"]).stdout).expect("UTF-8");
    for (words, expected) in
        [("redlock r", "run"), ("redlock run --kil", "--kill-after"), ("redlock co", "completions")]
    {
        let ask = r#"eval "$1"; COMP_WORDS=($2); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            _redlock redlock "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"; echo "${COMPREPLY[@]}""#;
        let output = Command::new("bash").args(["-c", ask, "bash", &script, words]).output().expect("bash");
        assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), expected, "{words}: {output:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn an_answer_that_cannot_be_written_is_an_error_unless_its_reader_has_gone() {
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
        let (code, said) = run(full.into());
        assert_eq!(code, Some(74), "{line:?}: {said}");
        assert!(said.starts_with("redlock: cannot write to standard output: No space left"), "{said}");
        let (reader, writer) = io::pipe().expect("a pipe");
        drop(reader);
        let (code, said) = run(writer.into());
        assert_eq!((code, said.as_str()), (Some(if line[0] == "status" { 69 } else { 0 }), ""), "{line:?}");
    }
}

#[test]
fn the_manual_has_a_page_for_each_action() {
    for (line, words) in [
        (&["man"][..], &[".TH redlock 1", "redlock\\-run(1)", "redlock\\-status(1)"][..]),
        (
            &["man", "run"],
            &[
                ".TH redlock-run 1",
                "<RESOURCE>... \\-\\- <COMMAND>...",
                "\\-\\-kill\\-after",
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

/// Returns how many nodes `redlock status` has reported, all of which are unreachable.
fn count_nodes(status: &Output) -> usize {
    String::from_utf8_lossy(&status.stdout).matches(": no vote: ").count()
}

fn said(line: &[&str]) -> String {
    let output = redlock(line);
    assert_eq!(output.status.code(), Some(64), "{line:?}: {output:?}");
    String::from_utf8(output.stderr).expect("UTF-8")
}

fn redlock(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redlock"));
    command.args(arguments).env_remove("REDLOCK_NODES").output().expect("the command can be run")
}
