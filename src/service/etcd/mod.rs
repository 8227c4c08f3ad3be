//! etcd's API (version 3), on the stored keys and the keys of the node's mounts.
//!
//! `docs/coordination.md` and `docs/mounts.md` are the guides for users.

mod error;
mod events;
mod kv;
mod lease;
mod mounted_txn;
mod mounted_write;
mod nested;
mod range;
mod stored_txn;
mod watch;

use std::{
    future,
    sync::{Arc, atomic::AtomicU64},
};

use axum::{Router, body::Body, middleware::map_response};
use http_body_util::{BodyExt as _, Full};
use tokio::time::Instant;
use tonic::{Request, Response, Status, service::Routes};

use super::{
    budget,
    call::{RpcResult, scan},
    registry::validate_write,
};
use crate::{
    model::{Instance, Revision, Selector, limits::MESSAGE_MAX_BYTES},
    node::{Node, NodeError},
    registry::{Outcome, State},
    wire::{
        command::WriteRequest,
        etcd::{
            AlarmRequest, AlarmResponse, AuthenticateRequest, AuthenticateResponse, HashRequest, HashResponse, Member,
            MemberListRequest, MemberListResponse, ResponseHeader, StatusRequest, StatusResponse,
            auth_server::{Auth, AuthServer},
            cluster_server::{Cluster, ClusterServer},
            kv_server::KvServer,
            lease_server::LeaseServer,
            maintenance_server::{Maintenance, MaintenanceServer},
            watch_server::WatchServer,
        },
        request::ReadOptions,
        snapshot::state_hash,
    },
};

/// The start of the names of all services.
pub(super) const PACKAGE: &str = "etcdserverpb.";
/// The version that nodes report. Some clients refuse to work with an old one.
const VERSION: &str = "3.5.0";
/// Work on more instances than this runs outside the async threads.
const INLINE_INSTANCES_MAX: usize = 32;
const INLINE_RECORD_MAX_BYTES: usize = 1 << 10;
/// Work on more stored keys or changes than this runs outside the async threads.
const INLINE_KEYS_MAX: usize = 256;

#[derive(Clone)]
struct EtcdService {
    node: Node,
    /// The revision of the last `Compact` on this node. Reads and new watches before it fail.
    compact_revision: Arc<AtomicU64>,
}

/// Returns the router for all calls in [`PACKAGE`].
pub(super) fn router(node: Node) -> Router {
    let service = EtcdService {
        node,
        compact_revision: Arc::default(),
    };
    let kv = Routes::new(KvServer::new(service.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES));
    let charged = Routes::from(kv.into_axum_router().route_layer(map_response(charge)))
        .add_service(WatchServer::new(service.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES));
    let routes = Routes::from(
        charged
            .into_axum_router()
            .route_layer(map_response(watch::charge_frames)),
    )
    .add_service(LeaseServer::new(service.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES))
    .add_service(ClusterServer::new(service.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES))
    .add_service(MaintenanceServer::new(service.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES))
    .add_service(AuthServer::new(service).max_decoding_message_size(MESSAGE_MAX_BYTES));
    routes.prepare().into_axum_router()
}

/// Counts a unary response towards the node's budget until the client has read it.
async fn charge(response: http::Response<Body>) -> http::Response<Body> {
    if response.headers().contains_key(Status::GRPC_STATUS) {
        return response;
    }
    let (head, body) = response.into_parts();
    let charged = body.collect().await.ok().and_then(|body| {
        let trailers = body.trailers().cloned().map(Ok);
        let message = budget::charge(body.to_bytes().into()).ok()?;
        Some(Body::new(Full::new(message).with_trailers(future::ready(trailers))))
    });
    match charged {
        Some(body) => http::Response::from_parts(head, body),
        // A write may have been applied, so the error must not be a definite one.
        None => Status::unavailable("too many large responses are pending: try again, or set a limit").into_http(),
    }
}

impl EtcdService {
    fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.node.cluster_id().as_u64(),
            member_id: self.node.node_id().0,
            revision: revision.as_i64(),
            raft_term: self.node.term().0,
        })
    }

    async fn read(&self, deadline: Instant) -> Result<State, Status> {
        let result = self.node.read(ReadOptions::default(), deadline).await;
        result.map(|(state, _)| state).map_err(error::from_node)
    }

    /// Validates and runs a write. The inner error is the node's, so that the caller can handle rejections.
    async fn write(
        &self,
        request: WriteRequest,
        deadline: Instant,
    ) -> Result<Result<(Revision, Outcome), NodeError>, Status> {
        Ok(self.node.write(validate_write(request)?, deadline).await)
    }
}

/// Runs work that builds a response. etcd's responses have no pages, so all but small ones are built where they can't
/// delay writes and renewals.
async fn run_inline_or_scan<T>(is_small: bool, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status>
where
    T: Send + 'static,
{
    if !is_small {
        return scan(work).await;
    }
    Ok(work())
}

fn has_few_instances(state: &State, selector: &Selector) -> bool {
    let is_small = |(index, record): (usize, &Arc<Instance>)| {
        index < INLINE_INSTANCES_MAX && record.spec.encoded_bytes() <= INLINE_RECORD_MAX_BYTES
    };
    state.select(selector, None).enumerate().all(is_small)
}

fn count_to_i64(count: usize) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

#[tonic::async_trait]
impl Cluster for EtcdService {
    async fn member_list(&self, _: Request<MemberListRequest>) -> RpcResult<MemberListResponse> {
        let scheme = if self.node.peers().uses_tls() { "https" } else { "http" };
        let members = self.node.raft().members().into_iter().map(|member| Member {
            id: member.node_id.0,
            name: member.name.to_string(),
            peer_urls: vec![format!("{scheme}://{}", member.peer_address)],
            client_urls: vec![format!("{scheme}://{}", member.client_address)],
            is_learner: !member.voter,
        });
        Ok(Response::new(MemberListResponse {
            header: self.header(self.node.revision()),
            members: members.collect(),
        }))
    }
}

#[tonic::async_trait]
impl Maintenance for EtcdService {
    /// Lists no alarms, because Roster has none of etcd's. `etcdctl endpoint health` asks for them.
    async fn alarm(&self, request: Request<AlarmRequest>) -> RpcResult<AlarmResponse> {
        if request.get_ref().action != 0 {
            return Err(Status::unimplemented("alarms can only be listed"));
        }
        let header = self.header(self.node.revision());
        Ok(Response::new(AlarmResponse { header }))
    }

    /// Returns the start of the hash of this node's state. Equal states have equal hashes.
    async fn hash(&self, _: Request<HashRequest>) -> RpcResult<HashResponse> {
        let state = self.node.state();
        let header = self.header(state.revision());
        let [a, b, c, d, ..] = scan(move || state_hash(&state)).await?;
        let hash = u32::from_be_bytes([a, b, c, d]);
        Ok(Response::new(HashResponse { header, hash }))
    }

    async fn status(&self, _: Request<StatusRequest>) -> RpcResult<StatusResponse> {
        let (status, members) = (self.node.status(), self.node.raft().members());
        let leader = status.leader.map(|leader| leader.node_id.0);
        Ok(Response::new(StatusResponse {
            header: self.header(self.node.revision()),
            version: VERSION.into(),
            leader: leader.unwrap_or(0),
            raft_index: status.log_index.0,
            raft_term: self.node.term().0,
            raft_applied_index: status.applied_index.0,
            errors: Vec::from_iter(leader.is_none().then(|| error::no_leader().message().into())),
            is_learner: members
                .iter()
                .any(|member| member.node_id == self.node.node_id() && !member.voter),
        }))
    }
}

#[tonic::async_trait]
impl Auth for EtcdService {
    /// Returns the password as the token, which clients send with each call. Roster has no tokens yet, and ignores it.
    async fn authenticate(&self, request: Request<AuthenticateRequest>) -> RpcResult<AuthenticateResponse> {
        Ok(Response::new(AuthenticateResponse {
            header: self.header(self.node.revision()),
            token: request.into_inner().password,
        }))
    }
}
