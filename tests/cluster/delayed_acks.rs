//! Tests that the leader doesn't serve a read based on acknowledgements sent before the read arrived (ADR 15).

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture};
use prost::Message as _;
use roster::{
    model::{Member, NodeId},
    peer::{self, Consensus, ForwardHandler, MessageStream, PeerHandlers, ResponseFuture},
    raft::ReadIndexError,
    wire::internal::{
        AppendRequest, AppendResponse, ClusterRequest, ClusterResponse, ForwardPageRequest, ForwardPageResponse,
        ForwardRequest, ForwardResponse, HelloResponse, JoinRequest, JoinResponse, LogId, LogRecord, SnapshotChunk,
        SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse, append_response,
        forward_response,
    },
};
use tokio::{net::TcpListener, sync::Notify};
use tonic::Status;

use crate::cluster::{
    harness::in_process::{Cluster, eventually, identity, peer_service},
    writes::registration_entry,
};

/// The log index of the first write, which follows the initial membership entry and the leader's blank entry.
const WRITE_INDEX: u64 = 2;
/// The delay before each acknowledgement is released, so that the leader can process the previous event. If the delay
/// is too short, the test may miss a bug, but won't fail spuriously.
const RELEASE_INTERVAL: Duration = Duration::from_millis(60);

#[tokio::test(flavor = "multi_thread")]
async fn stale_acks_cannot_confirm_read_with_three_voters() {
    assert_stale_acks_cannot_confirm_read(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_acks_cannot_confirm_read_with_five_voters() {
    assert_stale_acks_cannot_confirm_read(5).await;
}

async fn assert_stale_acks_cannot_confirm_read(size: u64) {
    let mut cluster = Cluster::stopped(size);
    // Use long election timeouts, so that the leader doesn't step down during the partition.
    cluster.settings.timings.election_min = Duration::from_secs(500);
    cluster.settings.timings.election_max = Duration::from_secs(600);
    let mut voters = Vec::new();
    for member in &cluster.members()[1..] {
        voters.push(FakeVoter::start(member).await);
    }
    cluster.start(0).await;
    let raft = &cluster.node(0).raft;
    raft.initialize(cluster.members()).await.unwrap();
    let (_, term) = cluster.leader().await;
    eventually("a read index", async || raft.read_index().await.ok()).await;

    let write = tokio::spawn(raft.propose(term, registration_entry(0)));
    eventually("all voters have the write", async || {
        voters.iter().all(FakeVoter::is_partitioned).then_some(())
    })
    .await;
    // The partitioned voters could have elected a new leader by now, so the read must fail. Start the read, then
    // release the delayed acks one by one. The first acks commit the write, and the leader queues messages with the new
    // commit index. A buggy leader would treat the remaining acks as responses to those messages and serve the read.
    let release = async {
        for voter in &voters {
            tokio::time::sleep(RELEASE_INTERVAL).await;
            voter.release.notify_one();
        }
    };
    let (index, ()) = tokio::join!(raft.read_index(), release);
    assert!(
        matches!(index, Err(ReadIndexError::NoQuorum)),
        "expected NoQuorum, because no voter was reachable after the read arrived, but got {index:?}"
    );
    eventually("the write commits", async || write.is_finished().then_some(())).await;
    write.await.unwrap().unwrap();
}

/// A voter that is partitioned from the leader right after it receives the first write.
#[derive(Clone, Default)]
struct FakeVoter {
    is_partitioned: Arc<AtomicBool>,
    /// Delivers the delayed acknowledgement of the write.
    release: Arc<Notify>,
}

impl FakeVoter {
    async fn start(member: &Member) -> Self {
        let voter = Self::default();
        let service = peer_service(HelloResponse::default(), Arc::default());
        service.set_handlers(PeerHandlers {
            cluster_id: identity(member).cluster_id,
            node_id: member.node_id,
            consensus: Arc::new(voter.clone()),
            forwards: Arc::new(voter.clone()),
        });
        let listener = TcpListener::bind(&member.peer_address).await.unwrap();
        tokio::spawn(peer::serve(listener, None, service, pending()));
        voter
    }

    fn is_partitioned(&self) -> bool {
        self.is_partitioned.load(Ordering::SeqCst)
    }

    async fn acknowledge(self, mut request: AppendRequest) -> Result<AppendResponse, Status> {
        if self.is_partitioned() {
            return pending().await;
        }
        let last_entry = request.records.pop().map(|bytes| LogRecord::decode(bytes).unwrap());
        let last = last_entry.map_or(request.prev_log_id, |LogRecord { term, index, .. }| {
            Some(LogId { term, index })
        });
        if last.is_some_and(|last| last.index == WRITE_INDEX) {
            self.is_partitioned.store(true, Ordering::SeqCst);
            self.release.notified().await;
        }
        Ok(AppendResponse {
            result: Some(last.map_or(append_response::Result::Empty(true), append_response::Result::Matched)),
            disk_full: false,
        })
    }
}

impl Consensus for FakeVoter {
    fn vote(&self, _from: NodeId, request: VoteRequest) -> BoxFuture<'static, Result<VoteResponse, Status>> {
        let response = VoteResponse {
            vote: request.vote,
            granted: true,
            last_log_id: request.last_log_id,
        };
        async move { Ok(response) }.boxed()
    }

    fn append(&self, _from: NodeId, requests: MessageStream<AppendRequest>) -> MessageStream<AppendResponse> {
        let voter = self.clone();
        requests
            .and_then(move |request| voter.clone().acknowledge(request))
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

impl ForwardHandler for FakeVoter {
    fn handle_cluster_request(&self, _: ClusterRequest) -> ResponseFuture<ClusterResponse> {
        Box::pin(async { Err(tonic::Status::unimplemented("not used by these tests")) })
    }

    fn handle_join(&self, _: JoinRequest) -> ResponseFuture<JoinResponse> {
        Box::pin(async { Err(tonic::Status::unimplemented("not used by these tests")) })
    }

    fn handle_request(&self, _from: NodeId, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse> {
        if self.is_partitioned() {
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
