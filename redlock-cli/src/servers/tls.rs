//! Loads the certificates for `rediss://` nodes from `--cacert`, `--cert` and `--key`, which work like the
//! `redis-cli` options with the same names.
//!
//! Regular files are read again for every connection, so a long run picks up renewed certificates. If a
//! reload fails, the connection uses the certificates and key that last loaded successfully. A file that is
//! not regular, such as a pipe, is read only at startup, because a second read would find it empty or would
//! block. A node that uses Sentinel keeps its first certificates, because redis-rs cannot replace them.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, Once, PoisonError},
};

use redlock_redis_rs::{
    LockBackend as _, RedisBackend,
    node_url::OpenError,
    redis::{Client, ClientTlsConfig, TlsCertificates},
};
use rustls::{
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};

use crate::{
    address::is_sentinel,
    command_line::arguments::{Nodes, PEM_START},
    exit::{Failure, USAGE},
    output::Output,
    servers::sentinel::SentinelUrl,
};

/// The certificate files, which all nodes share.
pub(crate) struct TlsFiles {
    /// The path for each of the [`OPTIONS`], if that option names a regular file.
    regular_files: [Option<PathBuf>; 3],
    last_loaded: Mutex<Contents>,
    warning: Once,
    output: Output,
}

impl TlsFiles {
    /// Reads the files that the options name, or returns `None` if no such option was given.
    pub(crate) fn load(nodes: &Nodes, output: &Output) -> Result<Option<Arc<Self>>, Failure> {
        let paths = [&nodes.cacert, &nodes.cert, &nodes.key].map(Option::as_deref);
        if paths.iter().all(Option::is_none) {
            return Ok(None);
        }
        // Identify all pipes before reading any, because a writer may delete its pipe when it has finished.
        let pipes = paths.map(|path| pipe_id(path?));
        let (mut regular_files, mut contents) = ([None, None, None], Contents::default());
        for (index, (option, label)) in OPTIONS.into_iter().enumerate() {
            let Some(path) = paths[index] else { continue };
            let same_pipe =
                (0..index).find(|earlier| pipes[index].is_some() && pipes[*earlier] == pipes[index]);
            let bytes = match same_pipe.and_then(|earlier| contents[earlier].clone()) {
                Some(bytes) => bytes,
                None => read(path).map_err(|error| unreadable_at_startup(option, path, &error))?,
            };
            contents[index] = Some(pem(path, &bytes, label).map_err(|error| Failure::new(USAGE, error))?);
            regular_files[index] = pipes[index].is_none().then(|| path.to_owned());
        }
        let (last_loaded, output) = (Mutex::new(contents), output.clone());
        Ok(Some(Arc::new(Self { regular_files, last_loaded, warning: Once::new(), output })))
    }

    /// Creates a backend that reloads the regular files each time it connects, unless it uses Sentinel.
    pub(crate) fn open(self: &Arc<Self>, url: &str) -> Result<RedisBackend, OpenError> {
        let loaded = || certificates(&self.last_loaded());
        if is_sentinel(url) {
            return SentinelUrl::parse(url)?.open(
                |url| RedisBackend::open_tls(url, loaded()),
                |builder| {
                    builder
                        .set_client_to_sentinel_certificates(loaded())
                        .set_client_to_redis_certificates(loaded())
                },
            );
        }
        let checked = RedisBackend::open_tls(url, loaded())?;
        let (url, files) = (url.to_owned(), self.clone());
        let node = RedisBackend::from_clients(move || Client::build_with_tls(&*url, files.current(&url)));
        Ok(node.with_name(checked.name().unwrap_or_default()))
    }

    /// Returns the certificates for a new connection to `url`.
    fn current(&self, url: &str) -> TlsCertificates {
        let mut last_loaded = self.last_loaded();
        match self.reload(&last_loaded, url) {
            Ok(contents) => *last_loaded = contents,
            Err(error) => self.warning.call_once(|| {
                self.output.print(format!(
                    "warning: cannot reload the TLS files, so the previous certificates stay in use: {error}"
                ));
            }),
        }
        certificates(&last_loaded)
    }

    /// Returns `previous` with the current contents of the regular files, if the result is usable.
    fn reload(&self, previous: &Contents, url: &str) -> Result<Contents, String> {
        let mut contents = previous.clone();
        for (index, (_, label)) in OPTIONS.into_iter().enumerate() {
            let Some(path) = &self.regular_files[index] else { continue };
            let bytes = match pipe_id(path) {
                Some(_) => Err(io::Error::other("it is no longer a regular file")),
                None => read(path),
            };
            let bytes = bytes.map_err(|error| unreadable(path, &error))?;
            contents[index] = Some(pem(path, &bytes, label)?);
        }
        // Run the check only if a file has changed, so that a fault that was present at startup is not
        // reported as a failed renewal. The attempt to connect reports such a fault instead.
        if contents != *previous {
            check_renewed(certificates(&contents), url)?;
        }
        Ok(contents)
    }

    fn last_loaded(&self) -> MutexGuard<'_, Contents> {
        self.last_loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads a file or a pipe, and fails as soon as it exceeds [`MAX_FILE_BYTES`].
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other("it is larger than the limit of 4 MiB"));
    }
    Ok(bytes)
}

const MAX_FILE_BYTES: u64 = 4 << 20;

/// The PEM text for each of the [`OPTIONS`], if that option was given.
type Contents = [Option<Vec<u8>>; 3];

fn certificates(contents: &Contents) -> TlsCertificates {
    let [root_cert, client_cert, client_key] = contents.clone();
    let client = client_cert.zip(client_key);
    let client_tls = client.map(|(client_cert, client_key)| ClientTlsConfig { client_cert, client_key });
    TlsCertificates { client_tls, root_cert }
}

/// Checks that renewed files are usable. During a renewal, a file can be half written, and the certificate
/// can be replaced before or after its key.
fn check_renewed(renewed: TlsCertificates, url: &str) -> Result<(), String> {
    // Omit the PEM parser's errors, because they can quote a key.
    let damaged = "a file is incomplete or damaged";
    Client::build_with_tls(url, renewed.clone()).map_err(|_| damaged)?;
    // The adapter has installed the provider by now, so only the client certificate can be absent.
    let Some((client, provider)) = renewed.client_tls.zip(CryptoProvider::get_default()) else {
        return Ok(());
    };
    let chain = CertificateDer::pem_slice_iter(&client.client_cert).flatten().collect();
    let key = PrivateKeyDer::from_pem_slice(&client.client_key).map_err(|_| damaged)?;
    match CertifiedKey::from_der(chain, key, provider) {
        Ok(_) => Ok(()),
        Err(rustls::Error::InconsistentKeys(_)) => Err("--key does not match --cert".to_owned()),
        Err(error) => Err(format!("--cert or --key is damaged or unsupported: {error}")),
    }
}

/// Returns the device and inode of `path` if it is a pipe, or anything else that is not a regular file. Two
/// paths can lead to one pipe, as `/dev/stdin` and `/dev/fd/0` do.
fn pipe_id(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().filter(|file| !file.is_file()).map(|file| (file.dev(), file.ino()))
}

fn unreadable(path: &Path, error: &io::Error) -> String {
    format!("{}: cannot read the file: {error}", path.display())
}

/// Explains why the value of `option` cannot be read, without quoting the value if it may be a key.
fn unreadable_at_startup(option: &str, path: &Path, error: &io::Error) -> Failure {
    let name = path.display().to_string();
    // The value may be a key instead of a path, as PEM or as Base64, which has no dots.
    let is_path = !name.contains(PEM_START) && (name.len() < MIN_KEY_CHARS || name.contains('.'));
    if is_path {
        return Failure::new(USAGE, unreadable(path, error));
    }
    let advice = "pass the file's path, not its contents (the value is hidden in case it is a key)";
    Failure::new(USAGE, format!("{option}: cannot read the file: {error}; {advice}"))
}

/// Tidies the `bytes` of the PEM file at `path`, and checks that they contain a block with the given `label`.
/// Without the check, a CA file that contains no certificate would be accepted, and no server would be
/// trusted.
fn pem(path: &Path, bytes: &[u8], label: &str) -> Result<Vec<u8>, String> {
    let invalid_file = |problem: String| format!("{}: {problem}", path.display());
    // The parser skips a block whose first line is indented or begins with a byte order mark.
    let content = String::from_utf8_lossy(bytes).replace('\u{feff}', "");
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
        Ok(content.into_bytes())
    } else {
        Err(invalid_file(format!("the file contains no {label} in PEM format")))
    }
}

/// The options that name files, each with the label of the PEM block that its file must contain.
const OPTIONS: [(&str, &str); 3] =
    [("--cacert", "CERTIFICATE"), ("--cert", "CERTIFICATE"), ("--key", KEY_LABEL)];
const KEY_LABEL: &str = "PRIVATE KEY";
/// No private key has a shorter encoding than this.
const MIN_KEY_CHARS: usize = 40;
