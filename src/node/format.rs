//! Upgrades the cluster's data format once all members support a newer one (see [`FORMAT`](crate::wire::FORMAT)).
//!
//! While the cluster uses an older format than the leader supports, the leader polls all members, including learners.
//! It proposes the upgrade once every member has supported a newer format for the configured delay. Until then, any
//! member can be rolled back to the previous release.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::Node;
use crate::{
    model::{Member, Term},
    registry::Format,
    wire::command::Write,
};

/// The time to wait before upgrading, once all members support a newer format.
pub const FORMAT_UPGRADE_DELAY: Duration = Duration::from_secs(60);
/// The number of times that the members are polled per [`FORMAT_UPGRADE_DELAY`].
const POLLS_PER_UPGRADE_DELAY: u32 = 12;
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The newest format that all members support, and the time at which that was first observed.
type UpgradeCandidate = Option<(u32, Instant)>;

/// Runs the format upgrade while this node is the leader. Returns once the cluster uses the newest format that this
/// binary supports.
pub(super) async fn upgrade(node: Node) {
    let mut candidate = None;
    while active_format(&node) < node.raft().newest_format() {
        tokio::time::sleep(node.0.parts.format_delay / POLLS_PER_UPGRADE_DELAY).await;
        candidate = try_upgrade(&node, candidate).await;
    }
}

fn active_format(node: &Node) -> u32 {
    node.hub().view().state.format().number
}

/// Polls all members for the newest log format that they support. Upgrades to a newer format once every member has
/// supported that format for at least `format_delay`.
async fn try_upgrade(node: &Node, candidate: UpgradeCandidate) -> UpgradeCandidate {
    // A node of a new cluster only learns the format from its first snapshot.
    if active_format(node) >= node.raft().newest_format() {
        return None;
    }
    let term = node.raft().leadership().borrow().lead?.term;
    let format_max = match node.hub().view().state.settings().format_max {
        0 => u32::MAX,
        max if max <= active_format(node) => return None,
        max => max,
    };
    let members = node.raft().members();
    let formats = join_all(members.iter().map(|member| newest_format_of(node, member))).await;
    for (member, _) in members.iter().zip(&formats).filter(|(_, format)| **format == 0) {
        tracing::warn!(node = %member.name, "Raft log format upgrade is waiting for an unreachable member");
    }
    let newest = formats.into_iter().min()?.min(format_max);
    if newest <= active_format(node) {
        return None;
    }
    let (format, since) = match candidate {
        Some((format, since)) => (format.min(newest), since),
        None => (newest, Instant::now()),
    };
    if since.elapsed() < node.0.parts.format_delay {
        return Some((format, since));
    }
    // Block membership changes until the upgrade is applied, so that no outdated node can join unnoticed.
    let change = node.raft().begin_change(Instant::now() + PROPOSE_TIMEOUT).await.ok()?;
    if change.members() == members {
        propose(node, format, term).await;
    }
    None
}

/// Returns the newest data format version that a member supports, or 0 if it doesn't respond.
async fn newest_format_of(node: &Node, member: &Member) -> u32 {
    if member.node_id == node.node_id() {
        return node.raft().newest_format();
    }
    match node.peers().hello(&member.peer_address).await {
        Ok(hello) if hello.node_id == member.node_id.0 => hello.format,
        Ok(_) | Err(_) => 0,
    }
}

async fn propose(node: &Node, number: u32, term: Term) {
    let write = Write::set_format(Format::of_this_version(number));
    let propose_by = node.now() + PROPOSE_TIMEOUT;
    let result = node.0.proposer.write(write, Some(term), propose_by).await;
    match result.map(|(_, reply)| reply.result) {
        Ok(Ok(_)) => tracing::info!(format = number, "Raft log format upgraded"),
        // The `format_max` setting was lowered concurrently.
        Ok(Err(rejection)) => tracing::info!(%rejection, "Raft log format upgrade rejected"),
        // A later check retries the upgrade, on this node or on the next leader.
        Err(failure) => tracing::warn!(?failure, "Raft log format upgrade failed"),
    }
}
