//! Clients that renew and write at a fixed rate while leases expire or a leader is killed.
//!
//! After an error, a client continues at the next node, as client libraries do. These clients show how an event affects
//! callers, not the maximum throughput.

use std::{sync::Arc, time::Duration};

use tonic::transport::Channel;

use super::{
    measure::{CallError, Caller, Gaps, Pace, Schedule},
    run::RecordFactory,
    target::with_timeout,
};
use crate::wire::v1::{
    self, leases_client::LeasesClient, register_request::Hold, registry_client::RegistryClient, renew_result::Outcome,
};

/// The number of records that a writer changes in turn.
const RECORDS: u64 = 100;

/// The connections to the nodes, one of which is in use.
#[derive(Clone, Debug)]
pub(super) struct NodeConnections {
    channels: Arc<[Channel]>,
    at: usize,
}

impl NodeConnections {
    /// Starts with the connection at this index.
    pub(super) fn starting_at(channels: Arc<[Channel]>, number: usize) -> Self {
        Self { channels, at: number }
    }

    fn channel(&self) -> Channel {
        self.channels[self.at % self.channels.len()].clone()
    }

    /// Switches to the next node, after an error.
    fn switch_node(&mut self) {
        self.at += 1;
    }
}

/// The state that renewers and writers have in common.
#[derive(Clone, Debug)]
pub(super) struct ClientCore {
    pub(super) connections: NodeConnections,
    pub(super) pace: Pace,
    /// The timeout of a call, after which the client tries the next node.
    pub(super) timeout: Duration,
    pub(super) lease_id: i64,
    pub(super) gaps: Arc<Gaps>,
}

/// A client that renews its lease.
#[derive(Debug)]
pub(super) struct Renewer(pub(super) ClientCore);

impl Caller for Renewer {
    async fn prepare(&mut self, schedule: &Schedule) -> Result<(), CallError> {
        self.0.pace.tick(schedule).await;
        Ok(())
    }

    async fn call(&mut self) -> Result<u64, CallError> {
        let request = v1::RenewRequest {
            seq: 0,
            lease_ids: vec![self.0.lease_id],
        };
        let mut client = LeasesClient::new(self.0.connections.channel());
        let answer = client.renew(with_timeout(request, self.0.timeout)).await;
        let outcome = answer.map(|answer| answer.get_ref().results.first().map(v1::RenewResult::outcome));
        let trouble = match outcome {
            Ok(Some(Outcome::Renewed)) => {
                self.0.gaps.acknowledged();
                return Ok(1);
            }
            Ok(Some(Outcome::NotFound)) => CallError::new("LEASE_NOT_FOUND", "the lease does not exist"),
            Ok(_) => CallError::new("UNCONFIRMED", "a renewal was not committed in time"),
            Err(status) => status.into(),
        };
        self.0.connections.switch_node();
        Err(trouble)
    }
}

/// A client that registers instances under its lease.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) core: ClientCore,
    pub(super) record_factory: RecordFactory,
    pub(super) service: String,
    pub(super) number: usize,
    pub(super) sent: u64,
}

impl Caller for Writer {
    async fn prepare(&mut self, schedule: &Schedule) -> Result<(), CallError> {
        self.core.pace.tick(schedule).await;
        Ok(())
    }

    async fn call(&mut self) -> Result<u64, CallError> {
        let id = format!("{}-{}", self.number, self.sent % RECORDS);
        self.sent += 1;
        let request = v1::RegisterRequest {
            instance: Some(v1::Instance {
                version: self.sent.to_string(),
                ..self.record_factory.instance(&self.service, id)
            }),
            hold: Some(Hold::LeaseId(self.core.lease_id)),
            request_id: roster_client::request_id(),
            ..Default::default()
        };
        let mut client = RegistryClient::new(self.core.connections.channel());
        match client.register(with_timeout(request, self.core.timeout)).await {
            Ok(_) => {
                self.core.gaps.acknowledged();
                Ok(1)
            }
            Err(status) => {
                self.core.connections.switch_node();
                Err(status.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn error_switches_to_the_next_node() {
        let channel = || tonic::transport::Endpoint::from_static("http://127.0.0.1:1").connect_lazy();
        let mut ways = NodeConnections::starting_at([channel(), channel()].into(), 1);
        assert_eq!(ways.at % 2, 1);
        ways.switch_node();
        assert_eq!(ways.at % 2, 0);
        drop(ways.channel());
    }
}
