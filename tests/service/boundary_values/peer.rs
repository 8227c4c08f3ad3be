//! Boundary tests for every field of every peer message, run against a real peer port. The node must reject invalid
//! calls, and any call addressed to another node or cluster. No call may change the term, the leader or the revision.
//!
//! Raft trusts cluster members, so a well-formed message with a higher term would legitimately depose the leader. The
//! messages in this test therefore carry a stale term, no term, or one that is too far ahead.

use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use roster_core::wire::INTERNAL_DESCRIPTOR_SET;
use roster_core::wire::{
    internal::{self, forward_request, forward_response, peer_client::PeerClient},
    v1::{ListMembersRequest, cluster_client::ClusterClient},
};
use tonic::{Code, metadata::MetadataMap, transport::Channel};

use super::{
    raw, to_dynamic,
    variants::{Variant, variants},
};
use crate::service::harness::processes::Cluster;

/// The gRPC metadata of a peer call: the ids of the cluster, the sender and the receiver.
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

/// Returns a valid request for `method`, as if sent by a leader in term 0.
#[allow(clippy::too_many_lines, reason = "one arm per method")]
fn valid_request(method: &MethodDescriptor, call_metadata: &CallMetadata) -> DynamicMessage {
    let input = method.input();
    let from = call_metadata.from.parse().expect("a valid node id");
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
        "Hello" => to_dynamic(&input, &internal::HelloRequest { name: "n2".into() }),
        "Bootstrap" => to_dynamic(
            &input,
            &internal::BootstrapRequest {
                cluster_id: call_metadata.cluster_id.clone(),
                members: Vec::new(),
            },
        ),
        "Vote" => to_dynamic(
            &input,
            &internal::VoteRequest {
                vote,
                last_log_id: log_id,
                ..internal::VoteRequest::default()
            },
        ),
        "Append" => to_dynamic(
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
            to_dynamic(&input, &internal::SnapshotChunk { chunk })
        }
        "TransferLeader" => to_dynamic(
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
            to_dynamic(&input, &forward(forward_request::Request::Renewals(renewals)))
        }
        "ForwardPage" => to_dynamic(
            &input,
            &internal::ForwardPageRequest {
                method: "List".into(),
                request: Vec::new(),
            },
        ),
        "Join" => {
            let node = Some(internal::NodeInfo {
                node_id: 1_000,
                name: "n9".into(),
                peer_address: "127.0.0.1:1".into(),
                client_address: "127.0.0.1:2".into(),
            });
            let request = internal::JoinRequest {
                node,
                cluster_id: call_metadata.cluster_id.clone(),
                ..Default::default()
            };
            to_dynamic(&input, &request)
        }
        "ForwardClusterCall" => {
            let remove = roster_core::wire::v1::RemoveMemberRequest {
                member_id: 1,
                force: true,
            };
            let request = internal::ClusterRequest {
                request: Some(internal::cluster_request::Request::RemoveMember(remove)),
                timeout_ms: 100,
            };
            to_dynamic(&input, &request)
        }
        other => panic!("no valid message is defined for {other}"),
    }
}

/// Returns true if the variant has a valid non-zero term, which Raft could legitimately act on.
fn has_valid_term(variant: &Variant) -> bool {
    variant.path.ends_with("term")
        && variant.is_well_formed
        && !["U64(0)", "U64(18446744073709551615)"].contains(&variant.description.as_str())
}

async fn terms_and_revisions(cluster: &Cluster) -> Vec<(i64, i64)> {
    let mut values = Vec::new();
    for node in &cluster.nodes {
        let status = node.status().await.expect("the node returns its status");
        let header = status.header.expect("the response has a header");
        values.push((header.term, header.revision));
    }
    values
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_peer_messages_change_nothing() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (node_index, caller) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut client = ClusterClient::connect(cluster.nodes[node_index].url())
        .await
        .expect("the node is running");
    let members = client
        .list_members(ListMembersRequest {
            local: true,
            ..Default::default()
        })
        .await
        .expect("the node lists its members")
        .into_inner();
    let id = |node_index: usize| {
        let name = &cluster.nodes[node_index].name;
        let member = members.members.iter().find(|member| member.name == *name);
        member.expect("the node is a member").member_id.to_string()
    };
    let call_metadata = CallMetadata {
        cluster_id: members.header.clone().expect("the response has a header").cluster_id,
        from: id(caller),
        to: id(node_index),
    };
    let before = terms_and_revisions(&cluster).await;

    let channel =
        Channel::from_shared(format!("http://{}", cluster.nodes[node_index].addresses.peer)).expect("a valid URL");
    let channel = channel.connect().await.expect("the peer port accepts connections");
    let pool = DescriptorPool::decode(INTERNAL_DESCRIPTOR_SET).expect("build.rs generates a valid descriptor set");
    let peer = pool
        .get_service_by_name("roster.internal.v1.Peer")
        .expect("the peer service exists");
    let mut sent = 0;
    for method in peer.methods() {
        let path = format!("/{}/{}", peer.full_name(), method.name());
        for variant in variants(&valid_request(&method, &call_metadata))
            .iter()
            .filter(|variant| !has_valid_term(variant))
        {
            sent += 1;
            send_variant(&channel, &path, variant, &call_metadata).await;
        }
    }
    send_largest_term(&channel, &call_metadata).await;
    let to_leader = CallMetadata {
        to: id(leader),
        ..call_metadata
    };
    forward_unknown_format(&cluster, leader, &to_leader).await;
    println!("{sent} messages");
    assert!(sent > 200, "{sent} messages");

    for (old, new) in before.into_iter().zip(terms_and_revisions(&cluster).await) {
        // A busy machine may cause a few elections, but no node may adopt the huge term of a test message.
        assert!(
            (old.0..old.0 + 5).contains(&new.0),
            "{old:?}, then {new:?}\n{}",
            cluster.logs()
        );
        assert_eq!(new.1, old.1, "the revision has changed\n{}", cluster.logs());
    }
    cluster.assert_equal_states().await;
}

/// Forwards a `SetFormat` command with an unknown format. Only the leader may propose `SetFormat`, and this command
/// would stop every node if it were applied.
async fn forward_unknown_format(cluster: &Cluster, leader: usize, call_metadata: &CallMetadata) {
    let set_format = internal::SetFormat {
        format: 1_000,
        version: String::new(),
    };
    let command = internal::Command {
        request: Some(internal::command::Request::SetFormat(set_format)),
        ..Default::default()
    };
    let request = internal::ForwardRequest {
        seq: 1,
        term: terms_and_revisions(cluster).await[leader].0.unsigned_abs(),
        request: Some(forward_request::Request::Command(internal::ForwardCommand {
            command: command.encode_to_vec().into(),
            propose_by_ns: u64::MAX,
        })),
    };
    let channel = Channel::from_shared(format!("http://{}", cluster.nodes[leader].addresses.peer));
    let channel = channel.expect("a valid URL").connect_lazy();
    let messages = stream::iter([request]).chain(stream::pending());
    let call = tonic::Request::from_parts(call_metadata.metadata(), tonic::Extensions::default(), messages);
    let responses = PeerClient::new(channel)
        .forward(call)
        .await
        .expect("the stream opens")
        .into_inner();
    let mut responses = responses.map(|response| response.expect("the stream stays open"));
    while let Some(response) = responses.next().await {
        if response.seq == 1 {
            assert!(
                matches!(response.response, Some(forward_response::Response::Failure(_))),
                "{response:?}"
            );
            return;
        }
    }
    panic!("the leader has closed the stream");
}

/// Checks that the node rejects Append and Vote requests with the maximum term. Adopting that term would make further
/// elections impossible.
async fn send_largest_term(channel: &Channel, call_metadata: &CallMetadata) {
    let vote = Some(internal::Vote {
        term: 1 << 60,
        node_id: call_metadata.from.parse().expect("a valid node id"),
        committed: true,
    });
    let append = internal::AppendRequest {
        vote,
        ..Default::default()
    };
    let request_vote = internal::VoteRequest {
        vote,
        ..Default::default()
    };
    for (method, bytes) in [
        ("Append", append.encode_to_vec()),
        ("Vote", request_vote.encode_to_vec()),
    ] {
        let path = format!("/roster.internal.v1.Peer/{method}");
        let response = raw::call(channel, &path, vec![bytes], call_metadata.metadata(), raw::CALL_TIMEOUT).await;
        assert_eq!(response.expect_err(method).code(), Code::FailedPrecondition);
    }
}

async fn send_variant(channel: &Channel, path: &str, variant: &Variant, call_metadata: &CallMetadata) {
    let context = format!("{path}, {} {}", variant.path, variant.description);
    // The callers of these methods may not have an identity yet.
    let requires_identity = !["/Hello", "/Bootstrap", "/Join"]
        .iter()
        .any(|name| path.ends_with(name));
    // A follower tells the callers of these methods to try again elsewhere.
    let may_be_unavailable = path.ends_with("/Join") || path.ends_with("/ForwardClusterCall");
    if requires_identity {
        let misaddressed = [
            MetadataMap::new(),
            CallMetadata {
                cluster_id: "00000000deadbeef".into(),
                ..call_metadata.clone()
            }
            .metadata(),
            CallMetadata {
                to: call_metadata.from.clone(),
                ..call_metadata.clone()
            }
            .metadata(),
        ];
        for metadata in misaddressed {
            let response = raw::call(channel, path, vec![variant.bytes.clone()], metadata, raw::CALL_TIMEOUT).await;
            let status = response.expect_err(&context);
            let expected = if variant.is_well_formed {
                Code::FailedPrecondition
            } else {
                status.code()
            };
            assert_eq!(status.code(), expected, "{context}: {status:?}");
            assert_not_transport_error(&status, &context);
        }
    }
    let response = raw::call(
        channel,
        path,
        vec![variant.bytes.clone()],
        call_metadata.metadata(),
        raw::CALL_TIMEOUT,
    )
    .await;
    match response {
        Ok(response) if variant.is_well_formed && path.ends_with("/Vote") => {
            let response: internal::VoteResponse = prost::Message::decode(response).expect("a valid response");
            assert!(!response.granted, "{context}: {response:?}");
        }
        Ok(response) if variant.is_well_formed && path.ends_with("/Forward") => {
            use internal::forward_response::Response;
            let response: internal::ForwardResponse = prost::Message::decode(response).expect("a valid response");
            // `ConfirmedThrough` is allowed, because it is the response to ConfirmLeader, a request that followers also
            // handle.
            let rejected = matches!(
                response.response,
                Some(Response::Failure(_) | Response::ConfirmedThrough(_)) | None
            );
            assert!(rejected, "a follower acted as the leader: {context}: {response:?}");
        }
        // After a malformed message, the stream may end without a response.
        Ok(response) => assert!(variant.is_well_formed || response.is_empty(), "{context}: {response:?}"),
        Err(status) if may_be_unavailable && status.code() == Code::Unavailable => {
            assert!(std::error::Error::source(&status).is_none(), "{context}: {status:?}");
        }
        Err(status) => assert_not_transport_error(&status, &context),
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
fn assert_not_transport_error(status: &tonic::Status, context: &str) {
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
