//! Fuzzes the conversion of peer messages to openraft types. The first byte selects the message type. openraft panics
//! on messages that violate its invariants, so the codec must reject them. Accepted messages must round-trip.

use bytes::Bytes;
use prost::Message;
use roster_core::{
    model::NodeId,
    wire::{command::Write, deltas, internal},
};

use super::{Verdict, log_record};

/// The peer message codec. It can be included here because it doesn't depend on the storage layer.
#[path = "../../../crates/raft/src/raft/codec.rs"]
#[allow(dead_code, reason = "included from src/")]
mod codec;
#[path = "../../../crates/raft/src/raft/timings.rs"]
#[allow(dead_code, unreachable_pub, reason = "included from src/")]
mod timings;
#[path = "../../../crates/raft/src/raft/types.rs"]
#[allow(dead_code, missing_docs, unreachable_pub, reason = "included from src/")]
mod types;

/// Re-exported because `src/config`, which the `config` target includes, imports these items from `crate::raft`.
#[allow(unreachable_pub, reason = "public, as in crates/raft/src/raft")]
pub use timings::*;

const DECODERS: &[fn(&[u8]) -> Verdict] = &[
    fuzz_append,
    fuzz_vote,
    fuzz_snapshot_head,
    fuzz_transfer,
    fuzz_append_response,
    fuzz_forward,
    fuzz_stored_record,
    fuzz_bootstrap,
];

pub(crate) fn run(bytes: &[u8]) -> Verdict {
    match bytes.split_first() {
        Some((&tag, bytes)) => DECODERS[usize::from(tag) % DECODERS.len()](bytes),
        None => Verdict::Rejected,
    }
}

fn with_decoded<M: Message + Default>(bytes: &[u8], check: impl FnOnce(M) -> Verdict) -> Verdict {
    M::decode(bytes).map_or(Verdict::Rejected, check)
}

fn fuzz_append(bytes: &[u8]) -> Verdict {
    with_decoded(bytes, |message: internal::AppendRequest| {
        let decoded = codec::append_request_from_proto(message);
        if let Ok(request) = &decoded {
            assert!(request.vote.committed, "an append request must carry a committed vote");
            let mut last = request.prev_log_id;
            for entry in &request.entries {
                assert_eq!(entry.log_id.index(), last.map_or(0, |last| last.index() + 1));
                assert!(Some(entry.log_id) > last);
                last = Some(entry.log_id);
            }
            assert!(last.is_none_or(|last| last.committed_leader_id().term <= request.vote.leader_id.term));
            let round_tripped = codec::append_request_from_proto(codec::append_request_to_proto(request))
                .expect("an encoded append request is valid");
            assert_eq!(format!("{round_tripped:?}"), format!("{request:?}"));
        }
        Verdict::from_result(&decoded)
    })
}

fn fuzz_vote(bytes: &[u8]) -> Verdict {
    with_decoded(bytes, |message: internal::VoteRequest| {
        let vote = codec::vote_from_proto(message.vote.as_ref());
        let last = codec::optional_log_id_from_proto(message.last_log_id.as_ref());
        if let Ok(vote) = &vote {
            let round_tripped = codec::vote_from_proto(Some(&codec::vote_to_proto(vote)));
            assert_eq!(round_tripped.expect("an encoded vote is valid"), *vote);
        }
        if last.is_err() {
            Verdict::Rejected
        } else {
            Verdict::from_result(&vote)
        }
    })
}

fn fuzz_snapshot_head(bytes: &[u8]) -> Verdict {
    with_decoded(bytes, |message: internal::SnapshotHead| {
        let Some(meta) = message.meta else {
            return Verdict::Rejected;
        };
        let meta = codec::meta_from_proto(meta);
        if let Ok(meta) = &meta {
            assert!(*meta.last_membership.log_id() <= meta.last_log_id);
            let round_tripped =
                codec::meta_from_proto(codec::meta_to_proto(meta)).expect("encoded snapshot metadata is valid");
            assert_eq!(round_tripped, *meta);
            let members = codec::members_of(meta.last_membership.membership());
            assert!(members.iter().all(|member| !member.name.as_str().is_empty()));
        }
        Verdict::from_result(&meta)
    })
}

fn fuzz_transfer(bytes: &[u8]) -> Verdict {
    with_decoded(bytes, |message: internal::TransferLeaderRequest| {
        Verdict::from_result(&codec::transfer_from_proto(&message))
    })
}

fn fuzz_append_response(bytes: &[u8]) -> Verdict {
    with_decoded(bytes, |message: internal::AppendResponse| {
        let decoded = codec::append_response_from_proto(&message);
        if let Ok(result) = &decoded {
            let round_tripped =
                codec::append_response_from_proto(&codec::append_response_to_proto(result, message.disk_full));
            assert_eq!(round_tripped.expect("an encoded response is valid"), *result);
        }
        Verdict::from_result(&decoded)
    })
}

fn fuzz_forward(bytes: &[u8]) -> Verdict {
    use internal::forward_request::Request;
    with_decoded(bytes, |message: internal::ForwardRequest| match message.request {
        Some(Request::Command(forwarded)) => Verdict::from_result(&Write::decode(forwarded.command)),
        Some(Request::Renewals(forwarded)) => {
            let decoded = deltas::ids_from_deltas(&forwarded.lease_id_deltas);
            if let Ok(ids) = &decoded {
                assert!(ids.is_sorted_by(|a, b| a < b));
                assert_eq!(deltas::ids_to_deltas(ids), forwarded.lease_id_deltas);
            }
            Verdict::from_result(&decoded)
        }
        Some(Request::ReadIndex(_) | Request::ConfirmLeader(_)) => Verdict::Accepted,
        None => Verdict::Rejected,
    })
}

/// Checks that a stored log entry round-trips, since followers must store the same entry as the leader.
fn fuzz_stored_record(bytes: &[u8]) -> Verdict {
    let bytes = Bytes::copy_from_slice(bytes);
    let decoded = codec::entry_from_bytes(bytes);
    if let Ok(record) = &decoded {
        let round_tripped = codec::entry_from_bytes(codec::entry_to_bytes(record)).expect("an encoded record is valid");
        assert_eq!(format!("{round_tripped:?}"), format!("{record:?}"));
    }
    Verdict::from_result(&decoded)
}

fn fuzz_bootstrap(bytes: &[u8]) -> Verdict {
    with_decoded(bytes, |message: internal::BootstrapRequest| {
        let id = roster_core::model::ClusterId::parse(&message.cluster_id);
        let members = roster_core::wire::member::initial_members_from_proto(message.members);
        if id.is_some() {
            Verdict::from_result(&members)
        } else {
            Verdict::Rejected
        }
    })
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let messages = [
        (0, append_message().encode_to_vec()),
        (0, heartbeat().encode_to_vec()),
        (1, vote_message().encode_to_vec()),
        (2, snapshot_head_message().encode_to_vec()),
        (3, transfer_leader_message().encode_to_vec()),
        (4, append_response_message().encode_to_vec()),
        (5, forward_message(forwarded_command()).encode_to_vec()),
        (5, forward_message(forwarded_renewals()).encode_to_vec()),
        (6, sample_log_record(6).encode_to_vec()),
        (7, bootstrap_message().encode_to_vec()),
    ];
    messages
        .into_iter()
        .map(|(tag, message)| [vec![tag], message].concat())
        .collect()
}

fn log_id(term: u64, index: u64) -> Option<internal::LogId> {
    Some(internal::LogId { term, index })
}

fn leader_vote() -> Option<internal::Vote> {
    Some(internal::Vote {
        term: 3,
        node_id: 1,
        committed: true,
    })
}

fn sample_log_record(index: u64) -> internal::LogRecord {
    use internal::log_record::Payload;
    internal::LogRecord {
        term: 3,
        index,
        payload: Some(match index % 3 {
            0 => Payload::Entry(log_record::entry()),
            1 => Payload::Blank(internal::Blank {}),
            _ => Payload::Membership(membership()),
        }),
    }
}

fn membership() -> internal::Membership {
    let node = |node_id: u64| internal::NodeInfo {
        node_id,
        name: format!("n{node_id}"),
        peer_address: format!("n{node_id}:7500"),
        client_address: format!("n{node_id}:7400"),
    };
    internal::Membership {
        configs: vec![
            internal::VoterSet { node_ids: vec![1, 2] },
            internal::VoterSet { node_ids: vec![1, 3] },
        ],
        nodes: (1..=4).map(node).collect(),
    }
}

fn append_message() -> internal::AppendRequest {
    internal::AppendRequest {
        vote: leader_vote(),
        prev_log_id: log_id(2, 3),
        leader_commit: log_id(2, 3),
        records: (4..8)
            .map(|index| sample_log_record(index).encode_to_vec().into())
            .collect(),
    }
}

fn heartbeat() -> internal::AppendRequest {
    internal::AppendRequest {
        vote: leader_vote(),
        ..internal::AppendRequest::default()
    }
}

fn vote_message() -> internal::VoteRequest {
    internal::VoteRequest {
        vote: leader_vote().map(|vote| internal::Vote {
            committed: false,
            ..vote
        }),
        last_log_id: log_id(2, 9),
        pre_vote: true,
        leader_transfer: false,
    }
}

fn snapshot_head_message() -> internal::SnapshotHead {
    internal::SnapshotHead {
        vote: leader_vote(),
        meta: Some(internal::SnapshotMeta {
            last_log_id: log_id(3, 9),
            membership_log_id: log_id(1, 0),
            membership: Some(membership()),
            snapshot_id: "term-3".into(),
            ..Default::default()
        }),
        size_bytes: 9_000,
    }
}

fn transfer_leader_message() -> internal::TransferLeaderRequest {
    internal::TransferLeaderRequest {
        from: leader_vote(),
        to: NodeId(2).0,
        last_log_id: log_id(3, 9),
    }
}

fn append_response_message() -> internal::AppendResponse {
    internal::AppendResponse {
        result: log_id(3, 9).map(internal::append_response::Result::Matched),
        disk_full: true,
        has_backlog: true,
    }
}

fn forwarded_command() -> internal::forward_request::Request {
    internal::forward_request::Request::Command(internal::ForwardCommand {
        command: log_record::entry().commands.swap_remove(1),
        propose_by_ns: 2_000_000_000,
    })
}

fn forwarded_renewals() -> internal::forward_request::Request {
    internal::forward_request::Request::Renewals(internal::ForwardRenewals {
        lease_id_deltas: vec![1, 1, 698, 1 << 62],
        propose_by_ns: 2_000_000_000,
    })
}

fn forward_message(request: internal::forward_request::Request) -> internal::ForwardRequest {
    internal::ForwardRequest {
        seq: 5,
        term: 3,
        request: Some(request),
    }
}

fn bootstrap_message() -> internal::BootstrapRequest {
    internal::BootstrapRequest {
        cluster_id: "00c0ffee00c0ffee".into(),
        members: membership().nodes,
    }
}
