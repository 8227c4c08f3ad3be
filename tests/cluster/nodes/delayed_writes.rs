//! Tests write attempts that are delayed in the network and reach the leader after a newer write.

use roster::node::{Node, NodeError};
use roster_core::{
    model::NodeId,
    watch::HubLimits,
    wire::internal::{ForwardCommand, ForwardRequest, ForwardResponse, forward_request::Request},
};

use super::fixture::{TIMEOUT, deadline_in, deregister, run_test};
use crate::cluster::{
    harness::in_process::eventually,
    writes::{instance, register},
};

/// Forwards the registration of instance 0 to the leader, as a follower does.
async fn forward_register(leader: &Node, request_id: &str, propose_by_ns: u64) -> ForwardResponse {
    let term = leader.raft().leadership().borrow().lead.unwrap().term;
    let request = ForwardRequest {
        seq: 1,
        term: term.0,
        request: Some(Request::Command(ForwardCommand {
            command: register(instance(0), request_id).encoded,
            propose_by_ns,
        })),
    };
    leader.serve_forwarded(NodeId(2), request).await
}

/// Retries a forwarded registration until it is applied, because a newly elected leader may reject it.
async fn register_with_retries(leader: &Node, request_id: &str) -> ForwardResponse {
    eventually("the instance is registered", async || {
        let response = forward_register(leader, request_id, u64::MAX).await;
        (leader.state().instance_count() == 1).then_some(response)
    })
    .await
}

#[test]
fn delayed_duplicate_write_is_ignored() {
    run_test(1, HubLimits::default(), 2, async |cluster| {
        let (leader, ..) = cluster.leader_and_follower().await;
        register_with_retries(leader, "call-1").await;
        deregister(leader, 0).await;
        forward_register(leader, "call-1", u64::MAX).await;
        assert_eq!(leader.state().instance_count(), 0, "the deregistration was undone");
    });
}

#[test]
fn write_arriving_after_its_deadline_is_ignored() {
    run_test(1, HubLimits::default(), 2, async |cluster| {
        let (leader, ..) = cluster.leader_and_follower().await;
        let acknowledged_at_ns = register_with_retries(leader, "").await.clock_ns;
        deregister(leader, 0).await;
        forward_register(leader, "", acknowledged_at_ns).await;
        assert_eq!(leader.state().instance_count(), 0, "the deregistration was undone");
    });
}

#[test]
fn failed_write_without_id_is_not_proposed_later() {
    run_test(3, HubLimits::default(), 2, async |cluster| {
        let (leader, interceptor, follower) = cluster.leader_and_follower().await;
        interceptor.delay_writes();
        let result = follower
            .write(register(instance(0), ""), None, deadline_in(TIMEOUT))
            .await;
        assert_eq!(result.unwrap_err(), NodeError::LeaderChanged);
        assert_eq!(interceptor.release_writes().await, 1);
        assert_eq!(
            leader.state().instance_count(),
            0,
            "the write was applied after the caller got an error"
        );
    });
}
