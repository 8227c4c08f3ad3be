//! Counts the agent's connections and responses, for its metrics.

use std::{sync::Arc, time::SystemTime};

use http::StatusCode;

use super::config::Protocol;
use crate::metrics::Counter;

const STATUS_CLASSES: [&str; 4] = ["2xx", "3xx", "4xx", "5xx"];

pub(super) struct Counts {
    pub(super) started_at: SystemTime,
    /// The accepted connections, by protocol. Each open connection holds a reference.
    connections: [Arc<Counter>; Protocol::ALL.len()],
    consul_responses: [Counter; STATUS_CLASSES.len()],
    pub(super) dns_queries: Counter,
}

impl Default for Counts {
    fn default() -> Self {
        Self {
            started_at: SystemTime::now(),
            connections: Default::default(),
            consul_responses: Default::default(),
            dns_queries: Counter::new(),
        }
    }
}

impl Counts {
    /// Counts a connection, which is open until the result is dropped.
    pub(super) fn open_connection(&self, protocol: Protocol) -> impl Send + use<> {
        let accepted = &self.connections[protocol as usize];
        accepted.increment();
        Arc::clone(accepted)
    }

    pub(super) fn open_connections(&self, protocol: Protocol) -> u64 {
        Arc::strong_count(&self.connections[protocol as usize]) as u64 - 1
    }

    pub(super) fn accepted_connections(&self, protocol: Protocol) -> u64 {
        self.connections[protocol as usize].value()
    }

    pub(super) fn record_consul_response(&self, status: StatusCode) {
        self.consul_responses[usize::from(status.as_u16() / 100).clamp(2, 5) - 2].increment();
    }

    pub(super) fn consul_responses(&self) -> impl Iterator<Item = (&'static str, u64)> {
        STATUS_CLASSES
            .into_iter()
            .zip(self.consul_responses.iter().map(Counter::value))
    }
}
