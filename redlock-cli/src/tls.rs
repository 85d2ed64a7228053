//! The certificates for `rediss://`, from the files that `redis-cli` takes, too.

use std::{fs, io, path::Path};

use redlock_redis_rs::{
    LockBackend as _, RedisBackend,
    node_url::OpenError,
    redis::{Client, ClientTlsConfig, TlsCertificates},
};

use crate::{
    arguments::Nodes,
    exit::{Failure, USAGE},
};

/// A node whose connections each have the certificates that are in the files by then, as these are renewed.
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

/// Those that the arguments name; `None` without any.
pub(crate) fn certificates(nodes: &Nodes) -> Result<Option<TlsCertificates>, Failure> {
    let root_cert = read(nodes.cacert.as_deref(), "CERTIFICATE")?;
    let client_cert = read(nodes.cert.as_deref(), "CERTIFICATE")?;
    let client_key = read(nodes.key.as_deref(), KEY)?;
    let client = client_cert.zip(client_key);
    let client_tls = client.map(|(client_cert, client_key)| ClientTlsConfig { client_cert, client_key });
    let are_given = root_cert.is_some() || client_tls.is_some();
    Ok(are_given.then_some(TlsCertificates { client_tls, root_cert }))
}

/// Without what is wanted in it, an authority's file would mean that nobody is trusted.
fn read(file: Option<&Path>, wanted: &str) -> Result<Option<Vec<u8>>, Failure> {
    let Some(file) = file else { return Ok(None) };
    let wrong = |what: String| Failure::new(USAGE, format!("{}: {what}", file.display()));
    let text = fs::read(file).map_err(|error| wrong(format!("cannot read the file: {error}")))?;
    let content = String::from_utf8_lossy(&text);
    // A certificate's file may have an encrypted key as well, which nobody reads.
    if wanted == KEY && content.contains("ENCRYPTED") {
        Err(wrong("the key is encrypted; use a key without a passphrase".to_owned()))
    } else if content.contains(&format!("{wanted}-----")) {
        Ok(Some(text))
    } else {
        Err(wrong(format!("the file contains no {wanted} in PEM format")))
    }
}

const KEY: &str = "PRIVATE KEY";
