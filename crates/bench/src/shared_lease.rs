//! Clients that register instances under shared leases. A client requests a new lease when its current lease reaches
//! the per-lease instance limit.

use std::time::Duration;

use roster_api::limits::INSTANCES_PER_LEASE_MAX_DEFAULT;

use crate::{
    backend::{Backend, Connection, Lease},
    measure::{CallError, ClosedLoopClient, Schedule},
    options::LoadArgs,
    run::{Bench, OwnedLeases},
};

/// The current shared lease of one client.
#[derive(Debug)]
pub(crate) struct SharedLease {
    ttl: Duration,
    owned_leases: OwnedLeases,
    lease_id: i64,
    /// The number of instances that can still be attached to the lease, or 0 if there is no lease yet.
    capacity: u64,
}

impl SharedLease {
    /// Creates an empty `SharedLease`. The first call to [`Self::ensure_capacity`] grants the actual lease.
    pub(crate) fn new(ttl: Duration, owned_leases: OwnedLeases) -> Self {
        Self {
            ttl,
            owned_leases,
            lease_id: 0,
            capacity: 0,
        }
    }

    pub(crate) fn lease_id(&self) -> i64 {
        self.lease_id
    }

    /// Grants a new lease if the current one has no capacity for `count` more instances.
    pub(crate) async fn ensure_capacity(
        &mut self,
        connection: &mut impl Connection,
        count: u64,
    ) -> Result<(), CallError> {
        if self.capacity < count {
            self.lease_id = connection.grant(self.ttl).await?;
            self.capacity = INSTANCES_PER_LEASE_MAX_DEFAULT;
            self.owned_leases.add(self.lease_id);
        }
        Ok(())
    }

    /// Deducts `count` instances from the lease's remaining capacity.
    pub(crate) fn deduct_capacity(&mut self, count: u64) {
        self.capacity = self.capacity.saturating_sub(count);
    }

    /// Stops using the current lease, so that the next call to `ensure_capacity` grants a new lease. Called after a
    /// failed registration, in case the lease caused the failure.
    pub(crate) fn abandon(&mut self) {
        self.capacity = 0;
    }
}

/// Returns clients that register new instances. Each client registers its instances in a separate service, under a
/// shared lease.
pub(crate) fn new_clients<B: Backend>(
    bench: &Bench<'_, B>,
    load: &LoadArgs,
    batch_size: Option<u64>,
) -> Vec<SharedLeaseClient<B::Connection>> {
    (0..load.clients)
        .map(|client_id| SharedLeaseClient {
            connection: bench.target.connection(client_id),
            lease: SharedLease::new(load.duration.lease_ttl(), bench.owned_leases.clone()),
            service: bench.service(client_id),
            batch_size,
            next_id: 1,
        })
        .collect()
}

/// A client that registers new instances under its shared lease.
pub(crate) struct SharedLeaseClient<C> {
    connection: C,
    lease: SharedLease,
    service: String,
    /// The number of instances per call, if the client sends batches.
    batch_size: Option<u64>,
    next_id: u64,
}

impl<C: Connection> ClosedLoopClient for SharedLeaseClient<C> {
    async fn prepare(&mut self, _: &Schedule) -> Result<(), CallError> {
        self.lease
            .ensure_capacity(&mut self.connection, self.batch_size.unwrap_or(1))
            .await
    }

    async fn call(&mut self) -> Result<u64, CallError> {
        let (id, count, lease_id) = (self.next_id, self.batch_size.unwrap_or(1), self.lease.lease_id());
        self.next_id += count;
        self.lease.deduct_capacity(count);
        let connection = &mut self.connection;
        let result = if self.batch_size.is_some() {
            connection.register_batch(&self.service, id..id + count, lease_id).await
        } else {
            let registration = connection.registration(&self.service, id.to_string(), None, Lease::Shared(lease_id));
            connection.register(registration).await.map(drop)
        };
        result.map(|()| 1).inspect_err(|_| self.lease.abandon())
    }
}
