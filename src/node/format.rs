//! Upgrades the cluster's data format once all members support a newer one (see [`FORMAT`](crate::wire::FORMAT)).
//!
//! While the cluster uses an older format than the leader supports, the leader polls all members, including learners.
//! It proposes the upgrade once every member has supported a newer format for the configured delay. Until then, any
//! member can be rolled back to the previous release.
//!
//! Below [`Format::OLDEST_WRITABLE`], the cluster refuses writes, so the leader waits neither for the delay nor for a
//! minority that is down. A member that returns with an older release stops at the new format, with its data intact.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use super::Node;
use crate::{
    model::{Member, Term},
    registry::Format,
    throttle::Throttle,
    wire::command::Write,
};

/// The time to wait before upgrading, once all members support a newer format.
pub const FORMAT_UPGRADE_DELAY: Duration = Duration::from_secs(60);
/// The number of times that the members are polled per [`FORMAT_UPGRADE_DELAY`].
const POLLS_PER_UPGRADE_DELAY: u32 = 12;
/// The interval between attempts to leave a format in which the cluster refuses writes.
const RAISE_INTERVAL: Duration = Duration::from_millis(50);
/// The time for which a member that hangs can delay such an attempt. It allows for round trips of 600 ms.
const RAISE_POLL_TIMEOUT: Duration = Duration::from_millis(1_500);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The newest format that all members support, and the time at which that was first observed.
type UpgradeCandidate = Option<(u32, Instant)>;

/// Runs the format upgrade while this node is the leader. Returns once the cluster uses the newest format that this
/// binary supports.
pub(super) async fn upgrade(node: Node) {
    let warnings = Throttle::new(WARNING_INTERVAL);
    while active_format(&node) < Format::OLDEST_WRITABLE {
        tokio::time::sleep(RAISE_INTERVAL).await;
        try_raise(&node, &warnings).await;
    }
    let mut candidate = None;
    while active_format(&node) < node.raft().newest_format() {
        tokio::time::sleep(node.0.parts.format_delay / POLLS_PER_UPGRADE_DELAY).await;
        candidate = try_upgrade(&node, candidate).await;
    }
}

fn active_format(node: &Node) -> u32 {
    node.hub().view().state.format().number
}

/// Raises the format to [`Format::OLDEST_WRITABLE`] if a majority of the voters supports it, and no member is too old.
async fn try_raise(node: &Node, warnings: &Throttle) {
    let Some(lead) = node.raft().leadership().borrow().lead else {
        return;
    };
    let view = node.hub().view();
    // A node of a new cluster only learns the format from its first snapshot.
    if view.state.format().number >= Format::OLDEST_WRITABLE || view.state.is_pinned_to_old_format() {
        return;
    }
    let members = node.raft().members();
    let ask = |member| timeout(RAISE_POLL_TIMEOUT, newest_format_of(node, member));
    let responses = join_all(members.iter().map(ask)).await;
    let formats = responses.into_iter().map(Result::unwrap_or_default);
    let (mut voters, mut supporting_voters) = (0, 0);
    for (member, format) in members.iter().zip(formats) {
        if let Some(Err(reason)) = format.map(|format| check_member_format(member.name.as_str(), format)) {
            if warnings.allow() {
                tracing::warn!(reason, "cannot raise the Raft log format");
            }
            return;
        }
        voters += usize::from(member.voter);
        supporting_voters += usize::from(member.voter && format.is_some());
    }
    if supporting_voters > voters / 2 {
        propose(node, Format::OLDEST_WRITABLE, lead.term).await;
    }
}

/// Fails with the step to take if a node whose newest format is `format` is too old to be a member.
pub(crate) fn check_member_format(name: &str, format: u32) -> Result<(), String> {
    if format >= Format::OLDEST_WRITABLE {
        return Ok(());
    }
    Err(format!(
        "{name} runs a release before 0.4.0, which can't share a cluster with this one: stop all nodes and upgrade them \
         together, or upgrade them to 0.4.0 first"
    ))
}

/// Polls all members for the newest log format that they support. Upgrades to a newer format once every member has
/// supported that format for at least `format_delay`.
async fn try_upgrade(node: &Node, candidate: UpgradeCandidate) -> UpgradeCandidate {
    // Another leader may have upgraded the format since the last poll.
    if active_format(node) >= node.raft().newest_format() {
        return None;
    }
    // An upgrade that has skipped a step can still be rolled back.
    if node.awaits_access_choice(node.state().access()) {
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
    for (member, _) in members.iter().zip(&formats).filter(|(_, format)| format.is_none()) {
        tracing::warn!(node = %member.name, "Raft log format upgrade is waiting for an unreachable member");
    }
    let newest = formats.into_iter().min()??.min(format_max);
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

/// Returns the newest data format version that a member supports, or `None` if it doesn't respond.
async fn newest_format_of(node: &Node, member: &Member) -> Option<u32> {
    if member.node_id == node.node_id() {
        return Some(node.raft().newest_format());
    }
    match node.peers().hello(&member.peer_address).await {
        Ok(hello) if hello.node_id == member.node_id.0 => Some(hello.format),
        Ok(_) | Err(_) => None,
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
        Err(failure) => tracing::info!(?failure, "Raft log format upgrade postponed"),
    }
}
