//! Background clients that send renewals and writes at a fixed rate during the expiry and failover workloads.
//!
//! After an error, a client switches to the next node, as client libraries do. These clients measure the impact of a
//! disruption on callers, not peak throughput.

use std::sync::Arc;

use crate::{
    backend::{Connection, Lease, RenewalCounts},
    measure::{CallError, ClosedLoopClient, GapTracker, Pacer, Schedule},
};

/// The number of records that a writer updates round-robin.
const RECORDS_PER_WRITER: u64 = 100;

/// A client's connections to the nodes. The client uses one connection at a time.
#[derive(Clone, Debug)]
pub(crate) struct NodeConnections<C> {
    connections: Arc<[C]>,
    current: C,
    index: usize,
}

impl<C: Clone> NodeConnections<C> {
    pub(crate) fn starting_at(connections: Arc<[C]>, index: usize) -> Self {
        let current = connections[index % connections.len()].clone();
        Self {
            connections,
            current,
            index,
        }
    }

    /// Fails over to the next node.
    fn switch_node(&mut self) {
        *self = Self::starting_at(self.connections.clone(), self.index + 1);
    }
}

/// The state that renewers and writers have in common.
#[derive(Clone, Debug)]
pub(crate) struct ClientState<C> {
    pub(crate) connections: NodeConnections<C>,
    pub(crate) pacer: Pacer,
    pub(crate) lease_id: i64,
    pub(crate) gaps: Arc<GapTracker>,
}

/// A client that renews its lease.
#[derive(Debug)]
pub(crate) struct Renewer<C>(pub(crate) ClientState<C>);

impl<C: Connection> ClosedLoopClient for Renewer<C> {
    async fn prepare(&mut self, schedule: &Schedule) -> Result<(), CallError> {
        self.0.pacer.tick(schedule).await;
        Ok(())
    }

    async fn call(&mut self) -> Result<u64, CallError> {
        let error = match self.0.connections.current.renew(self.0.lease_id).await {
            Ok(RenewalCounts { renewed: 1.., .. }) => {
                self.0.gaps.record_ack();
                return Ok(1);
            }
            Ok(RenewalCounts { not_found: 1.., .. }) => CallError::new("LEASE_NOT_FOUND", "the lease does not exist"),
            Ok(_) => CallError::new("UNCONFIRMED", "a renewal was not committed in time"),
            Err(error) => error,
        };
        self.0.connections.switch_node();
        Err(error)
    }
}

/// A client that registers instances under its lease.
#[derive(Debug)]
pub(crate) struct Writer<C> {
    pub(crate) state: ClientState<C>,
    pub(crate) service: String,
    pub(crate) client_id: usize,
    pub(crate) calls: u64,
}

impl<C: Connection> ClosedLoopClient for Writer<C> {
    async fn prepare(&mut self, schedule: &Schedule) -> Result<(), CallError> {
        self.state.pacer.tick(schedule).await;
        Ok(())
    }

    async fn call(&mut self) -> Result<u64, CallError> {
        let id = format!("{}-{}", self.client_id, self.calls % RECORDS_PER_WRITER);
        self.calls += 1;
        let (connection, lease) = (&mut self.state.connections.current, Lease::Shared(self.state.lease_id));
        let registration = connection.registration(&self.service, id, Some(self.calls.to_string()), lease);
        match connection.register(registration).await {
            Ok(_) => {
                self.state.gaps.record_ack();
                Ok(1)
            }
            Err(error) => {
                self.state.connections.switch_node();
                Err(error)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_switches_to_the_next_node() {
        let mut connections = NodeConnections::starting_at(["n1", "n2"].into(), 1);
        assert_eq!(connections.current, "n2");
        connections.switch_node();
        assert_eq!(connections.current, "n1");
    }
}
