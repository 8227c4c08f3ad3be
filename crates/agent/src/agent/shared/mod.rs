//! The state and the code that the adapters have in common.

pub(super) mod audit;
pub(super) mod context;
pub(super) mod counts;
#[cfg(test)]
pub(super) mod fixture;
pub(super) mod http_server;
pub(super) mod metrics;
