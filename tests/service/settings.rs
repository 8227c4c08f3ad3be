//! Tests of `roster cluster settings` on a real cluster.

use std::process::{Command, Output};

use crate::{
    client::subprocess::run_roster,
    service::{
        harness::processes::{Cluster, Node},
        support::{new_instance, put},
    },
};

fn run_settings_command(node: &Node, changes: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_roster"));
    command.args(["--endpoints", &node.addresses.client.to_string(), "cluster", "settings"]);
    command.args(changes).output().expect("the binary can be started")
}

/// Returns the value that a node shows for a setting.
fn read_setting(node: &Node, name: &str) -> String {
    let output = run_settings_command(node, &[]);
    let text = String::from_utf8(output.stdout).expect("the output is UTF-8");
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    value
        .unwrap_or_else(|| panic!("{name} is missing in {text}"))
        .trim()
        .to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_changes_reach_all_nodes() {
    let cluster = Cluster::start(3).await;
    for name in ["one", "two"] {
        put(&mut cluster.nodes[0].registry().await, new_instance("web", name, 10)).await;
    }
    for (node_index, node) in cluster.nodes.iter().enumerate() {
        let limit = (node_index + 2).to_string();
        let changed = run_settings_command(node, &[&format!("instances={limit}"), "format-max=5"]);
        assert!(changed.status.success(), "{changed:?}");
        for other in &cluster.nodes {
            assert_eq!(read_setting(other, "instances "), limit);
            assert_eq!(read_setting(other, "format-max "), "5");
        }
    }
    assert_eq!(read_setting(&cluster.nodes[0], "active log format"), "5");

    let too_low = run_settings_command(&cluster.nodes[0], &["instances=1"]);
    assert_eq!(too_low.status.code(), Some(1));
    let stderr = String::from_utf8(too_low.stderr).expect("the output is UTF-8");
    assert!(
        stderr.contains("settings.max_instances: must be at least 2"),
        "{stderr}"
    );
    let out_of_range = run_settings_command(&cluster.nodes[0], &["tombstones=1"]);
    let stderr = String::from_utf8(out_of_range.stderr).expect("the output is UTF-8");
    assert!(stderr.contains("settings.max_tombstones: must be between"), "{stderr}");
    let unknown = run_settings_command(&cluster.nodes[0], &["instance=1"]);
    assert_eq!(unknown.status.code(), Some(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_rejects_instances_of_its_namespace() {
    let cluster = Cluster::start(1).await;
    let roster = |args: &[&str]| run_roster(&cluster.endpoints(), args);
    roster(&["cluster", "settings", "prod:instances=1"]).assert_success();
    assert_eq!(read_setting(&cluster.nodes[0], "prod:instances "), "1");
    roster(&["register", "prod/web/a", "--permanent"]).assert_success();
    roster(&["register", "test/web/a", "--permanent"]).assert_success();
    let rejected = roster(&["register", "prod/web/b", "--permanent"]);
    assert_eq!(rejected.code, Some(1));
    assert!(
        rejected.err.contains("namespace prod: its quota is 1"),
        "{}",
        rejected.err
    );

    let settings = roster(&["cluster", "settings", "prod:instances=off"]).assert_success();
    assert!(!settings.out.contains("prod"), "{}", settings.out);
    roster(&["register", "prod/web/b", "--permanent"]).assert_success();
}
