//! Tests format upgrades: a cluster only upgrades when it is safe, and older nodes stop with a clear error.

use std::{sync::atomic::Ordering, time::Duration};

use roster::{
    model::{LeaseTime, LogIndex},
    node::Node,
    raft::StartError,
    registry::Format,
    wire::{
        FORMAT,
        log::Proposal,
        request::{Write, WriteRequest},
        v1,
    },
};

use crate::{
    harness::in_process::{Cluster, Settings, TIMEOUT, eventually},
    writes::checked,
};

const NEWER: u32 = FORMAT + 1;
const FORMAT_DELAY: Duration = Duration::from_millis(300);

fn entry(write: Write) -> Proposal {
    Proposal::new(LeaseTime(0), 0, vec![], vec![write])
}

fn set_format() -> Proposal {
    entry(Write::set_format(Format {
        number: NEWER,
        version: "9.8.7".into(),
    }))
}

/// Returns the error of a node that can't read the newer format.
fn format_error() -> String {
    let own = env!("CARGO_PKG_VERSION");
    format!(
        "cannot read format {NEWER}, introduced in 9.8.7: this is version {own}. Start 9.8.7 or newer; \
         the data is intact"
    )
}

/// Starts three nodes that support the newer format.
async fn newer_cluster() -> Cluster {
    let settings = Settings {
        format: NEWER,
        ..Settings::short_log(10)
    };
    Cluster::with_settings(3, settings).await
}

/// Starts a node that supports only the current format, and returns its fatal error.
async fn older_node_error(cluster: &mut Cluster, at: usize) -> String {
    cluster.settings.format = FORMAT;
    match cluster.try_start(at).await {
        Err(StartError::Fatal(reason)) => return reason,
        Err(error) => panic!("{error}"),
        Ok(()) => {}
    }
    let mut fatal = cluster.node(at).raft.fatal();
    let reason = tokio::time::timeout(TIMEOUT, fatal.wait_for(Option::is_some)).await;
    reason.expect("the node stops").unwrap().clone().unwrap()
}

async fn snapshot(cluster: &Cluster, at: usize, index: LogIndex) {
    cluster.provoke_snapshot(at).await;
    cluster.node(at).wait_until_purged(index).await;
}

#[tokio::test]
async fn older_node_stops_at_newer_format_from_leader() {
    let mut cluster = newer_cluster().await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    cluster.commit(set_format()).await;
    cluster.register(0..5).await;
    assert_eq!(older_node_error(&mut cluster, follower).await, format_error());
    assert_eq!(cluster.node(follower).hub.view().state.instance_count(), 0);

    cluster.kill(follower);
    cluster.settings.format = NEWER;
    cluster.start(follower).await;
    let last = cluster.register(5..10).await;
    cluster.assert_equal_states_at(last).await;
}

#[tokio::test]
async fn older_node_stops_at_newer_format_in_its_log() {
    let mut cluster = newer_cluster().await;
    cluster.commit(set_format()).await;
    let last = cluster.register(0..5).await;
    cluster.assert_equal_states_at(last).await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    assert_eq!(older_node_error(&mut cluster, follower).await, format_error());
}

#[tokio::test]
async fn older_node_stops_at_newer_format_in_its_snapshot() {
    let mut cluster = newer_cluster().await;
    let index = cluster.commit(set_format()).await.index;
    let last = cluster.register(0..100).await;
    cluster.assert_equal_states_at(last).await;
    let follower = cluster.follower().await;
    snapshot(&cluster, follower, index).await;
    cluster.kill(follower);
    assert_eq!(older_node_error(&mut cluster, follower).await, format_error());

    // The server prints the same error.
    let mut server = tokio::process::Command::new(env!("CARGO_BIN_EXE_roster"));
    server.args(["server", "--client-addr", "127.0.0.1:0", "--peer-addr", "127.0.0.1:0"]);
    server.args(["--name", cluster.members()[follower].name.as_str()]);
    server
        .arg("--data-dir")
        .arg(cluster.folder(follower))
        .kill_on_drop(true);
    let stderr = eventually("the data directory is released", async || {
        let result = tokio::time::timeout(TIMEOUT, server.output()).await;
        let result = result.expect("the server exits").unwrap();
        assert_eq!(result.status.code(), Some(1));
        let stderr = String::from_utf8(result.stderr).unwrap();
        (!stderr.contains("in use by")).then_some(stderr)
    })
    .await;
    assert!(stderr.contains(&format_error()), "{stderr}");
}

#[tokio::test]
async fn older_node_stops_at_newer_format_in_leaders_snapshot() {
    let mut cluster = newer_cluster().await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    let index = cluster.commit(set_format()).await.index;
    cluster.register(0..100).await;
    let (leader, _) = cluster.leader().await;
    snapshot(&cluster, leader, index).await;
    assert_eq!(older_node_error(&mut cluster, follower).await, format_error());
}

/// Waits for enough rounds of format polling that the leader would have upgraded by now if it were allowed to.
async fn wait_for_format_checks(cluster: &Cluster) {
    let before = cluster.hello_count.load(Ordering::Relaxed);
    eventually("the nodes are asked for their formats", async || {
        (cluster.hello_count.load(Ordering::Relaxed) >= before + 60).then_some(())
    })
    .await;
}

fn in_use(cluster: &Cluster, at: usize) -> u32 {
    cluster.node(at).hub.view().state.format().number
}

fn format_max(format: u32) -> Proposal {
    let settings = Some(v1::Settings {
        format_max: Some(format),
        ..Default::default()
    });
    entry(checked(WriteRequest::ChangeSettings(v1::ChangeSettingsRequest {
        settings,
        ..Default::default()
    })))
}

#[tokio::test]
async fn format_is_upgraded_once_all_nodes_support_it() {
    let mut cluster = newer_cluster().await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    cluster.settings.format = FORMAT;
    cluster.start(follower).await;
    let mut nodes: Vec<Node> = (0..3).map(|at| cluster.registry_node(at, FORMAT_DELAY)).collect();
    wait_for_format_checks(&cluster).await;
    assert_eq!(in_use(&cluster, 0), FORMAT, "one node doesn't support the newer format");

    cluster.commit(format_max(FORMAT)).await;
    nodes.remove(follower).shut_down().await;
    cluster.kill(follower);
    cluster.settings.format = NEWER;
    cluster.start(follower).await;
    nodes.push(cluster.registry_node(follower, FORMAT_DELAY));
    // The leader doesn't poll while the format is pinned, so there is no event to wait for.
    tokio::time::sleep(3 * FORMAT_DELAY).await;
    assert_eq!(in_use(&cluster, 0), FORMAT, "the settings don't allow the newer format");

    cluster.commit(format_max(0)).await;
    for at in 0..3 {
        eventually("the node uses the newer format", async || {
            (in_use(&cluster, at) == NEWER).then_some(())
        })
        .await;
    }
    let format = cluster.node(0).hub.view().state.format().clone();
    assert_eq!(format.version, env!("CARGO_PKG_VERSION"));
    for node in nodes {
        node.shut_down().await;
    }
}
