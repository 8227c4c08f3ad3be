//! `--stop-waits-for-voters`: after SIGTERM, a voter keeps serving while another voter is down
//! (docs/design/members.md).

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use parking_lot::Mutex;
use roster_api::time::duration_from_proto;
use tokio::time::Instant;

use crate::{
    model::{Member, NodeName},
    node::{AlarmKind, Node, StopPhase},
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
/// After this time, each other voter has either seen that this one is about to stop, or reports that it has stopped.
const NOTICE_TIME: Duration = QUERY_TIMEOUT.saturating_add(Duration::from_secs(1));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Voter {
    Up,
    /// It has had SIGTERM too, and may stop before this node.
    StopsFirst,
    /// It has had SIGTERM too, and waits for this node.
    StopsLater,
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
        // Of two voters that announce their stop before they ask, at least one sees the other.
        node.set_stop_phase(StopPhase::Pending);
        let announced_at = Instant::now();
        while node.raft().is_committed_voter() && node.status().quorum_age() < QUORUM_LOST_AFTER {
            let mut others = node.raft().members();
            others.retain(|member| member.voter && member.node_id != node.node_id());
            let has_given_notice = announced_at.elapsed() >= NOTICE_TIME;
            let states = join_all(others.iter().map(|member| query(node, member, has_given_notice))).await;
            if !must_wait(&states) {
                break;
            }
            let awaited = others.into_iter().zip(states).filter(|(_, state)| state.is_awaited());
            *self.0.lock() = awaited.map(|(member, _)| member.name).collect();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        node.set_stop_phase(StopPhase::Decided);
    }
}

impl Voter {
    fn is_awaited(self) -> bool {
        matches!(self, Self::Down | Self::StopsFirst)
    }
}

/// If all voters that run are stopping, the whole cluster is. If none responds, that may just be a pause.
fn must_wait(others: &[Voter]) -> bool {
    let is_any_stopping = others.contains(&Voter::StopsFirst) || others.contains(&Voter::StopsLater);
    let is_cluster_stopping = is_any_stopping && !others.contains(&Voter::Up);
    !is_cluster_stopping && others.iter().any(|voter| voter.is_awaited())
}

async fn query(node: &Node, member: &Member, has_given_notice: bool) -> Voter {
    let request = ClusterRequest {
        request: Some(Request::NodeStatus(v1::GetNodeStatusRequest {})),
        ..ClusterRequest::default()
    };
    let call = node
        .peers()
        .forward_cluster_call(member.node_id, request, QUERY_TIMEOUT);
    let status = call.await.ok().and_then(|response| response.node_status);
    classify(status, has_given_notice && node.node_id() < member.node_id)
}

fn classify(status: Option<v1::GetNodeStatusResponse>, has_precedence: bool) -> Voter {
    let Some(status) = status.filter(|status| status.role != StopPhase::DECIDED_ROLE) else {
        return Voter::Down;
    };
    let is_stopping = status.alarms.iter().any(|it| it.kind == AlarmKind::StopDelayed.name());
    let since_quorum = status.since_quorum.and_then(duration_from_proto);
    match is_stopping {
        true if has_precedence => Voter::StopsLater,
        true => Voter::StopsFirst,
        false if since_quorum.is_some_and(|age| age <= CONTACT_MAX_AGE) => Voter::Up,
        false => Voter::Down,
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
            (&[Up, StopsFirst], true),
            (&[Up, StopsLater], false),
            (&[StopsFirst, Down], false),
            (&[Down, Down], true),
            (&[Up, Up, StopsLater, Down], true),
        ] {
            assert_eq!(must_wait(others), expected, "{others:?}");
        }
    }
}
