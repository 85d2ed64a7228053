//! Tests that no message of the command or the libraries contains a secret. The tests damage keys,
//! certificates and URLs in many ways, and search all output for pieces of the secret, both as text and as
//! bytes.

use std::{error::Error, fs, iter, time::Duration};

use redlock_fred::FredBackend;
use redlock_redis_rs::{
    LockBackend, RedisBackend, Redlock, TokioRuntime,
    redis::{Client, ClientTlsConfig, TlsCertificates},
};
use redlock_tests::harness::server::{ReservedPort, Server};
use tempfile::{NamedTempFile, TempDir};

use crate::cli::{
    process::{CommandLine, in_parallel, soon},
    runs::tls::{files, write_certificates},
};

const PASSWORD: &str = "Zq7xWv3KpT9mRb2Y";

/// Fails if `output` contains eight consecutive characters of `secret`, as text or as a list of bytes.
pub(crate) fn assert_hides(secret: &str, output: &str) {
    let squeezed: String = output.split_whitespace().collect();
    let lines = secret.lines().filter(|line| !line.starts_with("-----"));
    for piece in lines.flat_map(|line| line.as_bytes().windows(8)) {
        let text = String::from_utf8_lossy(piece).into_owned();
        let decimal = piece.iter().map(u8::to_string).collect::<Vec<_>>().join(",");
        let hex = piece.iter().map(|byte| format!("{byte:02x}")).collect();
        assert!([text, decimal, hex].iter().all(|form| !squeezed.contains(form)), "a secret is in: {output}");
    }
}

/// Returns copies of a PEM file as shells, editors and secret stores damage it. The first three have no line
/// breaks.
fn damaged(pem: &str) -> Vec<String> {
    let mut copies = [" ", "\\n", "", "\r", "\n  ", "\n!"].map(|text| pem.replace('\n', text)).to_vec();
    copies.extend([
        pem.replacen('\n', " ", 1),
        pem.replacen("-----\n", "", 1),
        pem.replace("\n-----END", " -----END"),
        pem.replace('\n', " ")[..150].to_owned(),
        pem[..150].to_owned(),
        format!("{pem:?}"),
    ]);
    copies
}

/// Returns URLs in which the password is misplaced, or is wrong for the server at `address`.
fn damaged_urls(address: &str) -> Vec<String> {
    let urls = [
        "redis://:PW@ADDRESS",
        "redis://user:PW@ADDRESS?protocol=resp3",
        "redis://:PW@ADDRESS/PW",
        "redis://:PW@ADDRESS?protocol=PW",
        "redis://:PW@ADDRESS?password=PW",
        "redis://:PW@ADDRESS#PW",
        "redis://:PW@127.0.0.1:PW",
        "redis://:PW%ff@ADDRESS",
        "redis://:PW PW@ADDRESS",
        "redis://:PW/PW@ADDRESS",
        "redis://user:PW",
        "redis:/:PW@ADDRESS",
        "reddis://:PW@ADDRESS",
        "unix:///missing.sock?db=PW&pass=PW",
        "redis-cluster://:PW@ADDRESS?node=PW",
    ];
    urls.map(|url| url.replace("PW", PASSWORD).replace("ADDRESS", address)).to_vec()
}

/// Starts a server that needs another password, and one that quotes the arguments of a login in its error.
fn refusing_servers() -> [Server; 2] {
    let without_login = ["--rename-command", "AUTH", "", "--rename-command", "HELLO", ""];
    let protected = Server::start();
    protected.command::<()>(&["CONFIG", "SET", "requirepass", "other"]);
    [protected, Server::start_with(&without_login)]
}

/// Returns every printed form of an error and its sources.
fn printed(error: &(dyn Error + 'static)) -> String {
    let chain = iter::successors(Some(error), |&error| error.source());
    chain.map(|error| format!("{error} {error:?} {error:#?}\n")).collect()
}

/// Tries to lock on `opened`, and returns everything that the library prints or logs.
async fn output_of(opened: Result<impl LockBackend, impl Error + 'static>) -> String {
    let node = match opened {
        Ok(node) => node,
        Err(error) => return printed(&error),
    };
    let log = NamedTempFile::new().unwrap();
    let logger = tracing_subscriber::fmt().with_max_level(tracing::Level::TRACE);
    let _logging = tracing::subscriber::set_default(logger.with_writer(log.reopen().unwrap()).finish());
    let node_text = format!("{node:?}");
    let redlock = Redlock::builder(TokioRuntime::current()).node(node).build().unwrap();
    let error = redlock.try_lock("x", Duration::from_secs(10)).await.err();
    let error = error.map(|error| printed(&error) + &format!("{:?}", error.report())).unwrap_or_default();
    format!("{node_text} {redlock:?} {error} {}", fs::read_to_string(log.path()).unwrap())
}

/// Creates a node whose clients come from the program's own function.
fn from_clients(
    client: impl Fn() -> redis::RedisResult<Client> + Send + Sync + 'static,
) -> Result<RedisBackend, std::io::Error> {
    Ok(RedisBackend::from_clients(client))
}

#[tokio::test]
async fn libraries_reveal_no_key_and_no_password() {
    let (folder, port) = (TempDir::new().unwrap(), ReservedPort::new());
    write_certificates(folder.path());
    let good = files(&folder).map(|file| fs::read_to_string(file).unwrap());
    for (position, pem) in good.iter().enumerate() {
        for copy in damaged(pem) {
            let mut texts = good.clone();
            texts[position] = copy;
            let [ca, client_cert, client_key] = texts.map(String::into_bytes);
            let client_tls = Some(ClientTlsConfig { client_cert, client_key });
            let (tls, url) = (TlsCertificates { client_tls, root_cert: Some(ca) }, port.number());
            let url = format!("rediss://127.0.0.1:{url}");
            assert_hides(pem, &output_of(RedisBackend::open_tls(&url, tls.clone())).await);
            assert_hides(
                pem,
                &output_of(from_clients(move || Client::build_with_tls(&*url, tls.clone()))).await,
            );
        }
    }
    let servers = refusing_servers();
    for url in servers.iter().flat_map(|server| damaged_urls(&server.address())) {
        assert_hides(PASSWORD, &output_of(RedisBackend::open(&url)).await);
        assert_hides(PASSWORD, &output_of(FredBackend::open(&url)).await);
        assert_hides(PASSWORD, &output_of(from_clients(move || Client::open(&*url))).await);
    }
}

#[test]
fn command_reveals_no_key_and_no_password() {
    let (folder, server) = (TempDir::new().unwrap(), Server::start());
    write_certificates(folder.path());
    let [ca, cert, key] = files(&folder);
    let secret = fs::read_to_string(&key).unwrap();
    let status = format!("status --node rediss://{}", server.address());
    // A certificate file may contain the key too.
    let both = secret.clone() + &fs::read_to_string(&cert).unwrap();
    in_parallel(damaged(&both).into_iter().enumerate(), |(number, copy)| {
        let file = folder.path().join(number.to_string()).to_str().unwrap().to_owned();
        fs::write(&file, &copy).unwrap();
        for value in [&file, &copy] {
            for [ca, cert, key] in [[value, &cert, &key], [&ca, value, &key], [&ca, &cert, value]] {
                let options = [format!("--cacert={ca}"), format!("--cert={cert}"), format!("--key={key}")];
                let ended = CommandLine::without_nodes(&status).arguments(options).finish();
                assert_hides(&secret, &(ended.out + &ended.full_err));
                let is_explained = ended.code == 64 && ended.err.contains("line breaks are missing");
                assert!(is_explained || number >= 3 || value == &copy, "{}", ended.err);
            }
            let ended = CommandLine::without_nodes(&status).variable("SSL_CERT_FILE", value).finish();
            assert_hides(&secret, &(ended.out + &ended.full_err));
        }
    });
    let body: String = secret.lines().filter(|line| !line.starts_with("-----")).collect();
    let options = ["--key", &secret];
    for line in [
        CommandLine::without_nodes(&status).arguments(options),
        CommandLine::without_nodes(&format!("{status} --cert {cert} --key {body}")),
        CommandLine::without_nodes(&format!("{status} --cert {body} --key {key}")),
        CommandLine::without_nodes(&format!("run --cert {cert} --key={secret} x true")),
        CommandLine::without_nodes("run x").arguments([format!("--key={secret}"), "true".to_owned()]),
    ] {
        let ended = line.finish();
        assert_eq!(ended.code, 64, "{}", ended.err);
        assert_hides(&secret, &ended.full_err);
    }
    let servers = refusing_servers();
    in_parallel(servers.iter().flat_map(|server| damaged_urls(&server.address())), |url| {
        for line in ["status x", "status --json x", "run --verbose --wait 100ms x -- true"] {
            let ended = CommandLine::without_nodes(line).variable("REDLOCK_NODES", &url).finish();
            assert_hides(PASSWORD, &(ended.out + &ended.full_err));
        }
    });
}

/// Returns copies of `line` in which `word` replaces an argument, precedes it, or is joined to it.
fn with_word_in_every_position(line: &str, word: &str) -> Vec<Vec<String>> {
    let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
    let mut lines = vec![[&words[..], &[word.to_owned()]].concat(), vec![format!("{line} {word}")]];
    for (position, old) in words.iter().enumerate() {
        let joined = ["", " ", "="].map(|separator| vec![format!("{old}{separator}{word}")]);
        for new in [vec![word.to_owned()], vec![word.to_owned(), old.clone()]].into_iter().chain(joined) {
            lines.push([&words[..position], &new, &words[position + 1..]].concat());
        }
    }
    lines
}

#[test]
fn command_reveals_no_password_in_any_position_of_its_arguments() {
    let server = Server::start();
    let address = server.address();
    let urls = [
        format!("redis://user:{PASSWORD}={PASSWORD}@{address}"),
        format!("redis+unix:///missing.sock?pass={PASSWORD}"),
    ];
    let lines = [
        "run -vn --ttl 5s job -- true",
        "run job true",
        "run --permits 2 --cacert ca.pem job -- true",
        "status --json job",
        "status --timeout 1 min job",
        "completions bash",
        "help run",
        "man run",
    ];
    in_parallel(lines, |line| {
        for words in urls.iter().flat_map(|url| with_word_in_every_position(line, url)) {
            let command = CommandLine::without_nodes("").variable("REDLOCK_NODES", &address);
            let ended = command.arguments(&words).finish();
            assert_hides(PASSWORD, &(ended.out + &ended.full_err));
        }
    });
}

#[test]
fn lock_name_with_a_password_is_locked_but_not_printed() {
    let servers = Server::start_some(1);
    // Messages escape the quotes and the backslash, and cut off the long name.
    for password in [format!("a'b\"c\\ {PASSWORD}"), PASSWORD.repeat(40)] {
        let name = format!("postgres://app:{password}@db/orders");
        servers[0].command::<()>(&["SET", &name, "other", "PX", "600000"]);
        for line in [
            &["run", "-vn", &name, "--", "true"][..],
            &["status", "--timeout=20s", &name],
            &["status", "--timeout=20s", "--json", &name],
        ] {
            let ended = CommandLine::new(&servers, "").arguments(line).finish();
            let output = ended.out + &ended.full_err;
            assert!(ended.code == 75 && output.contains("postgres://***"), "{output}");
            assert_hides(PASSWORD, &output);
        }
    }
}

#[test]
fn password_in_a_note_does_not_reach_other_clients() {
    let servers = Server::start_some(1);
    let note = format!("copy of redis://10.0.0.5 by root@db1 to redis://:{PASSWORD}@a");
    let line = CommandLine::new(&servers, "run job --note").arguments([note]);
    let mut holder = line.script("echo $$ >up; exec sleep 100").start();
    holder.wait_for("up");
    let report = || CommandLine::new(&servers, "status --timeout 20s job").finish().out;
    assert!(soon(|| report().contains("redis://")), "{}", report());
    assert!(report().contains("copy of redis://10.0.0.5 by root@db1 to redis://***@a"), "{}", report());
}

#[test]
fn hiding_a_password_leaves_json_valid_and_help_unchanged() {
    let servers = Server::start_some(1);
    let ended = CommandLine::new(&servers, "status --timeout 20s --json redis://u:\"x@h redis://u:").finish();
    serde_json::from_str::<serde_json::Value>(&ended.out).unwrap();
    let help = |line| CommandLine::without_nodes(line).finish().out;
    assert_eq!(help("run --node redis://a:pw@h --help"), help("run --help"));
}

#[test]
fn mistakes_and_names_without_a_password_are_still_quoted() {
    let servers = Server::start_some(1);
    let url = format!("redis://:{PASSWORD}@{}", servers[0].address());
    let ended = CommandLine::new(&servers, &format!("run --node {url} --tll 5s job -- true")).finish();
    assert!(ended.code == 64 && ended.err.contains("'--tll'"), "{}", ended.err);
    for name in [
        "user@example.com",
        "job:42@eu",
        "ssh://git@host/a",
        "https://host:8080/users/@me",
        "https://a?bypass=1",
    ] {
        let ended = CommandLine::new(&servers, &format!("status --timeout 20s {name}")).finish();
        assert!(ended.code == 0 && ended.out.contains(&format!("{name:?}: free")), "{}", ended.out);
    }
}

#[test]
fn command_line_with_the_password_of_a_socket_is_not_repeated() {
    for mistake in ["--ttl 1 min job", "job true"] {
        let line = format!("run --node unix:/a.sock?pass={PASSWORD} {mistake}");
        let ended = CommandLine::without_nodes(&line).finish();
        assert_eq!(ended.code, 64, "{}", ended.err);
        assert_hides(PASSWORD, &ended.full_err);
    }
}

#[test]
fn hint_does_not_repeat_the_value_of_a_password_parameter() {
    for node in ["a:6379,password=PW", "a:6379,user=me,Password=PW", "tcp://a?auth=PW", "tcp://a?auth[]=PW"] {
        for mistake in ["job true", "--ttl 10 s job -- true", "one two -- true"] {
            let line = format!("run --node {} {mistake}", node.replace("PW", PASSWORD));
            let ended = CommandLine::without_nodes(&line).finish();
            assert_eq!(ended.code, 64, "{ended:?}");
            assert_hides(PASSWORD, &ended.full_err);
        }
    }
}
