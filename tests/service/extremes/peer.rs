//! Boundary tests for every field of every peer message, run against a real peer port. The node must reject invalid
//! calls, and any call addressed to another node or cluster. No call may change the term, the leader or the revision.
//!
//! Raft trusts its members, so anyone impersonating one can depose the leader with a valid vote for a higher term. The
//! messages in this test therefore carry a stale term or none.

use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use roster::wire::{
    internal::{self, forward_request},
    v1::{ListMembersRequest, cluster_client::ClusterClient},
};
use tonic::{Code, metadata::MetadataMap, transport::Channel};

use super::{
    dynamic, raw,
    variants::{Variant, variants},
};
use crate::harness::processes::Cluster;

const INTERNAL: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/roster_internal_v1.bin"));

/// The metadata of a call: the cluster, the caller and the receiver.
#[derive(Clone)]
struct CallMetadata {
    cluster_id: String,
    from: String,
    to: String,
}

impl CallMetadata {
    fn metadata(&self) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        metadata.insert(
            "roster-cluster-id",
            self.cluster_id.parse().expect("the value is ASCII"),
        );
        metadata.insert("roster-from", self.from.parse().expect("the value is ASCII"));
        metadata.insert("roster-to", self.to.parse().expect("the value is ASCII"));
        metadata
    }
}

/// Returns a valid message from a leader of term 0.
fn valid_request(method: &MethodDescriptor, ids: &CallMetadata) -> DynamicMessage {
    let input = method.input();
    let from = ids.from.parse().expect("a valid node id");
    let vote = Some(internal::Vote {
        term: 0,
        node_id: from,
        committed: true,
    });
    let log_id = Some(internal::LogId::default());
    let forward = |request| internal::ForwardRequest {
        seq: 9,
        term: 0,
        request: Some(request),
    };
    match method.name() {
        "Hello" => dynamic(&input, &internal::HelloRequest { name: "n2".into() }),
        "Bootstrap" => dynamic(
            &input,
            &internal::BootstrapRequest {
                cluster_id: ids.cluster_id.clone(),
                members: Vec::new(),
            },
        ),
        "Vote" => dynamic(
            &input,
            &internal::VoteRequest {
                vote,
                last_log_id: log_id,
                ..internal::VoteRequest::default()
            },
        ),
        "Append" => dynamic(
            &input,
            &internal::AppendRequest {
                vote,
                prev_log_id: log_id,
                ..internal::AppendRequest::default()
            },
        ),
        "InstallSnapshot" => {
            let head = internal::SnapshotHead {
                vote,
                meta: Some(internal::SnapshotMeta {
                    last_log_id: log_id,
                    ..internal::SnapshotMeta::default()
                }),
                size_bytes: 100,
            };
            let chunk = Some(internal::snapshot_chunk::Chunk::Head(head));
            dynamic(&input, &internal::SnapshotChunk { chunk })
        }
        "TransferLeader" => dynamic(
            &input,
            &internal::TransferLeaderRequest {
                from: vote,
                to: 1,
                last_log_id: log_id,
            },
        ),
        "Forward" => {
            let renewals = internal::ForwardRenewals {
                lease_id_deltas: vec![1, 2],
                propose_by_ns: u64::MAX,
            };
            dynamic(&input, &forward(forward_request::Request::Renewals(renewals)))
        }
        "ForwardPage" => dynamic(
            &input,
            &internal::ForwardPageRequest {
                method: "List".into(),
                request: Vec::new(),
            },
        ),
        other => panic!("no valid message is defined for {other}"),
    }
}

/// Returns true if the variant has a valid non-zero term, which Raft could legitimately act on.
fn would_take_effect(variant: &Variant) -> bool {
    variant.path.ends_with("term")
        && variant.readable
        && !["U64(0)", "U64(18446744073709551615)"].contains(&variant.what.as_str())
}

async fn terms_and_revisions(cluster: &Cluster) -> Vec<(i64, i64)> {
    let mut seen = Vec::new();
    for node in &cluster.nodes {
        let status = node.status().await.expect("the node returns its status");
        let header = status.header.expect("the response has a header");
        seen.push((header.term, header.revision));
    }
    seen
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_peer_messages_change_nothing() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (at, caller) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut client = ClusterClient::connect(cluster.nodes[at].url())
        .await
        .expect("the node is running");
    let members = client
        .list_members(ListMembersRequest {})
        .await
        .expect("the node lists its members")
        .into_inner();
    let id = |at: usize| {
        let name = &cluster.nodes[at].name;
        let member = members.members.iter().find(|member| member.name == *name);
        member.expect("the node is a member").member_id.to_string()
    };
    let ids = CallMetadata {
        cluster_id: members.header.clone().expect("the response has a header").cluster_id,
        from: id(caller),
        to: id(at),
    };
    let before = terms_and_revisions(&cluster).await;

    let channel = Channel::from_shared(format!("http://{}", cluster.nodes[at].addresses.peer)).expect("a valid URL");
    let channel = channel.connect().await.expect("the peer port accepts connections");
    let pool = DescriptorPool::decode(INTERNAL).expect("build.rs generates a valid descriptor set");
    let peer = pool
        .get_service_by_name("roster.internal.v1.Peer")
        .expect("the peer service exists");
    let mut sent = 0;
    for method in peer.methods() {
        let path = format!("/{}/{}", peer.full_name(), method.name());
        for variant in variants(&valid_request(&method, &ids))
            .iter()
            .filter(|variant| !would_take_effect(variant))
        {
            sent += 1;
            try_one(&channel, &path, variant, &ids).await;
        }
    }
    println!("{sent} messages");
    assert!(sent > 200, "{sent} messages");

    for (old, new) in before.into_iter().zip(terms_and_revisions(&cluster).await) {
        // Allow for a few elections on a busy machine, but not for adopting the huge term of a test message.
        assert!(
            (old.0..old.0 + 5).contains(&new.0),
            "{old:?}, then {new:?}\n{}",
            cluster.logs()
        );
        assert_eq!(new.1, old.1, "the revision has changed\n{}", cluster.logs());
    }
    cluster.assert_equal_states().await;
}

async fn try_one(channel: &Channel, path: &str, variant: &Variant, ids: &CallMetadata) {
    let context = format!("{path}, {} {}", variant.path, variant.what);
    // Hello and Bootstrap are sent before the cluster exists, so they are accepted from anyone.
    let requires_identity = !path.ends_with("/Hello") && !path.ends_with("/Bootstrap");
    if requires_identity {
        let misaddressed = [
            MetadataMap::new(),
            CallMetadata {
                cluster_id: "00000000deadbeef".into(),
                ..ids.clone()
            }
            .metadata(),
            CallMetadata {
                to: ids.from.clone(),
                ..ids.clone()
            }
            .metadata(),
        ];
        for metadata in misaddressed {
            let response = raw::call(channel, path, vec![variant.bytes.clone()], metadata, raw::CALL_TIMEOUT).await;
            let status = response.expect_err(&context);
            let expected = if variant.readable {
                Code::FailedPrecondition
            } else {
                status.code()
            };
            assert_eq!(status.code(), expected, "{context}: {status:?}");
            check_code(&status, &context);
        }
    }
    let response = raw::call(
        channel,
        path,
        vec![variant.bytes.clone()],
        ids.metadata(),
        raw::CALL_TIMEOUT,
    )
    .await;
    match response {
        Ok(response) if variant.readable && path.ends_with("/Vote") => {
            let response: internal::VoteResponse = prost::Message::decode(response).expect("a valid response");
            assert!(!response.granted, "{context}: {response:?}");
        }
        Ok(response) if variant.readable && path.ends_with("/Forward") => {
            use internal::forward_response::Response;
            let response: internal::ForwardResponse = prost::Message::decode(response).expect("a valid response");
            // Followers also answer ConfirmLeader requests.
            let rejected = matches!(
                response.response,
                Some(Response::Failure(_) | Response::ConfirmedThrough(_)) | None
            );
            assert!(rejected, "a follower acted as the leader: {context}: {response:?}");
        }
        // A stream with an unreadable message may end without a response.
        Ok(response) => assert!(variant.readable || response.is_empty(), "{context}: {response:?}"),
        Err(status) => check_code(&status, &context),
    }
    // The connection must still work for the next call.
    let hello = internal::HelloRequest { name: "n2".into() };
    let hello = prost::Message::encode_to_vec(&hello);
    let response = raw::call(
        channel,
        "/roster.internal.v1.Peer/Hello",
        vec![hello],
        MetadataMap::new(),
        raw::CALL_TIMEOUT,
    )
    .await;
    response.unwrap_or_else(|status| panic!("after {context}: {status:?}"));
}

/// Checks that the error doesn't look like a broken connection.
fn check_code(status: &tonic::Status, context: &str) {
    let is_transport_error = matches!(
        status.code(),
        Code::Unknown | Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded
    );
    assert!(!is_transport_error, "{context}: {status:?}");
    assert!(
        status.message().len() < 4_096,
        "{context}: the message has {} bytes",
        status.message().len()
    );
}
