//! Decides whether this node may take part in elections and replication (docs/design/members.md).
//!
//! Raft assumes that no node forgets what it has stored. A disk that returns from a snapshot breaks that assumption,
//! and the node itself can't tell. Three rules limit the damage:
//!
//! 1. A node that has just started neither votes, stands for election nor follows a leader until it has asked the other
//!    voters about its log ([`presence`](super::presence)).
//! 2. It never helps a candidate or a leader that must lack an entry which another member reports as committed. A
//!    quorum of the voters has that entry, so an intact majority has a candidate with it. That doesn't hold for a
//!    quorum of [former voters](super::replaced_voters), whose commits don't count.
//! 3. A node whose log is proven wrong is quarantined, and takes no further part ([`withdrawal`](super::withdrawal)).

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::types::LogId;
use crate::{
    model::NodeId,
    peer::Voters,
    storage::{Quarantine, QuarantineCause},
    throttle::Throttle,
};

const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The result of looking up the last committed entry of a quarantined member in this node's log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Comparison {
    pub(super) committed: LogId,
    pub(super) is_lacking: bool,
    /// This node's term at the time. The result holds for as long as it leads that term.
    pub(super) term: u64,
}

/// The last entry that a member has reported as committed.
#[derive(Debug)]
pub(super) struct ReportedCommit {
    pub(super) committed: LogId,
    /// The member's newest voters at the time.
    pub(super) voters: Voters,
}

impl ReportedCommit {
    /// Returns the member's voters if their configuration is committed.
    pub(super) fn committed_voters(&self) -> Option<Voters> {
        (self.voters.index <= self.committed.index()).then(|| self.voters.clone())
    }
}

#[derive(Debug, Default)]
struct ReportedCommits {
    by_member: BTreeMap<NodeId, ReportedCommit>,
    /// The voters of the newest configuration that this node or another is known to have committed.
    newest_voters: Voters,
}

#[derive(Debug, Default)]
pub(super) struct Standing {
    pub(super) comparisons: Mutex<BTreeMap<NodeId, Comparison>>,
    /// Cancelled once the other voters have been asked about this node's log.
    pub(super) checked: CancellationToken,
    reported_commits: Mutex<ReportedCommits>,
    quarantine: watch::Sender<Option<Quarantine>>,
    /// Notifies its waiters whenever a leader with a quorum reports that it has what this node has committed.
    pub(super) replaceable: Notify,
}

impl Standing {
    /// Records a commit, and forgets those of voters that have been replaced. `own_voters` are those that this node has
    /// committed.
    pub(super) fn record_reported_commit(&self, reporter: NodeId, commit: ReportedCommit, own_voters: Option<Voters>) {
        let ReportedCommits {
            by_member,
            newest_voters,
        } = &mut *self.reported_commits.lock();
        for voters in own_voters.into_iter().chain(commit.committed_voters()) {
            if voters.index > newest_voters.index {
                *newest_voters = voters;
            }
        }
        let counts = |commit: &ReportedCommit| !newest_voters.replace(&commit.voters);
        by_member.retain(|_, commit| counts(commit));
        let highest = by_member.get(&reporter).map(|highest| highest.committed);
        if counts(&commit) && Some(commit.committed) >= highest {
            by_member.insert(reporter, commit);
        }
    }

    /// Forgets the reports of a member that has diverged. They describe a history that the cluster has left.
    pub(super) fn forget_reported_commit(&self, reporter: NodeId) {
        self.reported_commits.lock().by_member.remove(&reporter);
    }

    fn highest_reported_commit(&self) -> Option<(LogId, NodeId)> {
        let commits = self.reported_commits.lock();
        let commits = commits.by_member.iter();
        commits.map(|(reporter, commit)| (commit.committed, *reporter)).max()
    }

    /// Returns true if a candidate whose log ends at `last` may have this node's vote. That includes the node itself.
    pub(super) fn may_vote_for(&self, last: Option<LogId>) -> bool {
        static REFUSALS: Throttle = Throttle::new(REFUSAL_LOG_INTERVAL);
        if !self.is_active() {
            return false;
        }
        let Some((committed, reporter)) = self.highest_reported_commit().filter(|(id, _)| Some(*id) > last) else {
            return true;
        };
        if REFUSALS.allow() {
            tracing::info!(
                target: "roster::raft::quarantine",
                node = reporter.0,
                %committed,
                "not voting for a candidate that lacks an entry which another node has committed"
            );
        }
        false
    }

    /// Returns true if the leader of `term` may count this node towards a quorum.
    pub(super) fn may_follow(&self, term: u64) -> bool {
        let reported = self.highest_reported_commit();
        self.is_active() && reported.is_none_or(|(committed, _)| committed.committed_leader_id().term <= term)
    }

    fn is_active(&self) -> bool {
        self.checked.is_cancelled() && self.cause().is_none()
    }

    /// Returns the cause of this node's quarantine, if it is quarantined.
    pub(super) fn cause(&self) -> Option<QuarantineCause> {
        self.quarantine.borrow().as_ref().map(|quarantine| quarantine.cause)
    }

    /// Quarantines this node. A later call only has an effect if it turns a loss into a divergence.
    pub(super) fn set_quarantine(&self, quarantine: Quarantine) {
        self.quarantine.send_if_modified(|current| {
            let is_new = current.as_ref().is_none_or(|current| {
                current.cause == QuarantineCause::LostEntries && current.cause != quarantine.cause
            });
            if is_new {
                *current = Some(quarantine);
            }
            is_new
        });
    }

    /// Waits until this node is quarantined for another cause than `known`.
    pub(super) async fn wait_for_quarantine(&self, known: Option<QuarantineCause>) -> Quarantine {
        let mut receiver = self.quarantine.subscribe();
        loop {
            let current = receiver.borrow_and_update().clone();
            if let Some(quarantine) = current.filter(|quarantine| Some(quarantine.cause) != known) {
                return quarantine;
            }
            receiver.changed().await.expect("`self` owns the sender");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::types::log_id, *};

    fn commit(term: u64, index: u64, voters: Voters) -> ReportedCommit {
        let committed = log_id(term, index);
        ReportedCommit { committed, voters }
    }

    fn voters(index: u64, count: u64) -> Voters {
        let ids = (1..=count).collect();
        Voters { index, ids, term: 1 }
    }

    #[test]
    fn commit_of_former_voters_blocks_no_election() {
        let may_vote = |own: Voters, other: Voters| {
            let standing = Standing::default();
            standing.checked.cancel();
            let former = || commit(7, 50, voters(3, 3));
            standing.record_reported_commit(NodeId(1), former(), None);
            standing.record_reported_commit(NodeId(4), commit(1, 20, other), Some(own));
            standing.record_reported_commit(NodeId(2), former(), None);
            standing.may_vote_for(Some(log_id(1, 20))) && standing.may_follow(2)
        };
        assert!(may_vote(voters(15, 5), voters(3, 3)));
        assert!(may_vote(voters(3, 3), voters(15, 5)), "this node lags");
        assert!(!may_vote(voters(3, 3), voters(21, 5)), "the change is pending");
        assert!(!may_vote(voters(15, 3), voters(15, 3)), "the voters are the same");
    }

    #[test]
    fn node_takes_part_only_between_check_and_quarantine() {
        let standing = Standing::default();
        let takes_part = || (standing.may_vote_for(Some(log_id(2, 9))), standing.may_follow(2));
        assert_eq!(takes_part(), (false, false));
        standing.checked.cancel();
        assert_eq!(takes_part(), (true, true));
        standing.set_quarantine(Quarantine {
            cause: QuarantineCause::LostEntries,
            evidence: String::new(),
        });
        assert_eq!(takes_part(), (false, false));
    }

    #[test]
    fn loss_can_turn_into_divergence_but_not_back() {
        use QuarantineCause::{Diverged, LostEntries};
        let standing = Standing::default();
        let causes = [LostEntries, Diverged, LostEntries].map(|cause| {
            let evidence = String::new();
            standing.set_quarantine(Quarantine { cause, evidence });
            standing.cause().unwrap()
        });
        assert_eq!(causes, [LostEntries, Diverged, Diverged]);
    }

    #[test]
    fn reported_commit_excludes_older_logs_and_leaders() {
        let standing = Standing::default();
        standing.checked.cancel();
        for (reporter, term, index) in [(1, 3, 7), (1, 2, 9), (2, 2, 9), (3, 9, 9)] {
            standing.record_reported_commit(NodeId(reporter), commit(term, index, voters(0, 3)), None);
        }
        standing.forget_reported_commit(NodeId(3));
        let logs = [(2, 9), (3, 6), (3, 7), (4, 8)];
        let votes = logs.map(|(term, index)| standing.may_vote_for(Some(log_id(term, index))));
        assert_eq!(votes, [false, false, true, true]);
        assert_eq!([2, 3, 4].map(|term| standing.may_follow(term)), [false, true, true]);
    }
}
