//! Tracks whether the cluster rejects writes that add data, so that the adapters can report it to their monitors.

use std::{
    convert::Infallible,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use roster_client::Client;
use tokio::time::sleep;

use crate::wire::etcd::{AlarmRequest, maintenance_client::MaintenanceClient};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The last answer of a node.
#[derive(Default)]
pub(super) struct Space {
    is_full: AtomicBool,
    are_disks_full: AtomicBool,
}

impl Space {
    /// Returns true if the disks are full, or the stored keys have reached their limit.
    pub(super) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    pub(super) fn are_disks_full(&self) -> bool {
        self.are_disks_full.load(Ordering::Relaxed)
    }

    /// Polls etcd's alarms, which any token may read.
    pub(super) async fn run(&self, client: &Client) -> Infallible {
        let send = |channel, request| async move { MaintenanceClient::new(channel).alarm(request).await };
        loop {
            sleep(POLL_INTERVAL).await;
            match client.call_idempotent(AlarmRequest::default(), send).await {
                Ok((response, _)) => {
                    let are_disks_full = response.alarms.iter().any(|alarm| alarm.disks_full);
                    self.is_full.store(!response.alarms.is_empty(), Ordering::Relaxed);
                    self.are_disks_full.store(are_disks_full, Ordering::Relaxed);
                }
                Err(error) => tracing::debug!(target: "roster::agent::space", %error, "cannot read the alarms"),
            }
        }
    }
}
