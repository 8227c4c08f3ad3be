//! The writers of the watch workload. Each has a ring of records and changes them in turn.

use std::time::{Duration, Instant};

use tonic::transport::Channel;

use super::super::{
    measure::{CallError, Caller, Mark, Pace, Schedule, micros},
    run::RecordFactory,
    target::with_timeout,
};
use crate::wire::{
    unread::registry_client::RegistryClient,
    v1::{self, register_request::Hold},
};

/// A writer with its ring of records.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) client: RegistryClient<Channel>,
    pub(super) record_factory: RecordFactory,
    pub(super) service: String,
    pub(super) lease_id: i64,
    pub(super) number: usize,
    /// The number of records in the ring.
    pub(super) ring: u64,
    /// The time from which the timestamps in marks are counted.
    pub(super) epoch: Instant,
    pub(super) pace: Pace,
    pub(super) timeout: Duration,
    /// The number of acknowledged writes.
    pub(super) written: u64,
    /// The last write, if it failed. It is repeated unchanged until it is acknowledged, so that no number is skipped.
    pub(super) unacknowledged: Option<v1::RegisterRequest>,
}

impl Writer {
    fn next_write(&self) -> v1::RegisterRequest {
        let mark = Mark {
            writer: self.number,
            number: self.written,
            sent_us: micros(self.epoch.elapsed()),
        };
        let id = format!("{}-{}", self.number, self.written % self.ring);
        v1::RegisterRequest {
            instance: Some(v1::Instance {
                version: mark.text(),
                ..self.record_factory.instance(&self.service, id)
            }),
            hold: Some(Hold::LeaseId(self.lease_id)),
            request_id: roster_client::request_id(),
            ..Default::default()
        }
    }
}

impl Caller for Writer {
    async fn prepare(&mut self, schedule: &Schedule) -> Result<(), CallError> {
        self.pace.tick(schedule).await;
        Ok(())
    }

    async fn call(&mut self) -> Result<u64, CallError> {
        let request = self.unacknowledged.take().unwrap_or_else(|| self.next_write());
        match self.client.register(with_timeout(request.clone(), self.timeout)).await {
            Ok(_) => {
                self.written += 1;
                Ok(1)
            }
            Err(status) => {
                self.unacknowledged = Some(request);
                Err(status.into())
            }
        }
    }
}
