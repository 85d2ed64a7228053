//! Tests the TLS options of `redlock`: `--cacert`, `--cert` and `--key`. Each test generates its own CA and
//! certificates, and starts real servers that require a client certificate.

use std::{fs, path::Path};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use redlock_tests::harness::server::{ReservedPort, Server};
use tempfile::TempDir;

use crate::cli::process::{CommandLine, soon};

mod reading;

/// Writes a new CA certificate to `folder`, together with a key and a certificate for 127.0.0.1 that the CA
/// has signed. The servers and the client use the same key and certificate.
pub(crate) fn write_certificates(folder: &Path) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "an authority");
    let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    fs::write(folder.join("ca.pem"), issuer.pem()).unwrap();
    fs::write(folder.join("own.pem"), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
    fs::write(folder.join("own.key"), key.serialize_pem()).unwrap();
}

/// Starts three TLS servers that require client certificates, which is the default in Redis. Returns the
/// servers and their TLS addresses.
fn start([ca, cert, key]: &[String; 3]) -> ([Server; 3], Vec<String>) {
    let ports = [(); 3].map(|()| ReservedPort::new());
    let servers = ports.each_ref().map(|port| {
        let port = port.number().to_string();
        let options = [["--tls-port", &port], ["--tls-cert-file", cert], ["--tls-key-file", key]];
        Server::start_with(&[options.concat(), vec!["--tls-ca-cert-file", ca]].concat())
    });
    (servers, ports.iter().map(|port| format!("127.0.0.1:{}", port.number())).collect())
}

/// Returns the paths of the CA certificate, the signed certificate and its key in `folder`.
pub(crate) fn files(folder: &TempDir) -> [String; 3] {
    ["ca.pem", "own.pem", "own.key"].map(|name| folder.path().join(name).to_str().unwrap().to_owned())
}

/// The test replaces the certificate files and closes all connections, so the next extension has to reconnect
/// with the new certificate. With this TTL and `--kill-after`, a busy machine has nine seconds for the three
/// handshakes before `redlock` would stop the command.
#[test]
fn renewed_certificate_file_is_used_for_new_connections() {
    let [old, new, in_use] = [(); 3].map(|()| TempDir::new().unwrap());
    write_certificates(old.path());
    write_certificates(new.path());
    let (servers, addresses) = start(&files(&old));
    let ([ca, ..], [_, cert, key]) = (files(&old), files(&in_use));
    let install_certificate = |from: &TempDir| {
        let [_, new_cert, new_key] = files(from);
        fs::copy(new_cert, &cert).unwrap();
        fs::copy(new_key, &key).unwrap();
    };
    install_certificate(&old);
    let nodes: Vec<_> = addresses.iter().map(|address| format!("rediss://{address}")).collect();
    let line = CommandLine::without_nodes(&format!(
        "run --ttl 15s --kill-after 1s --cacert {ca} --cert {cert} --key {key} x"
    ));
    let line = line.variable("REDLOCK_NODES", &nodes.join(","));
    let mut process = line.script("echo up >up; while [ ! -e go ]; do sleep 0.1; done; echo ran").start();
    process.wait_for("up");
    install_certificate(&new);
    for server in &servers {
        server.command::<()>(&["CONFIG", "SET", "tls-ca-cert-file", &files(&new)[0]]);
        server.command::<i64>(&["CLIENT", "KILL", "TYPE", "normal"]);
    }
    let extensions = || servers.each_ref().map(|server| server.calls("pexpire"));
    let before = extensions();
    assert!(soon(|| extensions().iter().zip(&before).all(|(now, before)| now > before)), "{}", process.err());
    fs::write(process.path("go"), "").unwrap();
    let ended = process.finish();
    assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{}", ended.err);
}

#[test]
fn sentinel_and_its_primary_both_get_the_certificates() {
    let (folder, [primary_port, sentinel_port]) =
        (TempDir::new().unwrap(), [(); 2].map(|()| ReservedPort::new()));
    write_certificates(folder.path());
    let [ca, cert, key] = files(&folder);
    let tls = |port: &ReservedPort| {
        format!(
            "tls-port {}\ntls-cert-file {cert}\ntls-key-file {key}\ntls-ca-cert-file {ca}\n",
            port.number()
        )
    };
    let primary =
        Server::start_with_config(&format!("{}requirepass pw\n", tls(&primary_port)), "default", "pw");
    let _sentinel = Server::start_sentinel(&format!(
        "{}tls-replication yes\nsentinel monitor main 127.0.0.1 {} 1\nsentinel auth-pass main pw\n",
        tls(&sentinel_port),
        primary_port.number()
    ));
    let run = |scheme: &str| {
        let url = format!("{scheme}://:pw@127.0.0.1:{}?sentinelServiceName=main", sentinel_port.number());
        let options =
            format!("--cacert {ca} --cert {cert} --key {key} --wait 20s --at-least 1m --node {url}");
        let line = CommandLine::without_nodes(&format!("run {options} x -- true"));
        line.variable("SSL_CERT_FILE", &ca).variable("SSL_CERT_DIR", folder.path().to_str().unwrap()).finish()
    };
    // redis-rs allows only 1 s for each TLS handshake of the lookup, so a busy machine can need several runs.
    let mut runs = (0..6).map(|_| run("rediss-sentinel")).inspect(|ended| eprintln!("{ended:?}"));
    assert_eq!(runs.find(|ended| ended.code != 69).map(|ended| ended.code), Some(0));
    assert!(primary.get("x").is_some());
    assert_eq!(run("redis-sentinel").code, 64);
}

#[test]
fn client_certificate_is_sent_and_bad_tls_options_are_explained() {
    let folder = TempDir::new().unwrap();
    write_certificates(folder.path());
    let certificates = files(&folder);
    let (servers, addresses) = start(&certificates);
    let [ca, cert, key] = certificates;
    let nodes = |scheme: &str| {
        let nodes = addresses.iter().map(|address| format!("{scheme}{address}"));
        nodes.collect::<Vec<_>>().join(",")
    };
    // Replace the system's CAs with one unrelated CA, because every connection parses all of them.
    let system = TempDir::new().unwrap();
    write_certificates(system.path());
    let line = |arguments: &str, scheme: &str| {
        CommandLine::without_nodes(arguments)
            .variable("REDLOCK_NODES", &nodes(scheme))
            .variable("SSL_CERT_FILE", &files(&system)[0])
            .variable("SSL_CERT_DIR", system.path().to_str().unwrap())
    };
    let run =
        |options: &str, scheme: &str| line(&format!("run {options} x"), scheme).script("echo ran").finish();
    let tls_options = format!("--cacert {ca} --cert {cert} --key {key}");
    let ended = run(&tls_options, "rediss://");
    // Standard error is not compared, because `redlock` warns if a slow server has not replied yet.
    assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{}", ended.err);
    assert!(servers.iter().filter(|server| server.calls("set") + server.calls("eval") > 0).count() >= 2);
    // `status` gives each connection only 2 s, which the TLS handshakes can exceed on a busy machine.
    let status_succeeds = || {
        let ended = line(&format!("status --timeout 20s {tls_options}"), "rediss://").finish();
        assert!(ended.code == 0 || ended.out.contains("no answer within"), "{ended:?}");
        ended.code == 0
    };
    assert!(soon(status_succeeds), "the servers never answered `status`");

    let encrypted = folder.path().join("encrypted.key").to_str().unwrap().to_owned();
    fs::write(&encrypted, ENCRYPTED_KEY).unwrap();
    // A certificate file may also contain a key. `redlock` must ignore that key, which here is unusable, and
    // read the file given by `--key`.
    let cert_with_key = folder.path().join("both.pem").to_str().unwrap().to_owned();
    fs::write(&cert_with_key, fs::read_to_string(&cert).unwrap() + ENCRYPTED_KEY).unwrap();
    let ended = run(&format!("--cacert {ca} --cert {cert_with_key} --key {key}"), "rediss://");
    assert_eq!(ended.code, 0, "{}", ended.err);
    let marked = TempDir::new().unwrap();
    for (from, to) in files(&folder).iter().zip(files(&marked)) {
        // Each part of a concatenated file can have a byte order mark.
        let texts =
            [ENCRYPTED_KEY.replace("ENCRYPTED PRIVATE KEY", "OTHER"), fs::read_to_string(from).unwrap()];
        fs::write(to, texts.map(|text| format!("\u{feff}{text}")).concat()).unwrap();
    }
    let [marked_ca, marked_cert, marked_key] = files(&marked);
    let ended = run(&format!("--cacert {marked_ca} --cert {marked_cert} --key {marked_key}"), "rediss://");
    assert_eq!(ended.code, 0, "{}", ended.err);
    fs::write(&marked_ca, format!("ca: {}", fs::read_to_string(&ca).unwrap())).unwrap();
    for (options, scheme, code, message) in [
        (&*format!("--cacert {marked_ca}"), "rediss://", 64, "ca.pem: the file contains no CERTIFICATE"),
        ("", "rediss://", 78, "certificate refused"),
        (&*format!("--cacert {ca}"), "rediss://", 78, "certificate"),
        (&*format!("--cert {cert} --key {key}"), "rediss://", 78, "certificate refused"),
        (&*format!("--cacert {ca}"), "redis://", 64, "rediss://"),
        (&*format!("--cacert {ca}"), "", 64, "rediss://"),
        ("--cacert missing.pem", "rediss://", 64, "missing.pem: cannot read the file: No such file"),
        (&*format!("--cacert {key}"), "rediss://", 64, "contains no CERTIFICATE"),
        (&*format!("--cert {cert} --key {encrypted}"), "rediss://", 64, "the key is encrypted"),
        (&*format!("--cert {cert}"), "rediss://", 64, "--key <FILE>"),
    ] {
        let ended = run(options, scheme);
        assert_eq!((ended.code, ended.out.as_str()), (code, ""), "{options}, {scheme}: {}", ended.err);
        assert!(ended.err.contains(message), "{options}, {scheme}: {}", ended.err);
    }
}

#[test]
fn indented_certificate_files_work() {
    let [folder, indented] = [(); 2].map(|()| TempDir::new().unwrap());
    write_certificates(folder.path());
    let (_servers, addresses) = start(&files(&folder));
    let [ca, cert, key] = files(&indented);
    for (indent, line_end) in [("    ", "\n"), ("\t", " \r\n"), ("  ", "\r")] {
        for (from, to) in files(&folder).iter().zip(files(&indented)) {
            let text = fs::read_to_string(from).unwrap();
            fs::write(to, String::from_iter(text.lines().flat_map(|line| [indent, line, line_end]))).unwrap();
        }
        let line = format!("run --cacert {ca} --cert {cert} --key {key} --node rediss://{} x", addresses[0]);
        let ended = CommandLine::without_nodes(&line).script("echo ran").finish();
        assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{line_end:?}: {}", ended.err);
    }
}

#[test]
fn unreadable_system_certificates_cause_an_error_that_suggests_a_fix() {
    let folder = TempDir::new().unwrap();
    write_certificates(folder.path());
    let (_servers, addresses) = start(&files(&folder));
    let [ca, cert, key] = files(&folder);
    let run = |system: &str| {
        let line = format!("run --cacert {ca} --cert {cert} --key {key} --node rediss://{} x", addresses[0]);
        CommandLine::without_nodes(&line).variable("SSL_CERT_FILE", system).script("echo ran").finish()
    };
    // File permissions do not stop root, but no user can read a file that does not exist.
    let ended = run("missing.pem");
    assert!(ended.code == 78 && ended.err.contains("set SSL_CERT_FILE"), "{ended:?}");
    assert!(ended.err.contains("missing.pem"), "{ended:?}");
    assert_eq!(run(&ca).out, "ran\n");
}

const ENCRYPTED_KEY: &str =
    "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMAA=\n-----END ENCRYPTED PRIVATE KEY-----\n";
