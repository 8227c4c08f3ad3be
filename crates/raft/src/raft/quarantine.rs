//! Tracks which entries other nodes have acknowledged, and quarantines nodes that have lost some of them.
//!
//! If a node loses an entry after acknowledging it, a committed entry may no longer be on a quorum. openraft only has a
//! debug assertion for this, so this module checks it:
//!
//! * Within one term, a peer is *quarantined* if its log conflicts at or below the last index that it
//!   acknowledged. Nothing is replicated to it, so it can't be part of a quorum.
//! * Across terms and restarts of this node, the module remembers which *committed* entries each peer has
//!   acknowledged. A peer that lacks one of them is quarantined, and its vote doesn't count.
//!
//! The peer learns of this from this node's [reports](super::log_reports), and then withdraws from the cluster.
//!
//! Detection is best effort. Only a current or former leader knows what other nodes acknowledged, and it persists that
//! information periodically, not on each acknowledgement.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;

use super::{
    codec::{CodecError, log_id_from_proto, log_id_to_proto},
    types::LogId,
};
use crate::{
    model::{LogIndex, NodeId},
    storage::QuarantineCause,
    wire::internal,
};

/// An entry that a peer has confirmed to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ack {
    pub(super) entry: LogId,
    /// The peer had the entry as a follower in this term, or in a later one. A new leader also sends older entries.
    pub(super) term: u64,
}

impl Ack {
    /// `term` is 0 if it is unknown.
    pub(super) fn new(entry: LogId, term: u64) -> Self {
        let term = term.max(entry.committed_leader_id().term);
        Self { entry, term }
    }
}

#[derive(Debug, Default)]
pub(super) struct Acknowledgements(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The last term in which this node was the leader. `matched` and `lost` apply only to that term.
    term: u64,
    committed: Option<LogId>,
    matched: BTreeMap<u64, LogId>,
    /// For each peer that this node has quarantined, an acknowledged entry that the peer lacks.
    lost: BTreeMap<u64, LogId>,
    /// The peers that have reported their own quarantine.
    withdrawn: BTreeMap<u64, QuarantineCause>,
    /// For each peer, the last committed entry that it has acknowledged in any term.
    committed_acks: BTreeMap<u64, LogId>,
    /// The contents of `committed_acks` at the last call of [`Acknowledgements::encode_if_changed`].
    previous_committed_acks: BTreeMap<u64, LogId>,
}

impl Inner {
    fn last_ack(&self, peer: NodeId) -> Option<LogId> {
        self.matched.get(&peer.0).max(self.committed_acks.get(&peer.0)).copied()
    }

    fn quarantine(&self, peer: NodeId) -> Option<QuarantineCause> {
        let found = self.lost.contains_key(&peer.0).then_some(QuarantineCause::LostEntries);
        self.withdrawn.get(&peer.0).copied().or(found)
    }
}

impl Acknowledgements {
    pub(super) fn from_bytes(bytes: &[u8]) -> Result<Self, CodecError> {
        let stored = internal::Acknowledged::decode(bytes)?;
        let committed_acks = stored.peers.iter().filter_map(|peer| {
            let log_id = peer.log_id.as_ref()?;
            Some(log_id_from_proto(log_id).map(|log_id| (peer.node_id, log_id)))
        });
        let committed_acks: BTreeMap<u64, LogId> = committed_acks.collect::<Result<_, _>>()?;
        Ok(Self(Mutex::new(Inner {
            previous_committed_acks: committed_acks.clone(),
            committed_acks,
            ..Inner::default()
        })))
    }

    /// Returns the acknowledgements to store, or `None` if they haven't changed. Must be called periodically, because
    /// [`Acknowledgements::is_log_intact`] checks against the values captured by the last call.
    pub(super) fn encode_if_changed(&self) -> Option<Bytes> {
        let mut inner = self.0.lock();
        if inner.previous_committed_acks == inner.committed_acks {
            return None;
        }
        inner.previous_committed_acks = inner.committed_acks.clone();
        let peer = |(&node_id, log_id): (&u64, &LogId)| internal::PeerLog {
            node_id,
            log_id: Some(log_id_to_proto(log_id)),
        };
        let peers = inner.committed_acks.iter().map(peer).collect();
        Some(internal::Acknowledged { peers }.encode_to_vec().into())
    }

    /// Forgets the nodes that are no longer members.
    pub(super) fn retain(&self, is_member: impl Fn(u64) -> bool) {
        let mut inner = self.0.lock();
        inner.matched.retain(|id, _| is_member(*id));
        inner.lost.retain(|id, _| is_member(*id));
        inner.withdrawn.retain(|id, _| is_member(*id));
        inner.committed_acks.retain(|id, _| is_member(*id));
    }

    /// Records that this node is the leader in `term`, and that all entries up to and including `committed` are
    /// committed.
    pub(super) fn record_leadership(&self, term: u64, committed: Option<LogId>) {
        let mut inner = self.0.lock();
        if term > inner.term {
            inner.term = term;
            inner.matched.clear();
            inner.lost.clear();
        }
        inner.committed = inner.committed.max(committed);
    }

    /// Records that a peer acknowledged all entries up to and including `matched`. `term` is the term in which this
    /// node sent them as leader.
    ///
    /// Ignores late responses from earlier terms. Another leader may have overwritten the acknowledged entry since, so
    /// comparing it with the current commit index would be meaningless.
    pub(super) fn record_ack(&self, peer: NodeId, term: u64, matched: LogId) {
        let mut inner = self.0.lock();
        if term != inner.term {
            return;
        }
        let highest = inner.matched.entry(peer.0).or_insert(matched);
        *highest = (*highest).max(matched);
        let Some(committed) = inner.committed else { return };
        let committed_ack = matched.min(committed);
        let highest = inner.committed_acks.entry(peer.0).or_insert(committed_ack);
        *highest = (*highest).max(committed_ack);
    }

    /// Handles a log conflict that a peer reported in `term`. If the peer had already acknowledged the conflicting
    /// index, quarantines the peer and returns true. Ignores a conflict from an earlier term: the peer may have caught
    /// up since.
    pub(super) fn handle_conflict(&self, peer: NodeId, term: u64, conflict: LogId) -> bool {
        let mut inner = self.0.lock();
        if term != inner.term {
            return false;
        }
        let Some(last_ack) = inner.last_ack(peer).filter(|ack| conflict.index() <= ack.index()) else {
            return false;
        };
        if inner.lost.insert(peer.0, last_ack).is_none() {
            tracing::error!(
                target: "roster::raft::quarantine",
                node = peer.0,
                acknowledged = %last_ack,
                differs_at = %conflict,
                "peer lost acknowledged log entries and is now quarantined (excluded from replication and quorums)"
            );
        }
        true
    }

    /// Records what a peer has said about itself: whether it is quarantined, and its last log index. This ends the
    /// quarantine of a peer that has been given its original data directory again.
    pub(super) fn record_condition(&self, peer: NodeId, cause: Option<QuarantineCause>, last: LogIndex) {
        let mut inner = self.0.lock();
        let Some(cause) = cause else {
            inner.withdrawn.remove(&peer.0);
            inner.lost.retain(|id, lost| *id != peer.0 || lost.index() > last.0);
            return;
        };
        if inner.withdrawn.insert(peer.0, cause).is_some() {
            return;
        }
        match cause {
            QuarantineCause::LostEntries => tracing::error!(
                target: "roster::raft::quarantine",
                node = peer.0,
                "peer lost acknowledged log entries and is now quarantined until it is repaired"
            ),
            QuarantineCause::Diverged => tracing::error!(
                target: "roster::raft::quarantine",
                node = peer.0,
                "peer has committed log entries that the leader lacks and is now quarantined: keep its data directory"
            ),
        }
    }

    /// Returns the cause if a peer is quarantined. Nothing may be replicated to such a peer.
    pub(super) fn quarantine(&self, peer: NodeId) -> Option<QuarantineCause> {
        self.0.lock().quarantine(peer)
    }

    /// Returns the last entry that a peer has acknowledged to this node, whether it is committed or not.
    pub(super) fn last_ack(&self, peer: NodeId) -> Option<Ack> {
        let inner = self.0.lock();
        let entry = inner.last_ack(peer)?;
        let is_of_last_term = inner.matched.get(&peer.0) == Some(&entry);
        Some(Ack::new(entry, if is_of_last_term { inner.term } else { 0 }))
    }

    /// Returns the entry for whose loss this node has quarantined a peer.
    pub(super) fn lost_entry(&self, peer: NodeId) -> Option<LogId> {
        self.0.lock().lost.get(&peer.0).copied()
    }

    /// Returns the last committed entry that a voter has acknowledged. Call this before sending the vote request.
    /// Otherwise, a newer acknowledgement could arrive before the vote response, and the voter would appear to have
    /// lost entries.
    pub(super) fn last_acked_commit(&self, voter: NodeId) -> Option<LogId> {
        self.0.lock().committed_acks.get(&voter.0).copied()
    }

    /// Returns false if a peer is quarantined, or if its reported last index (`last`) is below an index that it has
    /// acknowledged. Ignores acknowledgements since the latest call to `encode_if_changed`, because the peer may have
    /// sent them after it reported `last`.
    pub(super) fn is_log_intact(&self, peer: NodeId, last: LogIndex) -> bool {
        let inner = self.0.lock();
        let committed_ack = inner.previous_committed_acks.get(&peer.0);
        inner.quarantine(peer).is_none() && committed_ack.is_none_or(|ack| ack.index() <= last.0)
    }

    /// Returns true if the voter's last log id, `last`, is at least `committed_ack`. `committed_ack` is the last
    /// committed entry that the voter acknowledged before the vote request was sent.
    pub(super) fn verify_voter_log(&self, voter: NodeId, committed_ack: Option<LogId>, last: Option<LogId>) -> bool {
        let Some(lost) = committed_ack.filter(|ack| Some(*ack) > last) else {
            return true;
        };
        self.0.lock().lost.insert(voter.0, lost);
        tracing::error!(
            target: "roster::raft::quarantine",
            node = voter.0,
            acknowledged = ?committed_ack,
            last = ?last,
            "peer lost acknowledged log entries: ignoring its vote"
        );
        false
    }
}

#[cfg(test)]
mod tests {
    use super::{super::types::log_id, *};

    const PEER: NodeId = NodeId(2);

    #[test]
    fn peer_with_lost_entries_is_quarantined_during_term() {
        let acks = Acknowledgements::default();
        acks.record_leadership(1, None);
        assert!(
            !acks.handle_conflict(PEER, 1, log_id(1, 9)),
            "no acknowledgement yet: the leader is still probing"
        );
        acks.record_ack(PEER, 1, log_id(1, 5));
        assert!(!acks.handle_conflict(PEER, 1, log_id(1, 6)));
        assert!(acks.quarantine(PEER).is_none());
        assert!(acks.handle_conflict(PEER, 1, log_id(1, 5)));
        assert!(acks.quarantine(PEER).is_some());
        assert!(acks.quarantine(NodeId(3)).is_none());
        acks.record_leadership(2, None);
        assert!(acks.quarantine(PEER).is_none());
        assert!(
            !acks.handle_conflict(PEER, 2, log_id(1, 5)),
            "uncommitted entries may be replaced"
        );
    }

    #[test]
    fn acknowledgement_only_has_the_term_in_which_it_arrived() {
        let (acks, entry) = (Acknowledgements::default(), log_id(4, 135));
        acks.record_leadership(6, Some(entry));
        acks.record_ack(PEER, 6, entry);
        assert_eq!(acks.last_ack(PEER), Some(Ack { entry, term: 6 }));
        acks.record_leadership(8, Some(entry));
        acks.record_ack(PEER, 8, log_id(4, 130));
        assert_eq!(acks.last_ack(PEER), Some(Ack { entry, term: 4 }));
    }

    #[test]
    fn committed_acknowledgements_survive_leader_change_and_restart() {
        let acks = Acknowledgements::default();
        acks.record_leadership(1, Some(log_id(1, 4)));
        acks.record_ack(PEER, 1, log_id(1, 6));
        let acks = Acknowledgements::from_bytes(&acks.encode_if_changed().unwrap()).unwrap();
        assert_eq!(acks.encode_if_changed(), None, "nothing has changed");
        acks.record_leadership(3, Some(log_id(1, 4)));
        assert!(!acks.handle_conflict(PEER, 2, log_id(1, 5)));
        assert!(acks.handle_conflict(PEER, 3, log_id(1, 4)));
    }

    #[test]
    fn voter_that_lost_acknowledged_entries_is_rejected() {
        let acks = Acknowledgements::default();
        acks.record_leadership(2, Some(log_id(2, 4)));
        acks.record_ack(PEER, 2, log_id(2, 6));
        let verify_voter_log = |voter, last| acks.verify_voter_log(voter, acks.last_acked_commit(voter), last);
        assert!(verify_voter_log(PEER, Some(log_id(2, 4))));
        assert!(verify_voter_log(PEER, Some(log_id(3, 2))));
        assert!(!verify_voter_log(PEER, Some(log_id(2, 3))));
        assert!(!verify_voter_log(PEER, Some(log_id(1, 9))));
        assert!(!verify_voter_log(PEER, None));
        assert!(verify_voter_log(NodeId(3), None));
    }

    #[test]
    fn later_acknowledgement_does_not_invalidate_vote() {
        let acks = Acknowledgements::default();
        let committed_ack = acks.last_acked_commit(PEER);
        // The election was won without this voter, whose response is still in flight.
        acks.record_leadership(1, Some(log_id(1, 1)));
        acks.record_ack(PEER, 1, log_id(1, 1));
        assert!(acks.verify_voter_log(PEER, committed_ack, None));
    }

    #[test]
    fn late_responses_of_earlier_term_are_ignored() {
        let acks = Acknowledgements::default();
        acks.record_leadership(1, None);
        acks.record_leadership(2, None);
        acks.record_ack(PEER, 1, log_id(1, 5));
        assert!(
            !acks.handle_conflict(PEER, 2, log_id(1, 5)),
            "the entry wasn't committed and may have been replaced"
        );
        acks.record_ack(PEER, 2, log_id(2, 5));
        assert!(!acks.handle_conflict(PEER, 1, log_id(1, 5)));
        assert!(acks.quarantine(PEER).is_none());
    }

    #[test]
    fn late_conflict_does_not_quarantine_healthy_peer() {
        let acks = Acknowledgements::default();
        acks.record_leadership(1, None);
        acks.record_leadership(2, Some(log_id(2, 6)));
        acks.record_ack(PEER, 2, log_id(2, 6));
        assert!(!acks.handle_conflict(PEER, 1, log_id(1, 5)));
        assert!(acks.quarantine(PEER).is_none());
    }

    #[test]
    fn late_acknowledgement_of_replaced_entry_is_ignored() {
        let acks = Acknowledgements::default();
        acks.record_leadership(1, Some(log_id(1, 2)));
        // Another leader replaced the entries from index 3 on, and then this node was re-elected.
        acks.record_leadership(3, Some(log_id(3, 6)));
        acks.record_ack(PEER, 1, log_id(1, 5));
        assert_eq!(acks.last_acked_commit(PEER), None);
        assert!(!acks.handle_conflict(PEER, 3, log_id(1, 5)));
        assert!(acks.verify_voter_log(PEER, acks.last_acked_commit(PEER), Some(log_id(1, 2))));
    }

    #[test]
    fn log_check_ignores_latest_acknowledgements() {
        let acks = Acknowledgements::default();
        acks.record_leadership(1, Some(log_id(1, 9)));
        acks.record_ack(PEER, 1, log_id(1, 5));
        assert!(
            acks.is_log_intact(PEER, LogIndex(3)),
            "the peer may have reported this index before its latest acknowledgement"
        );
        let stored = acks.encode_if_changed().unwrap();
        assert!(!acks.is_log_intact(PEER, LogIndex(4)));
        assert!(acks.is_log_intact(PEER, LogIndex(5)));
        acks.record_ack(PEER, 1, log_id(1, 8));
        assert!(acks.is_log_intact(PEER, LogIndex(5)));
        acks.encode_if_changed().unwrap();
        assert!(!acks.is_log_intact(PEER, LogIndex(7)));
        assert!(
            acks.is_log_intact(NodeId(3), LogIndex(0)),
            "node 3 has acknowledged nothing"
        );

        let acks = Acknowledgements::from_bytes(&stored).unwrap();
        assert!(
            !acks.is_log_intact(PEER, LogIndex(4)),
            "acknowledgements survive a restart"
        );
        acks.record_leadership(2, Some(log_id(1, 9)));
        assert!(acks.is_log_intact(PEER, LogIndex(6)));
        assert!(acks.handle_conflict(PEER, 2, log_id(1, 4)));
        assert!(!acks.is_log_intact(PEER, LogIndex(6)), "quarantined");
    }

    #[test]
    fn quarantine_ends_only_with_the_lost_entries() {
        let acks = Acknowledgements::default();
        acks.record_leadership(1, None);
        acks.record_ack(PEER, 1, log_id(1, 5));
        assert!(acks.handle_conflict(PEER, 1, log_id(1, 5)));
        assert_eq!(acks.lost_entry(PEER), Some(log_id(1, 5)));
        acks.record_condition(PEER, None, LogIndex(4));
        assert_eq!(acks.quarantine(PEER), Some(QuarantineCause::LostEntries));
        acks.record_condition(PEER, None, LogIndex(5));
        assert_eq!(acks.quarantine(PEER), None);
    }

    #[test]
    fn reported_quarantine_outlasts_the_term() {
        let acks = Acknowledgements::default();
        acks.record_condition(PEER, Some(QuarantineCause::Diverged), LogIndex(9));
        acks.record_leadership(2, None);
        assert_eq!(acks.quarantine(PEER), Some(QuarantineCause::Diverged));
        assert!(!acks.is_log_intact(PEER, LogIndex(9)));
    }

    #[test]
    fn invalid_stored_acknowledgements_are_rejected() {
        Acknowledgements::from_bytes(b"\xff\xff").unwrap_err();
    }
}
