//! The writers of the watch workload. Each writer updates a fixed set of records round-robin.

use std::time::Instant;

use crate::{
    backend::{Connection, Lease},
    measure::{CallError, ClosedLoopClient, Pacer, Schedule, WriteTag, micros},
};

pub(super) struct Writer<C: Connection> {
    pub(super) connection: C,
    pub(super) service: String,
    pub(super) lease_id: i64,
    pub(super) index: usize,
    pub(super) records_per_writer: u64,
    /// The reference time for `WriteTag::sent_us`.
    pub(super) epoch: Instant,
    pub(super) pacer: Pacer,
    /// The number of acknowledged writes.
    pub(super) write_count: u64,
    /// A failed write. It is retried unchanged until it succeeds, so that no sequence number is skipped.
    pub(super) pending_request: Option<C::Registration>,
}

impl<C: Connection> Writer<C> {
    fn next_write(&self) -> C::Registration {
        let tag = WriteTag {
            writer: self.index,
            seq: self.write_count,
            sent_us: micros(self.epoch.elapsed()),
        };
        let id = format!("{}-{}", self.index, self.write_count % self.records_per_writer);
        self.connection
            .registration(&self.service, id, Some(tag.encode()), Lease::Shared(self.lease_id))
    }
}

impl<C: Connection> ClosedLoopClient for Writer<C> {
    async fn prepare(&mut self, schedule: &Schedule) -> Result<(), CallError> {
        self.pacer.tick(schedule).await;
        Ok(())
    }

    async fn call(&mut self) -> Result<u64, CallError> {
        let request = self.pending_request.take().unwrap_or_else(|| self.next_write());
        match self.connection.register(request.clone()).await {
            Ok(_) => {
                self.write_count += 1;
                Ok(1)
            }
            Err(error) => {
                self.pending_request = Some(request);
                Err(error)
            }
        }
    }
}
