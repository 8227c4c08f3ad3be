//! Counts the agent's connections, responses and tasks, for its metrics.

use std::{sync::Arc, time::SystemTime};

use http::StatusCode;
use tokio::runtime::Handle;

use super::config::Protocol;
use crate::metrics::Counter;

const STATUS_CLASSES: [&str; 4] = ["2xx", "3xx", "4xx", "5xx"];

pub(super) struct Counts {
    pub(super) started_at: SystemTime,
    /// The accepted connections, by protocol. Each open connection holds a reference.
    connections: [Arc<Counter>; Protocol::COUNT],
    pub(super) consul_responses: ResponseCounts,
    pub(super) eureka_responses: ResponseCounts,
    pub(super) dns_queries: Counter,
    runtimes: Vec<Handle>,
}

impl Counts {
    pub(super) fn new(runtimes: Vec<Handle>) -> Self {
        Self {
            started_at: SystemTime::now(),
            connections: Default::default(),
            consul_responses: Default::default(),
            eureka_responses: Default::default(),
            dns_queries: Counter::new(),
            runtimes,
        }
    }

    pub(super) fn tasks(&self) -> u64 {
        self.runtimes
            .iter()
            .map(|it| it.metrics().num_alive_tasks() as u64)
            .sum()
    }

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
}

/// The number of HTTP responses in each status class.
#[derive(Default)]
pub(super) struct ResponseCounts([Counter; STATUS_CLASSES.len()]);

impl ResponseCounts {
    pub(super) fn record(&self, status: StatusCode) {
        self.0[usize::from(status.as_u16() / 100).clamp(2, 5) - 2].increment();
    }

    pub(super) fn samples(&self) -> impl Iterator<Item = ([(&'static str, &'static str); 1], u64)> {
        STATUS_CLASSES
            .into_iter()
            .map(|class| [("status", class)])
            .zip(self.0.iter().map(Counter::value))
    }
}
