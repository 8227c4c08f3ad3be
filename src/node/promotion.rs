//! Promotes the learners that replace a voter or have the role `voter`, once they keep up (docs/design/members.md).
//!
//! The task runs on the leader. It decides from the configuration alone, so a new leader carries on.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::{Configuration, MembershipError, Node};
use crate::{
    model::{Member, MemberRole, NodeId},
    raft::MembershipChange,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A learner must keep up for this long before it is promoted.
const PROBATION: Duration = Duration::from_secs(10);
/// A learner keeps up if it acknowledges each entry within this time. It allows for syncs of 1.5 s: under load, an
/// entry waits for room in the window of appends, for the sync in progress, and for its own sync.
const LAG_MAX: Duration = Duration::from_secs(6);
/// A learner's probation starts again if the leader doesn't hear from it for this long.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(4);
/// A voter is back if the leader has heard from it within this time. It is below the silence that admits a replacement.
const SILENCE_MAX: Duration = Duration::from_secs(1);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// The time for which a responsive learner has kept up with the log.
struct Probation {
    since: Instant,
    /// The index that the learner has to acknowledge next, and the time at which the leader's log ended there.
    target: (u64, Instant),
}

impl Probation {
    fn new(last_index: u64, now: Instant) -> Self {
        Self {
            since: now,
            target: (last_index, now),
        }
    }

    /// Returns true once the learner has passed.
    fn update(&mut self, last_index: u64, lag: u64, now: Instant) -> bool {
        let (index, set_at) = self.target;
        if last_index.saturating_sub(lag) >= index {
            self.target = (last_index, now);
        } else if now - set_at > LAG_MAX {
            self.since = now;
        }
        now - self.since >= PROBATION
    }
}

/// Runs until the future is dropped.
pub(super) async fn run(node: Node) {
    let (mut leadership, mut probations) = (node.raft().leadership(), BTreeMap::new());
    while leadership.wait_for(|state| state.lead.is_some()).await.is_ok() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        check_learners(&node, &mut probations).await;
    }
}

async fn check_learners(node: &Node, probations: &mut BTreeMap<NodeId, Probation>) {
    let last_index = node.raft().status().last_log_index.0;
    let Configuration { members, progress, .. } = node.raft().configuration();
    let has_responded = |id: NodeId, within| {
        progress
            .get(&id)
            .and_then(|it| it.since_contact)
            .is_some_and(|age| age <= within)
    };
    let contact_timeout = CONTACT_TIMEOUT.max(node.0.parts.quorum_timeout);
    probations.retain(|id, _| has_responded(*id, contact_timeout));
    for learner in members.iter().filter(|member| !member.voter) {
        let (id, now) = (learner.node_id, Instant::now());
        let has_passed = progress.get(&id).is_some_and(|progress| {
            let probation = probations.entry(id).or_insert_with(|| Probation::new(last_index, now));
            probation.update(last_index, progress.lag, now)
        });
        let result = match learner.predecessor(&members) {
            Some(voter) if has_responded(voter.node_id, SILENCE_MAX) => call_off(node, learner, &members).await,
            _ if has_passed => promote_if_wanted(node, learner, &members).await,
            _ => continue,
        };
        match result {
            // The members have changed, so check again with the new ones.
            Err(MembershipError::InProgress) => return,
            // The leader has already waited for the members, so try again soon.
            Err(MembershipError::NotCaughtUp { .. } | MembershipError::NoQuorum | MembershipError::NotLeader) => {
                continue;
            }
            Err(error) => tracing::warn!(node = %learner.name, %error, "automatic membership change failed"),
            Ok(()) => {}
        }
        probations.remove(&id);
    }
}

async fn promote_if_wanted(node: &Node, learner: &Member, members: &[Member]) -> Result<(), MembershipError> {
    let (id, replaces) = (
        learner.node_id,
        learner.predecessor(members).map(|voter| voter.node_id.0),
    );
    if replaces.is_some() || matches!(node.peers().role_of(id).await, Ok(Some(MemberRole::Voter))) {
        begin_change(node, members).await?.promote(&[id]).await?;
        tracing::info!(target: "audit", node = %learner.name, %id, replaces, "learner promoted automatically");
    }
    Ok(())
}

/// Removes a replacement, because the voter is back with its data.
async fn call_off(node: &Node, learner: &Member, members: &[Member]) -> Result<(), MembershipError> {
    begin_change(node, members)
        .await?
        .remove(learner.node_id, false)
        .await?;
    tracing::info!(target: "audit", node = %learner.name, id = %learner.node_id, "replacement removed: the voter is back");
    Ok(())
}

/// Begins a change, unless the members differ from those on which it was decided.
async fn begin_change(node: &Node, members: &[Member]) -> Result<MembershipChange, MembershipError> {
    let change = node.raft().begin_change(Instant::now() + CHANGE_TIMEOUT).await?;
    (change.members() == members)
        .then_some(change)
        .ok_or(MembershipError::InProgress)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second in which a learner passes, if the leader appends one entry per second.
    fn passes_after(lag_at: impl Fn(u64) -> u64) -> Option<u64> {
        let start = Instant::now();
        let mut probation = Probation::new(100, start);
        (0..60).find(|&second| probation.update(100 + second, lag_at(second), start + Duration::from_secs(second)))
    }

    #[test]
    fn learner_passes_only_after_it_has_kept_up() {
        assert_eq!(passes_after(|_| 0), Some(10));
        assert_eq!(passes_after(|_| 6), Some(10));
        assert_eq!(passes_after(|second| if second <= 20 { 100 } else { 0 }), Some(30));
        assert_eq!(passes_after(|_| 8), None);
    }
}
