//! Opens a primary that Sentinels monitor, from the URL that redlock-fred accepts too:
//! `redis-sentinel://user:PASSWORD@a:26379/2?node=b:26379&sentinelServiceName=main&sentinelPassword=OTHER`.
//!
//! The URL's login and database are the primary's. Its host and each `node` are Sentinels.

use redlock_redis_rs::{
    LockBackend as _, RedisBackend,
    node_url::{InvalidUrl, OpenError, Path, Scheme, check},
    redis::{
        ConnectionAddr, IntoConnectionInfo as _, RedisError, RedisResult, TlsMode,
        sentinel::{SentinelClientBuilder as Builder, SentinelServerType},
    },
};
use url::Url;

use crate::address::{host_and_port, scheme_and_address};

/// A valid Sentinel URL.
pub(super) struct SentinelUrl(Url);

impl SentinelUrl {
    /// Checks the syntax of `text`.
    pub(super) fn parse(text: &str) -> Result<Self, OpenError> {
        let scheme =
            |name| Scheme::new(name, Path::Database).lists(&[NODE]).parameters(&[NAME, USER, PASSWORD]);
        check(text, &SCHEMES.map(scheme))?;
        Url::parse(text).map(Self).map_err(|_| InvalidUrl::Host.into())
    }

    /// Creates the node. `open` must check an ordinary URL, and `configure` can add certificates.
    pub(super) fn open(
        &self,
        open: impl Fn(&str) -> Result<RedisBackend, OpenError>,
        configure: impl FnOnce(Builder) -> Builder,
    ) -> Result<RedisBackend, OpenError> {
        let name = self.values(NAME).find(|name| !name.is_empty()).ok_or_else(|| invalid(NO_NAME_MESSAGE))?;
        // Messages show the name, so it must not have absorbed a password or further servers.
        if name.contains(['=', '?', ';', ',']) {
            return Err(invalid(
                "separate the URL's parameters with `&`, and write a whole URL for each server",
            ));
        }
        if self.values(PASSWORD).all(|password| password.is_empty()) && self.values(USER).next().is_some() {
            return Err(invalid("the URL has sentinelUsername, but no sentinelPassword"));
        }
        let urls = self.ordinary_urls()?;
        let checked = urls.iter().map(|url| open(url)).collect::<Result<Vec<_>, _>>()?;
        // Each name ends with the database, which the node's name should have only once.
        let names: Vec<_> = checked.iter().filter_map(|node| node.name()).collect();
        let addresses: Vec<_> = names.iter().filter_map(|name| name.split('/').next()).collect();
        let database = names[0].trim_prefix(addresses[0]);
        // The details of an error from redis-rs can quote a password.
        let refused =
            |_: RedisError| invalid("redis-rs does not accept the Sentinel URL or the certificates");
        let (builder, sentinels) = self.builder(&urls, &name).map_err(refused)?;
        let client = configure(builder).build().map_err(refused)?;
        Ok(RedisBackend::from_sentinel_url(client, &sentinels)
            .with_name(format!("{name}@{}{database}", addresses.join(","))))
    }

    /// Returns an ordinary URL for each Sentinel's address, with the primary's login and database.
    fn ordinary_urls(&self) -> Result<Vec<String>, OpenError> {
        let Self(url) = self;
        let first = format!("{}:{}", url.host_str().unwrap_or_default(), url.port().unwrap_or(DEFAULT_PORT));
        let login =
            url.password().map(|password| format!("{}:{password}@", url.username())).unwrap_or_default();
        let ordinary = |address: String| {
            let is_address = scheme_and_address(&address).1 == address && host_and_port(&address).1.is_some();
            let url = format!("{}://{login}{address}{}", url.scheme().trim_suffix("-sentinel"), url.path());
            (is_address && super::has_valid_host(&address))
                .then_some(url)
                .ok_or_else(|| invalid("each `node` parameter must be one Sentinel's host:port"))
        };
        [first].into_iter().chain(self.values(NODE)).map(ordinary).collect()
    }

    /// Returns the client's builder, and the Sentinels' addresses.
    fn builder(&self, urls: &[String], name: &str) -> RedisResult<(Builder, Vec<ConnectionAddr>)> {
        let servers =
            urls.iter().map(|url| url.as_str().into_connection_info()).collect::<RedisResult<Vec<_>>>()?;
        let login = servers[0].redis_settings();
        let addresses: Vec<_> = servers.iter().map(|server| server.addr().clone()).collect();
        let mut builder = Builder::new(addresses.clone(), name, SentinelServerType::Master)?
            .set_client_to_redis_db(login.db());
        if let ConnectionAddr::TcpTls { .. } = servers[0].addr() {
            builder = builder.set_client_to_redis_tls_mode(TlsMode::Secure);
        }
        builder = login.username().into_iter().fold(builder, Builder::set_client_to_redis_username);
        builder = login.password().into_iter().fold(builder, Builder::set_client_to_redis_password);
        builder = self.values(USER).fold(builder, Builder::set_client_to_sentinel_username);
        let passwords = self.values(PASSWORD).filter(|it| !it.is_empty());
        Ok((passwords.fold(builder, Builder::set_client_to_sentinel_password), addresses))
    }

    /// Returns the values of the query parameter `wanted`.
    fn values(&self, wanted: &str) -> impl Iterator<Item = String> {
        self.0.query_pairs().filter(move |(name, _)| name == wanted).map(|(_, value)| value.into_owned())
    }
}

/// Returns whether the `words` of a server list describe Sentinels in another client's syntax.
pub(super) fn has_foreign_syntax(words: &[&str]) -> bool {
    let mentions_sentinel = |word: &&str| {
        let word = word.to_ascii_lowercase();
        let (scheme, rest) = word.split_once("://").unwrap_or(("", &word));
        // A word such as `serviceName=main` is a parameter too. A host's name does not count.
        let is_parameter = scheme.is_empty() && rest.contains('=');
        let parameters = rest.split_once(['?', ';']).filter(|_| !is_parameter).map(|(_, query)| query);
        let texts = [scheme, parameters.unwrap_or(if is_parameter { rest } else { "" })];
        texts.iter().any(|text| ["sentinel", "master_name", "servicename"].iter().any(|it| text.contains(it)))
    };
    let is_ours = |url: &[&str]| {
        // Quotes around the URL have their own message.
        let (given, _) = scheme_and_address(url[0].trim_start_matches(['"', '\'']));
        SCHEMES.iter().any(|scheme| given.eq_ignore_ascii_case(scheme))
            && url.iter().any(|word| word.contains(NAME))
    };
    // A comma in a URL splits it into several words.
    words
        .chunk_by(|_, next| !next.contains("://"))
        .any(|url| url.iter().any(mentions_sentinel) && !is_ours(url))
}

fn invalid(message: &str) -> OpenError {
    OpenError::Client(message.to_owned())
}

/// The message for a list that has [foreign syntax](has_foreign_syntax).
pub(super) const FORM_MESSAGE: &str = "list the Sentinels in one URL of the form \
     'redis-sentinel://a:26379?node=b:26379&sentinelServiceName=NAME'; a shell needs quotes around `&`, and \
     `redlock run --help` explains logins and TLS";
const SCHEMES: [&str; 4] = ["redis-sentinel", "rediss-sentinel", "valkey-sentinel", "valkeys-sentinel"];
const NODE: &str = "node";
const NAME: &str = "sentinelServiceName";
const USER: &str = "sentinelUsername";
const PASSWORD: &str = "sentinelPassword";
const DEFAULT_PORT: u16 = 26379;
const NO_NAME_MESSAGE: &str = "the URL lacks the service's name, and a shell needs quotes around `&`; write \
     'redis-sentinel://a:26379?node=b:26379&sentinelServiceName=NAME'";
