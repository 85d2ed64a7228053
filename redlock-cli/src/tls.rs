//! Loads the certificates for `rediss://` nodes from `--cacert`, `--cert` and `--key`, which work like the
//! `redis-cli` options with the same names. The files are read again for every connection, so a long run
//! picks up renewed certificates.

use std::{fs, io, path::Path};

use redlock_redis_rs::{
    LockBackend as _, RedisBackend,
    node_url::OpenError,
    redis::{Client, ClientTlsConfig, TlsCertificates},
};

use crate::{
    arguments::{Nodes, PEM_START},
    exit::{Failure, USAGE},
};

/// Creates a backend that reloads the certificate files each time it connects, because certificates may be
/// renewed while the command runs. `certificates` is used only for an initial check of the configuration.
pub(crate) fn open(
    url: &str,
    certificates: TlsCertificates,
    files: &Nodes,
) -> Result<RedisBackend, OpenError> {
    let checked = RedisBackend::open_tls(url, certificates)?;
    let (url, files) = (url.to_owned(), files.clone());
    let node = RedisBackend::from_clients(move || {
        match self::certificates(&files).map_err(|failure| io::Error::other(failure.message))? {
            Some(certificates) => Client::build_with_tls(&*url, certificates),
            None => Client::open(&*url),
        }
    });
    Ok(node.with_name(checked.name().unwrap_or_default()))
}

/// Reads the certificate files that the options name, or returns `None` if no such option was given.
pub(crate) fn certificates(nodes: &Nodes) -> Result<Option<TlsCertificates>, Failure> {
    let root_cert = read("--cacert", nodes.cacert.as_deref(), "CERTIFICATE")?;
    let client_cert = read("--cert", nodes.cert.as_deref(), "CERTIFICATE")?;
    let client_key = read("--key", nodes.key.as_deref(), KEY_LABEL)?;
    let client = client_cert.zip(client_key);
    let client_tls = client.map(|(client_cert, client_key)| ClientTlsConfig { client_cert, client_key });
    let has_any = root_cert.is_some() || client_tls.is_some();
    Ok(has_any.then_some(TlsCertificates { client_tls, root_cert }))
}

/// Reads a PEM file, and checks that it contains a block with the given `label`. Without the check, a CA file
/// that contains no certificate would be accepted, and no server would be trusted.
fn read(option: &str, file: Option<&Path>, label: &str) -> Result<Option<Vec<u8>>, Failure> {
    let Some(file) = file else { return Ok(None) };
    let name = file.display().to_string();
    let invalid_file = |problem: String| Failure::new(USAGE, format!("{name}: {problem}"));
    let text = fs::read(file).map_err(|error| {
        // The value may be a key instead of a path, as PEM or as Base64, which has no dots.
        let is_path = !name.contains(PEM_START) && (name.len() < MIN_KEY_CHARS || name.contains('.'));
        if is_path {
            return invalid_file(format!("cannot read the file: {error}"));
        }
        let advice = "pass the file's path, not its contents (the value is hidden in case it is a key)";
        Failure::new(USAGE, format!("{option}: cannot read the file: {error}; {advice}"))
    })?;
    // The parser skips a block whose first line is indented or begins with a byte order mark.
    let content = String::from_utf8_lossy(&text).replace('\u{feff}', "");
    let lines = content.split(['\n', '\r']).map(str::trim).filter(|line| !line.is_empty());
    let content: String = lines.flat_map(|line| [line, "\n"]).collect();
    let lacks_line_break = |line: &str| {
        let header = line.strip_prefix(PEM_START).and_then(|rest| rest.split_once("-----"));
        header.is_some_and(|(_, after_label)| !after_label.trim().is_empty())
    };
    let begins_block = |line: &str| line.starts_with(PEM_START) && line.ends_with(&format!("{label}-----"));
    // Reject encryption only when reading the key. A certificate file may also contain an encrypted key, but
    // that key is never used.
    if label == KEY_LABEL && content.contains("ENCRYPTED") {
        Err(invalid_file("the key is encrypted; use a key without a passphrase".to_owned()))
    } else if content.lines().any(lacks_line_break) {
        let advice = "in a shell, put quotes around a variable that contains PEM text";
        Err(invalid_file(format!("the line breaks are missing from the file; {advice}")))
    } else if content.lines().any(begins_block) {
        Ok(Some(content.into_bytes()))
    } else {
        Err(invalid_file(format!("the file contains no {label} in PEM format")))
    }
}

const KEY_LABEL: &str = "PRIVATE KEY";
/// No private key has a shorter encoding than this.
const MIN_KEY_CHARS: usize = 40;
