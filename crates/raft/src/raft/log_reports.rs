//! Tells other members what this node knows about their logs, and checks this node's log against their reports.
//!
//! A node is only ever quarantined on the evidence of its own log at the time of the check. A late report, or one that
//! was meant for another copy of the data directory, is therefore harmless.

use openraft::Instant as _;

use super::{
    codec::{log_id_from_proto, log_id_to_proto},
    divergence,
    quarantine::Ack,
    replaced_voters::is_sole_voter,
    shared::{SharedState, voters_of},
    standing::{Comparison, ReportedCommit},
    types::{LogId, Metrics, Vote},
};
use crate::{
    model::{LogIndex, NodeId},
    peer::LogReport,
    storage::{Quarantine, QuarantineCause},
    wire::internal,
};

impl SharedState {
    pub(super) fn report_for(&self, peer: NodeId) -> LogReport {
        let cause = self.standing.cause();
        let own = LogReport {
            last_index: self.log.last_index().0,
            quarantine: cause.map_or("", QuarantineCause::name).to_owned(),
            ..LogReport::default()
        };
        // The rest would describe a history that the cluster has left.
        if cause == Some(QuarantineCause::Diverged) {
            return own;
        }
        let has_started_term = self.leadership.borrow().lead.is_some();
        let (committed, voters, has_quorum) = self.metrics(|metrics| {
            let voters = voters_of(&metrics.membership_config);
            (metrics.local_committed, voters, self.has_quorum(metrics))
        });
        let comparison = self.standing.comparisons.lock().get(&peer).copied();
        let comparison = comparison.filter(|it| it.term == self.metrics(|metrics| metrics.current_term));
        let compared = |is_lacking: bool| {
            let comparison = comparison.filter(|it| it.is_lacking == is_lacking)?;
            Some(log_id_to_proto(&comparison.committed))
        };
        let ack = self.acknowledgements.last_ack(peer);
        LogReport {
            kept: compared(false),
            contradicted: compared(true),
            committed: committed.as_ref().map(log_id_to_proto),
            acknowledged: ack.map(|ack| log_id_to_proto(&ack.entry)),
            acknowledged_in_term: ack.map_or(0, |ack| ack.term),
            lost: self.acknowledgements.lost_entry(peer).as_ref().map(log_id_to_proto),
            leads_quorum: cause.is_none() && has_started_term && has_quorum,
            voters,
            receiver_name: self.member_name(peer).unwrap_or_default(),
            ..own
        }
    }

    fn member_name(&self, id: NodeId) -> Option<String> {
        self.metrics(|metrics| Some(metrics.membership_config.membership().get_node(&id.0)?.name.clone()))
    }

    /// Returns true if this node has committed an entry as the leader, and a quorum has acknowledged it so recently
    /// that it can't have elected another one.
    fn has_quorum(&self, metrics: &Metrics) -> bool {
        // Receivers take the reporter for the winner of the term of its last committed entry.
        let commit_term = metrics.local_committed.map(|id| id.committed_leader_id().term);
        if commit_term.map(|term| Vote::new_committed(term, metrics.id)) != Some(metrics.vote) {
            return false;
        }
        let silence = metrics.last_quorum_acked.map(|at| at.elapsed());
        is_sole_voter(metrics) || silence.is_some_and(|silence| silence < self.options.timings.election_max)
    }

    /// Records the condition of the node that answers at a member's address. Its own calls say nothing about that,
    /// because they could come from a copy of its data directory.
    pub(super) fn record_condition(&self, peer: NodeId, report: &LogReport) {
        let cause = QuarantineCause::from_name(&report.quarantine);
        self.acknowledgements
            .record_condition(peer, cause, LogIndex(report.last_index));
    }

    /// Acts on a member's report.
    pub(super) async fn check_report(&self, reporter: NodeId, report: &LogReport) {
        // A leader that has forgotten this node's join gives its id to the next node that joins.
        if !["", self.options.identity.name.as_str()].contains(&report.receiver_name.as_str()) {
            return;
        }
        let cause = QuarantineCause::from_name(&report.quarantine);
        if cause == Some(QuarantineCause::Diverged) {
            self.standing.forget_reported_commit(reporter);
        } else if let Some(committed) = decode(report.committed) {
            if let Some(voters) = report.voters.clone() {
                self.check_reported_commit(reporter, ReportedCommit { committed, voters })
                    .await;
            }
            if cause.is_some() {
                self.compare_with_own_log(reporter, committed).await;
            }
        }
        if self.standing.cause().is_none() {
            self.check_own_log(reporter, report).await;
        } else if report.leads_quorum {
            self.check_replaceable(reporter, report);
        }
    }

    async fn check_reported_commit(&self, reporter: NodeId, commit: ReportedCommit) {
        if let Some(voters) = commit.committed_voters() {
            self.check_sole_voter_against_report(reporter, voters).await;
        }
        self.standing
            .record_reported_commit(reporter, commit, self.committed_voters());
    }

    /// If this node leads, finds out whether it has the last committed entry of a member that awaits its repair.
    async fn compare_with_own_log(&self, member: NodeId, committed: LogId) {
        if !self.metrics(|metrics| metrics.state.is_leader()) {
            return;
        }
        let comparison = self.core_state(move |state| Comparison {
            committed,
            is_lacking: divergence::lacks(state, committed),
            term: state.vote_ref().leader_id.term,
        });
        if let Some(comparison) = comparison.await {
            self.standing.comparisons.lock().insert(member, comparison);
        }
    }

    /// Decides by the report of a leader with a quorum whether this quarantined node has writes that the cluster lacks.
    fn check_replaceable(&self, leader: NodeId, report: &LogReport) {
        let committed = self.metrics(|metrics| metrics.local_committed);
        if let Some((own, leaders)) = committed.zip(decode(report.committed))
            && !self.check_sole_winner(&Vote::new_committed(leaders.committed_leader_id().term, leader.0), own)
        {
            return;
        }
        if decode(report.kept) == committed {
            self.standing.replaceable.notify_waiters();
        } else if let Some(committed) = committed.filter(|id| decode(report.contradicted) == Some(*id)) {
            self.diverge(format!(
                "this node has committed {committed}, which node {leader}, the leader, lacks"
            ));
        }
    }

    /// Quarantines this node if a member's report proves that it has lost entries.
    async fn check_own_log(&self, reporter: NodeId, report: &LogReport) {
        let (acknowledged, lost) = (decode(report.acknowledged), decode(report.lost));
        let committed = self.metrics(|metrics| metrics.local_committed);
        if acknowledged.max(lost) <= committed {
            return;
        }
        let own = self.core_state(|state| (state.vote_ref().leader_id.term, state.log_ids.last().copied()));
        let Some((term, last)) = own.await else { return };
        let ack = acknowledged.map(|entry| Ack::new(entry, report.acknowledged_in_term));
        if let Some(missing) = missing_entry(ack, lost, term, last) {
            let last = last.map_or_else(|| "is empty".to_owned(), |last| format!("ends at {last}"));
            // Entries that were committed without the missing one, and by no later leader, are of another history.
            let has_moved_on = committed.is_some_and(|id| id.index() > self.last_index_at_start.0)
                && term <= missing.committed_leader_id().term;
            let cause = match has_moved_on {
                true => QuarantineCause::Diverged,
                false => QuarantineCause::LostEntries,
            };
            self.withdraw(Quarantine {
                cause,
                evidence: format!("this node has acknowledged {missing} to node {reporter}, but its log {last}"),
            });
        }
    }
}

fn decode(id: Option<internal::LogId>) -> Option<LogId> {
    log_id_from_proto(&id?).ok()
}

/// Returns a reported entry that a node in `term`, whose log ends at `last`, must have but doesn't.
fn missing_entry(ack: Option<Ack>, lost: Option<LogId>, term: u64, last: Option<LogId>) -> Option<LogId> {
    // The leader of a later term may have truncated an acknowledged entry.
    let acknowledged = ack.filter(|ack| ack.term >= term).map(|ack| ack.entry);
    acknowledged.max(lost).filter(|id| Some(*id) > last)
}

#[cfg(test)]
mod tests {
    use super::{super::types::log_id, *};

    #[test]
    fn entry_is_missing_unless_a_later_leader_may_have_truncated_it() {
        let entry = Some(log_id(3, 10));
        let ack = entry.map(|entry| Ack::new(entry, 0));
        for (term, last) in [(3, Some(log_id(3, 9))), (2, Some(log_id(2, 12))), (0, None)] {
            assert_eq!(missing_entry(ack, None, term, last), entry);
        }
        assert_eq!(missing_entry(ack, None, 4, Some(log_id(3, 9))), None);
        assert_eq!(missing_entry(None, entry, 4, Some(log_id(3, 9))), entry);
        for last in [entry, Some(log_id(4, 8))] {
            assert_eq!(missing_entry(ack, entry, 3, last), None);
        }
    }

    #[test]
    fn old_entry_is_missing_if_a_leader_of_no_earlier_term_has_sent_it() {
        let (entry, last) = (log_id(4, 135), Some(log_id(2, 120)));
        let missing = [5, 6, 7].map(|term| missing_entry(Some(Ack::new(entry, 6)), None, term, last));
        assert_eq!(missing, [Some(entry), Some(entry), None]);
    }
}
