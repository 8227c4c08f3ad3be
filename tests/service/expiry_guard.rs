//! Tests of the expiry guard on a real cluster.

use std::time::Duration;

use crate::{
    client::subprocess::run_roster,
    service::{
        TIMEOUT,
        harness::{poll, processes::Cluster},
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn guard_keeps_instances_until_it_is_turned_off() {
    let cluster = Cluster::start(3).await;
    let roster = |args: &[&str]| run_roster(&cluster.endpoints(), args).assert_success();
    let wait_for_list = async |total: usize, kept: usize| {
        let matches = async || {
            let list = roster(&["list"]);
            let counts = (list.lines().len() - 1, list.out.matches("kept by expiry guard").count());
            (counts == (total, kept)).then_some(())
        };
        let result = poll(TIMEOUT, Duration::from_millis(50), matches).await;
        assert!(
            result.is_some(),
            "expected {kept} of {total} to be kept:\n{}",
            roster(&["list"]).out
        );
    };
    let settings = roster(&["cluster", "settings", "default/web:expiry-guard=30%"]);
    assert!(
        settings.out.contains("default/web:expiry-guard  30%,15m"),
        "{}",
        settings.out
    );
    for name in ["web/a", "web/b", "unguarded/a", "unguarded/b"] {
        roster(&["register", name, "--ttl=4s"]);
    }
    wait_for_list(2, 2).await;
    assert_eq!(roster(&["list", "web", "--serving"]).lines().len(), 3);
    cluster.assert_equal_states().await;

    let record = roster(&["get", "web/a", "-o", "json"]).json();
    let lease_id = record["instance"]["leaseId"]
        .as_str()
        .expect("the instance has a lease");
    roster(&["lease", "renew", lease_id]);
    wait_for_list(2, 1).await;
    let services = roster(&["services"]).assert_success();
    assert!(
        services
            .lines()
            .iter()
            .map(|line| line.split_whitespace().nth(5))
            .eq([Some("KEPT"), Some("1")]),
        "{}",
        services.out
    );
    roster(&["cluster", "settings", "default/web:expiry-guard=off"]);
    wait_for_list(0, 0).await;
}
