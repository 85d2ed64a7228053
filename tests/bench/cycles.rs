//! The rows that measure a *cycle*, which acquires and releases a lock without contention. Most figures are
//! relative to the hand-written baseline (the floor). With local servers, a cycle's time is mostly CPU work
//! in the client and the servers. In the `network` row, it is mostly round-trip time.

use std::{thread, time::Duration};

use rslock::LockManager;

use super::{
    MANY_TASKS, Plan,
    contender::{Contender, Sample, WARM_UP, ratio, rounds},
    distance::delayed_url,
    processes::handoff_latency,
    table::Line,
    urls,
};
use crate::{harness::adapter::Adapter, harness::server::Server};

pub(crate) fn one_task(plan: &Plan) -> Vec<Line> {
    let servers = Server::start_some(3);
    let [ours, floor, fred, fred_floor] = plan.block_on(compare_adapters(plan, &urls(&servers), 1));
    let latency = "latency (p50) of lock and unlock";
    vec![
        relative(&format!("one task: {latency}"), &ours, &floor, Sample::p50),
        relative(&format!("one task with fred: {latency}"), &fred, &fred_floor, Sample::p50),
        Line::new(format!("one task: {latency}"), " µs", ours.iter().map(Sample::p50).collect()),
    ]
}

pub(crate) fn many_tasks(plan: &Plan) -> Vec<Line> {
    busy(plan, 3, "64 tasks")
}

pub(crate) fn one_server(plan: &Plan) -> Vec<Line> {
    busy(plan, 1, "one server, 64 tasks")
}

/// Compares a busy lock manager with the baseline and with rslock. Each line's label begins with `label`.
fn busy(plan: &Plan, servers: usize, label: &str) -> Vec<Line> {
    let servers = Server::start_some(servers);
    // The restart guard has more work during a server's first minute, which is not the usual case.
    while servers.iter().any(|server| server.info("server", "uptime_in_seconds") < MIN_UPTIME_SECONDS) {
        thread::sleep(Duration::from_secs(1));
    }
    let urls = urls(&servers);
    let [ours, floor, fred, fred_floor, rslock, managed] = plan.block_on(async {
        let [ours, floor, fred, fred_floor] = adapters(&urls).await;
        let rslock = Contender::Rslock(LockManager::new(urls.clone()));
        let managed = Contender::over_callers_connections(&urls).await;
        rounds(plan, &[ours, floor, fred, fred_floor, rslock, managed], MANY_TASKS).await
    });
    let to_rslock = |what: &str, figure| {
        Line::new(format!("{label}: {what}, relative to rslock"), "", ratio(&ours, &rslock, figure))
    };
    vec![
        relative(&format!("{label}: throughput"), &ours, &floor, Sample::per_second),
        relative(&format!("{label} with fred: throughput"), &fred, &fred_floor, Sample::per_second),
        relative(
            &format!("{label}: client CPU time per lock and unlock"),
            &ours,
            &floor,
            Sample::cpu_per_cycle,
        ),
        Line::new(
            format!("{label} over a caller's connection: throughput, relative to opening the URL"),
            "",
            ratio(&managed, &ours, Sample::per_second),
        ),
        Line::new(
            format!("{label} with fred: throughput, relative to redis-rs"),
            "",
            ratio(&fred, &ours, Sample::per_second),
        ),
        to_rslock("throughput", Sample::per_second),
        to_rslock("latency (p99) of lock and unlock", Sample::p99),
    ]
}

pub(crate) fn network(plan: &Plan) -> Vec<Line> {
    let servers = Server::start_some(3);
    let urls: Vec<String> = servers.iter().map(|server| delayed_url(server, ONE_WAY)).collect();
    let network_label = "1 ms round trip";
    let mut lines = Vec::new();
    for (tasks, tasks_label, what, figure) in [
        (1, "one task", "latency (p50) of lock and unlock", Sample::p50 as fn(&Sample) -> f64),
        (MANY_TASKS, "64 tasks", "throughput", Sample::per_second),
    ] {
        let [ours, floor, fred, fred_floor] = plan.block_on(compare_adapters(plan, &urls, tasks));
        lines.push(relative(&format!("{tasks_label}, {network_label}: {what}"), &ours, &floor, figure));
        lines.push(relative(
            &format!("{tasks_label} with fred, {network_label}: {what}"),
            &fred,
            &fred_floor,
            figure,
        ));
    }
    lines.push(handoff_latency(plan, &urls, &format!("handoff to a waiting process, {network_label}")));
    lines
}

/// Measures the throughput limits: a server's CPU time per cycle, and the cycles per second that one client
/// core can run.
pub(crate) fn limit(plan: &Plan) -> Vec<Line> {
    let servers = Server::start_some(3);
    let [node_cpu, client_cpu] = plan.block_on(async {
        let ours = Contender::ours(Adapter::RedisRs, &urls(&servers));
        ours.run_for(0, MANY_TASKS, WARM_UP).await;
        cpu_costs(plan, &servers[0], &ours).await
    });
    let cycles_per_core = client_cpu.iter().map(|cost| 1e6 / cost).collect();
    vec![
        Line::new("server CPU time per lock and unlock", " µs", node_cpu),
        Line::new("locks acquired and released on one client core", "/s", cycles_per_core),
    ]
}

/// Returns the CPU time per cycle of `server` and of this process, in microseconds, with one value per round.
pub(crate) async fn cpu_costs(plan: &Plan, server: &Server, contender: &Contender) -> [Vec<f64>; 2] {
    let spent = || server.info("cpu", "used_cpu_user") + server.info("cpu", "used_cpu_sys");
    let mut cpu_costs = [Vec::new(), Vec::new()];
    for _ in 0..plan.rounds {
        let before = spent();
        let sample = contender.run_for(0, MANY_TASKS, WARM_UP).await;
        cpu_costs[0].push((spent() - before) * 1e6 / sample.cycles());
        cpu_costs[1].push(sample.cpu_per_cycle());
    }
    cpu_costs
}

/// Measures the contenders of [`adapters`], and returns their samples in the same order.
async fn compare_adapters(plan: &Plan, urls: &[String], tasks: usize) -> [Vec<Sample>; 4] {
    rounds(plan, &adapters(urls).await, tasks).await
}

/// Returns the library with redis-rs, the baseline with redis-rs, the library with fred, and the baseline
/// with fred.
async fn adapters(urls: &[String]) -> [Contender; 4] {
    [
        Contender::ours(Adapter::RedisRs, urls),
        Contender::floor(Adapter::RedisRs, urls).await,
        Contender::ours(Adapter::Fred, urls),
        Contender::floor(Adapter::Fred, urls).await,
    ]
}

fn relative(what: &str, ours: &[Sample], floor: &[Sample], figure: fn(&Sample) -> f64) -> Line {
    Line::new(format!("{what}, relative to hand-written requests"), "", ratio(ours, floor, figure))
}

/// The uptime at which the restart guard is sure that a server is over a minute old.
const MIN_UPTIME_SECONDS: f64 = 63.0;
/// The network delay in each direction, which gives a round-trip time of 1 ms.
const ONE_WAY: Duration = Duration::from_micros(500);
