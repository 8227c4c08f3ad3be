//! Tests format upgrades: a cluster only upgrades when it is safe, and older nodes stop with a clear error.

use std::{sync::atomic::Ordering, time::Duration};

use roster::node::Node;
use roster_core::{
    model::{LeaseTime, LogIndex},
    registry::Format,
    wire::{
        FORMAT,
        command::{Write, WriteRequest},
        log::Proposal,
        v1,
    },
};
use roster_raft::raft::StartError;

use crate::cluster::{
    harness::in_process::{Cluster, Settings, TIMEOUT, eventually},
    writes::validated_write,
};

const NEWER_FORMAT: u32 = FORMAT + 1;
const FORMAT_UPGRADE_DELAY: Duration = Duration::from_millis(300);

fn entry(write: Write) -> Proposal {
    Proposal::new(LeaseTime(0), 0, vec![], vec![write])
}

fn set_format_entry() -> Proposal {
    entry(Write::set_format(Format {
        number: NEWER_FORMAT,
        version: "9.8.7".into(),
    }))
}

/// Returns the error message expected from a node that can't read the newer format.
fn expected_format_error() -> String {
    let own_version = env!("CARGO_PKG_VERSION");
    format!(
        "log format {NEWER_FORMAT} requires Roster 9.8.7 or newer, but this node runs {own_version}; \
         the data is intact"
    )
}

/// Starts three nodes that support the newer format.
async fn start_cluster_with_newer_format() -> Cluster {
    let settings = Settings {
        format: NEWER_FORMAT,
        ..Settings::short_log(10)
    };
    Cluster::with_settings(3, settings).await
}

/// Starts a node that supports only the current format, and returns its fatal error.
async fn start_outdated_node(cluster: &mut Cluster, node_index: usize) -> String {
    cluster.settings.format = FORMAT;
    start_node_and_wait_for_error(cluster, node_index).await
}

async fn start_node_and_wait_for_error(cluster: &mut Cluster, node_index: usize) -> String {
    match cluster.try_start(node_index).await {
        Err(StartError::Fatal(reason)) => return reason,
        Err(error) => panic!("{error}"),
        Ok(()) => {}
    }
    let mut fatal = cluster.node(node_index).raft.fatal();
    let reason = tokio::time::timeout(TIMEOUT, fatal.wait_for(Option::is_some)).await;
    reason.expect("the node stops").unwrap().clone().unwrap()
}

/// Runs `roster server` on the data directory of a node that was killed, and returns what it prints before it fails.
async fn run_failing_server(cluster: &Cluster, node_index: usize) -> String {
    let mut server = tokio::process::Command::new(env!("CARGO_BIN_EXE_roster"));
    server.args(["server", "--client-addr", "127.0.0.1:0", "--peer-addr", "127.0.0.1:0"]);
    server.args(["--name", cluster.members()[node_index].name.as_str()]);
    server
        .arg("--data-dir")
        .arg(cluster.data_dir_path(node_index))
        .kill_on_drop(true);
    eventually("the data directory is released", async || {
        let result = tokio::time::timeout(TIMEOUT, server.output()).await;
        let result = result.expect("the server exits").unwrap();
        assert_eq!(result.status.code(), Some(1));
        let stderr = String::from_utf8(result.stderr).unwrap();
        (!stderr.contains("in use by")).then_some(stderr)
    })
    .await
}

async fn snapshot_and_purge(cluster: &Cluster, node_index: usize, index: LogIndex) {
    cluster.trigger_snapshot(node_index).await;
    cluster.node(node_index).wait_until_purged(index).await;
}

#[tokio::test]
async fn older_node_stops_on_newer_format_from_leader() {
    let mut cluster = start_cluster_with_newer_format().await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    cluster.commit(set_format_entry()).await;
    cluster.register(0..5).await;
    assert_eq!(
        start_outdated_node(&mut cluster, follower).await,
        expected_format_error()
    );
    assert_eq!(cluster.node(follower).hub.view().state.instance_count(), 0);

    cluster.kill(follower);
    cluster.settings.format = NEWER_FORMAT;
    cluster.start(follower).await;
    let last = cluster.register(5..10).await;
    cluster.assert_equal_states_at(last).await;
}

#[tokio::test]
async fn older_node_stops_on_newer_format_in_local_log() {
    let mut cluster = start_cluster_with_newer_format().await;
    cluster.commit(set_format_entry()).await;
    let last = cluster.register(0..5).await;
    cluster.assert_equal_states_at(last).await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    assert_eq!(
        start_outdated_node(&mut cluster, follower).await,
        expected_format_error()
    );
}

#[tokio::test]
async fn older_node_stops_on_newer_format_in_local_snapshot() {
    let mut cluster = start_cluster_with_newer_format().await;
    let index = cluster.commit(set_format_entry()).await.index;
    let last = cluster.register(0..100).await;
    cluster.assert_equal_states_at(last).await;
    let follower = cluster.follower().await;
    snapshot_and_purge(&cluster, follower, index).await;
    cluster.kill(follower);
    assert_eq!(
        start_outdated_node(&mut cluster, follower).await,
        expected_format_error()
    );

    // `roster server` must exit with the same error.
    let stderr = run_failing_server(&cluster, follower).await;
    assert!(stderr.contains(&expected_format_error()), "{stderr}");
}

#[tokio::test]
async fn older_node_stops_on_newer_format_in_received_snapshot() {
    let mut cluster = start_cluster_with_newer_format().await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    let index = cluster.commit(set_format_entry()).await.index;
    cluster.register(0..100).await;
    let (leader, _) = cluster.leader().await;
    snapshot_and_purge(&cluster, leader, index).await;
    assert_eq!(
        start_outdated_node(&mut cluster, follower).await,
        expected_format_error()
    );
}

/// Waits until the leader has polled the nodes' supported formats many times, long enough for any upgrade to have
/// happened.
async fn wait_for_format_checks(cluster: &Cluster) {
    let before = cluster.hello_count.load(Ordering::Relaxed);
    eventually("the nodes are asked for their formats", async || {
        (cluster.hello_count.load(Ordering::Relaxed) >= before + 60).then_some(())
    })
    .await;
}

fn active_format(cluster: &Cluster, node_index: usize) -> u32 {
    cluster.node(node_index).hub.view().state.format().number
}

fn format_max_entry(format: u32) -> Proposal {
    let settings = Some(v1::Settings {
        format_max: Some(format),
        ..Default::default()
    });
    entry(validated_write(WriteRequest::ChangeSettings(
        v1::ChangeSettingsRequest {
            settings,
            ..Default::default()
        },
    )))
}

/// Starts the registry on the running nodes, with a delay that no test would outlast.
fn start_registries(cluster: &Cluster, indexes: impl Iterator<Item = usize>) -> Vec<Node> {
    let start = |index| crate::cluster::start_registry_node(cluster.node(index), Duration::from_secs(3_600));
    indexes.map(start).collect()
}

async fn wait_for_format(cluster: &Cluster, node_index: usize, format: u32) {
    eventually("the node uses the format", async || {
        (active_format(cluster, node_index) == format).then_some(())
    })
    .await;
}

#[tokio::test]
async fn old_format_is_raised_although_a_member_is_down() {
    let mut cluster = Cluster::with_settings(3, Settings::default()).await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    let (leader, _) = cluster.leader().await;
    assert_eq!(active_format(&cluster, leader), Format::FIRST);
    let nodes = start_registries(&cluster, (0..3).filter(|index| *index != follower));
    wait_for_format(&cluster, leader, Format::OLDEST_WRITABLE).await;

    cluster.settings.format = Format::THIRD;
    let error = start_node_and_wait_for_error(&mut cluster, follower).await;
    assert!(error.ends_with("the data is intact"), "{error}");
    for node in nodes {
        node.shut_down().await;
    }
}

#[tokio::test]
async fn old_format_stays_while_a_member_is_too_old() {
    let mut cluster = Cluster::with_settings(3, Settings::default()).await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    cluster.settings.format = Format::THIRD;
    cluster.start(follower).await;
    let (leader, _) = cluster.leader().await;
    let nodes = start_registries(&cluster, (0..3).filter(|index| *index != follower));
    wait_for_format_checks(&cluster).await;
    assert_eq!(active_format(&cluster, leader), Format::FIRST);

    cluster.kill(follower);
    cluster.settings.format = FORMAT;
    cluster.start(follower).await;
    wait_for_format(&cluster, follower, Format::OLDEST_WRITABLE).await;
    for node in nodes {
        node.shut_down().await;
    }
}

#[tokio::test]
async fn server_exits_beside_members_that_are_too_old() {
    let settings = Settings {
        format: Format::THIRD,
        ..Settings::default()
    };
    let mut cluster = Cluster::with_settings(3, settings).await;
    let last = cluster.register(0..5).await;
    cluster.assert_equal_states_at(last).await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    let stderr = run_failing_server(&cluster, follower).await;
    assert!(stderr.contains("stop all nodes and upgrade them together"), "{stderr}");
}

#[tokio::test]
async fn format_is_upgraded_once_all_nodes_support_it() {
    let mut cluster = start_cluster_with_newer_format().await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    cluster.settings.format = FORMAT;
    cluster.start(follower).await;
    let mut nodes: Vec<Node> = (0..3)
        .map(|node_index| crate::cluster::start_registry_node(cluster.node(node_index), FORMAT_UPGRADE_DELAY))
        .collect();
    wait_for_format_checks(&cluster).await;
    assert_eq!(
        active_format(&cluster, 0),
        FORMAT,
        "one node doesn't support the newer format"
    );

    cluster.commit(format_max_entry(FORMAT)).await;
    nodes.remove(follower).shut_down().await;
    cluster.kill(follower);
    cluster.settings.format = NEWER_FORMAT;
    cluster.start(follower).await;
    nodes.push(crate::cluster::start_registry_node(
        cluster.node(follower),
        FORMAT_UPGRADE_DELAY,
    ));
    // While `format_max` blocks the upgrade, the leader doesn't ask the nodes for their supported formats. The test
    // therefore has no event to wait for, and sleeps instead.
    tokio::time::sleep(3 * FORMAT_UPGRADE_DELAY).await;
    assert_eq!(
        active_format(&cluster, 0),
        FORMAT,
        "the settings don't allow the newer format"
    );

    cluster.commit(format_max_entry(0)).await;
    for node_index in 0..3 {
        wait_for_format(&cluster, node_index, NEWER_FORMAT).await;
    }
    let format = cluster.node(0).hub.view().state.format().clone();
    assert_eq!(format.version, env!("CARGO_PKG_VERSION"));
    for node in nodes {
        node.shut_down().await;
    }
}
