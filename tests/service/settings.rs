//! Tests of `roster cluster settings` on a real cluster.

use std::process::{Command, Output};

use crate::{
    harness::processes::{Cluster, Node},
    support::{put, record},
};

fn settings(node: &Node, changes: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_roster"));
    command.args(["--endpoints", &node.addresses.client.to_string(), "cluster", "settings"]);
    command.args(changes).output().expect("the binary can be started")
}

/// Returns the value that a node shows for a setting.
fn read_setting(node: &Node, name: &str) -> String {
    let output = settings(node, &[]);
    let text = String::from_utf8(output.stdout).expect("the output is UTF-8");
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    value
        .unwrap_or_else(|| panic!("{name} is missing in {text}"))
        .trim()
        .to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_change_for_all_nodes() {
    let cluster = Cluster::start(3).await;
    for name in ["one", "two"] {
        put(&mut cluster.nodes[0].registry().await, record("web", name, 10)).await;
    }
    for (at, node) in cluster.nodes.iter().enumerate() {
        let limit = (at + 2).to_string();
        let changed = settings(node, &[&format!("instances={limit}"), "format-max=1"]);
        assert!(changed.status.success(), "{changed:?}");
        for other in &cluster.nodes {
            assert_eq!(read_setting(other, "instances "), limit);
            assert_eq!(read_setting(other, "format-max "), "1");
        }
    }
    assert_eq!(read_setting(&cluster.nodes[0], "format in use"), "1");

    let too_low = settings(&cluster.nodes[0], &["instances=1"]);
    assert_eq!(too_low.status.code(), Some(1));
    let problem = String::from_utf8(too_low.stderr).expect("the output is UTF-8");
    assert!(
        problem.contains("settings.max_instances: must be at least 2"),
        "{problem}"
    );
    let out_of_range = settings(&cluster.nodes[0], &["remembered-requests=1"]);
    let problem = String::from_utf8(out_of_range.stderr).expect("the output is UTF-8");
    assert!(
        problem.contains("settings.max_remembered_requests: must be 10000 to 1000000, got 1"),
        "{problem}"
    );
    let unknown = settings(&cluster.nodes[0], &["instance=1"]);
    assert_eq!(unknown.status.code(), Some(2));
}
