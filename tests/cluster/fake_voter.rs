//! A voter that grants every vote, and whose responses to appends are scripted by a test.

use std::{future::pending, sync::Arc};

use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture};
use prost::Message as _;
use roster_core::{
    model::{Member, NodeId},
    wire::internal::{
        AppendRequest, AppendResponse, ClusterRequest, ClusterResponse, ForwardPageRequest, ForwardPageResponse,
        ForwardRequest, ForwardResponse, HelloResponse, JoinRequest, JoinResponse, LogId, LogRecord, SnapshotChunk,
        SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse, append_response,
        forward_response,
    },
};
use roster_raft::peer::{self, Consensus, ForwardHandler, MessageStream, PeerHandlers, ResponseFuture};
use tokio::net::TcpListener;
use tonic::Status;

use crate::cluster::harness::in_process::{identity, peer_service};

/// The log index of the first write, which follows the initial membership entry and the leader's blank entry.
pub(super) const WRITE_INDEX: u64 = 2;

pub(super) trait FakeVoter: Clone + Send + Sync + 'static {
    fn respond(self, request: AppendRequest) -> impl Future<Output = AppendResponse> + Send;

    /// Returns true if the voter no longer confirms its leader.
    fn is_partitioned(&self) -> bool;

    /// Serves the member's peer address.
    async fn start(self, member: &Member) -> Self {
        let service = peer_service(HelloResponse::default(), Arc::default());
        let handlers = Arc::new(Handlers(self.clone()));
        service.set_handlers(PeerHandlers {
            cluster_id: identity(member).cluster_id,
            node_id: member.node_id,
            consensus: handlers.clone(),
            forwards: handlers,
        });
        let listener = TcpListener::bind(&member.peer_address).await.unwrap();
        tokio::spawn(peer::serve(listener, None, service, pending()));
        self
    }
}

/// Returns the id of the last entry that an append names.
pub(super) fn last_entry(mut request: AppendRequest) -> Option<LogId> {
    let record = request.records.pop().map(|bytes| LogRecord::decode(bytes).unwrap());
    record.map_or(request.prev_log_id, |LogRecord { term, index, .. }| {
        Some(LogId { term, index })
    })
}

pub(super) fn acknowledgement(last: Option<LogId>) -> AppendResponse {
    AppendResponse {
        result: Some(last.map_or(append_response::Result::Empty(true), append_response::Result::Matched)),
        ..Default::default()
    }
}

struct Handlers<V>(V);

impl<V: FakeVoter> Consensus for Handlers<V> {
    fn vote(&self, _from: NodeId, request: VoteRequest) -> BoxFuture<'static, Result<VoteResponse, Status>> {
        let response = VoteResponse {
            vote: request.vote,
            granted: true,
            last_log_id: request.last_log_id,
        };
        async move { Ok(response) }.boxed()
    }

    fn append(&self, _from: NodeId, requests: MessageStream<AppendRequest>) -> MessageStream<AppendResponse> {
        let voter = self.0.clone();
        requests
            .and_then(move |request| voter.clone().respond(request).map(Ok))
            .boxed()
    }

    fn install_snapshot(
        &self,
        _from: NodeId,
        _chunks: MessageStream<SnapshotChunk>,
    ) -> BoxFuture<'static, Result<SnapshotResponse, Status>> {
        pending().boxed()
    }

    fn peer_started(&self, _from: NodeId) -> BoxFuture<'static, ()> {
        async {}.boxed()
    }

    fn transfer_leader(
        &self,
        _from: NodeId,
        _request: TransferLeaderRequest,
    ) -> BoxFuture<'static, Result<TransferLeaderResponse, Status>> {
        pending().boxed()
    }
}

impl<V: FakeVoter> ForwardHandler for Handlers<V> {
    fn handle_cluster_request(&self, _: ClusterRequest) -> ResponseFuture<ClusterResponse> {
        Box::pin(async { Err(tonic::Status::unimplemented("not used by these tests")) })
    }

    fn handle_join(&self, _: JoinRequest) -> ResponseFuture<JoinResponse> {
        Box::pin(async { Err(tonic::Status::unimplemented("not used by these tests")) })
    }

    fn handle_request(&self, _from: NodeId, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse> {
        if self.0.is_partitioned() {
            return pending().boxed();
        }
        let response = ForwardResponse {
            seq: request.seq,
            response: Some(forward_response::Response::ConfirmedThrough(WRITE_INDEX - 1)),
            clock_ns: 0,
        };
        async move { response }.boxed()
    }

    fn handle_page_request(
        &self,
        _request: ForwardPageRequest,
    ) -> BoxFuture<'static, Result<ForwardPageResponse, Status>> {
        pending().boxed()
    }
}
