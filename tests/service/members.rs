//! Tests of membership changes on real clusters.

use std::{future::pending, sync::Arc};

use roster_api::transport::Connector;
use roster_client::{Client, Options};
use roster_core::{
    model::NodeName,
    registry::Format,
    wire::{FORMAT, Reason, internal::HelloResponse, v1},
};
use roster_raft::peer::{self, Peers};
use tokio::{net::TcpListener, runtime::Handle};

use crate::{
    client::subprocess::{CommandOutput, run_roster},
    service::{
        harness::{
            copy_dir,
            in_process::{eventually, peer_service},
            loopback::free_address,
            processes::{Addresses, Cluster, Node},
        },
        support::register_request,
        writer::Writer,
    },
};

fn client(endpoints: &str) -> Client {
    Client::new(endpoints.parse().expect("valid endpoints"), Options::default())
}

fn roster(cluster: &Cluster, args: &str) -> CommandOutput {
    let args: Vec<_> = ["cluster"].into_iter().chain(args.split(' ')).collect();
    tokio::task::block_in_place(|| run_roster(&cluster.endpoints(), &args))
}

#[track_caller]
fn assert_fails(output: &CommandOutput, text: &str) {
    assert!(output.code == Some(1) && output.err.contains(text), "{output:?}");
}

/// Waits until the leader's list of members satisfies `condition`, and returns it.
async fn wait_for_members(cluster: &Cluster, condition: impl Fn(&v1::ListMembersResponse) -> bool) -> Vec<v1::Member> {
    let poll = async || {
        let response = client(&cluster.endpoints()).members().await.ok()?;
        let is_from_leader = response.members.iter().all(|member| member.lag.is_some());
        (is_from_leader && condition(&response)).then_some(response.members)
    };
    eventually("the expected members", poll).await
}

async fn members(cluster: &Cluster) -> Vec<v1::Member> {
    wait_for_members(cluster, |response| !response.change_in_progress).await
}

fn names(members: &[v1::Member]) -> Vec<&str> {
    members.iter().map(|member| member.name.as_str()).collect()
}

async fn start_learner(cluster: &mut Cluster, name: &str) {
    let node = cluster.add_node(name);
    node.start();
    node.wait_ready().await;
}

/// Returns the indexes of the leader and of the two followers.
async fn leader_and_followers(cluster: &Cluster) -> [usize; 3] {
    let leader = cluster.leader().await;
    [leader, (leader + 1) % 3, (leader + 2) % 3]
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_grows_and_shrinks_under_writes() {
    let mut cluster = Cluster::stopped(3);
    for node in &mut cluster.nodes {
        node.flags = vec!["--snapshot-after-bytes=5000".into(), "--log-kept-entries=100".into()];
        node.start();
    }
    let leader = cluster.leader().await;
    let writer = Writer::start(client(&cluster.endpoints()));
    // Wait until the log is purged, so that the new nodes need a snapshot.
    let has_purged = async || (cluster.nodes[leader].log().matches("snapshot written").count() >= 3).then_some(());
    eventually("three snapshots", has_purged).await;
    cluster.add_node("n4").start();
    cluster.add_node("n5").start();
    let output = roster(&cluster, "promote n4 n5").assert_success();
    assert_eq!(output.out, "promoted n4, n5: 5 voters, failure tolerance 2\n");
    cluster.nodes[3].wait_for_log("snapshot installed").await;

    for expected in [
        "4 voters left, failure tolerance 1",
        "3 voters left, failure tolerance 1",
    ] {
        let leader = cluster.leader().await;
        let name = cluster.nodes[leader].name.clone();
        let output = roster(&cluster, &format!("remove {name}")).assert_success();
        assert_eq!(output.out, format!("removed {name}: {expected}\n"));
        assert_eq!(cluster.nodes[leader].wait_for_exit_code().await, Some(0));
        cluster.nodes.remove(leader);
    }
    writer.finish().await;
    cluster.assert_equal_states().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_never_ran_is_not_promoted() {
    let mut cluster = Cluster::start(1).await;
    // This node responds to Hello, but never starts Raft.
    let peers = Peers::new(
        NodeName::parse("n2").expect("a valid name"),
        Handle::current(),
        Connector::default(),
    );
    let hello = HelloResponse {
        nonce: peers.nonce(),
        ..Default::default()
    };
    let address = free_address();
    let listener = TcpListener::bind(address).await.expect("the port is free");
    tokio::spawn(peer::serve(
        listener,
        None,
        peer_service(hello, Arc::default()),
        pending(),
    ));
    let own = peer::Addresses {
        peer: address.to_string(),
        client: String::new(),
    };
    let seeds = [cluster.nodes[0].addresses.peer.to_string()];
    let Err(peer::JoinError::Rejected(reason)) = peers.join(&seeds, &own, Format::OLDEST_WRITABLE - 1).await else {
        panic!("a node of an old release is admitted");
    };
    assert!(reason.contains("stop all nodes and upgrade them together"), "{reason}");
    let (_, id) = peers.join(&seeds, &own, FORMAT).await.expect("the node is admitted");

    let result = client(&cluster.endpoints()).promote_members(vec![id.as_i64()]).await;
    assert_eq!(result.expect_err("no vote").reason(), Some(Reason::NotCaughtUp));

    // A new node that joins under the same name replaces the unresponsive learner.
    start_learner(&mut cluster, "n2").await;
    let members = members(&cluster).await;
    assert_eq!(names(&members), ["n1", "n2"]);
    assert!(members[1].member_id > id.as_i64());
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_that_died_after_catching_up_is_not_promoted() {
    let mut cluster = Cluster::start(1).await;
    start_learner(&mut cluster, "n2").await;
    wait_for_members(&cluster, |response| {
        response.members.iter().all(|member| member.lag == Some(0))
    })
    .await;
    cluster.nodes[1].kill();
    assert_fails(&roster(&cluster, "promote n2 --timeout 2s"), "n2 is unresponsive");
    assert_fails(&roster(&cluster, "transfer n2"), "n2 is a learner");
    assert_fails(&roster(&cluster, "remove n1"), "LAST_VOTER");
    roster(&cluster, "remove n2").assert_success();
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_node_is_replaced_under_a_new_id() {
    let mut cluster = Cluster::start(3).await;
    let writer = Writer::start(client(&cluster.endpoints()));
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(&cluster.nodes[0].data_dir).expect("the directory exists");
    // As in a StatefulSet, the node has both `--initial-cluster` and `--join`. It is listed first in
    // `--initial-cluster`, but must not bootstrap a new cluster.
    let seed = cluster.nodes[1].addresses.peer;
    cluster.nodes[0].flags.push(format!("--join={seed}"));

    let output = roster(&cluster, "remove n1").assert_success();
    assert_eq!(output.out, "removed n1: 2 voters left, failure tolerance 0\n");
    cluster.nodes[0].start();
    roster(&cluster, "promote n1").assert_success();
    let members = members(&cluster).await;
    assert_eq!(names(&members), ["n2", "n3", "n1"]);
    assert!(members[2].member_id > 9);

    // A late retry of the removal doesn't affect the new member with the same name.
    let response = client(&cluster.endpoints()).remove_member(1, false).await;
    assert_eq!(response.expect("the removal is idempotent").members.len(), 3);
    assert_eq!(roster(&cluster, "transfer n1").out, "n1 is the leader\n");
    assert_ne!(roster(&cluster, "transfer").assert_success().out, "n1 is the leader\n");
    let leader = cluster.leader().await;
    let response = client(&cluster.endpoints()).transfer_leadership(None).await;
    assert_ne!(
        response.expect("another voter takes over").leader,
        cluster.nodes[leader].name
    );
    writer.finish().await;
    cluster.assert_equal_states().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_removed_while_down_exits_at_every_start() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[2].kill();
    roster(&cluster, "remove n3").assert_success();
    cluster.nodes[2].start();
    assert_eq!(cluster.nodes[2].wait_for_exit_code().await, Some(0));
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.nodes[2].start();
    assert_eq!(cluster.nodes[2].wait_for_exit_code().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn next_leader_completes_an_interrupted_change() {
    let mut cluster = Cluster::start(3).await;
    let [leader, removed, dead] = leader_and_followers(&cluster).await;
    cluster.nodes[dead].kill();
    let name = cluster.nodes[removed].name.clone();
    assert_fails(&roster(&cluster, &format!("remove {name}")), "QUORUM_AT_RISK");
    // The joint configuration can't be committed without the dead voter.
    let output = roster(&cluster, &format!("remove {name} --force --timeout 2s"));
    assert_eq!(output.code, Some(4), "{output:?}");
    wait_for_members(&cluster, |response| response.change_in_progress).await;

    cluster.nodes[leader].kill();
    cluster.nodes[leader].start();
    cluster.nodes[dead].start();
    assert_eq!(cluster.nodes[removed].wait_for_exit_code().await, Some(0));
    assert_eq!(members(&cluster).await.len(), 2);
    assert!(
        cluster.logs().contains("completed an interrupted"),
        "{}",
        cluster.logs()
    );
}

async fn wait_until_addresses_are_stored(cluster: &Cluster) {
    let is_stored = |(member, node): (&v1::Member, &Node)| {
        member.peer_address == node.addresses.peer.to_string()
            && member.client_address == node.addresses.client.to_string()
    };
    wait_for_members(cluster, |response| {
        response.members.iter().zip(&cluster.nodes).all(is_stored)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_node_restores_the_quorum() {
    let mut cluster = Cluster::start(3).await;
    let [_, moved, dead] = leader_and_followers(&cluster).await;
    cluster.nodes[moved].kill();
    // Make the moved node fall behind, so that it can't win an election. The other surviving node must then become the
    // leader, and reach the moved node at its new address.
    let result = client(&cluster.endpoints())
        .register(register_request("web", "a"))
        .await;
    result.expect("two nodes are a quorum");
    cluster.nodes[dead].kill();
    cluster.nodes[moved].addresses = Addresses::direct(free_address(), free_address());
    cluster.nodes[moved].start();
    cluster.nodes[moved].wait_ready().await;
    wait_until_addresses_are_stored(&cluster).await;
    cluster.nodes[dead].start();
    cluster.nodes[dead].wait_ready().await;
    cluster.assert_equal_states().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_move_at_once() {
    let mut cluster = Cluster::start(3).await;
    let mut entries = Vec::new();
    for node in &mut cluster.nodes {
        node.kill();
        node.addresses = Addresses::direct(free_address(), free_address());
        entries.push(format!("{}={}", node.name, node.addresses.peer));
    }
    for node in &mut cluster.nodes {
        node.initial_cluster = entries.join(",");
        node.start();
    }
    wait_until_addresses_are_stored(&cluster).await;
    cluster.assert_equal_states().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_advertised_address_changes_nothing() {
    let mut cluster = Cluster::start(3).await;
    cluster.check_logs = false;
    let other = cluster.nodes[1].addresses.peer;
    let node = cluster.add_node("n4");
    node.addresses.advertised = other;
    node.start();
    assert_eq!(node.wait_for_exit_code().await, Some(1));
    assert!(node.log().contains("found a different node (n2)"), "{}", node.log());
    assert_eq!(members(&cluster).await.len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_of_a_running_node_exits() {
    let mut cluster = Cluster::start(3).await;
    cluster.check_logs = false;
    cluster.nodes[2].kill();
    let original = cluster.nodes[2].data_dir.clone();
    std::fs::remove_file(original.join("admin.sock")).expect("the socket is left over");
    copy_dir(&original, &cluster.add_node("n3").data_dir).expect("the directory can be copied");
    cluster.nodes[2].start();
    cluster.nodes[2].wait_ready().await;
    let copy = &mut cluster.nodes[3];
    copy.start();
    assert_eq!(copy.wait_for_exit_code().await, Some(1));
    assert!(copy.log().contains("directories is a copy"), "{}", copy.log());
    assert_eq!(
        members(&cluster).await[2].peer_address,
        cluster.nodes[2].addresses.peer.to_string()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn client_follows_the_cluster_to_new_nodes() {
    let mut cluster = Cluster::start(1).await;
    let first = cluster.endpoints();
    start_learner(&mut cluster, "n2").await;
    roster(&cluster, "promote n2").assert_success();
    let client = client(&first);
    let writer = Writer::start(client.clone());
    wait_for_discovery(&client, &cluster.nodes[1]).await;
    roster(&cluster, "remove n1").assert_success();
    assert_eq!(cluster.nodes[0].wait_for_exit_code().await, Some(0));
    writer.finish().await;
}

async fn wait_for_discovery(client: &Client, node: &Node) {
    // The client exposes its list of known nodes only through its `Debug` output.
    let port = format!("port: {}", node.addresses.client.port());
    let knows_node = async || {
        client.node_status().await.ok()?;
        format!("{client:?}").contains(&port).then_some(())
    };
    eventually("the discovery", knows_node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_avoids_another_cluster_at_a_discovered_address() {
    let mut cluster = Cluster::start(1).await;
    let client = client(&cluster.endpoints());
    start_learner(&mut cluster, "n2").await;
    wait_for_discovery(&client, &cluster.nodes[1]).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    let mut other = Cluster::stopped(1);
    other.nodes[0].addresses.client = cluster.nodes[1].addresses.client;
    other.nodes[0].start();
    other.nodes[0].wait_ready().await;
    let error = client
        .register(register_request("web", "a"))
        .await
        .expect_err("the cluster is down");
    assert!(error.to_string().contains("belongs to another cluster"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_first_node_does_not_bootstrap_a_second_cluster() {
    let mut cluster = Cluster::start(1).await;
    cluster.check_logs = false;
    for name in ["n2", "n3"] {
        cluster.add_node(name).start();
    }
    roster(&cluster, "promote n2 n3").assert_success();
    roster(&cluster, "transfer n2").assert_success();
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(&cluster.nodes[0].data_dir).expect("the directory exists");
    // Before it bootstraps, the node waits to see whether an existing cluster contacts it. Raise the election timeout
    // to extend that wait, in case the machine is busy.
    cluster.nodes[0].flags.push("--election-max=3s".into());
    cluster.nodes[0].start();
    assert_eq!(cluster.nodes[0].wait_for_exit_code().await, Some(1));
    cluster.nodes[0].wait_for_log("is already running").await;

    // With `--join`, the node doesn't bootstrap a new cluster even if all other nodes are down.
    cluster.nodes.iter_mut().for_each(Node::kill);
    let seed = cluster.nodes[1].addresses.peer;
    cluster.nodes[0].flags.push(format!("--join={seed}"));
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log(&format!("missing=[\"{seed}\"]")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_copy_does_not_take_over_a_member() {
    let mut cluster = Cluster::start(3).await;
    cluster.check_logs = false;
    let [leader, copied, _] = leader_and_followers(&cluster).await;
    cluster.nodes[copied].kill();
    let (name, original) = (
        cluster.nodes[copied].name.clone(),
        cluster.nodes[copied].data_dir.clone(),
    );
    std::fs::remove_file(original.join("admin.sock")).expect("the socket is left over");
    copy_dir(&original, &cluster.add_node(&name).data_dir).expect("the directory can be copied");
    cluster.nodes[copied].start();
    // The leader records its peers' acknowledgements once per second, so keep writing for more than two seconds.
    let client = client(&cluster.endpoints());
    cluster.nodes[copied].wait_ready().await;
    let start = std::time::Instant::now();
    eventually("the writes", async || {
        client.register(register_request("web", "a")).await.ok()?;
        (start.elapsed().as_millis() > 2_500).then_some(())
    })
    .await;
    cluster.nodes[copied].kill();

    cluster.nodes[3].flags.clear();
    cluster.nodes[3].start();
    cluster.nodes[3].wait_for_log("lacks log entries").await;
    cluster.nodes[3].kill();
    cluster.nodes[copied].start();
    cluster.nodes[copied].wait_ready().await;
    assert!(
        !cluster.nodes[leader].log().contains("quarantined"),
        "{}",
        cluster.logs()
    );
}
