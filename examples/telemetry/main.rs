//! A service that writes the library's logs with `tracing-subscriber` and exports its metrics for Prometheus.
//!
//! ```text
//! cargo run --example telemetry
//! RUST_LOG=redlock=debug cargo run --example telemetry -- redis://127.0.0.1:7001 ...
//! ```
//!
//! Four workers compete for one lock for three seconds. If you pass no URLs, the example uses three in-memory
//! nodes, and shuts one of them down after a second and restarts it a second later. At the end, the example
//! prints the metrics in the format that Prometheus scrapes.
//!
//! To get the same logs and metrics in your own service, depend on `redlock-redis-rs` or `redlock-fred` with
//! `features = ["tracing", "metrics-0_25"]`. Your exporter must use version 0.25 of the `metrics` crate.

use std::{env, error::Error as StdError, io, time::Duration};

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use redlock_redis_rs::{Error, MemoryBackend, RedisBackend, Redlock, TokioRuntime};
use tokio::{task::JoinSet, time::sleep};
use tracing_subscriber::{filter::Targets, fmt, prelude::*};

const TTL: Duration = Duration::from_secs(2);
const RUN_TIME: Duration = Duration::from_secs(3);

type BoxError = Box<dyn StdError + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    println!("{}", run_workers(&env::args().skip(1).collect::<Vec<_>>()).await?);
    Ok(())
}

/// Runs the workers, and returns the resulting metrics in the Prometheus text format.
async fn run_workers(urls: &[String]) -> Result<String, BoxError> {
    let metrics = install_telemetry()?;
    // Create the lock manager only after the metrics recorder is installed. A new manager registers its
    // metrics and their descriptions with the recorder that exists at that time.
    let (redlock, memory_nodes) = manager(urls)?;
    let mut workers = JoinSet::new();
    for _ in 0..4 {
        workers.spawn(work(redlock.clone()));
    }
    sleep(RUN_TIME / 3).await;
    memory_nodes.iter().take(1).for_each(MemoryBackend::shut_down);
    sleep(RUN_TIME / 3).await;
    memory_nodes.iter().take(1).for_each(MemoryBackend::start);
    sleep(RUN_TIME / 3).await;
    workers.shutdown().await;
    // Give the aborted workers' locks time to be released in the background before reading the metrics.
    sleep(Duration::from_millis(200)).await;
    Ok(metrics.render())
}

/// Installs the global log subscriber and the global metrics recorder. Call this function once per process,
/// before you create a lock manager.
fn install_telemetry() -> Result<PrometheusHandle, BoxError> {
    let filter: Targets = env::var("RUST_LOG").as_deref().unwrap_or("info").parse()?;
    tracing_subscriber::registry().with(fmt::layer().with_writer(io::stderr)).with(filter).try_init()?;
    // Setting buckets exports durations as histograms, which Prometheus can aggregate across processes. A
    // real service would also serve the metrics over HTTP: enable the exporter's `http-listener` feature,
    // call `.with_http_listener(...)`, and call `.install()` instead of `.install_recorder()`.
    let buckets = [0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 30.0];
    Ok(PrometheusBuilder::new().set_buckets(&buckets)?.install_recorder()?)
}

/// Creates the lock manager, and returns it with its in-memory nodes. There are no in-memory nodes if `urls`
/// lists real servers.
fn manager(urls: &[String]) -> Result<(Redlock, Vec<MemoryBackend>), BoxError> {
    let runtime = TokioRuntime::current();
    // The label appears in the metrics as `manager="workers"`. If your service does several kinds of work,
    // give each kind its own labeled manager, so that your alerts can tell them apart.
    let mut builder = Redlock::builder(runtime.clone()).label("workers");
    for url in urls {
        builder = builder.node(RedisBackend::open(url.as_str())?);
    }
    let memory_nodes = match urls {
        [] => ["a", "b", "c"].map(|name| MemoryBackend::new(runtime.clone()).with_name(name)).to_vec(),
        [..] => Vec::new(),
    };
    for node in &memory_nodes {
        node.delay_replies(Duration::from_millis(1));
    }
    Ok((builder.nodes(memory_nodes.clone()).build()?, memory_nodes))
}

/// Repeatedly does some work under the lock, until the task is aborted. The library already logs its lock
/// operations, so this function logs only what the outcome means for the service.
async fn work(redlock: Redlock) {
    loop {
        let request = redlock.lock("telemetry-example", TTL).retry_delay(Duration::from_millis(60));
        match request.using(|_lease| sleep(Duration::from_millis(40))).await {
            Ok(()) => {}
            Err(Error::Contended(_)) => tracing::debug!("another worker holds the lock"),
            Err(error) => tracing::error!(%error, "the work failed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn exported_metrics_show_locks_and_node_failures() {
        let text = run_workers(&[]).await.unwrap();
        for line in [
            "# HELP redlock_locks_total ",
            "# TYPE redlock_lock_duration_seconds histogram",
            r#"redlock_locks_total{manager="workers",outcome="granted"} "#,
            r#"redlock_lost_total{manager="workers",reason="expired"} 0"#,
            r#"redlock_locks_held{manager="workers"} 0"#,
            r#"redlock_node_healthy{node="a",manager="workers"} 1"#,
            r#"redlock_lock_duration_seconds_bucket{manager="workers",outcome="granted",le="0.5"} "#,
        ] {
            assert!(text.contains(line), "{line} is missing in {text}");
        }
        let failed = r#"{node="a",verb="acquire",manager="workers",outcome="indeterminate"} "#;
        assert!(text.contains(failed) && !text.contains(&format!("{failed}0\n")), "{text}");
    }
}
