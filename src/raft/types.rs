//! Binds openraft's generic type parameters to Roster's types.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use openraft::{
    RaftTypeConfig,
    raft::responder::Responder,
    type_config::alias::{
        CommittedLeaderIdOf, EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
    },
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::snapshot::SnapshotData;
use crate::{
    registry::{Applied, Entry},
    wire::{internal, log::Proposal},
};

/// The type configuration for openraft. A term has at most one leader, so the term alone identifies a leadership.
/// Applied entries return [`Applied`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig;

#[allow(deprecated, reason = "TokioRuntime moved to a crate that isn't a direct dependency")]
type Runtime = openraft::impls::TokioRuntime;

impl RaftTypeConfig for TypeConfig {
    type D = LogEntry;
    type R = Applied;
    type NodeId = u64;
    type Node = NodeAddress;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Payload = openraft::EntryPayload<LogEntry, u64, NodeAddress>;
    type Entry = openraft::Entry<CommittedLeader, Self::Payload>;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = ProposalResponder<T>
    where
        T: Send + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(super) type CommittedLeader = openraft::vote::leader_id_std::CommittedLeaderId<u64>;
pub(super) type LogId = LogIdOf<TypeConfig>;
pub(super) type Vote = VoteOf<TypeConfig>;
pub(super) type Record = EntryOf<TypeConfig>;
pub(super) type Payload = <TypeConfig as RaftTypeConfig>::Payload;
pub(super) type Membership = openraft::Membership<u64, NodeAddress>;
pub(super) type StoredMembership = StoredMembershipOf<TypeConfig>;
pub(super) type SnapshotMeta = SnapshotMetaOf<TypeConfig>;
pub(super) type Snapshot = SnapshotOf<TypeConfig, SnapshotData>;

const _: fn(CommittedLeaderIdOf<TypeConfig>) -> CommittedLeader = |leader| leader;

/// Returns the id of the entry that the leader of `term` appended at `index`.
pub(super) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeader::new(term), index)
}

/// A member's name and addresses, as openraft stores them. The default value is an empty placeholder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeAddress {
    pub(super) name: String,
    pub(super) peer_address: String,
    pub(super) client_address: String,
}

/// An entry in the log. The store, the replication streams and the state machine share one copy of it.
#[derive(Clone)]
pub(crate) struct LogEntry(Arc<Shared>);

struct Shared {
    entry: Entry,
    /// The protobuf message of a proposed entry. It is consumed when `record` is encoded.
    message: Mutex<internal::Entry>,
    /// The encoded log entry. It exists once the entry's log index is known.
    record: OnceLock<Bytes>,
}

impl LogEntry {
    pub(super) fn new(proposal: Proposal) -> Self {
        let Proposal { entry, message } = proposal;
        Self(Arc::new(Shared {
            entry,
            message: Mutex::new(message),
            record: OnceLock::new(),
        }))
    }

    /// Creates a log entry from its decoded payload and its encoded bytes.
    pub(super) fn from_record(entry: Entry, record: Bytes) -> Self {
        Self(Arc::new(Shared {
            entry,
            message: Mutex::default(),
            record: OnceLock::from(record),
        }))
    }

    pub(super) fn entry(&self) -> &Entry {
        &self.0.entry
    }

    /// Returns the encoded entry. If there is none yet, `encode` creates it from the entry's message.
    /// An entry is appended at only one index, so the bytes can be cached.
    pub(super) fn get_or_encode(&self, encode: impl FnOnce(internal::Entry) -> Bytes) -> Bytes {
        let encode = || {
            let mut message = self.0.message.lock();
            encode(std::mem::take(&mut *message))
        };
        self.0.record.get_or_init(encode).clone()
    }

    /// Returns the size of the encoded entry, or 0 if the entry hasn't been appended yet.
    pub(super) fn size_bytes(&self) -> usize {
        self.0.record.get().map_or(0, Bytes::len)
    }
}

impl fmt::Debug for LogEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for LogEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Entry {
            stamp,
            renewals,
            requests,
            ..
        } = self.entry();
        write!(
            f,
            "{{stamp {}, {} renewals, {} requests}}",
            stamp.0,
            renewals.len(),
            requests.len()
        )
    }
}

/// Sends the result of a proposal to its caller.
pub(crate) struct ProposalResponder<T>(oneshot::Sender<T>);

impl<T> ProposalResponder<T> {
    pub(super) fn new() -> (Self, oneshot::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        (Self(sender), receiver)
    }
}

impl<T: Send + 'static> Responder<TypeConfig, T> for ProposalResponder<T> {
    fn on_complete(self, result: T) {
        let _ = self.0.send(result);
    }
}
