//! Makes a Cluster connection notice that a hung primary has been replaced by its replica.
//!
//! redis-rs reloads its slot map after a `MOVED` reply or a broken connection. A hung primary causes neither,
//! so redis-rs would keep sending it requests for as long as it hangs.

use std::sync::Arc;

use redis::{
    RedisResult, Value,
    cluster_async::ClusterConnection,
    cluster_routing::{MultipleNodeRoutingInfo, ResponsePolicy, RoutingInfo, SingleNodeRoutingInfo, Slot},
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
    let Some(owner) = owner(&slots, Slot::for_key(key)) else { return Ok(()) };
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

/// Returns the address of the primary that owns `slot`, according to a reply to `CLUSTER SLOTS`.
fn owner(slots: &Value, slot: Slot) -> Option<SingleNodeRoutingInfo> {
    slots.as_sequence()?.iter().find_map(|range| {
        let [first, last, primary, ..] = range.as_sequence()? else { return None };
        let [host, port, ..] = primary.as_sequence()? else { return None };
        let number = |value| from_redis_value_ref::<u16>(value).ok();
        if !(number(first)?..=number(last)?).any(|number| Slot::new(number) == Some(slot)) {
            return None;
        }
        let host = from_redis_value_ref(host).unwrap_or_default();
        Some(SingleNodeRoutingInfo::ByAddress { host, port: number(port)? })
    })
}
