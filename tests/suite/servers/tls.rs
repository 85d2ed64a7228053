//! Tests TLS connections to real servers, mostly on both tokio and smol. Each test creates its own
//! certificate authority (CA) and uses it to sign certificates for the servers and clients. The tests cover
//! working setups, and the errors for untrusted certificates and for a URL scheme that does not match the
//! port.

use std::{assert_matches, env, fs, future::Future, path::Path, process::Command, thread, time::Instant};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use redlock_fred::{
    FredBackend,
    fred::{
        clients::Client as FredClient,
        rustls::{
            ClientConfig, RootCertStore,
            crypto::CryptoProvider,
            pki_types::{CertificateDer, pem::PemObject},
        },
        types::config::Config,
    },
};
use redlock_redis_rs::{
    BackendError, BackendErrorKind, Error, LockBackend, RedisBackend, Redlock, RedlockBuilder, SmolRuntime,
    TokioRuntime, UnlockOutcome,
    node::AcquireReply,
    redis::{
        Client, ClientTlsConfig, RedisConnectionInfo, TlsCertificates, cluster::ClusterClientBuilder,
        sentinel::SentinelNodeConnectionInfo,
    },
};
use redlock_tests::{
    harness::adapter::Adapter,
    harness::cluster::Cluster,
    harness::server::{ReservedPort, Server, wait_until},
};
use rstest::rstest;
use tempfile::TempDir;

use crate::connections::{
    opened::assert_options_for_locks,
    requests::{self, SOON, TTL, proxy_to},
};

/// A self-signed CA, with a temporary directory for the certificate files that the servers read.
struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    directory: TempDir,
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let directory = TempDir::new().unwrap();
        params.distinguished_name.push(DnType::CommonName, directory.path().display().to_string());
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        fs::write(directory.path().join("ca.pem"), issuer.pem()).unwrap();
        Self { issuer, directory }
    }

    /// Issues a certificate for `name`, which is a host name, an IP address or a client's name. Returns the
    /// certificate and its private key in PEM format.
    fn sign(&self, name: &str) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new([name.to_owned()]).unwrap();
        (params.signed_by(&key, &self.issuer).unwrap().pem(), key.serialize_pem())
    }

    /// Returns TLS settings for a client that trusts this CA. If `client` is given, the settings include a
    /// client certificate signed by that CA.
    fn certificates(&self, client: Option<&Self>) -> TlsCertificates {
        let client_tls = client.map(|authority| {
            let (certificate, key) = authority.sign("client");
            ClientTlsConfig { client_cert: certificate.into_bytes(), client_key: key.into_bytes() }
        });
        TlsCertificates { client_tls, root_cert: Some(self.issuer.pem().into_bytes()) }
    }

    /// Issues a server certificate for `name`, and returns the command-line options that make a server use it
    /// on `port`. `auth_clients` is "yes" if the server should require client certificates, and "no"
    /// otherwise.
    fn options(&self, name: &str, port: u16, auth_clients: &str) -> Vec<String> {
        let (certificate, key) = self.sign(name);
        let file = |name: &str| self.directory.path().join(name).to_str().unwrap().to_owned();
        let (certificate_file, key_file) = (file(&format!("{port}.pem")), file(&format!("{port}.key")));
        write(&certificate_file, &certificate);
        write(&key_file, &key);
        let options = [
            ("--tls-port", port.to_string()),
            ("--tls-cert-file", certificate_file),
            ("--tls-key-file", key_file),
            ("--tls-ca-cert-file", file("ca.pem")),
            ("--tls-auth-clients", auth_clients.to_owned()),
        ];
        options.into_iter().flat_map(|(name, value)| [name.to_owned(), value]).collect()
    }
}

#[tokio::test]
async fn certificates_may_begin_with_a_byte_order_mark() {
    let authority = Authority::new();
    let server = TlsServer::start(&authority, "127.0.0.1", "yes");
    let mut certificates = authority.certificates(Some(&authority));
    let client = certificates.client_tls.as_mut().unwrap();
    for pem in [certificates.root_cert.as_mut().unwrap(), &mut client.client_cert, &mut client.client_key] {
        pem.splice(..0, "\u{feff}".bytes());
    }
    let url = format!("rediss://127.0.0.1:{}", server.port.number());
    let node = RedisBackend::open_tls(&url, certificates).unwrap();
    let redlock = Redlock::builder(TokioRuntime::current()).node(node).build().unwrap();
    assert!(redlock.lock("x", TTL).await.unwrap().is_valid());
}

fn write(path: &str, text: &str) {
    fs::write(Path::new(path), text).unwrap();
}

/// A server with a separate port for TLS connections.
struct TlsServer {
    server: Server,
    port: ReservedPort,
}

impl TlsServer {
    fn start(authority: &Authority, name: &str, auth_clients: &str) -> Self {
        let port = ReservedPort::new();
        let options = authority.options(name, port.number(), auth_clients);
        Self { server: Server::start_with(&strs(&options)), port }
    }

    fn url(&self) -> String {
        format!("rediss://127.0.0.1:{}", self.port.number())
    }

    fn open(&self, certificates: TlsCertificates) -> RedisBackend {
        RedisBackend::open_tls(self.url(), certificates).unwrap()
    }
}

fn strs(options: &[String]) -> Vec<&str> {
    options.iter().map(String::as_str).collect()
}

async fn acquire_once(node: &dyn LockBackend) -> Result<AcquireReply, BackendError> {
    requests::acquire(node, "a", SOON).await
}

/// Sends an acquire request, and retries if it times out. On a busy machine, the TLS handshake can take
/// longer than the 2 s that a request waits for a connection. With Sentinel, it can also exceed redis-rs's
/// connection timeout of 1 s.
async fn acquire(node: &dyn LockBackend) -> Result<AcquireReply, BackendError> {
    let start = Instant::now();
    let is_timeout = |message: &str| message.contains("no answer within") || message.contains("timed out");
    loop {
        match acquire_once(node).await {
            Err(error) if is_timeout(&error.to_string()) && start.elapsed() < TTL => {}
            answer => return answer,
        }
    }
}

fn source(error: &BackendError) -> String {
    std::error::Error::source(error).map(ToString::to_string).unwrap_or_default()
}

/// Runs a test first on tokio and then on smol.
fn on_tokio_and_smol<F: Future<Output = ()>>(run: impl Fn() -> F) {
    tokio::runtime::Runtime::new().unwrap().block_on(run());
    smol::block_on(run());
}

/// Asserts that a manager from `builder` can acquire, extend and release a lock, and that a second attempt
/// fails while the lock is held.
async fn assert_locking_works(builder: RedlockBuilder, servers: &[TlsServer]) {
    let redlock = builder.build().unwrap();
    let mut lock = redlock.lock("a", TTL).await.unwrap();
    let held = |server: &&TlsServer| server.server.get("a").as_deref() == Some(lock.token().as_str());
    assert!(servers.iter().filter(held).count() >= 2);
    assert_matches!(redlock.try_lock("a", TTL).await, Err(Error::Contended(_)));
    lock.extend(2 * TTL).await.unwrap();
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
}

#[test]
fn mutual_tls_with_a_private_ca_works_on_both_runtimes() {
    let authority = Authority::new();
    let servers = [(); 3].map(|()| TlsServer::start(&authority, "127.0.0.1", "yes"));
    let opened = || servers.iter().map(|server| server.open(authority.certificates(Some(&authority))));
    let from_client = |server: &TlsServer| {
        let client = Client::build_with_tls(server.url(), authority.certificates(Some(&authority)));
        RedisBackend::from_client(client.unwrap())
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        assert_locking_works(Redlock::builder(TokioRuntime::current()).nodes(opened()), &servers).await;
        assert_locking_works(
            Redlock::builder(TokioRuntime::current()).nodes(servers.iter().map(from_client)),
            &servers,
        )
        .await;
    });
    smol::block_on(async {
        assert_locking_works(Redlock::builder(SmolRuntime::new()).nodes(opened()), &servers).await;
        assert_locking_works(
            Redlock::builder(SmolRuntime::new()).nodes(servers.iter().map(from_client)),
            &servers,
        )
        .await;
    });
}

#[test]
fn untrusted_server_certificate_is_rejected_with_the_reason() {
    let (authority, other) = (Authority::new(), Authority::new());
    let server = TlsServer::start(&authority, "127.0.0.1", "no");
    let wrong_name = TlsServer::start(&authority, "elsewhere.example", "no");
    on_tokio_and_smol(async || {
        assert_eq!(acquire(&server.open(authority.certificates(None))).await.unwrap(), AcquireReply::Granted);
        let with_system_roots = RedisBackend::open(server.url()).unwrap();
        for (node, reason) in [
            (server.open(other.certificates(None)), "UnknownIssuer"),
            (wrong_name.open(authority.certificates(None)), "not valid for name"),
            (with_system_roots, "UnknownIssuer"),
        ] {
            let refused = acquire(&node).await.unwrap_err();
            let text = source(&refused);
            assert_eq!(refused.kind(), BackendErrorKind::Rejected, "{refused}: {text}");
            assert!(refused.message().starts_with("certificate refused ("), "{refused}");
            assert!(text.contains(reason), "{text}");
        }
    });
}

#[test]
fn missing_or_untrusted_client_certificate_is_rejected() {
    let (authority, other) = (Authority::new(), Authority::new());
    let server = TlsServer::start(&authority, "127.0.0.1", "yes");
    on_tokio_and_smol(async || {
        for client in [None, Some(&other)] {
            let refused = acquire(&server.open(authority.certificates(client))).await.unwrap_err();
            let text = source(&refused);
            assert_eq!(refused.kind(), BackendErrorKind::Rejected, "{refused}: {text}");
            assert!(refused.message().starts_with("certificate refused ("), "{refused}");
        }
    });
}

#[test]
fn tls_mismatch_between_url_and_port_fails_without_hanging() {
    let authority = Authority::new();
    let server = TlsServer::start(&authority, "127.0.0.1", "no");
    on_tokio_and_smol(async || {
        let plain = RedisBackend::open(format!("redis://127.0.0.1:{}", server.port.number())).unwrap();
        let url = format!("rediss://{}", server.server.address());
        let encrypted = RedisBackend::open_tls(url, authority.certificates(None)).unwrap();
        for node in [plain, encrypted] {
            let start = Instant::now();
            let failed = requests::acquire(&node, "a", 6 * SOON).await.unwrap_err();
            assert_eq!(failed.kind(), BackendErrorKind::Indeterminate, "{failed}");
            assert!(start.elapsed() < 3 * SOON, "{node:?} took {:?}", start.elapsed());
        }
    });
}

#[test]
fn tls_connections_use_the_required_socket_options() {
    let authority = Authority::new();
    on_tokio_and_smol(async || {
        let server = TlsServer::start(&authority, "127.0.0.1", "no");
        let node = server.open(authority.certificates(None));
        assert_eq!(acquire(&node).await.unwrap(), AcquireReply::Granted);
        assert_options_for_locks(server.port.number());
    });
}

#[test]
fn cluster_client_with_tls_works_as_a_node() {
    let authority = Authority::new();
    let port = ReservedPort::new();
    let options = authority.options("127.0.0.1", port.number(), "yes");
    let cluster = Cluster::start(1, &[&strs(&options)[..], &["--tls-cluster", "yes"]].concat());
    on_tokio_and_smol(async || {
        let client = ClusterClientBuilder::new([format!("rediss://127.0.0.1:{}", port.number())])
            .certs(authority.certificates(Some(&authority)))
            .retries(0)
            .connection_timeout(SOON)
            .response_timeout(SOON);
        let node = RedisBackend::from_cluster_client(client.build().unwrap());
        assert_eq!(acquire(&node).await.unwrap(), AcquireReply::Granted);
        assert_eq!(cluster.get("a").as_deref(), Some(requests::token().as_str()));
    });
}

#[test]
fn sentinel_list_that_mixes_tls_and_plaintext_is_refused() {
    let urls = ["redis://:secret@127.0.0.1:1", "rediss://:secret@127.0.0.1:2"];
    let error = RedisBackend::open_sentinel(urls, "main", SentinelNodeConnectionInfo::default()).unwrap_err();
    assert!(error.to_string().contains("only some"), "{error}");
}

/// The client runs in a child process, because `open_sentinel` trusts only the CAs in the environment.
#[rstest]
#[case::right_name("127.0.0.1", "Ok(Granted)")]
#[case::wrong_name("other.invalid", "not valid for name")]
fn sentinel_with_tls_leads_to_a_verified_tls_connection_to_the_primary(
    #[case] primary_name: &str,
    #[case] expected: &str,
) {
    const URL_VARIABLE: &str = "REDLOCK_TEST_SENTINEL_URL";
    if let Ok(url) = env::var(URL_VARIABLE) {
        let credentials = RedisConnectionInfo::default().set_password("secret");
        let login = SentinelNodeConnectionInfo::default().set_redis_connection_info(credentials);
        let node = RedisBackend::open_sentinel([url], "main", login).unwrap();
        let result = format!("{:?}", tokio::runtime::Runtime::new().unwrap().block_on(acquire(&node)));
        assert!(result.contains(expected), "{result}");
        return;
    }
    let (authority, port) = (Authority::new(), ReservedPort::new());
    let primary = TlsServer::start(&authority, primary_name, "no");
    primary.server.command::<()>(&["CONFIG", "SET", "requirepass", "secret"]);
    let options = authority.options("127.0.0.1", port.number(), "no");
    let options: String =
        options.chunks(2).map(|pair| format!("{} {:?}\n", &pair[0][2..], pair[1])).collect();
    let sentinel = Server::start_sentinel(&format!(
        "{options}tls-replication yes\nsentinel monitor main 127.0.0.1 {} 1\nsentinel auth-pass main secret\n",
        primary.port.number()
    ));
    wait_until("the Sentinel has reached the primary", || {
        sentinel.command::<String>(&["INFO", "sentinel"]).contains("status=ok")
    });
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", thread::current().name().unwrap(), "--nocapture"])
        .env(URL_VARIABLE, format!("rediss://127.0.0.1:{}", port.number()))
        .env("SSL_CERT_FILE", authority.directory.path().join("ca.pem"))
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_suggests_tls_for_a_cluster_that_has_never_replied() {
    let server = TlsServer::start(&Authority::new(), "127.0.0.1", "no");
    let address = format!("127.0.0.1:{}", server.port.number());
    let redis_rs = RedisBackend::open_cluster([format!("redis://{address}")]).unwrap();
    let fred = FredBackend::open(&format!("redis-cluster://{address}")).unwrap();
    for node in [&redis_rs as &dyn LockBackend, &fred] {
        let error = acquire_once(node).await.unwrap_err();
        assert!(error.message().contains("require TLS"), "{error}");
    }
}

#[test]
fn open_tls_function_rejects_an_unencrypted_url_or_a_malformed_certificate() {
    let certificates = Authority::new().certificates(None);
    assert!(RedisBackend::open_tls("redis://127.0.0.1", certificates).is_err());
    let nonsense =
        TlsCertificates { client_tls: None, root_cert: Some(b"-----BEGIN CERTIFICATE-----".to_vec()) };
    assert!(RedisBackend::open_tls("rediss://127.0.0.1", nonsense).is_err());
}

#[rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_suggests_tls_only_if_the_port_has_never_replied(
    #[values(Adapter::RedisRs, Adapter::Fred)] adapter: Adapter,
) {
    let server = TlsServer::start(&Authority::new(), "127.0.0.1", "no");
    for credentials in ["", ":secret@"] {
        let node = adapter.open(&format!("redis://{credentials}127.0.0.1:{}", server.port.number()));
        let error = acquire_once(&*node).await.unwrap_err();
        assert_eq!(error.kind(), BackendErrorKind::Indeterminate, "{error}");
        assert!(error.message().contains("`rediss://`"), "{error}");
    }
    let proxy = proxy_to(&server.server);
    let node = adapter.open(&format!("redis://127.0.0.1:{}", proxy.port()));
    assert_eq!(acquire(&*node).await.unwrap(), AcquireReply::Granted);
    proxy.refuse();
    for _ in 0..3 {
        let error = acquire_once(&*node).await.unwrap_err();
        assert!(!error.message().contains("`rediss://`"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fred_accepts_a_private_ca_only_if_configured_to_trust_it() {
    let authority = Authority::new();
    let server = TlsServer::start(&authority, "127.0.0.1", "no");

    let unknown = FredBackend::open(&server.url()).unwrap();
    let error = acquire(&unknown).await.unwrap_err();
    assert_eq!(error.kind(), BackendErrorKind::Rejected, "{error}");
    assert!(source(&error).contains("UnknownIssuer"), "{error}: {}", source(&error));

    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.issuer.pem().as_bytes()).unwrap()).unwrap();
    let provider = CryptoProvider::get_default().unwrap().clone();
    let tls = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let tls = tls.with_root_certificates(roots).with_no_client_auth();
    let mut config = Config::from_url(&server.url()).unwrap();
    config.tls = Some(tls.into());
    let node = FredBackend::from_client(&FredClient::new(config, None, None, None));
    let redlock = Redlock::builder(TokioRuntime::current()).node(node).build().unwrap();
    let mut lock = redlock.lock("a", TTL).await.unwrap();
    assert_eq!(server.server.get("a").as_deref(), Some(lock.token().as_str()));
    lock.extend(2 * TTL).await.unwrap();
    assert_eq!(lock.unlock().await.unwrap(), UnlockOutcome::Released);
}
