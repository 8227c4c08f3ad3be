//! Counts the agent's connections, responses and tasks, for its metrics.

use std::{sync::Arc, time::SystemTime};

use http::StatusCode;
use tokio::runtime::Handle;

use crate::{
    agent::protocol::Protocol,
    metrics::{Counter, task_wakeups},
};

const STATUS_CLASSES: [&str; 4] = ["2xx", "3xx", "4xx", "5xx"];

pub(in crate::agent) struct Counts {
    pub(in crate::agent) started_at: SystemTime,
    /// The accepted connections, by protocol. Each open connection holds a reference.
    connections: [Arc<Counter>; Protocol::COUNT],
    pub(in crate::agent) consul_responses: ResponseCounts,
    pub(in crate::agent) eureka_responses: ResponseCounts,
    pub(in crate::agent) dns_queries: Counter,
    /// The calls without a token, by protocol.
    pub(in crate::agent) anonymous_calls: [Counter; Protocol::COUNT],
    runtimes: Vec<Handle>,
}

impl Counts {
    pub(in crate::agent) fn new(runtimes: Vec<Handle>) -> Self {
        Self {
            started_at: SystemTime::now(),
            connections: Default::default(),
            consul_responses: Default::default(),
            eureka_responses: Default::default(),
            dns_queries: Counter::new(),
            anonymous_calls: Default::default(),
            runtimes,
        }
    }

    pub(in crate::agent) fn tasks(&self) -> u64 {
        self.runtimes
            .iter()
            .map(|it| it.metrics().num_alive_tasks() as u64)
            .sum()
    }

    pub(in crate::agent) fn task_wakeups(&self) -> Option<u64> {
        self.runtimes.iter().map(task_wakeups).sum()
    }

    /// Counts a connection, which is open until the result is dropped.
    pub(in crate::agent) fn open_connection(&self, protocol: Protocol) -> impl Send + use<> {
        let accepted = &self.connections[protocol as usize];
        accepted.increment();
        Arc::clone(accepted)
    }

    pub(in crate::agent) fn open_connections(&self, protocol: Protocol) -> u64 {
        Arc::strong_count(&self.connections[protocol as usize]) as u64 - 1
    }

    pub(in crate::agent) fn accepted_connections(&self, protocol: Protocol) -> u64 {
        self.connections[protocol as usize].value()
    }
}

/// The number of HTTP responses in each status class.
#[derive(Default)]
pub(in crate::agent) struct ResponseCounts([Counter; STATUS_CLASSES.len()]);

impl ResponseCounts {
    pub(in crate::agent) fn record(&self, status: StatusCode) {
        self.0[usize::from(status.as_u16() / 100).clamp(2, 5) - 2].increment();
    }

    pub(in crate::agent) fn samples(&self) -> impl Iterator<Item = ([(&'static str, &'static str); 1], u64)> {
        STATUS_CLASSES
            .into_iter()
            .map(|class| [("status", class)])
            .zip(self.0.iter().map(Counter::value))
    }
}
