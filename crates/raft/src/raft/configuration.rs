//! Reports the cluster's configuration, and what the leader knows about each member.

use std::{collections::BTreeMap, time::Duration};

use openraft::Instant as _;

use super::{
    QuarantineCause, Raft, codec,
    types::{Metrics, StoredMembership},
};
use crate::model::{LogIndex, Member, NodeId, limits::VOTERS_MAX};

/// A new member's id is the log index of the preceding configuration plus this offset, which skips the ids of the
/// initial members. Each configuration has at most one committed successor, so no id is ever used twice.
pub(super) const ID_OFFSET: u64 = VOTERS_MAX as u64 + 1;

/// The newest configuration in a node's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configuration {
    /// The members, ordered by id.
    pub members: Vec<Member>,
    /// True if the configuration is joint, or not yet committed.
    pub is_changing: bool,
    /// The progress of each member. Empty unless this node is the leader.
    pub progress: BTreeMap<NodeId, MemberProgress>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// The number of the leader's entries that the member hasn't acknowledged.
    pub lag: u64,
    /// The time since the member last responded, or `None` if it hasn't responded in this term.
    pub since_contact: Option<Duration>,
    pub is_quarantined: bool,
    /// True if the member is quarantined because it has committed entries that the leader lacks.
    pub has_diverged: bool,
}

impl Raft {
    pub fn configuration(&self) -> Configuration {
        self.shared.metrics(|metrics| {
            let (effective, committed) = (&metrics.membership_config, &metrics.committed_membership_config);
            let members = codec::members_of(effective.membership());
            let quarantine = |id| self.shared.acknowledgements.quarantine(id);
            let progress = |id: NodeId| MemberProgress {
                lag: lag(metrics, id.0),
                since_contact: since_contact(metrics, id.0),
                is_quarantined: quarantine(id).is_some(),
                has_diverged: quarantine(id) == Some(QuarantineCause::Diverged),
            };
            let ids = members.iter().map(|member| member.node_id);
            let ids = ids.filter(|_| metrics.state.is_leader());
            Configuration {
                is_changing: is_joint(effective) || effective.log_id() != committed.log_id(),
                progress: ids.map(|id| (id, progress(id))).collect(),
                members,
            }
        })
    }

    /// Returns true if this node votes in the committed configuration, and in both halves if that is joint.
    pub fn is_committed_voter(&self) -> bool {
        self.shared.metrics(|metrics| {
            let voter_sets = metrics.committed_membership_config.membership().get_joint_config();
            !voter_sets.is_empty() && voter_sets.iter().all(|voters| voters.contains(&metrics.id))
        })
    }

    /// Returns false if member `id` is known to have lost entries that it acknowledged. `last` is the last log index
    /// that the member reported.
    pub fn is_log_intact(&self, id: NodeId, last: LogIndex) -> bool {
        self.shared.acknowledgements.is_log_intact(id, last)
    }

    /// Returns true if this node has applied a configuration that lists it. Its state then includes every write from
    /// before it joined.
    pub fn has_applied_own_join(&self) -> bool {
        let applied = self.shared.hub.view().applied;
        self.shared.metrics(|metrics| {
            let committed = &metrics.committed_membership_config;
            let is_applied = committed.log_id().is_some_and(|log_id| log_id.index() <= applied.0);
            is_applied && committed.membership().get_node(&metrics.id).is_some()
        })
    }

    /// Returns true if this node knows that the removal of a member has been committed. A removal is permanent, because
    /// ids are never reused.
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.shared.metrics(|metrics| {
            let committed = &metrics.committed_membership_config;
            // A configuration from before the member joined doesn't list the member either. Its absence only proves a
            // removal if the configuration is recent enough to include the join.
            let includes_join = committed
                .log_id()
                .is_some_and(|log_id| log_id.index() + ID_OFFSET > id.0);
            includes_join && committed.membership().get_node(&id.0).is_none()
        })
    }
}

/// Returns the index after the last entry that a member has acknowledged to this leader.
pub(super) fn acknowledged_end(metrics: &Metrics, id: u64) -> u64 {
    let matched = metrics.replication.as_ref().and_then(|matched| *matched.get(&id)?);
    matched.map_or(0, |matched| matched.index() + 1)
}

pub(super) fn log_end(metrics: &Metrics) -> u64 {
    metrics.last_log_index.map_or(0, |index| index + 1)
}

pub(super) fn lag(metrics: &Metrics, id: u64) -> u64 {
    if id == metrics.id {
        return 0;
    }
    log_end(metrics).saturating_sub(acknowledged_end(metrics, id))
}

/// Returns the time since member `id` last acknowledged a message, to within one heartbeat interval.
pub(super) fn since_contact(metrics: &Metrics, id: u64) -> Option<Duration> {
    if id == metrics.id {
        return Some(Duration::ZERO);
    }
    Some(metrics.heartbeat.as_ref()?.get(&id)?.as_ref()?.elapsed())
}

pub(super) fn is_joint(configuration: &StoredMembership) -> bool {
    configuration.membership().get_joint_config().len() > 1
}
