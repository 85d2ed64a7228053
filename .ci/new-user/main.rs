//! The program that `.ci/new-user/run` builds. It acquires and releases one lock with each adapter, on the
//! servers whose URLs are its arguments. It logs to standard error, and prints its metrics at the end.

use std::{env, error::Error, io, time::Duration};

use metrics_exporter_prometheus::PrometheusBuilder;
use redlock_fred::FredBackend;
use redlock_redis_rs::{RedisBackend, Redlock, TokioRuntime};
use tracing_subscriber::filter::LevelFilter;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt()
        .with_max_level(LevelFilter::DEBUG)
        .with_ansi(false)
        .with_writer(io::stderr)
        .init();
    let exporter = PrometheusBuilder::new().install_recorder()?;

    // The clients come from the project's own dependencies instead of the adapters' re-exports. This compiles
    // only if the adapters accept the newest versions of redis and fred.
    let mut with_redis = Redlock::builder(TokioRuntime::current()).label("redis-rs");
    let mut with_fred = Redlock::builder(TokioRuntime::current()).label("fred");
    for url in env::args().skip(1) {
        with_redis = with_redis.node(RedisBackend::from_client(redis::Client::open(url.as_str())?));
        let client = fred::prelude::Builder::from_config(fred::prelude::Config::from_url(&url)?).build()?;
        with_fred = with_fred.node(FredBackend::from_client(&client));
    }

    for (name, builder) in [("first", with_redis), ("second", with_fred)] {
        let redlock = builder.build()?;
        redlock.lock(name, Duration::from_secs(10)).await?.unlock().await?;
        redlock.idle().await;
    }
    print!("{}", exporter.render());
    Ok(())
}
