//! The writers of the watch workload. Each has a ring of records and changes them in turn.

use std::time::Instant;

use crate::{
    backend::{Connection, Lease},
    measure::{CallError, Caller, Mark, Pace, Schedule, micros},
};

/// A writer with its ring of records.
pub(super) struct Writer<C: Connection> {
    pub(super) connection: C,
    pub(super) service: String,
    pub(super) lease_id: i64,
    pub(super) number: usize,
    /// The number of records in the ring.
    pub(super) ring_size: u64,
    /// The time from which the timestamps in marks are counted.
    pub(super) epoch: Instant,
    pub(super) pace: Pace,
    /// The number of acknowledged writes.
    pub(super) write_count: u64,
    /// The last write, if it failed. It is repeated unchanged until it is acknowledged, so that no number is skipped.
    pub(super) pending_request: Option<C::Registration>,
}

impl<C: Connection> Writer<C> {
    fn next_write(&self) -> C::Registration {
        let mark = Mark {
            writer: self.number,
            number: self.write_count,
            sent_us: micros(self.epoch.elapsed()),
        };
        let id = format!("{}-{}", self.number, self.write_count % self.ring_size);
        self.connection
            .registration(&self.service, id, Some(mark.text()), Lease::Shared(self.lease_id))
    }
}

impl<C: Connection> Caller for Writer<C> {
    async fn prepare(&mut self, schedule: &Schedule) -> Result<(), CallError> {
        self.pace.tick(schedule).await;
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
