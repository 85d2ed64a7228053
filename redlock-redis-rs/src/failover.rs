//! Makes a Cluster connection notice that a hung primary has been replaced by its replica.
//!
//! redis-rs reloads its slot map after a `MOVED` reply or a broken connection. A hung primary causes neither,
//! so redis-rs would keep sending it requests for as long as it hangs.

use std::{collections::BTreeMap, sync::Arc};

use redis::{
    RedisResult, Value,
    cluster_async::ClusterConnection,
    cluster_routing::{
        MultiSlotArgPattern, MultipleNodeRoutingInfo, ResponsePolicy, Route, RoutingInfo,
        SingleNodeRoutingInfo, Slot, SlotAddr,
    },
    cmd, from_redis_value_ref,
};
use tokio::sync::Mutex;

use crate::runtime::runtime;

/// Checks for a failover after a request has timed out. All clones together run at most one check at a time.
#[derive(Clone, Default)]
pub(crate) struct FailoverCheck(Arc<Mutex<()>>);

impl FailoverCheck {
    /// Starts a check for the slot of `key` in the background, unless a check is already running.
    pub(crate) fn start(&self, mut connection: ClusterConnection, key: &[u8]) {
        let (Ok(running), Some(runtime)) = (self.0.clone().try_lock_owned(), runtime()) else { return };
        let key = key.to_vec();
        runtime.spawn(Box::pin(async move {
            // Ignore errors, because the next request that times out starts another check.
            drop(follow_failover(&mut connection, &key).await);
            drop(running);
        }));
    }
}

/// Makes redis-rs reload its slot map, unless the slot of `key` still belongs to a hung server.
async fn follow_failover(connection: &mut ClusterConnection, key: &[u8]) -> RedisResult<()> {
    let first_reply = (MultipleNodeRoutingInfo::AllMasters, Some(ResponsePolicy::OneSucceeded));
    let slots = connection
        .route_command(cmd("CLUSTER").arg("SLOTS").clone(), RoutingInfo::MultiNode(first_reply))
        .await?;
    let ranges: Vec<_> =
        slots.as_sequence().unwrap_or_default().iter().filter_map(SlotRange::parse).collect();
    let slot = Slot::for_key(key);
    let Some(owner) = ranges.iter().find(|range| range.contains(slot)) else { return Ok(()) };
    let host = match &owner.host {
        Some(host) => host.clone(),
        None => implied_host(connection, &ranges, owner.port).await.unwrap_or_default(),
    };
    let owner = SingleNodeRoutingInfo::ByAddress { host, port: owner.port };
    // Check that the slot's current owner responds. A reload delays the requests for all slots until every
    // listed server has replied or timed out. If the hung server still owns the slot, a reload would only
    // hold up the requests to the healthy primaries.
    match connection.route_command(cmd("PING"), RoutingInfo::SingleNode(owner)).await {
        Err(error) if error.is_timeout() => return Err(error),
        _ => {}
    }
    // redis-rs has no method that reloads the slot map, so provoke a `MOVED` reply instead. Send a harmless
    // command to all primaries: each primary that does not own the key replies `MOVED`.
    let all_replies = (MultipleNodeRoutingInfo::AllMasters, Some(ResponsePolicy::AllSucceeded));
    connection
        .route_command(cmd("PTTL").arg(key).clone(), RoutingInfo::MultiNode(all_replies))
        .await
        .map(drop)
}

/// Returns the host that redis-rs uses for servers that report none, or `None` if no other primary replies.
///
/// With `cluster-preferred-endpoint-type unknown-endpoint`, all servers share the host through which redis-rs
/// loaded the slot map, and differ only in their ports. redis-rs reveals that host only in the reply to a
/// multi-node command. Send one to each primary in turn, except the possibly hung one at `owner_port`.
async fn implied_host(
    connection: &mut ClusterConnection,
    ranges: &[SlotRange],
    owner_port: u16,
) -> Option<String> {
    let others = ranges.iter().filter(|range| range.host.is_none() && range.port != owner_port);
    let slot_by_port: BTreeMap<_, _> = others.map(|range| (range.port, range.first)).collect();
    for slot in slot_by_port.into_values().filter_map(Slot::new) {
        let routes = vec![(Route::with_slot(slot, SlotAddr::Master), Vec::new())];
        let primary = MultipleNodeRoutingInfo::MultiSlot((routes, MultiSlotArgPattern::KeysOnly));
        let by_address = RoutingInfo::MultiNode((primary, Some(ResponsePolicy::Special)));
        if let Ok(Value::Map(replies)) = connection.route_command(cmd("PING"), by_address).await {
            let address: String = from_redis_value_ref(&replies.first()?.0).ok()?;
            return Some(address.rsplit_once(':')?.0.to_owned());
        }
    }
    None
}

/// An entry of the reply to `CLUSTER SLOTS`: a range of slots, and the address of the primary that owns them.
struct SlotRange {
    first: u16,
    last: u16,
    /// `None` if the primary reports no host or a wildcard address, which redis-rs replaces.
    host: Option<String>,
    port: u16,
}

impl SlotRange {
    fn parse(entry: &Value) -> Option<Self> {
        let [first, last, primary, ..] = entry.as_sequence()? else { return None };
        let [host, port, ..] = primary.as_sequence()? else { return None };
        let number = |value| from_redis_value_ref::<u16>(value).ok();
        let host = from_redis_value_ref::<String>(host).ok();
        let host = host.filter(|host| !["", "0.0.0.0", "::"].contains(&host.as_str()));
        Some(Self { first: number(first)?, last: number(last)?, host, port: number(port)? })
    }

    fn contains(&self, slot: Slot) -> bool {
        (self.first..=self.last).any(|number| Slot::new(number) == Some(slot))
    }
}
