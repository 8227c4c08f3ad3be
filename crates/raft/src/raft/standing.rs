//! Decides whether this node may take part in elections and replication (ADR 46).
//!
//! Raft assumes that no node forgets what it has stored. A disk that returns from a snapshot breaks that assumption,
//! and the node itself can't tell. Three rules limit the damage:
//!
//! 1. A node that has just started neither votes, stands for election nor follows a leader until it has asked the other
//!    voters about its log ([`presence`](super::presence)).
//! 2. It never helps a candidate or a leader that must lack an entry which another member reports as committed. Such a
//!    candidate can't win with intact disks either, so the rule delays no election.
//! 3. A node whose log is proven wrong is quarantined, and takes no further part ([`withdrawal`](super::withdrawal)).

use std::sync::OnceLock;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::types::LogId;
use crate::storage::{Quarantine, QuarantineCause};

#[derive(Debug, Default)]
pub(super) struct Standing {
    /// Cancelled once the other voters have been asked about this node's log.
    pub(super) checked: CancellationToken,
    /// The last entry that any other member has reported as committed.
    reported_commit: Mutex<Option<LogId>>,
    quarantine: OnceLock<Quarantine>,
    quarantined: CancellationToken,
    /// Notifies its waiters whenever a leader reports that it has a quorum.
    pub(super) quorum_reported: Notify,
}

impl Standing {
    pub(super) fn record_reported_commit(&self, committed: Option<LogId>) {
        let mut highest = self.reported_commit.lock();
        *highest = (*highest).max(committed);
    }

    /// Returns true if a candidate whose log ends at `last` may have this node's vote. That includes the node itself.
    pub(super) fn may_vote_for(&self, last: Option<LogId>) -> bool {
        self.is_active() && last >= *self.reported_commit.lock()
    }

    /// Returns true if the leader of `term` may count this node towards a quorum.
    pub(super) fn may_follow(&self, term: u64) -> bool {
        let reported_commit = *self.reported_commit.lock();
        self.is_active() && reported_commit.is_none_or(|committed| committed.committed_leader_id().term <= term)
    }

    fn is_active(&self) -> bool {
        self.checked.is_cancelled() && self.cause().is_none()
    }

    /// Returns the cause of this node's quarantine, if it is quarantined.
    pub(super) fn cause(&self) -> Option<QuarantineCause> {
        self.quarantine.get().map(|quarantine| quarantine.cause)
    }

    /// Quarantines this node. Only the first call has an effect.
    pub(super) fn set_quarantine(&self, quarantine: Quarantine) {
        self.quarantine.get_or_init(|| quarantine);
        self.quarantined.cancel();
    }

    pub(super) async fn wait_for_quarantine(&self) -> &Quarantine {
        self.quarantined.cancelled().await;
        self.quarantine.get().expect("it is set before the token is cancelled")
    }
}

#[cfg(test)]
mod tests {
    use super::{super::types::log_id, *};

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
    fn reported_commit_excludes_older_logs_and_leaders() {
        let standing = Standing::default();
        standing.checked.cancel();
        for committed in [Some(log_id(3, 7)), Some(log_id(2, 9)), None] {
            standing.record_reported_commit(committed);
        }
        let logs = [(2, 9), (3, 6), (3, 7), (4, 8)];
        let votes = logs.map(|(term, index)| standing.may_vote_for(Some(log_id(term, index))));
        assert_eq!(votes, [false, false, true, true]);
        assert_eq!([2, 3, 4].map(|term| standing.may_follow(term)), [false, true, true]);
    }
}
