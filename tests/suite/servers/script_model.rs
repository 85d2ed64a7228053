//! Sends random requests to a real server, and compares the replies and the stored keys with a model. The
//! simulation cannot find faults in the Lua scripts, because it runs on in-memory nodes.
//!
//! `workload` draws the requests, and `request` sends them through `LockBackend`. After each request,
//! `snapshot` reads all keys, and `model` checks the result. Keys really expire during the test. All bounds
//! on time come from the server's clock, so a busy machine only leaves more replies unchecked. The test
//! continues with further seeds until it has checked enough replies of every kind.

use std::time::Duration;

use redis::Connection;
use redlock_core::LockBackend;
use redlock_tests::harness::{adapter::Adapter, server::Server};

use self::{
    coverage::Coverage,
    model::{Model, Step},
    snapshot::Snapshot,
    workload::Workload,
};

mod coverage;
mod model;
mod request;
mod snapshot;
mod workload;

const MIN_SEEDS: u64 = 60;
const MAX_SEEDS: u64 = 500;
const REQUESTS_PER_SEED: usize = 200;

#[tokio::test]
async fn scripts_agree_with_the_model_on_random_requests() {
    let server = Server::start();
    let nodes = [Adapter::RedisRs, Adapter::Fred].map(|adapter| (adapter, adapter.open(&server.url())));
    let (mut admin, mut coverage) = (server.connection().unwrap(), Coverage::default());
    admin.set_read_timeout(Some(request::TIMEOUT)).unwrap();
    for (seed, (adapter, node)) in (0..MAX_SEEDS).zip(nodes.iter().cycle()) {
        let mut log = Vec::new();
        if let Err(fault) = run(seed, &**node, &mut admin, &mut coverage, &mut log).await {
            panic!("seed {seed} with {adapter:?}:\n{}\nseed {seed} failed: {fault}", log.join("\n"));
        }
        if seed + 1 >= MIN_SEEDS && coverage.missed_goals().is_empty() {
            return;
        }
    }
    panic!("the test has checked too little: {:#?}", coverage.missed_goals());
}

/// Runs one seed on an empty server, and adds each request and its reply to `log`. Returns the first fault.
async fn run(
    seed: u64,
    node: &dyn LockBackend,
    admin: &mut Connection,
    coverage: &mut Coverage,
    log: &mut Vec<String>,
) -> Result<(), String> {
    redis::cmd("FLUSHALL").exec(admin).unwrap();
    let (mut workload, mut model) = (Workload::new(seed), Model::default());
    let mut before = Snapshot::take(admin);
    for _ in 0..REQUESTS_PER_SEED {
        if let Some(millis) = workload.pause() {
            tokio::time::sleep(Duration::from_millis(millis)).await;
            before = Snapshot::take(admin);
        }
        let request = workload.next_request();
        let reply = request.send(node, admin).await;
        let after = Snapshot::take(admin);
        let step = Step::new(&request, &reply, &before, &after);
        log.push(format!("{}..={} ms: {request} => {reply:?}", step.start, step.end));
        model.check(&step, coverage).map_err(|fault| format!("{fault}\nbefore: {before}\nafter: {after}"))?;
        workload.record(request, &reply);
        before = after;
    }
    Ok(())
}
