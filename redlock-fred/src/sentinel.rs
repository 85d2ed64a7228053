//! Refuses a local primary that only Sentinels on other machines have named. Such an address leads to an
//! unrelated server on the client's machine.

use fred::{clients::Client, interfaces::ClientLike, types::config::Config};
use redlock_core::{BackendError, node::LocalAddress};
use redlock_protocol::sentinel::local_primary;

/// Returns whether `config` lists Sentinels, and none of them is local.
pub(crate) fn has_only_remote_sentinels(config: &Config) -> bool {
    config.server.is_sentinel()
        && config.server.hosts().iter().all(|host| LocalAddress::tcp(&host.host, host.port).is_none())
}

/// Fails if the primary to which `client` is connected has a local address.
pub(crate) fn refuse_local_primary(client: &Client) -> Result<(), BackendError> {
    let primary = client.inner().server_state.read().kind.sentinel_primary();
    let local = primary.filter(|primary| LocalAddress::tcp(&primary.host, primary.port).is_some());
    local.map_or(Ok(()), |primary| Err(local_primary(primary)))
}
