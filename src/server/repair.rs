//! Replaces a member that has lost log entries, without leaving the process (docs/design/members.md).
//!
//! The node shuts down, sets its data aside, and starts again as an empty node. The cluster then treats it like any
//! member that has lost its disk (docs/design/members.md).

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{error::ServerError, raft_runtime::RaftRuntime, running_node::RunningNode};
use crate::{
    config::Config,
    storage::{DataDir, OpenError},
};

/// The time for the last tasks of the old node to release its data directory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Shuts `node` down, and empties its data directory. Returns the configuration with which it joins its cluster again.
pub(super) async fn set_aside(
    node: RunningNode,
    config: &Config,
    raft_runtime: &mut RaftRuntime,
) -> Result<Config, ServerError> {
    tracing::info!("repairing this node: it sets its data aside, and joins the cluster as a new member");
    let mut join = config.seeds();
    join.extend(node.member_addresses());
    join.sort_unstable();
    join.dedup();
    node.shut_down_for_repair().await?;
    raft_runtime.restart().await?;
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while let Err(error) = DataDir::open(&config.data_dir) {
        if !matches!(error, OpenError::InUse { .. }) || Instant::now() >= deadline {
            return Err(error.into());
        }
        sleep(RELEASE_POLL_INTERVAL).await;
    }
    // The cluster is known to be running, so this node must neither found nor restore one.
    Ok(Config {
        join,
        initial_cluster: Vec::new(),
        restore: None,
        ..config.clone()
    })
}
