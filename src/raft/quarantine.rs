//! Remembers which records other nodes have acknowledged, and quarantines nodes that have lost some of them.
//!
//! A node that lacks a record which it had acknowledged has lost durable data. Records that a quorum seemed to
//! have may be gone. openraft only asserts in debug builds that this never happens. This module checks it:
//!
//! * Within one term, a peer is *quarantined* if its log conflicts at or below the last index that it
//!   acknowledged. Nothing is replicated to it until the leadership changes, so it can't be part of a quorum.
//! * Across terms and restarts of this node, the module remembers which records a peer acknowledged *and* were
//!   committed. A peer that lacks one of them is quarantined, and its vote doesn't count.
//!
//! This protection has limits. Only a node that has led knows what others acknowledged, so only such nodes can detect
//! the loss. They store what they know periodically, not before each acknowledgement takes effect.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;

use super::{
    codec::{Malformed, log_id_from_proto, log_id_to_proto},
    types::LogId,
};
use crate::{
    model::{LogIndex, NodeId},
    wire::internal,
};

/// The acknowledgements of other nodes.
#[derive(Debug, Default)]
pub(super) struct Acknowledgements {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The last term in which this node led. `matched` and `quarantined` apply only to that term.
    term: u64,
    committed: Option<LogId>,
    matched: BTreeMap<u64, LogId>,
    quarantined: BTreeSet<u64>,
    /// The last record of each peer that was both acknowledged and committed, in any term.
    held: BTreeMap<u64, LogId>,
    /// The contents of `held` at the last call of [`Acknowledgements::to_store`].
    held_before: BTreeMap<u64, LogId>,
    stored: bool,
}

impl Acknowledgements {
    /// Restores the acknowledgements that were stored.
    pub(super) fn from_bytes(bytes: &[u8]) -> Result<Self, Malformed> {
        let stored = internal::Acknowledged::decode(bytes)?;
        let held = stored.peers.iter().filter_map(|peer| {
            let log_id = peer.log_id.as_ref()?;
            Some(log_id_from_proto(log_id).map(|log_id| (peer.node_id, log_id)))
        });
        let held: BTreeMap<u64, LogId> = held.collect::<Result<_, _>>()?;
        let inner = Inner {
            held_before: held.clone(),
            held,
            stored: true,
            ..Inner::default()
        };
        Ok(Self {
            inner: Mutex::new(inner),
        })
    }

    /// Returns the acknowledgements to store, or `None` if they haven't changed. Must be called periodically, because
    /// [`Acknowledgements::may_be_complete`] relies on the previous call.
    pub(super) fn to_store(&self) -> Option<Bytes> {
        let mut inner = self.inner.lock();
        inner.held_before = inner.held.clone();
        if std::mem::replace(&mut inner.stored, true) || inner.held.is_empty() {
            return None;
        }
        let peer = |(&node_id, log_id): (&u64, &LogId)| internal::PeerLog {
            node_id,
            log_id: Some(log_id_to_proto(log_id)),
        };
        let peers = inner.held.iter().map(peer).collect();
        Some(internal::Acknowledged { peers }.encode_to_vec().into())
    }

    /// Records that this node leads `term`, and that everything through `committed` is committed.
    pub(super) fn record_leadership(&self, term: u64, committed: Option<LogId>) {
        let mut inner = self.inner.lock();
        if term > inner.term {
            inner.term = term;
            inner.matched.clear();
            inner.quarantined.clear();
        }
        inner.committed = inner.committed.max(committed);
    }

    /// Records that a peer acknowledged everything through `matched` to this node as the leader of `term`.
    ///
    /// Late responses of earlier terms are ignored, because the acknowledged record may have been replaced since. It
    /// would then belong to a different log than `committed`, so the two couldn't be compared.
    pub(super) fn acknowledged(&self, peer: NodeId, term: u64, matched: LogId) {
        let mut inner = self.inner.lock();
        if term != inner.term {
            return;
        }
        let known = inner.matched.entry(peer.0).or_insert(matched);
        *known = (*known).max(matched);
        let Some(committed) = inner.committed else { return };
        let committed_ack = matched.min(committed);
        if inner.held.get(&peer.0).is_none_or(|held| *held < committed_ack) {
            inner.held.insert(peer.0, committed_ack);
            inner.stored = false;
        }
    }

    /// Handles a peer's report to this node, as the leader of `term`, that its log differs at a record. Returns whether
    /// the peer is quarantined for that.
    pub(super) fn report_conflict(&self, peer: NodeId, term: u64, at: LogId) -> bool {
        let mut inner = self.inner.lock();
        let matched = inner.matched.get(&peer.0).filter(|_| term == inner.term);
        let known = matched.max(inner.held.get(&peer.0)).copied();
        let Some(known) = known.filter(|known| at.index() <= known.index()) else {
            return false;
        };
        if inner.quarantined.insert(peer.0) {
            tracing::error!(
                node = peer.0,
                acknowledged = %known,
                differs_at = %at,
                "node lost log entries that it had acknowledged: quarantining it; restore its data directory, or stop it"
            );
        }
        true
    }

    /// Returns whether a peer is quarantined, so that nothing may be replicated to it.
    pub(super) fn is_quarantined(&self, peer: NodeId) -> bool {
        self.inner.lock().quarantined.contains(&peer.0)
    }

    /// Returns the last record that a voter must still have. Must be called before requesting the vote: the response
    /// may be older than an acknowledgement that arrives before it.
    pub(super) fn held_by(&self, voter: NodeId) -> Option<LogId> {
        self.inner.lock().held.get(&voter.0).copied()
    }

    /// Returns false if a peer is quarantined, or if `last`, its reported last index, is below what it had acknowledged
    /// at the latest call of `to_store`. Newer acknowledgements are ignored, because the peer may have sent them after
    /// it reported `last`.
    pub(super) fn may_be_complete(&self, peer: NodeId, last: LogIndex) -> bool {
        let inner = self.inner.lock();
        let held = inner.held_before.get(&peer.0);
        !inner.quarantined.contains(&peer.0) && held.is_none_or(|held| held.index() <= last.0)
    }

    /// Returns whether a voter's `last` record is at least `held`, which it had acknowledged before the vote request.
    pub(super) fn is_plausible(voter: NodeId, held: Option<LogId>, last: Option<LogId>) -> bool {
        if held <= last {
            return true;
        }
        tracing::error!(
            node = voter.0,
            acknowledged = ?held,
            last = ?last,
            "node lost log entries that it had acknowledged: ignoring its vote; restore its data directory, or stop it"
        );
        false
    }
}

#[cfg(test)]
mod tests {
    use super::{super::types::log_id, *};

    const PEER: NodeId = NodeId(2);

    #[test]
    fn peer_with_lost_records_is_quarantined_during_term() {
        let known = Acknowledgements::default();
        known.record_leadership(1, None);
        assert!(
            !known.report_conflict(PEER, 1, log_id(1, 9)),
            "no acknowledgement yet: the leader is still probing"
        );
        known.acknowledged(PEER, 1, log_id(1, 5));
        assert!(!known.report_conflict(PEER, 1, log_id(1, 6)));
        assert!(!known.is_quarantined(PEER));
        assert!(known.report_conflict(PEER, 1, log_id(1, 5)));
        assert!(known.is_quarantined(PEER));
        assert!(!known.is_quarantined(NodeId(3)));
        known.record_leadership(2, None);
        assert!(!known.is_quarantined(PEER));
        assert!(
            !known.report_conflict(PEER, 2, log_id(1, 5)),
            "uncommitted records may be replaced"
        );
    }

    #[test]
    fn committed_acknowledgements_survive_leader_change_and_restart() {
        let known = Acknowledgements::default();
        known.record_leadership(1, Some(log_id(1, 4)));
        known.acknowledged(PEER, 1, log_id(1, 6));
        let known = Acknowledgements::from_bytes(&known.to_store().unwrap()).unwrap();
        assert_eq!(known.to_store(), None, "nothing has changed");
        known.record_leadership(3, Some(log_id(1, 4)));
        assert!(!known.report_conflict(PEER, 2, log_id(1, 5)));
        assert!(known.report_conflict(PEER, 3, log_id(1, 4)));
    }

    #[test]
    fn votes_without_acknowledged_records_are_rejected() {
        let known = Acknowledgements::default();
        known.record_leadership(2, Some(log_id(2, 4)));
        known.acknowledged(PEER, 2, log_id(2, 6));
        let is_plausible = |voter, last| Acknowledgements::is_plausible(voter, known.held_by(voter), last);
        assert!(is_plausible(PEER, Some(log_id(2, 4))));
        assert!(is_plausible(PEER, Some(log_id(3, 2))));
        assert!(!is_plausible(PEER, Some(log_id(2, 3))));
        assert!(!is_plausible(PEER, Some(log_id(1, 9))));
        assert!(!is_plausible(PEER, None));
        assert!(is_plausible(NodeId(3), None));
    }

    #[test]
    fn later_acknowledgement_does_not_invalidate_vote() {
        let known = Acknowledgements::default();
        let held = known.held_by(PEER);
        // The response of another voter was sufficient, and this voter's response is still on its way.
        known.record_leadership(1, Some(log_id(1, 1)));
        known.acknowledged(PEER, 1, log_id(1, 1));
        assert!(Acknowledgements::is_plausible(PEER, held, None));
    }

    #[test]
    fn late_responses_of_earlier_term_are_ignored() {
        let known = Acknowledgements::default();
        known.record_leadership(1, None);
        known.record_leadership(2, None);
        known.acknowledged(PEER, 1, log_id(1, 5));
        assert!(
            !known.report_conflict(PEER, 2, log_id(1, 5)),
            "the record wasn't committed and may have been replaced"
        );
        known.acknowledged(PEER, 2, log_id(2, 5));
        assert!(!known.report_conflict(PEER, 1, log_id(1, 5)));
        assert!(!known.is_quarantined(PEER));
    }

    #[test]
    fn late_acknowledgement_of_replaced_record_is_ignored() {
        let known = Acknowledgements::default();
        known.record_leadership(1, Some(log_id(1, 2)));
        // Another leader replaced the records from index 3 on, and this node leads again.
        known.record_leadership(3, Some(log_id(3, 6)));
        known.acknowledged(PEER, 1, log_id(1, 5));
        assert_eq!(known.held_by(PEER), None);
        assert!(!known.report_conflict(PEER, 3, log_id(1, 5)));
        assert!(Acknowledgements::is_plausible(
            PEER,
            known.held_by(PEER),
            Some(log_id(1, 2))
        ));
    }

    #[test]
    fn log_may_lack_recently_acknowledged_records() {
        let known = Acknowledgements::default();
        known.record_leadership(1, Some(log_id(1, 9)));
        known.acknowledged(PEER, 1, log_id(1, 5));
        assert!(
            known.may_be_complete(PEER, LogIndex(3)),
            "it may have reported this before it received the rest"
        );
        let stored = known.to_store().unwrap();
        assert!(!known.may_be_complete(PEER, LogIndex(4)));
        assert!(known.may_be_complete(PEER, LogIndex(5)));
        known.acknowledged(PEER, 1, log_id(1, 8));
        assert!(known.may_be_complete(PEER, LogIndex(5)));
        known.to_store().unwrap();
        assert!(!known.may_be_complete(PEER, LogIndex(7)));
        assert!(
            known.may_be_complete(NodeId(3), LogIndex(0)),
            "no acknowledgement from it"
        );

        let known = Acknowledgements::from_bytes(&stored).unwrap();
        assert!(!known.may_be_complete(PEER, LogIndex(4)), "also after a restart");
        known.record_leadership(2, Some(log_id(1, 9)));
        assert!(known.may_be_complete(PEER, LogIndex(6)));
        assert!(known.report_conflict(PEER, 2, log_id(1, 4)));
        assert!(!known.may_be_complete(PEER, LogIndex(6)), "quarantined");
    }

    #[test]
    fn invalid_stored_acknowledgements_are_rejected() {
        Acknowledgements::from_bytes(b"\xff\xff").unwrap_err();
    }
}
