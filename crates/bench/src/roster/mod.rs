//! The backend for Roster. Setup and cleanup use the client library, and measured calls use the generated stubs.

mod call_error;
mod connection;
mod watch;

use std::time::Duration;

use roster_api::{
    limits::{BATCH_SIZE_MAX, RENEWAL_IDS_MAX},
    transport::Connector,
    v1::renew_result::Outcome,
};
use roster_client::{Client, Endpoint, Options};
use tonic::transport::Channel;

use crate::{
    Failure,
    backend::{Backend, Member},
    target::STATUS_TIMEOUT,
};

/// A generated API client that returns instance records as raw bytes, without decoding them.
#[allow(
    unreachable_pub,
    clippy::all,
    clippy::pedantic,
    clippy::allow_attributes_without_reason,
    reason = "generated"
)]
mod stubs {
    include!(concat!(env!("OUT_DIR"), "/roster.v1.rs"));
}

/// A Roster cluster.
#[derive(Clone)]
pub struct Roster {
    /// The client for calls that aren't measured.
    pub client: Client,
    /// The namespace of the run's services.
    pub namespace: String,
}

impl Backend for Roster {
    type Connection = connection::RosterConnection;

    const IDS_PER_RENEWAL_MAX: usize = RENEWAL_IDS_MAX;

    fn endpoints(&self) -> &[Endpoint] {
        self.client.endpoints().as_slice()
    }

    fn connector(&self, endpoint: &Endpoint) -> Connector {
        endpoint.connector(&self.client.options().connector)
    }

    async fn member(&self, endpoint: &Endpoint) -> Result<Member, Failure> {
        let options = Options {
            timeout: STATUS_TIMEOUT,
            ..self.client.options().clone()
        };
        let status = Client::for_node(endpoint.clone(), options).node_status().await?;
        Ok(Member {
            endpoint: endpoint.clone(),
            name: status.header.map(|header| header.node).unwrap_or_default(),
            is_leader: status.role == "leader",
        })
    }

    async fn connection(&self, channel: Channel, timeout: Duration) -> Result<Self::Connection, Failure> {
        let token = self.client.options().token.clone();
        Ok(Self::Connection::new(channel, token, self.namespace.clone(), timeout))
    }

    async fn grant(&self, ttl: Duration) -> Result<i64, Failure> {
        let response = self.client.grant_lease(connection::grant_request(ttl)).await?;
        Ok(response.lease.unwrap_or_default().lease_id)
    }

    async fn renew(&self, lease_ids: &[i64]) -> Result<usize, Failure> {
        let response = self.client.renew(lease_ids.to_vec()).await?;
        Ok(connection::count_with_outcome(&response.results, Outcome::Renewed))
    }

    async fn revoke(&self, lease_id: i64) -> Result<(), Failure> {
        self.client.revoke_lease(lease_id).await?;
        Ok(())
    }

    async fn populate(&self, service: &str, count: usize, lease_id: i64) -> Result<i64, Failure> {
        let mut revision = 0;
        for first in (0..count).step_by(BATCH_SIZE_MAX) {
            let ids = first as u64..count.min(first + BATCH_SIZE_MAX) as u64;
            let request = connection::batch_request(&self.namespace, service, ids, lease_id);
            let response = self.client.batch_register(request).await?;
            revision = response.header.unwrap_or_default().revision;
        }
        Ok(revision)
    }
}
