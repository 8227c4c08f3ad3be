//! Clients that renew and write at a fixed rate while leases expire or a leader is killed.
//!
//! After an error, a client continues at the next node, as client libraries do. These clients show how an event affects
//! callers, not the maximum throughput.

use std::sync::Arc;

use crate::{
    backend::{Connection, Lease, Renewed},
    measure::{CallError, Caller, Gaps, Pace, Schedule},
};

/// The number of records that a writer changes in turn.
const RECORDS: u64 = 100;

/// The connections to the nodes, one of which is in use.
#[derive(Clone, Debug)]
pub(crate) struct NodeConnections<C> {
    connections: Arc<[C]>,
    current: C,
    index: usize,
}

impl<C: Clone> NodeConnections<C> {
    /// Starts with the connection at this index.
    pub(crate) fn starting_at(connections: Arc<[C]>, index: usize) -> Self {
        let current = connections[index % connections.len()].clone();
        Self {
            connections,
            current,
            index,
        }
    }

    /// Switches to the next node, after an error.
    fn switch_node(&mut self) {
        *self = Self::starting_at(self.connections.clone(), self.index + 1);
    }
}

/// The state that renewers and writers have in common.
#[derive(Clone, Debug)]
pub(crate) struct ClientCore<C> {
    pub(crate) connections: NodeConnections<C>,
    pub(crate) pace: Pace,
    pub(crate) lease_id: i64,
    pub(crate) gaps: Arc<Gaps>,
}

/// A client that renews its lease.
#[derive(Debug)]
pub(crate) struct Renewer<C>(pub(crate) ClientCore<C>);

impl<C: Connection> Caller for Renewer<C> {
    async fn prepare(&mut self, schedule: &Schedule) -> Result<(), CallError> {
        self.0.pace.tick(schedule).await;
        Ok(())
    }

    async fn call(&mut self) -> Result<u64, CallError> {
        let error = match self.0.connections.current.renew(self.0.lease_id).await {
            Ok(Renewed { renewed: 1.., .. }) => {
                self.0.gaps.record_ack();
                return Ok(1);
            }
            Ok(Renewed { not_found: 1.., .. }) => CallError::new("LEASE_NOT_FOUND", "the lease does not exist"),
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
    pub(crate) core: ClientCore<C>,
    pub(crate) service: String,
    pub(crate) number: usize,
    pub(crate) calls: u64,
}

impl<C: Connection> Caller for Writer<C> {
    async fn prepare(&mut self, schedule: &Schedule) -> Result<(), CallError> {
        self.core.pace.tick(schedule).await;
        Ok(())
    }

    async fn call(&mut self) -> Result<u64, CallError> {
        let id = format!("{}-{}", self.number, self.calls % RECORDS);
        self.calls += 1;
        let (connection, lease) = (&mut self.core.connections.current, Lease::Shared(self.core.lease_id));
        let registration = connection.registration(&self.service, id, Some(self.calls.to_string()), lease);
        match connection.register(registration).await {
            Ok(_) => {
                self.core.gaps.record_ack();
                Ok(1)
            }
            Err(error) => {
                self.core.connections.switch_node();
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
