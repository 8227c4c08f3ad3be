//! etcd's `hasleader` metadata, with which a client asks a node that is cut off to fail instead of waiting.
//!
//! A new call fails at once. An open stream outlasts an election, because reopening all streams would be expensive.

use std::{future, time::Duration};

use http::HeaderMap;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::error;
use crate::{
    node::{Node, NodeError},
    service::shared::watches::ensure_recent,
};

/// A node that has had no contact with a quorum for this long has no leader, even if it still knows one.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn is_requested(metadata: &HeaderMap) -> bool {
    metadata.get("hasleader").is_some_and(|value| value == "true")
}

fn has_leader(node: &Node) -> bool {
    let silence = node.age().unwrap_or_else(|| node.uptime());
    node.leader_id().is_some() && (silence <= NO_LEADER_TIMEOUT || node.is_behind())
}

pub(in crate::service) fn check_new_call(node: &Node, metadata: &HeaderMap) -> Result<(), Status> {
    if is_requested(metadata) && !has_leader(node) {
        return Err(error::no_leader());
    }
    Ok(())
}

pub(super) async fn check_open_stream(node: &Node) -> Result<(), Status> {
    let result = ensure_recent(node, Some(NO_LEADER_TIMEOUT), Instant::now() + CHECK_INTERVAL).await;
    result.map_err(|_| error::no_leader())
}

/// Runs the task of a stream until the node stops or, if `requires_leader`, loses its leader.
pub(super) async fn run_stream(
    node: &Node,
    requires_leader: bool,
    task: impl Future<Output = Result<(), Status>>,
) -> Result<(), Status> {
    let monitor = async {
        if !requires_leader {
            return future::pending().await;
        }
        loop {
            sleep(CHECK_INTERVAL).await;
            check_open_stream(node).await?;
        }
    };
    let result = tokio::select! {
        biased;
        () = node.stopping().cancelled_owned() => return Err(error::from_node(NodeError::ShuttingDown)),
        result = task => result,
        result = monitor => result,
    };
    result.map_err(|status| match status.code() {
        Code::Unavailable if requires_leader && !has_leader(node) => error::no_leader(),
        _ => status,
    })
}
