//! Tests that a node on an old disk can't bind an intact node to a leader that the majority hasn't elected
//! (docs/design/members.md).

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use roster_core::{
    model::Term,
    wire::internal::{AppendRequest, AppendResponse, Vote, append_response},
};
use roster_raft::peer::Consensus as _;

use super::fake_voter::{FakeVoter, acknowledgement, last_entry};
use crate::cluster::harness::in_process::{Cluster, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn deposed_leader_follows_the_winner_of_a_term_that_an_old_disk_claims() {
    let mut cluster = Cluster::stopped(3);
    // The node must not start a later term by itself. In a real cluster, the winner's followers prevent that.
    cluster.settings.timings.election_min = Duration::from_secs(500);
    cluster.settings.timings.election_max = Duration::from_secs(600);
    let members = cluster.members().to_vec();
    let old_disk = ClaimingVoter::default().start(&members[1]).await;
    ClaimingVoter::default().start(&members[2]).await;
    cluster.start(0).await;
    let raft = &cluster.node(0).raft;
    raft.initialize(cluster.members()).await.unwrap();
    let (_, Term(term)) = cluster.leader().await;
    let victory_of = |index: usize| Vote {
        term: term + 1,
        node_id: members[index].node_id.0,
        committed: true,
    };

    old_disk.claim.set(victory_of(1)).unwrap();
    eventually("the leader steps down", async || {
        (raft.leadership().borrow().term == Term(term + 1)).then_some(())
    })
    .await;
    let heartbeat = AppendRequest {
        vote: Some(victory_of(2)),
        ..AppendRequest::default()
    };
    let mut responses = raft.append(members[2].node_id, stream::iter([Ok(heartbeat)]).boxed());
    assert_eq!(responses.next().await.unwrap().unwrap(), acknowledgement(None));
}

/// A voter that rejects all appends once it claims to have won a later term.
#[derive(Clone, Default)]
struct ClaimingVoter {
    claim: Arc<OnceLock<Vote>>,
}

impl FakeVoter for ClaimingVoter {
    async fn respond(self, request: AppendRequest) -> AppendResponse {
        match self.claim.get() {
            Some(vote) => AppendResponse {
                result: Some(append_response::Result::HigherVote(*vote)),
                ..Default::default()
            },
            None => acknowledgement(last_entry(request)),
        }
    }

    fn is_partitioned(&self) -> bool {
        self.claim.get().is_some()
    }
}
