//! Smoke tests for the core guarantees on a three-node cluster. `scripts/prove` runs the full end-to-end suite.

use std::time::Duration;

use crate::service::{
    harness::processes::{Cluster, Node, TIMEOUT},
    support::{list_all_request, register_request},
};
use roster_core::wire::v1::{
    OwnLease, RegisterRequest, WatchRequest, register_request::Hold, watch_request::Start, watch_response::Kind,
};
use tokio::time::Instant;

/// Returns a request to register a permanent instance, which can't expire on a slow machine.
fn register_permanent_request(service: &str, id: &str) -> RegisterRequest {
    RegisterRequest {
        hold: Some(Hold::Permanent(true)),
        ..register_request(service, id)
    }
}

async fn instance_ids(node: &Node) -> Vec<String> {
    let list = node
        .registry()
        .await
        .list(list_all_request())
        .await
        .expect("the list succeeds")
        .into_inner();
    list.instances
        .into_iter()
        .map(|instance| instance.key.unwrap_or_default().id)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_lists_acknowledged_writes() {
    let cluster = Cluster::start(3).await;
    for (node_index, node) in cluster.nodes.iter().enumerate() {
        node.registry()
            .await
            .register(register_permanent_request("web", &format!("i{node_index}")))
            .await
            .expect("the registration succeeds");
        for other in &cluster.nodes {
            assert_eq!(
                instance_ids(other).await.len(),
                node_index + 1,
                "instances on {} after a registration at {}",
                other.name,
                node.name
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_leader_crash() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let mut client = cluster.nodes[follower].registry().await;
    let (mut acknowledged, mut longest_gap) = (Vec::new(), Duration::ZERO);
    let (mut last, deadline) = (Instant::now(), Instant::now() + TIMEOUT);
    let mut killed = false;
    for number in 0.. {
        let id = format!("i{number}");
        if number == 200 {
            cluster.nodes[leader].kill();
            killed = true;
        }
        while client.register(register_permanent_request("web", &id)).await.is_err() {
            assert!(
                Instant::now() < deadline,
                "no write succeeded within {TIMEOUT:?}\n{}",
                cluster.logs()
            );
        }
        acknowledged.push(id);
        longest_gap = longest_gap.max(last.elapsed());
        last = Instant::now();
        if killed && number > 400 {
            break;
        }
    }
    println!("longest gap between acknowledged registrations: {longest_gap:?}");
    cluster.nodes[leader].start();
    cluster.nodes[leader].wait_ready().await;
    for node in &cluster.nodes {
        let listed = instance_ids(node).await;
        for id in &acknowledged {
            assert!(
                listed.contains(id),
                "{id} was acknowledged, but {} doesn't list it",
                node.name
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_nodes_have_the_same_state() {
    let mut cluster = Cluster::start(3).await;
    let mut client = cluster.nodes[0].registry().await;
    for number in 0..50 {
        let mut request = register_request("web", &format!("i{number}"));
        let ttl = Some(prost_types::Duration {
            seconds: 3_600,
            nanos: 0,
        });
        request.hold = Some(Hold::OwnLease(OwnLease { ttl }));
        client.register(request).await.expect("the registration succeeds");
    }
    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.start();
    }
    for node in &cluster.nodes {
        node.wait_ready().await;
        assert_eq!(instance_ids(node).await.len(), 50, "{}", node.name);
    }
    cluster.assert_equal_states().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_reports_expiry_and_node_shutdown() {
    let mut cluster = Cluster::start(3).await;
    let mut client = cluster.nodes[1].registry().await;
    let request = WatchRequest {
        selector: list_all_request().selector,
        start: Some(Start::Snapshot(true)),
        ..WatchRequest::default()
    };
    let mut stream = client.watch(request).await.expect("the watch starts").into_inner();
    let mut short = register_request("web", "short");
    let ttl = Some(prost_types::Duration { seconds: 1, nanos: 0 });
    short.hold = Some(Hold::OwnLease(OwnLease { ttl }));
    let sent_at = Instant::now();
    cluster.nodes[2]
        .registry()
        .await
        .register(short)
        .await
        .expect("the registration succeeds");
    let mut change_kinds = Vec::new();
    while change_kinds.len() < 2 {
        let message = tokio::time::timeout(TIMEOUT, stream.message())
            .await
            .expect("a message arrives in time")
            .expect("the watch is open");
        let message = message.expect("the stream is open");
        if message.kind() == Kind::Changes {
            change_kinds.extend(message.changes.iter().map(roster_core::wire::v1::Change::kind));
        }
    }
    let lifetime = sent_at.elapsed();
    assert!(
        lifetime >= Duration::from_millis(900),
        "expired after only {lifetime:?}"
    );
    assert_eq!(cluster.nodes[1].terminate().await, Some(0), "{}", cluster.logs());
    let end = loop {
        match tokio::time::timeout(TIMEOUT, stream.message())
            .await
            .expect("a message arrives in time")
        {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the watch ended without a status"),
            Err(status) => break status,
        }
    };
    assert_eq!(end.code(), tonic::Code::Unavailable, "{end:?}");
}
