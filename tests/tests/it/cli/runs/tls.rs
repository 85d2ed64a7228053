//! `redlock` with the certificates that servers with TLS want.

use std::{fs, path::Path};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use redlock_tests::server::{ReservedPort, Server};
use tempfile::TempDir;

use crate::cli::process::{CommandLine, soon};

/// An authority, and a certificate with its key for clients and for servers on loopback.
fn write_certificates(folder: &Path) {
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

/// Servers that want certificates of their clients, as Redis does by default, and their addresses.
fn start([ca, cert, key]: &[String; 3]) -> ([Server; 3], Vec<String>) {
    let ports = [(); 3].map(|()| ReservedPort::new());
    let servers = ports.each_ref().map(|port| {
        let port = port.number().to_string();
        let options = [["--tls-port", &port], ["--tls-cert-file", cert], ["--tls-key-file", key]];
        Server::start_with(&[options.concat(), vec!["--tls-ca-cert-file", ca]].concat())
    });
    (servers, ports.iter().map(|port| format!("127.0.0.1:{}", port.number())).collect())
}

fn files(folder: &TempDir) -> [String; 3] {
    ["ca.pem", "own.pem", "own.key"].map(|name| folder.path().join(name).to_str().unwrap().to_owned())
}

/// The command runs until the lock has been extended, which takes connections with the new one. It would be
/// stopped a second before the end of the TTL, so that a busy machine has nine seconds for three handshakes.
#[test]
fn a_certificate_that_is_renewed_in_its_file_is_used_for_new_connections() {
    let [old, new, own] = [(); 3].map(|()| TempDir::new().unwrap());
    write_certificates(old.path());
    write_certificates(new.path());
    let (servers, addresses) = start(&files(&old));
    let ([ca, ..], [_, cert, key]) = (files(&old), files(&own));
    let take = |from: &TempDir| {
        let [_, new_cert, new_key] = files(from);
        fs::copy(new_cert, &cert).unwrap();
        fs::copy(new_key, &key).unwrap();
    };
    take(&old);
    let nodes: Vec<_> = addresses.iter().map(|address| format!("rediss://{address}")).collect();
    let line = CommandLine::bare(&format!(
        "run --ttl 15s --kill-after 1s --cacert {ca} --cert {cert} --key {key} x"
    ));
    let line = line.variable("REDLOCK_NODES", &nodes.join(","));
    let mut process = line.script("echo up >up; while [ ! -e go ]; do sleep 0.1; done; echo ran").start();
    process.wait_for("up");
    take(&new);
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
fn servers_that_want_a_certificate_get_it() {
    let folder = TempDir::new().unwrap();
    write_certificates(folder.path());
    let certificates = files(&folder);
    let (servers, addresses) = start(&certificates);
    let [ca, cert, key] = certificates;
    let nodes = |scheme: &str| {
        let nodes = addresses.iter().map(|address| format!("{scheme}{address}"));
        nodes.collect::<Vec<_>>().join(",")
    };
    let run = |options: &str, scheme: &str| {
        let line = CommandLine::bare(&format!("run {options} x")).variable("REDLOCK_NODES", &nodes(scheme));
        line.script("echo ran").finish()
    };
    let all = format!("--cacert {ca} --cert {cert} --key {key}");
    let ended = run(&all, "rediss://");
    // A slow server may not have answered by now, which is reported.
    assert_eq!((ended.code, ended.out.as_str()), (0, "ran\n"), "{}", ended.err);
    assert!(servers.iter().filter(|server| server.calls("set") + server.calls("eval") > 0).count() >= 2);
    let status =
        || CommandLine::bare(&format!("status {all}")).variable("REDLOCK_NODES", &nodes("rediss://"));
    // On a busy machine, a login may take longer than it waits.
    assert!(soon(|| status().finish().code == 0));

    let encrypted = folder.path().join("encrypted.key").to_str().unwrap().to_owned();
    fs::write(&encrypted, ENCRYPTED).unwrap();
    // A certificate may have its key in the same file, which is not read where another one is named.
    let both = folder.path().join("both.pem").to_str().unwrap().to_owned();
    fs::write(&both, fs::read_to_string(&cert).unwrap() + ENCRYPTED).unwrap();
    let ended = run(&format!("--cacert {ca} --cert {both} --key {key}"), "rediss://");
    assert_eq!(ended.code, 0, "{}", ended.err);
    for (options, scheme, code, message) in [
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
fn unreadable_system_certificates_end_the_run_with_a_remedy() {
    let folder = TempDir::new().unwrap();
    write_certificates(folder.path());
    let (_servers, addresses) = start(&files(&folder));
    let [ca, cert, key] = files(&folder);
    let run = |system: &str| {
        let line = format!("run --cacert {ca} --cert {cert} --key {key} --node rediss://{} x", addresses[0]);
        CommandLine::bare(&line).variable("SSL_CERT_FILE", system).script("echo ran").finish()
    };
    // File permissions do not stop root, but no user can read a file that does not exist.
    let ended = run("missing.pem");
    assert!(ended.code == 78 && ended.err.contains("set SSL_CERT_FILE"), "{ended:?}");
    assert!(ended.err.contains("missing.pem"), "{ended:?}");
    assert_eq!(run(&ca).out, "ran\n");
}

const ENCRYPTED: &str = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMAA=\n-----END ENCRYPTED PRIVATE KEY-----\n";
