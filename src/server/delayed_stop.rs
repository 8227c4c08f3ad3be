//! `--stop-waits-for-voters`: after SIGTERM, a voter keeps serving while another voter is down (ADR 65).

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use parking_lot::Mutex;
use roster_api::time::duration_from_proto;

use crate::{
    model::{Member, NodeName},
    node::{AlarmKind, Node},
    wire::{
        internal::{ClusterRequest, cluster_request::Request},
        v1,
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// A voter that hasn't heard from a quorum for this long is down, even if it responds.
const CONTACT_MAX_AGE: Duration = Duration::from_secs(2);
/// After this time without a quorum, there is none to protect. It outlasts an election.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Voter {
    Up,
    /// It has had SIGTERM too, and waits.
    Stopping,
    Down,
}

/// The voters for which the node's stop waits, if any.
#[derive(Clone, Debug, Default)]
pub(super) struct DelayedStop(Arc<Mutex<Vec<NodeName>>>);

impl DelayedStop {
    pub(super) fn awaited_voters(&self) -> Vec<NodeName> {
        self.0.lock().clone()
    }

    /// Returns once the node may stop.
    pub(super) async fn wait(&self, node: &Node) {
        while node.raft().is_committed_voter() && node.status().quorum_age() < QUORUM_LOST_AFTER {
            let mut others = node.raft().members();
            others.retain(|member| member.voter && member.node_id != node.node_id());
            let states = join_all(others.iter().map(|member| query(node, member))).await;
            if !must_wait(&states) {
                return;
            }
            let down = others
                .into_iter()
                .zip(states)
                .filter(|(_, state)| *state == Voter::Down);
            *self.0.lock() = down.map(|(member, _)| member.name).collect();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// If no other voter is up, the whole cluster is being stopped, and the voters that are down won't return.
fn must_wait(others: &[Voter]) -> bool {
    others.contains(&Voter::Down) && others.contains(&Voter::Up)
}

async fn query(node: &Node, member: &Member) -> Voter {
    let request = ClusterRequest {
        request: Some(Request::NodeStatus(v1::GetNodeStatusRequest {})),
        ..ClusterRequest::default()
    };
    let call = node
        .peers()
        .forward_cluster_call(member.node_id, request, QUERY_TIMEOUT);
    classify(call.await.ok().and_then(|response| response.node_status).as_ref())
}

fn classify(status: Option<&v1::GetNodeStatusResponse>) -> Voter {
    let Some(status) = status else { return Voter::Down };
    let since_quorum = status.since_quorum.and_then(duration_from_proto);
    if status
        .alarms
        .iter()
        .any(|alarm| alarm.kind == AlarmKind::StopDelayed.name())
    {
        Voter::Stopping
    } else if since_quorum.is_some_and(|age| age <= CONTACT_MAX_AGE) {
        Voter::Up
    } else {
        Voter::Down
    }
}

#[cfg(test)]
mod tests {
    use super::{Voter::*, *};

    #[test]
    fn voter_waits_only_while_the_cluster_goes_on() {
        for (others, expected) in [
            (&[][..], false),
            (&[Up, Up], false),
            (&[Up, Down], true),
            (&[Stopping, Down], false),
            (&[Down, Down], false),
            (&[Up, Up, Stopping, Down], true),
        ] {
            assert_eq!(must_wait(others), expected, "{others:?}");
        }
    }
}
