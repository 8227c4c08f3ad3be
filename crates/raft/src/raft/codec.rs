//! Converts openraft's types to and from the messages of `roster.internal.v1`.
//!
//! The log, the snapshots and the messages between nodes contain only Roster's own types. A new version of openraft
//! therefore never requires a data migration. Decoding never panics, and rejects input that would violate openraft's
//! assertions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::{
    EntryPayload, LogIdOptionExt as _,
    entry::RaftEntry as _,
    raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult, TransferLeaderRequest},
};
use prost::Message;

use super::types::{
    LogEntry, LogId, Membership, NodeAddress, SharedEntry, SnapshotMeta, StoredMembership, TypeConfig, Vote, log_id,
};
use crate::{
    model::{Member, NodeId, NodeName},
    registry::{Command, Format},
    wire::{DecodeError, FORMAT, decode_strict, internal, log, member::member_to_node_info},
};

/// The largest accepted log index or term. The limit is unreachable in practice, and prevents integer overflows.
const INDEX_OR_TERM_MAX: u64 = 1 << 60;

/// The maximum length of an error message that is sent to another node.
const ERROR_MESSAGE_MAX_CHARS: usize = 1_024;

/// A follower's response to an append: the last matching log id, or the reason for the rejection.
pub(super) type AppendResult = StreamAppendResult<TypeConfig>;

/// A failure to decode or validate data that was received from another node or read from disk.
#[derive(Debug, thiserror::Error)]
pub(super) enum CodecError {
    #[error(transparent)]
    Decode(DecodeError),
    /// A newer release wrote the data. Contains the data's format, if known.
    #[error("{}", newer_version_message(.0.as_ref()))]
    NewerVersion(Option<Format>),
    /// The data can be decoded but is invalid.
    #[error("{0}")]
    Invalid(String),
}

impl From<DecodeError> for CodecError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::NewerVersion => Self::NewerVersion(None),
            error => Self::Decode(error),
        }
    }
}

impl From<prost::DecodeError> for CodecError {
    fn from(error: prost::DecodeError) -> Self {
        Self::Decode(error.into())
    }
}

impl From<CodecError> for std::io::Error {
    fn from(error: CodecError) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

impl From<CodecError> for tonic::Status {
    fn from(error: CodecError) -> Self {
        // gRPC sends the message in a header, whose size is limited.
        Self::invalid_argument(
            error
                .to_string()
                .chars()
                .take(ERROR_MESSAGE_MAX_CHARS)
                .collect::<String>(),
        )
    }
}

fn newer_version_message(format: Option<&Format>) -> String {
    const VERSION: &str = env!("CARGO_PKG_VERSION");
    match format.filter(|format| format.number > FORMAT) {
        Some(Format { number, version }) => format!(
            "log format {number} requires Roster {version} or newer, but this node runs {VERSION}; the data is intact"
        ),
        None => format!(
            "cannot read data written by a newer version: this node runs {VERSION}. \
             Start the newer version; the data is intact"
        ),
    }
}

fn invalid<T>(message: impl Into<String>) -> Result<T, CodecError> {
    Err(CodecError::Invalid(message.into()))
}

fn check_index_or_term(field: &str, value: u64) -> Result<u64, CodecError> {
    if value <= INDEX_OR_TERM_MAX {
        Ok(value)
    } else {
        invalid(format!("invalid {field} {value}: the maximum is {INDEX_OR_TERM_MAX}"))
    }
}

pub(super) fn log_id_to_proto(id: &LogId) -> internal::LogId {
    internal::LogId {
        term: id.committed_leader_id().term,
        index: id.index(),
    }
}

pub(super) fn log_id_from_proto(id: &internal::LogId) -> Result<LogId, CodecError> {
    checked_log_id(id.term, id.index)
}

fn checked_log_id(term: u64, index: u64) -> Result<LogId, CodecError> {
    Ok(log_id(
        check_index_or_term("term", term)?,
        check_index_or_term("log index", index)?,
    ))
}

pub(super) fn optional_log_id_from_proto(id: Option<&internal::LogId>) -> Result<Option<LogId>, CodecError> {
    id.map(log_id_from_proto).transpose()
}

pub(super) fn vote_to_proto(vote: &Vote) -> internal::Vote {
    internal::Vote {
        term: vote.leader_id.term,
        node_id: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(super) fn vote_from_proto(vote: Option<&internal::Vote>) -> Result<Vote, CodecError> {
    let Some(vote) = vote else {
        return invalid("missing vote");
    };
    let term = check_index_or_term("term", vote.term)?;
    Ok(if vote.committed {
        Vote::new_committed(term, vote.node_id)
    } else {
        Vote::new(term, vote.node_id)
    })
}

pub(super) fn address_of(member: &Member) -> NodeAddress {
    NodeAddress {
        node_id: 0,
        ..member_to_node_info(member)
    }
}

/// Returns the members of a configuration, sorted by id. During a membership change, a node in either voter set counts
/// as a voter.
pub(super) fn members_of(membership: &Membership) -> Vec<Member> {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let member = |(&node_id, address): (&u64, &NodeAddress)| {
        Some(Member {
            node_id: NodeId(node_id),
            // Parsing only fails for an empty name. Non-empty names were validated when they were decoded or
            // configured.
            name: NodeName::parse(&address.name).ok()?,
            peer_address: address.peer_address.clone(),
            client_address: address.client_address.clone(),
            voter: voters.contains(&node_id),
        })
    };
    membership.nodes().filter_map(member).collect()
}

pub(super) fn membership_to_proto(membership: &Membership) -> internal::Membership {
    let voters = |set: &BTreeSet<u64>| internal::VoterSet {
        node_ids: set.iter().copied().collect(),
    };
    let node = |(&node_id, address): (&u64, &NodeAddress)| internal::NodeInfo {
        node_id,
        ..address.clone()
    };
    internal::Membership {
        configs: membership.get_joint_config().iter().map(voters).collect(),
        nodes: membership.nodes().map(node).collect(),
    }
}

pub(super) fn membership_from_proto(membership: internal::Membership) -> Result<Membership, CodecError> {
    let mut nodes = BTreeMap::new();
    for mut address in membership.nodes {
        let node_id = std::mem::take(&mut address.node_id);
        if !address.name.is_empty()
            && let Err(error) = NodeName::parse(&address.name)
        {
            return invalid(format!("invalid name of node {node_id}: {error}"));
        }
        if nodes.insert(node_id, address).is_some() {
            return invalid(format!("duplicate node {node_id} in the configuration"));
        }
    }
    if membership.configs.is_empty() || membership.configs.iter().any(|set| set.node_ids.is_empty()) {
        return invalid("empty set of voters in the configuration");
    }
    let voters = |set: internal::VoterSet| BTreeSet::from_iter(set.node_ids);
    let configs = membership.configs.into_iter().map(voters).collect();
    Membership::new(configs, nodes).or_else(|error| invalid(error.to_string()))
}

pub(super) fn meta_to_proto(meta: &SnapshotMeta) -> internal::SnapshotMeta {
    let term = meta.last_log_id.map_or(0, |last| last.committed_leader_id().term);
    internal::SnapshotMeta {
        last_log_id: meta.last_log_id.as_ref().map(log_id_to_proto),
        membership_log_id: meta.last_membership.log_id().as_ref().map(log_id_to_proto),
        membership: Some(membership_to_proto(meta.last_membership.membership())),
        // Part of the file format, but never read.
        snapshot_id: format!("term-{term}"),
        cluster_id: String::new(),
        version: String::new(),
    }
}

pub(super) fn meta_from_proto(meta: internal::SnapshotMeta) -> Result<SnapshotMeta, CodecError> {
    let internal::SnapshotMeta {
        last_log_id,
        membership_log_id,
        membership,
        snapshot_id: _,
        cluster_id: _,
        version: _,
    } = meta;
    let last_log_id = optional_log_id_from_proto(last_log_id.as_ref())?;
    let membership_log_id = optional_log_id_from_proto(membership_log_id.as_ref())?;
    // The membership is empty until the cluster is initialized. `membership_from_proto` rejects an empty membership,
    // so use the default.
    let empty = |membership: &internal::Membership| membership.configs.is_empty() && membership.nodes.is_empty();
    let membership = match membership {
        Some(membership) if !empty(&membership) => membership_from_proto(membership)?,
        _ => Membership::default(),
    };
    if membership_log_id > last_log_id {
        return invalid("invalid snapshot: membership log id is greater than the last log id");
    }
    Ok(SnapshotMeta {
        last_log_id,
        last_membership: StoredMembership::new(membership_log_id, membership),
    })
}

/// Encodes an entry. The same bytes are written to the log and sent to followers.
pub(super) fn entry_to_bytes(entry: &LogEntry) -> Bytes {
    use internal::log_record::Payload as Proto;
    let encode = |payload: Proto| {
        let entry = internal::LogRecord {
            term: entry.log_id.committed_leader_id().term,
            index: entry.log_id.index(),
            payload: Some(payload),
        };
        Bytes::from(entry.encode_to_vec())
    };
    match &entry.payload {
        EntryPayload::Blank => encode(Proto::Blank(internal::Blank {})),
        EntryPayload::Normal(shared) => shared.get_or_encode(|message| encode(Proto::Entry(message))),
        EntryPayload::Membership(membership) => encode(Proto::Membership(membership_to_proto(membership))),
    }
}

/// Decodes an entry's id, even if a newer version wrote the entry.
pub(super) fn entry_id(bytes: &[u8]) -> Result<LogId, CodecError> {
    let entry = internal::LogRecord::decode(bytes)?;
    checked_log_id(entry.term, entry.index)
}

pub(super) fn entries_from_bytes(entries: impl IntoIterator<Item = Bytes>) -> Result<Vec<LogEntry>, CodecError> {
    let entries = entries.into_iter();
    let mut decoded = Vec::with_capacity(entries.size_hint().0);
    for bytes in entries {
        let entry = entry_from_bytes(bytes).map_err(|error| match (error, last_format(&decoded)) {
            (CodecError::NewerVersion(None), format) => CodecError::NewerVersion(format),
            // A newer format may allow data that this version rejects, such as a new enum value.
            (_, Some(format)) if format.number > FORMAT => CodecError::NewerVersion(Some(format)),
            (error, _) => error,
        })?;
        decoded.push(entry);
    }
    Ok(decoded)
}

/// Returns the format set by the last `SetFormat` command in `entries`.
fn last_format(entries: &[LogEntry]) -> Option<Format> {
    let requests = entries.iter().flat_map(|entry| match &entry.payload {
        EntryPayload::Normal(shared) => shared.entry().requests.as_slice(),
        EntryPayload::Blank | EntryPayload::Membership(_) => &[],
    });
    requests.rev().find_map(|request| match &request.command {
        Command::SetFormat(format) => Some(format.clone()),
        _ => None,
    })
}

pub(super) fn entry_from_bytes(bytes: Bytes) -> Result<LogEntry, CodecError> {
    use internal::log_record::Payload as Proto;
    let internal::LogRecord { term, index, payload } = decode_strict(bytes.clone())?;
    let id = checked_log_id(term, index)?;
    let payload = match payload {
        Some(Proto::Blank(internal::Blank {})) => EntryPayload::Blank,
        Some(Proto::Entry(entry)) => EntryPayload::Normal(SharedEntry::decoded(log::entry_from_proto(entry)?, bytes)),
        Some(Proto::Membership(membership)) => EntryPayload::Membership(membership_from_proto(membership)?),
        None => return invalid(format!("unknown payload type in entry {id}")),
    };
    Ok(LogEntry::new(id, payload))
}

pub(super) fn append_request_to_proto(request: &AppendEntriesRequest<TypeConfig>) -> internal::AppendRequest {
    internal::AppendRequest {
        vote: Some(vote_to_proto(&request.vote)),
        prev_log_id: request.prev_log_id.as_ref().map(log_id_to_proto),
        leader_commit: request.leader_commit.as_ref().map(log_id_to_proto),
        records: request.entries.iter().map(entry_to_bytes).collect(),
    }
}

/// Decodes an AppendEntries request and validates openraft's preconditions. The vote must belong to an elected leader.
/// The entries must be consecutive and ordered by id, and no entry's term may exceed the leader's term.
pub(super) fn append_request_from_proto(
    request: internal::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, CodecError> {
    let vote = vote_from_proto(request.vote.as_ref())?;
    if !vote.committed {
        return invalid("invalid AppendEntries request: the sender is not an elected leader");
    }
    let prev_log_id = optional_log_id_from_proto(request.prev_log_id.as_ref())?;
    let entries = entries_from_bytes(request.records)?;
    let mut last = prev_log_id;
    for entry in &entries {
        let id = entry.log_id;
        let is_consecutive = id.index() == last.next_index() && Some(id) > last;
        if !is_consecutive {
            return invalid(format!("invalid append: entry {id} is not contiguous with {last:?}"));
        }
        last = Some(id);
    }
    if last.is_some_and(|last| last.committed_leader_id().term > vote.leader_id.term) {
        return invalid("invalid append: entry term is greater than the leader's term");
    }
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id,
        leader_commit: optional_log_id_from_proto(request.leader_commit.as_ref())?,
        entries,
    })
}

pub(super) fn append_response_to_proto(result: &AppendResult, disk_full: bool) -> internal::AppendResponse {
    use internal::append_response::Result as Proto;
    let result = Some(match result {
        Ok(Some(matched)) => Proto::Matched(log_id_to_proto(matched)),
        Ok(None) => Proto::Empty(true),
        Err(StreamAppendError::Conflict(conflict)) => Proto::Conflict(log_id_to_proto(conflict)),
        Err(StreamAppendError::HigherVote(vote)) => Proto::HigherVote(vote_to_proto(vote)),
    });
    internal::AppendResponse {
        result,
        disk_full,
        has_backlog: false,
    }
}

pub(super) fn append_response_from_proto(response: &internal::AppendResponse) -> Result<AppendResult, CodecError> {
    use internal::append_response::Result as Proto;
    Ok(match &response.result {
        Some(Proto::Matched(matched)) => Ok(Some(log_id_from_proto(matched)?)),
        Some(Proto::Empty(_)) => Ok(None),
        Some(Proto::Conflict(conflict)) => Err(StreamAppendError::Conflict(log_id_from_proto(conflict)?)),
        Some(Proto::HigherVote(vote)) => Err(StreamAppendError::HigherVote(vote_from_proto(Some(vote))?)),
        None => return invalid("invalid append response: unknown result"),
    })
}

pub(super) fn transfer_to_proto(request: &TransferLeaderRequest<TypeConfig>) -> internal::TransferLeaderRequest {
    internal::TransferLeaderRequest {
        from: Some(vote_to_proto(request.from_leader())),
        to: *request.to_node_id(),
        last_log_id: request.last_log_id().map(log_id_to_proto),
    }
}

pub(super) fn transfer_from_proto(
    request: &internal::TransferLeaderRequest,
) -> Result<TransferLeaderRequest<TypeConfig>, CodecError> {
    let vote = vote_from_proto(request.from.as_ref())?;
    let last_log_id = optional_log_id_from_proto(request.last_log_id.as_ref())?;
    Ok(TransferLeaderRequest::new(vote, request.to, last_log_id))
}

#[cfg(test)]
mod tests {
    use crate::model::{LeaseId, LeaseTime};

    use super::*;
    use crate::wire::command::Write;

    fn address(name: &str) -> NodeAddress {
        NodeAddress {
            node_id: 0,
            name: name.into(),
            peer_address: format!("{name}:7500"),
            client_address: format!("{name}:7400"),
        }
    }

    fn joint_membership() -> Membership {
        let nodes = [
            (1, address("n1")),
            (2, address("n2")),
            (3, address("n3")),
            (4, address("n4")),
        ];
        Membership::new(vec![[1, 2, 3].into(), [1, 2, 4].into()], BTreeMap::from(nodes)).unwrap()
    }

    fn entries() -> Vec<LogEntry> {
        let entry = log::Proposal::new(LeaseTime(7), 8, vec![LeaseId(1), LeaseId(5)], vec![]);
        vec![
            LogEntry::new(log_id(1, 3), EntryPayload::Blank),
            LogEntry::new(log_id(1, 4), EntryPayload::Membership(joint_membership())),
            LogEntry::new(log_id(2, 5), EntryPayload::Normal(SharedEntry::new(entry))),
        ]
    }

    fn append() -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote::new_committed(2, 1),
            prev_log_id: Some(log_id(1, 2)),
            leader_commit: Some(log_id(1, 1)),
            entries: entries(),
        }
    }

    #[test]
    fn entries_round_trip() {
        for entry in entries() {
            let bytes = entry_to_bytes(&entry);
            let decoded = entry_from_bytes(bytes.clone()).unwrap();
            assert_eq!(decoded.log_id, entry.log_id);
            assert_eq!(format!("{decoded:?}"), format!("{entry:?}"));
            assert_eq!(entry_to_bytes(&decoded), bytes, "re-encoding returns the same bytes");
        }
    }

    #[test]
    fn entry_from_newer_version_reports_required_version() {
        let format = Format {
            number: FORMAT + 1,
            version: "9.8.7".into(),
        };
        let set_format = log::Proposal::new(LeaseTime(0), 0, vec![], vec![Write::set_format(format)]);
        let set_format = LogEntry::new(log_id(1, 3), EntryPayload::Normal(SharedEntry::new(set_format)));
        let mut newer = entry_to_bytes(&LogEntry::new(log_id(1, 4), EntryPayload::Blank)).to_vec();
        prost::encoding::uint32::encode(99, &1, &mut newer);
        let newer = Bytes::from(newer);
        assert_eq!(entry_id(&newer).unwrap(), log_id(1, 4));

        let version = env!("CARGO_PKG_VERSION");
        let error_message = |entries: Vec<Bytes>| entries_from_bytes(entries).unwrap_err().to_string();
        assert_eq!(
            error_message(vec![entry_to_bytes(&set_format), newer.clone()]),
            format!(
                "log format {} requires Roster 9.8.7 or newer, but this node runs {version}; the data is intact",
                FORMAT + 1
            )
        );
        let without_payload = Bytes::from(internal::LogRecord::default().encode_to_vec());
        let message = error_message(vec![entry_to_bytes(&set_format), without_payload]);
        assert!(message.contains("requires Roster 9.8.7"), "{message}");
        assert_eq!(
            error_message(vec![newer]),
            format!(
                "cannot read data written by a newer version: this node runs {version}. \
                 Start the newer version; the data is intact"
            )
        );
    }

    #[test]
    fn append_requests_round_trip() {
        let decoded = append_request_from_proto(append_request_to_proto(&append())).unwrap();
        assert_eq!(format!("{decoded:?}"), format!("{:?}", append()));
    }

    #[test]
    fn invalid_append_requests_are_rejected() {
        let assert_rejected = |change: fn(&mut AppendEntriesRequest<TypeConfig>)| {
            let mut request = append();
            change(&mut request);
            append_request_from_proto(append_request_to_proto(&request)).unwrap_err();
        };
        assert_rejected(|request| request.vote = Vote::new(2, 1));
        assert_rejected(|request| request.vote = Vote::new_committed(1, 1));
        assert_rejected(|request| drop(request.entries.remove(1)));
        assert_rejected(|request| request.prev_log_id = None);
        assert_rejected(|request| request.prev_log_id = Some(log_id(2, 2)));
        assert_rejected(|request| request.leader_commit = Some(log_id(1, u64::MAX)));
        assert_rejected(|request| request.entries[2].log_id = log_id(u64::MAX, 5));
        let mut without_vote = append_request_to_proto(&append());
        without_vote.vote = None;
        append_request_from_proto(without_vote).unwrap_err();
    }

    #[test]
    fn append_responses_round_trip() {
        let responses = [
            Ok(None),
            Ok(Some(log_id(3, 9))),
            Err(StreamAppendError::Conflict(log_id(1, 2))),
            Err(StreamAppendError::HigherVote(Vote::new(4, 2))),
        ];
        for response in responses {
            assert_eq!(
                append_response_from_proto(&append_response_to_proto(&response, false)).unwrap(),
                response
            );
        }
        append_response_from_proto(&internal::AppendResponse::default()).unwrap_err();
    }

    #[test]
    fn snapshot_metadata_round_trips() {
        for (last, membership) in [
            (None, StoredMembership::default()),
            (
                Some(log_id(2, 9)),
                StoredMembership::new(Some(log_id(1, 4)), joint_membership()),
            ),
        ] {
            let meta = SnapshotMeta {
                last_log_id: last,
                last_membership: membership,
            };
            assert_eq!(meta_from_proto(meta_to_proto(&meta)).unwrap(), meta);
        }
    }

    #[test]
    fn inconsistent_configurations_are_rejected() {
        let mut duplicate = membership_to_proto(&joint_membership());
        duplicate.nodes.push(duplicate.nodes[0].clone());
        membership_from_proto(duplicate).unwrap_err();
        let mut missing = membership_to_proto(&joint_membership());
        missing.nodes.pop();
        membership_from_proto(missing).unwrap_err();
        let mut empty = membership_to_proto(&joint_membership());
        empty.configs[1].node_ids.clear();
        membership_from_proto(empty).unwrap_err();
        let mut no_sets = membership_to_proto(&joint_membership());
        no_sets.configs.clear();
        membership_from_proto(no_sets).unwrap_err();
        let mut invalid_name = membership_to_proto(&joint_membership());
        invalid_name.nodes[0].name = "not a name".into();
        membership_from_proto(invalid_name).unwrap_err();
    }
}
