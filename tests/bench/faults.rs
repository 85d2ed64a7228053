//! The `faults` row, which measures locking while one of three servers is killed or frozen. For each fault,
//! the row measures throughput in the first seconds after the server fails. It then leaves the server down,
//! and measures throughput and latency in the steady state.

use std::time::Duration;

use super::{
    MANY_TASKS, Plan,
    contender::{Contender, Sample, WARM_UP, ratio, rounds},
    table::Line,
    urls,
};
use crate::{harness::adapter::Adapter, harness::server::Server};

pub(crate) fn faults(plan: &Plan) -> Vec<Line> {
    let (mut lines, mut steady_lines) = (Vec::new(), Vec::new());
    for (onset_label, steady_label, start_fault, end_fault) in FAULTS {
        let (onset_ratios, [healthy, ours, _], [_, one_task, floor]) = plan.block_on(async {
            let (healthy, mut servers) = (Server::start_some(3), Server::start_some(3));
            // Connect before the fault begins, while all servers are still up.
            let contenders = [
                Contender::floor(Adapter::RedisRs, &urls(&healthy)).await,
                Contender::ours(Adapter::RedisRs, &urls(&servers)),
                Contender::floor(Adapter::RedisRs, &urls(&servers)).await,
            ];
            let [healthy, ours, _] = &contenders;
            healthy.run_for(0, MANY_TASKS, WARM_UP).await;
            let mut onset_ratios = Vec::new();
            for _ in 0..plan.rounds {
                ours.run_for(1, MANY_TASKS, WARM_UP).await;
                let before = healthy.run_for(0, MANY_TASKS, ONSET / 4).await;
                start_fault(&mut servers[2]);
                let sample = ours.run_for(1, MANY_TASKS, ONSET).await;
                end_fault(&mut servers[2]);
                // Let the library finish its background work, which would slow down the baseline.
                tokio::time::sleep(SETTLE_TIME).await;
                let after = healthy.run_for(0, MANY_TASKS, ONSET / 4).await;
                onset_ratios
                    .push(sample.per_second() / f64::midpoint(before.per_second(), after.per_second()));
            }
            start_fault(&mut servers[2]);
            (onset_ratios, rounds(plan, &contenders, MANY_TASKS).await, rounds(plan, &contenders, 1).await)
        });
        let throughput = "throughput, relative to hand-written requests with all servers up";
        let latency = "latency (p50), relative to hand-written requests with the same server";
        let what =
            format!("64 tasks, the first 3 s after one of three servers is {onset_label}: {throughput}");
        lines.push(Line::new(what, "", onset_ratios));
        let what = format!("64 tasks, one of three servers {steady_label}: {throughput}");
        steady_lines.push(Line::new(what, "", ratio(&ours, &healthy, Sample::per_second)));
        let what = format!("one task, one of three servers {steady_label}: {latency} {steady_label}");
        steady_lines.push(Line::new(what, "", ratio(&one_task, &floor, Sample::p50)));
    }
    lines.extend(steady_lines);
    lines
}

type ServerAction = fn(&mut Server);

/// The faults to measure. Each entry lists the label for the first seconds, the label for the steady state,
/// the function that starts the fault, and the function that ends it.
const FAULTS: [(&str, &str, ServerAction, ServerAction); 2] = [
    ("killed", "killed", Server::kill, Server::restart),
    ("frozen", "frozen (SIGSTOP)", |node| node.pause(), |node| node.resume()),
];
/// How long throughput is measured immediately after a node fails.
const ONSET: Duration = Duration::from_secs(3);
/// How long to wait for the library's background work after the node has recovered.
const SETTLE_TIME: Duration = Duration::from_secs(1);
