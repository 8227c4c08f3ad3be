//! Implements the etcd v3 API for stored keys and for the keys in the node's mounts.
//!
//! See `docs/use/etcd.md`, `docs/use/keys.md` and `docs/use/mounts.md` for the user guides.

mod additions;
mod concurrency;
mod encoded_events;
mod error;
mod events;
mod gaps;
mod kv;
mod large_revision;
mod lease;
mod mounted_txn;
mod mounted_write;
mod nested;
mod quiet_range;
mod range;
pub(super) mod require_leader;
mod shared_mounts;
mod stored_txn;
mod unsupported;
mod watch;
mod watch_set;
mod watcher;
mod zookeeper;

use std::sync::{Arc, atomic::AtomicU64};

use axum::Router;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status, body::Body, service::Routes};

use self::concurrency::{ElectionServer, LockServer};
pub(crate) use self::unsupported::unsupported_call;
use super::{
    call::{PUBLIC_REQUEST_MAX_BYTES, RpcResult, deadline},
    caller::{CallError, Caller, Denied},
    shared::writes::validate_write,
};
use crate::{
    model::{Instance, Revision, Role, Selector, limits::MESSAGE_MAX_BYTES},
    mount::Adapter,
    node::{Node, NodeError, Shortage},
    registry::{Outcome, State},
    wire::{
        ApiError,
        command::WriteRequest,
        etcd::{
            AlarmMember, AlarmRequest, AlarmResponse, AlarmType, AuthenticateRequest, AuthenticateResponse,
            HashRequest, HashResponse, Member, MemberListRequest, MemberListResponse, ResponseHeader, StatusRequest,
            StatusResponse,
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

/// The etcd version that nodes report. kubeadm refuses one below 3.5.24, and etcd's client 3.7 one below 3.6, if it is
/// told to check. Kubernetes then relies on the response to a progress request coming after all events up to its revision.
pub(crate) const VERSION: &str = "3.6.5";
/// The version of an etcd cluster whose members run [`VERSION`].
pub(crate) const CLUSTER_VERSION: &str = "3.6.0";
/// The descriptor set of all services in this module.
pub(crate) const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/etcd/descriptors.bin"));
/// The maximum number of instances to process inline. Requests that cover more instances are processed off the async
/// threads.
const INLINE_INSTANCES_MAX: usize = 32;
const INLINE_RECORD_MAX_BYTES: usize = 1 << 10;
/// The maximum number of stored keys or changes to process inline. Larger workloads are moved off the async threads.
const INLINE_KEYS_MAX: usize = 256;

/// Implements etcd's gRPC services. Each handler starts by creating an [`AuthorizedCall`].
#[derive(Clone, Default)]
pub(super) struct EtcdApi {
    compact_revision: Arc<AtomicU64>,
}

#[derive(Clone)]
struct AuthorizedCall {
    node: Node,
    caller: Caller,
    /// The revision of the last `Compact` through this node, which may be ahead of the replicated one. Reads and new
    /// watches at earlier revisions fail.
    compact_revision: Arc<AtomicU64>,
}

/// Returns the KV service, and a router for all other calls of etcd's API.
pub(super) fn services() -> (KvServer<EtcdApi>, Router) {
    let api = EtcdApi::default();
    let kv = KvServer::new(api.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES);
    let routes = Routes::new(WatchServer::new(api.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES))
        .add_service(LeaseServer::new(api.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES))
        .add_service(ClusterServer::new(api.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES))
        .add_service(MaintenanceServer::new(api.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES))
        .add_service(LockServer::new(api.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES))
        .add_service(ElectionServer::new(api.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES))
        .add_service(AuthServer::new(api).max_decoding_message_size(PUBLIC_REQUEST_MAX_BYTES));
    (kv, routes.prepare().into_axum_router())
}

/// Gives the response to an oversized request etcd's error.
pub(super) fn convert_decoding_error(response: http::Response<Body>) -> http::Response<Body> {
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() == Code::OutOfRange => error::from_decoder(status).into_http(),
        _ => response,
    }
}

/// Returns the error for a call that wasn't admitted.
pub(super) fn overloaded(error: ApiError) -> Status {
    let message = error::too_many_requests().message().into();
    ApiError { message, ..error }.into_status()
}

impl EtcdApi {
    fn authorize<T>(
        &self,
        request: &Request<T>,
        check: impl for<'a> FnOnce(&'a Caller) -> Result<&'a Node, Denied>,
    ) -> Result<AuthorizedCall, Denied> {
        let caller = Caller::of(request);
        // Check the token again, because a client can delay sending the request body until after the token has been
        // revoked.
        caller.check_not_revoked()?;
        Ok(self.start_call(check(&caller)?.clone(), caller))
    }

    /// Checks that at least one of the caller's grants includes `role`. Use this for calls that don't refer to a key,
    /// or whose individual operations are authorized later.
    fn authorize_any<T>(&self, request: &Request<T>, role: Role) -> Result<AuthorizedCall, Denied> {
        self.authorize(request, |caller| caller.authorize_any(role))
    }

    fn start_call(&self, node: Node, caller: Caller) -> AuthorizedCall {
        AuthorizedCall {
            node,
            caller,
            compact_revision: Arc::clone(&self.compact_revision),
        }
    }
}

impl AuthorizedCall {
    fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.node.cluster_id().as_u64(),
            member_id: self.node.node_id().0,
            revision: revision.as_i64(),
            raft_term: self.node.term().0,
        })
    }

    async fn no_space_alarm(&self) -> Option<AlarmMember> {
        let shortage = self.node.shortage().await?;
        Some(AlarmMember {
            member_id: self.node.node_id().0,
            alarm: AlarmType::Nospace.into(),
            disks_full: shortage == Shortage::Disks,
        })
    }

    async fn linearizable_state(&self, deadline: Instant) -> Result<State, Status> {
        let result = self.node.read(ReadOptions::default(), deadline).await;
        result.map(|(state, _)| state).map_err(error::from_node)
    }

    /// Validates, authorizes and runs a write. A `NodeError` is returned unconverted in the inner result, so that the
    /// caller can handle rejections.
    async fn write(
        &self,
        request: WriteRequest,
        deadline: Instant,
    ) -> Result<Result<(Revision, Outcome), NodeError>, Status> {
        match self.caller.write(validate_write(request)?, deadline).await {
            Ok(result) => Ok(Ok(result)),
            Err(CallError::Failed(error)) => Ok(Err(error)),
            Err(CallError::Denied(denied)) => Err(denied.into()),
        }
    }

    /// Builds a small response inline, or submits the work to the scan queue if the response is large. etcd's responses
    /// aren't paginated, so building a large response inline would delay writes and renewals.
    async fn run_inline_or_scan<T>(
        &self,
        is_small: bool,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status>
    where
        T: Send + 'static,
    {
        if !is_small {
            return self.caller.limits().queues.scan(work).await;
        }
        Ok(work())
    }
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
impl Cluster for EtcdApi {
    async fn member_list(&self, request: Request<MemberListRequest>) -> RpcResult<MemberListResponse> {
        let call = self.authorize_any(&request, Role::Read)?;
        if request.get_ref().linearizable {
            call.linearizable_state(deadline(request.metadata())).await?;
        }
        let scheme = if call.node.peers().uses_tls() { "https" } else { "http" };
        let members = call.node.raft().members().into_iter().map(|member| Member {
            id: member.node_id.0,
            name: member.name.to_string(),
            peer_urls: vec![format!("{scheme}://{}", member.peer_address)],
            client_urls: vec![format!("{scheme}://{}", member.client_address)],
            is_learner: !member.voter,
        });
        Ok(Response::new(MemberListResponse {
            header: call.header(call.node.revision()),
            members: members.collect(),
        }))
    }
}

#[tonic::async_trait]
impl Maintenance for EtcdApi {
    /// Lists `NOSPACE` while the cluster is full. `etcdctl endpoint health` calls this method.
    async fn alarm(&self, request: Request<AlarmRequest>) -> RpcResult<AlarmResponse> {
        let call = self.authorize_any(&request, Role::Read)?;
        if request.get_ref().action != 0 {
            return Err(Status::unimplemented(
                "alarms can only be listed: Roster's own clear by themselves; see `roster cluster status`",
            ));
        }
        let is_wanted = matches!(request.get_ref().alarm(), AlarmType::None | AlarmType::Nospace);
        let alarms = Vec::from_iter(call.no_space_alarm().await.filter(|_| is_wanted));
        let header = call.header(call.node.revision());
        Ok(Response::new(AlarmResponse { header, alarms }))
    }

    /// Returns the first four bytes of the hash of this node's state. Equal states have equal hashes.
    async fn hash(&self, request: Request<HashRequest>) -> RpcResult<HashResponse> {
        let call = self.authorize_any(&request, Role::Admin)?;
        let state = call.node.state();
        let header = call.header(state.revision());
        let [a, b, c, d, ..] = call.caller.limits().queues.scan(move || state_hash(&state)).await?;
        let hash = u32::from_be_bytes([a, b, c, d]);
        Ok(Response::new(HashResponse { header, hash }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> RpcResult<StatusResponse> {
        let with_mounts = request.get_ref().with_mounts;
        let call = self.authorize_any(&request, if with_mounts { Role::Admin } else { Role::Read })?;
        let mounts = with_mounts.then(|| call.node.mounts().to_json(Adapter::Etcd));
        let alarm = call.no_space_alarm().await;
        let no_space = alarm.map(|alarm| format!("memberID:{} alarm:NOSPACE ", alarm.member_id));
        let (status, members) = (call.node.status(), call.node.raft().members());
        let leader = status.leader.map(|leader| leader.node_id.0);
        let no_leader = leader.is_none().then(|| error::no_leader().message().into());
        // `etcdctl endpoint status` divides by it.
        let db_size = call.node.state().keys().size_bytes().max(1).cast_signed();
        Ok(Response::new(StatusResponse {
            header: call.header(call.node.revision()),
            version: VERSION.into(),
            mounts: mounts.unwrap_or_default(),
            db_size,
            db_size_in_use: db_size,
            leader: leader.unwrap_or(0),
            raft_index: status.log_index.0,
            raft_term: call.node.term().0,
            raft_applied_index: status.applied_index.0,
            errors: no_leader.into_iter().chain(no_space).collect(),
            is_learner: members
                .iter()
                .any(|member| member.node_id == call.node.node_id() && !member.voter),
        }))
    }
}

#[tonic::async_trait]
impl Auth for EtcdApi {
    /// Checks the password and returns it as the auth token, which the client then sends with each call. The user name
    /// is ignored.
    async fn authenticate(&self, request: Request<AuthenticateRequest>) -> RpcResult<AuthenticateResponse> {
        let caller = Caller::of(&request);
        let node = caller
            .log_in(&request.get_ref().password)
            .await
            .map_err(error::from_node)??;
        let call = self.start_call(node.clone(), caller);
        Ok(Response::new(AuthenticateResponse {
            header: call.header(call.node.revision()),
            token: request.into_inner().password,
        }))
    }
}
