//! [`KeepAlive`] and its events.

use std::time::Duration;

use roster_api::v1;
use roster_client::KeepAliveEvent as Current;

use super::{Client, Error, Moment};

/// See [`roster_client::KeepAliveEvent`].
#[derive(Clone, Debug)]
pub enum KeepAliveEvent {
    Renewed {
        response: v1::RenewResponse,
        held_until: Moment,
    },
    Hop(Error),
    Overdue,
    Gone,
    Refused(Error),
}

/// See [`roster_client::KeepAlive`].
#[derive(Debug)]
pub struct KeepAlive(roster_client::KeepAlive);

impl KeepAlive {
    #[must_use]
    pub fn start(client: Client, lease_id: i64, ttl: Duration) -> Self {
        Self(roster_client::KeepAlive::start(client.inner, lease_id, ttl))
    }

    pub async fn next(&mut self) -> Option<KeepAliveEvent> {
        Some(match self.0.next().await? {
            Current::Renewed { response, valid_until } => KeepAliveEvent::Renewed {
                response,
                held_until: valid_until,
            },
            Current::NodeFailed(error) => KeepAliveEvent::Hop(error.into()),
            Current::Overdue => KeepAliveEvent::Overdue,
            Current::Gone => KeepAliveEvent::Gone,
            Current::Rejected(error) => KeepAliveEvent::Refused(error.into()),
        })
    }
}
