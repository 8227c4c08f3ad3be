//! Tests of `roster explain` on a real cluster.

use std::time::Duration;

use crate::{
    client::subprocess::{CommandOutput, run_roster},
    service::{
        TIMEOUT,
        harness::{poll, processes::Cluster},
        observability::metric,
        support::{new_instance, put},
    },
};

fn explain(endpoints: &str, key: &str) -> CommandOutput {
    run_roster(endpoints, &["explain", key]).assert_success()
}

async fn wait_for_summary(endpoints: &str, key: &str, text: &str) -> CommandOutput {
    let has_text = async || Some(explain(endpoints, key)).filter(|output| output.lines()[0].contains(text));
    let output = poll(TIMEOUT, Duration::from_millis(100), has_text).await;
    output.unwrap_or_else(|| panic!("{text:?} is missing in {:?}", explain(endpoints, key)))
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_tells_why_an_instance_is_gone() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    let run = |args: &[&str]| run_roster(&endpoints, args).assert_success();
    assert_eq!(
        explain(&endpoints, "web/a").out,
        "default/web/a has never been registered.\n"
    );
    run(&["register", "web/a", "--address=10.0.0.1", "--permanent"]);
    run(&["update", "web/a", "--status=draining"]);
    wait_for_summary(&endpoints, "web/a", "default/web/a is DRAINING").await;
    run(&["register", "web/a", "--address=10.0.0.1", "--ttl=1s"]);
    let output = wait_for_summary(&endpoints, "web/a", "expired after 1s without a renewal").await;
    let changes = [
        "registered as UP at 10.0.0.1 without a lease",
        "status UP -> DRAINING",
        "lease set to",
        "expired",
    ];
    assert_eq!(output.lines().len(), 2 + changes.len(), "{output:?}");
    for (line, change) in output.lines()[2..].iter().zip(changes) {
        assert!(line.contains(change), "{output:?}");
    }
    let json = run(&["explain", "web/a", "--limit=1", "-o", "json"]).json();
    assert_eq!(
        (&json["events"][0]["reason"], &json["more"]),
        (&"EXPIRED".into(), &true.into())
    );
    let output = run_roster(&format!("127.0.0.1:1,{endpoints}"), &["explain", "Web!/a"]);
    assert!(
        output.code == Some(1) && output.err.contains("key.service"),
        "{output:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_finds_history_that_its_endpoint_has_lost() {
    let mut cluster = Cluster::stopped(3);
    cluster.nodes[0].flags.push("--snapshot-after-bytes=100".into());
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.nodes[0].wait_ready().await;
    let endpoint = cluster.nodes[0].addresses.client.to_string();
    put(&mut cluster.nodes[0].registry().await, new_instance("web", "a", 0)).await;
    run_roster(&endpoint, &["deregister", "web/a"]).assert_success();
    // After a restart, a node's history only goes back to its latest snapshot.
    let index = cluster.nodes[0].status().await.unwrap().applied_index;
    put(
        &mut cluster.nodes[0].registry().await,
        new_instance("other", "a", 10_000),
    )
    .await;
    let has_snapshot = async || (metric(&cluster.nodes[0], "snapshot_index") > index as f64).then_some(());
    poll(TIMEOUT, Duration::from_millis(50), has_snapshot)
        .await
        .expect("n1 takes a snapshot");
    cluster.nodes[0].terminate().await;
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready().await;
    let output = wait_for_summary(&endpoint, "web/a", "a client deregistered it").await;
    assert!(output.out.contains("registered as"), "{output:?}");

    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let output = explain(&endpoint, "web/a");
    // Only the removal is a part of the replicated state.
    assert!(output.lines()[0].ends_with("a client deregistered it."), "{output:?}");
    assert!(!output.out.contains("registered as"), "{output:?}");
    assert!(output.err.contains("the history from node n3 is missing"), "{output:?}");
}
