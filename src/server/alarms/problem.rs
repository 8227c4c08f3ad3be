//! The finding of a check, which becomes an alarm if it lasts.

use crate::{model::NodeName, node::AlarmKind, raft::QuarantineCause};

/// A problem found by a check. If the problem persists, an alarm is raised.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) kind: AlarmKind,
    /// The member that has the problem, or `None` if it concerns the cluster as a whole.
    pub(super) member: Option<NodeName>,
    pub(super) text: String,
}

impl Problem {
    pub(super) fn new(kind: AlarmKind, member: Option<&NodeName>, text: impl Into<String>) -> Self {
        let (member, text) = (member.cloned(), text.into());
        Self { kind, member, text }
    }

    /// Returns the problem of a quarantined member. The member and the leader report it alike.
    pub(super) fn quarantine(member: &NodeName, cause: QuarantineCause) -> Self {
        let kind = match cause {
            QuarantineCause::LostEntries => AlarmKind::MemberQuarantined,
            QuarantineCause::Diverged => AlarmKind::LogDiverged,
        };
        Self::new(
            kind,
            Some(member),
            format!("{member} {cause}, and neither votes nor serves"),
        )
    }
}

/// Joins the names of members with commas.
pub(super) fn join_names(names: &[NodeName]) -> String {
    names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
}
