//! Finds the members that the leader can't replicate to, and membership changes that don't complete.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::problem::Problem;
use crate::{
    model::{LogIndex, Member},
    node::AlarmKind,
    raft::{Configuration, QuarantineCause, RaftStatus},
};

/// A member is lagging if it lacks an entry that is older than this. The threshold is a duration, because a suitable
/// number of entries would depend on the load.
const LAG_MAX: Duration = Duration::from_secs(3);

pub(super) struct ReplicationMonitor {
    /// A member is unreachable if it hasn't responded for this long.
    contact_timeout: Duration,
    /// The time of each recent check and this node's last log index at that time, oldest first.
    log_ends: VecDeque<(Instant, LogIndex)>,
    /// The log index that this node had reached [`LAG_MAX`] before the latest check.
    overdue_index: LogIndex,
}

impl ReplicationMonitor {
    pub(super) fn new(contact_timeout: Duration) -> Self {
        Self {
            contact_timeout,
            log_ends: VecDeque::new(),
            overdue_index: LogIndex(0),
        }
    }

    pub(super) fn problems(
        &mut self,
        status: &RaftStatus,
        configuration: &Configuration,
        now: Instant,
    ) -> Vec<Problem> {
        self.log_ends.push_back((now, status.last_log_index));
        while let Some((_, index)) = self.log_ends.pop_front_if(|(time, _)| now - *time >= LAG_MAX) {
            self.overdue_index = index;
        }
        let check = |member| self.check_member(member, status, configuration);
        let mut problems: Vec<_> = configuration.members.iter().filter_map(check).collect();
        let members = &configuration.members;
        problems.extend(
            members
                .iter()
                .filter_map(|member| member.predecessor(members))
                .map(|voter| {
                    let text = format!("{} has lost its data, and its replacement doesn't vote yet", voter.name);
                    Problem::new(AlarmKind::ReplacementStuck, Some(&voter.name), text)
                }),
        );
        if configuration.is_changing {
            let text = "a membership change has not completed, and blocks all further changes";
            problems.push(Problem::new(AlarmKind::MembershipChangeStuck, None, text));
        }
        problems
    }

    /// Returns a member's most severe problem, if any. Always returns `None` if this node isn't the leader.
    fn check_member(&self, member: &Member, status: &RaftStatus, configuration: &Configuration) -> Option<Problem> {
        let progress = configuration.progress.get(&member.node_id)?;
        let acknowledged = status.last_log_index.0.saturating_sub(progress.lag);
        let members = &configuration.members;
        let (kind, text) = if members.iter().any(|other| other.predecessor(members) == Some(member)) {
            // The problems of the replacement are reported under the same name.
            return None;
        } else if progress.is_quarantined {
            let cause = match progress.has_diverged {
                true => QuarantineCause::Diverged,
                false => QuarantineCause::LostEntries,
            };
            return Some(Problem::quarantine(&member.name, cause));
        } else if progress
            .since_contact
            .is_none_or(|silence| silence > self.contact_timeout)
        {
            let text = format!(
                "is not responding to the leader on its peer address {}",
                member.peer_address
            );
            (AlarmKind::MemberUnreachable, text)
        } else if progress.lag > 0 && acknowledged < self.overdue_index.0 {
            let text = format!("is more than {} s behind the leader's log", LAG_MAX.as_secs());
            (AlarmKind::MemberLagging, text)
        } else {
            return None;
        };
        Some(Problem::new(
            kind,
            Some(&member.name),
            format!("{} {text}", member.name),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{NodeId, Term},
        raft::{MemberProgress, Role},
    };

    const HEALTHY: MemberProgress = MemberProgress {
        lag: 0,
        since_contact: Some(Duration::ZERO),
        is_quarantined: false,
        has_diverged: false,
    };

    /// Checks a member once per second while the log grows by `rate` entries per second. Returns the alarm from the
    /// last check, if any.
    fn problem(rate: u64, progress: MemberProgress) -> Option<AlarmKind> {
        let (mut monitor, start) = (ReplicationMonitor::new(Duration::from_secs(2)), Instant::now());
        let configuration = Configuration {
            members: vec![Member {
                node_id: NodeId(2),
                name: "n2".parse().unwrap(),
                peer_address: String::new(),
                client_address: String::new(),
                voter: true,
            }],
            is_changing: false,
            progress: [(NodeId(2), progress)].into(),
        };
        let mut problems = Vec::new();
        for second in 0..10 {
            let status = RaftStatus {
                role: Role::Leader,
                term: Term(1),
                leader: Some(NodeId(1)),
                last_log_index: LogIndex(100 + rate * second),
                committed_index: LogIndex(0),
                applied_index: LogIndex(0),
                snapshot_index: None,
                purged_index: None,
                matched_indexes: [].into(),
            };
            problems = monitor.problems(&status, &configuration, start + Duration::from_secs(second));
        }
        problems.first().map(|problem| problem.kind)
    }

    #[test]
    fn lag_is_judged_by_age_and_not_by_entries() {
        let behind = |lag| MemberProgress { lag, ..HEALTHY };
        assert_eq!(problem(0, HEALTHY), None);
        assert_eq!(problem(0, behind(1)), Some(AlarmKind::MemberLagging));
        assert_eq!(problem(1_000, behind(3_000)), None);
        assert_eq!(problem(1_000, behind(3_001)), Some(AlarmKind::MemberLagging));
    }

    #[test]
    fn member_has_only_its_worst_problem() {
        let mut progress = MemberProgress { lag: 50, ..HEALTHY };
        for since_contact in [None, Some(Duration::from_secs(3))] {
            progress.since_contact = since_contact;
            assert_eq!(problem(0, progress), Some(AlarmKind::MemberUnreachable));
        }
        progress.is_quarantined = true;
        assert_eq!(problem(0, progress), Some(AlarmKind::MemberQuarantined));
        progress.has_diverged = true;
        assert_eq!(problem(0, progress), Some(AlarmKind::LogDiverged));
    }
}
