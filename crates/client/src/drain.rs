//! Takes an instance out of service, and waits until its callers know.
//!
//! This writes the owner's status. An operator's drain would outlast the process, and apply to its successor.

use std::{sync::Arc, time::Duration};

use roster_api::{
    error::Reason,
    v1::{self, instance::Status},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{Client, Error, ErrorKind, Registration, RegistrationState};

/// The time limit for the whole drain: half of the time after which Docker kills a container that it stops. If the
/// leader hangs, the write can take 4 s: one attempt that is forwarded to it, and one that is sent to it.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The time within which a [`Discovery`](crate::Discovery) leaves a hung or cut-off node.
const FAILOVER_TIME: Duration = Duration::from_secs(3);
/// The time that the change gets to reach the watchers, and that calls which were just sent get to arrive.
const TRANSIT_TIME: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Registration {
    /// Sets the status to `DRAINING`, and waits until the nodes have told all watchers. Call this before the server
    /// stops accepting calls. It takes at most 5 s, and about 3 s while a node is down.
    ///
    /// After an error, some callers may still use the instance. The client keeps trying to write the status.
    pub async fn drain(&mut self) -> Result<(), Error> {
        if !self.client.registers {
            return Ok(());
        }
        let client = self.client.clone();
        let left_at = Instant::now() + FAILOVER_TIME;
        let drain = async {
            let Some(revision) = self.write_draining().await? else {
                return Ok(());
            };
            let key = Some(self.key().clone());
            wait_for_watchers(&client, v1::CountWatchersRequest { key, revision }, left_at).await
        };
        tokio::select! {
            biased;
            result = timeout(DRAIN_TIMEOUT, drain) => {
                result.map_err(|_| client.nodes.current().error(ErrorKind::Timeout(DRAIN_TIMEOUT)))?
            }
            // A registration hides errors while its lease is valid. This call fails sooner if no node is running.
            Err(error @ Error { kind: ErrorKind::Unreachable(_), .. }) = client.node_status() => Err(error),
        }
    }

    /// Returns the revision at which the instance is out of service, or `None` if it belongs to another process.
    async fn write_draining(&mut self) -> Result<Option<i64>, Error> {
        let previous = match self.state() {
            RegistrationState::Registered { response, .. } => Some(response),
            _ => None,
        };
        // Write even if the local record is unchanged, because an operator may have changed the status.
        self.record.send_modify(|record| record.set_status(Status::Draining));
        let mut state = self.state();
        loop {
            match state {
                RegistrationState::Registered { response, .. }
                    if is_draining(&response) && previous.as_ref().is_none_or(|it| !Arc::ptr_eq(it, &response)) =>
                {
                    return Ok(Some(response.header.as_ref().map_or(0, |header| header.revision)));
                }
                RegistrationState::Failed(error)
                | RegistrationState::Registering {
                    last_error: Some(error),
                } if error.reason() == Some(Reason::Fenced) => return Ok(None),
                RegistrationState::Failed(error)
                | RegistrationState::Registering {
                    last_error: Some(error),
                } => return Err(Arc::unwrap_or_clone(error)),
                _ => state = self.changed().await,
            }
        }
    }
}

fn is_draining(response: &v1::RegisterResponse) -> bool {
    let owner_status = |record: &v1::Instance| record.drain.map_or(record.status(), |drain| drain.owner_status());
    response.instance.as_ref().map(owner_status) == Some(Status::Draining)
}

/// Waits until no node has a pending watcher. The watchers of a node that doesn't respond have left it by `left_at`.
async fn wait_for_watchers(client: &Client, request: v1::CountWatchersRequest, left_at: Instant) -> Result<(), Error> {
    loop {
        let nodes = client.count_watchers(request.clone()).await?.nodes;
        let lacks_node = nodes.iter().any(|node| !node.error.is_empty());
        let is_pending = nodes.iter().any(|node| node.seen < node.watchers);
        if is_pending || (lacks_node && Instant::now() < left_at) {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        if nodes.iter().any(|node| node.watchers > 0) {
            sleep(TRANSIT_TIME).await;
        }
        return Ok(());
    }
}
