//! Binds openraft's generic type parameters to Roster's types.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use openraft::{
    RaftTypeConfig,
    errors::RPCError,
    raft::responder::Responder,
    type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf},
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{
    model::{LeaseTime, Member, NodeId, Term},
    registry::{ApplyResult, Entry},
    wire::{internal, log::Proposal},
};

/// The type configuration for openraft. A term has at most one leader, so the term alone identifies the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = SharedEntry;
    type R = ApplyResult;
    type NodeId = u64;
    type Node = NodeAddress;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, NodeAddress>;
    type Payload = openraft::EntryPayload<SharedEntry, Membership>;
    type Entry = openraft::Entry<CommittedLeader, Self::Payload>;
    type AsyncRuntime = openraft_rt_tokio::TokioRuntime;
    type Responder<T: Send + 'static> = oneshot::Sender<T>;
    type Batch<T: Send + 'static> = openraft::impls::InlineBatch<T>;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(super) type CommittedLeader = openraft::vote::leader_id_std::CommittedLeaderId<u64>;
pub(super) type LogId = LogIdOf<TypeConfig>;
pub(super) type Vote = VoteOf<TypeConfig>;
pub(super) type LogEntry = EntryOf<TypeConfig>;
pub(super) type Membership = openraft::Membership<u64, NodeAddress>;
pub(super) type StoredMembership = StoredMembershipOf<TypeConfig>;
pub(super) type SnapshotMeta = SnapshotMetaOf<TypeConfig>;
pub(super) type Metrics = openraft::RaftMetrics<TypeConfig>;
pub(super) type RpcResult<T> = Result<T, RPCError<TypeConfig>>;
/// A member's name and addresses. openraft keeps the member's id as the map key, so `node_id` is always 0 here.
pub(super) type NodeAddress = internal::NodeInfo;

pub(super) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeader::new(term), index)
}

/// The payload of a normal [`LogEntry`]. The log, the replication streams and the state machine share one copy.
#[derive(Clone)]
pub(crate) struct SharedEntry(Arc<EntryData>);

struct EntryData {
    entry: Entry,
    /// The protobuf message of a proposal. It is moved out when `encoded` is computed.
    message: Mutex<internal::Entry>,
    /// The encoded log entry. It includes the log id, so it is only set once the entry is appended.
    encoded: OnceLock<Bytes>,
}

impl SharedEntry {
    pub(super) fn new(Proposal { entry, message }: Proposal) -> Self {
        Self(Arc::new(EntryData {
            entry,
            message: Mutex::new(message),
            encoded: OnceLock::new(),
        }))
    }

    /// Wraps an entry together with the bytes it was decoded from.
    pub(super) fn decoded(entry: Entry, encoded: Bytes) -> Self {
        Self(Arc::new(EntryData {
            entry,
            message: Mutex::default(),
            encoded: OnceLock::from(encoded),
        }))
    }

    pub(super) fn entry(&self) -> &Entry {
        &self.0.entry
    }

    /// Returns the encoded entry, calling `encode` on first use. The result can be cached because an entry's log id
    /// never changes once it is appended.
    pub(super) fn get_or_encode(&self, encode: impl FnOnce(internal::Entry) -> Bytes) -> Bytes {
        let encode = || encode(std::mem::take(&mut *self.0.message.lock()));
        self.0.encoded.get_or_init(encode).clone()
    }

    /// Returns the size of the encoded entry, or 0 if the entry hasn't been appended yet.
    pub(super) fn size_bytes(&self) -> usize {
        self.0.encoded.get().map_or(0, Bytes::len)
    }
}

impl fmt::Debug for SharedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for SharedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entry = self.entry();
        let (stamp, renewals, requests) = (entry.stamp.0, entry.renewals.len(), entry.requests.len());
        write!(f, "{{stamp {stamp}, {renewals} renewals, {requests} requests}}")
    }
}

impl<T: Send + 'static> Responder<TypeConfig, T> for oneshot::Sender<T> {
    fn on_complete(self, result: T) {
        let _ = self.send(result);
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: Term,
    /// The leader of `term`, if known.
    pub leader: Option<NodeId>,
    /// The leader's name and addresses. They are cached here because every response header includes the leader.
    pub leader_member: Option<Arc<Member>>,
    /// Set while this node is the leader and has applied the first entry of its term. The node must not propose entries
    /// before it has applied that entry, because it doesn't yet know the current value of the replicated lease clock.
    pub lead: Option<TermStart>,
}

/// The start of a term, recorded when this node applies the term's first entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TermStart {
    pub term: Term,
    /// The time on the replicated lease clock as of the term's first entry.
    pub base: LeaseTime,
}
