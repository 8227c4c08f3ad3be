//! The code shared by the handlers that read the registry.

use tokio::time::Instant;
use tonic::Status;

use crate::{
    node::{Freshness, Node},
    registry::State,
    service::{call::header, limits::Limits, status::read_error},
    wire::{request::ReadOptions, v1},
};

/// Reads the registry's state with the consistency that `options` requires, and returns it with a response header.
pub(in crate::service) async fn read(
    node: &Node,
    options: ReadOptions,
    deadline: Instant,
) -> Result<(v1::Header, State), Status> {
    let (state, freshness) = node.read(options, deadline).await.map_err(read_error)?;
    if matches!(freshness, Freshness::Linearizable) {
        Limits::of_process().resume_read().await;
    }
    Ok((header(node, state.revision(), freshness), state))
}
