//! The connection over which keys are watched.

use std::{sync::Arc, time::Duration};

use fred::{
    interfaces::TrackingInterface,
    types::{RespVersion, client::Invalidation, config::Config},
};
use redlock_core::{
    BackendError, BoxFuture,
    redis::{Reports, Tracking},
};
use tokio::sync::broadcast::{Receiver, error::RecvError};

use crate::{
    connection::{Connected, Connection, client, first_step},
    error::not_connected,
};

/// Watches keys of the server that `config` leads to.
pub(crate) fn tracking(mut config: Config) -> Tracking<Connection> {
    config.version = RespVersion::RESP3;
    let connect = move |reports| -> BoxFuture<_> { Box::pin(connect(config.clone(), reports)) };
    // fred does not pass on the report that all keys have been flushed.
    Tracking { connect: Arc::new(connect), reread: Some(REREAD) }
}

async fn connect(config: Config, reports: Reports) -> Result<Connection, BackendError> {
    let step = first_step(&config);
    let client = client(config, step);
    let invalidations = client.invalidation_rx();
    let connected = Connected::new(client).await.map_err(not_connected)?;
    let mut ended = connected.ended();
    tokio::spawn(async move {
        tokio::select! {
            () = pass_on(invalidations, &reports) => {}
            _ = ended.changed() => {}
        }
        reports.lost();
    });
    Ok(Connection(Arc::new(connected)))
}

async fn pass_on(mut invalidations: Receiver<Invalidation>, reports: &Reports) {
    loop {
        match invalidations.recv().await {
            Ok(invalidation) => {
                invalidation.keys.iter().for_each(|key| reports.changed(key.as_bytes()));
            }
            Err(RecvError::Lagged(_)) => reports.all_changed(),
            Err(RecvError::Closed) => return,
        }
    }
}

const REREAD: Duration = Duration::from_secs(1);
