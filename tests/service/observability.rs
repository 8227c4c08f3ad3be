//! Tests the metrics that real nodes export, and the dashboard, Prometheus alerts and documentation that refer to those
//! metrics. The alarms that nodes raise themselves are tested in `tests/prove/alarms.py`.

use std::{collections::BTreeSet, fs, os::unix::net::UnixStream, time::Duration};

use roster_core::wire::v1::{GetRequest, RenewRequest};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    client::subprocess::run_roster,
    service::{
        TIMEOUT,
        harness::{
            poll,
            processes::{Cluster, Node},
        },
        support::{fetch_page, key, new_instance, put, register_request, waiting_for_commit, watch_service_request},
    },
};

/// Returns a page from the node's admin socket, or nothing if the node doesn't listen.
pub(crate) fn http_get(node: &Node, path: &str) -> String {
    let connection = UnixStream::connect(node.data_dir.join("admin.sock"));
    connection.map_or_else(|_| String::new(), |connection| fetch_page(connection, path))
}

/// Returns the value of a time series, such as `instances{status="UP"}`, or 0 if the node doesn't report it.
pub(crate) fn metric(node: &Node, series: &str) -> f64 {
    let (page, prefix) = (http_get(node, "/metrics"), format!("roster_{series} "));
    let value = page.lines().find_map(|line| line.strip_prefix(&prefix));
    value.map_or(0.0, |value| value.parse().expect("the value is a number"))
}

async fn wait_for_metric(node: &Node, series: &str, is_expected: impl Fn(f64) -> bool) {
    let probe = async || is_expected(metric(node, series)).then_some(());
    let result = poll(TIMEOUT, Duration::from_millis(100), probe).await;
    assert!(result.is_some(), "{series}\n{}", http_get(node, "/metrics"));
}

fn read_file(path: &str) -> String {
    fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).expect("the file exists")
}

/// Returns the metric names that appear in `text`.
fn metric_names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_metric = |word: &&str| (word.starts_with("roster_") || word.starts_with("process_")) && !word.ends_with('_');
    words.filter(is_metric).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_alerts_and_docs_match_the_metrics() {
    let mut cluster = Cluster::stopped(2);
    let certificates = cluster.directory.path().join("certs").display().to_string();
    run_roster("n1", &["cert", &certificates, "n1", "n2"]).assert_success();
    for node in &mut cluster.nodes {
        node.flags.push(format!("--tls={certificates}/{}", node.name));
        node.flags.push("--tls-optional".into());
        node.start();
    }
    let leader = &cluster.nodes[cluster.leader().await];
    wait_for_metric(leader, "disk_free_bytes", |bytes| bytes > 0.0).await;
    let page = http_get(leader, "/metrics");
    let samples: Vec<_> = page.lines().filter(|line| !line.starts_with('#')).collect();
    let samples = samples.join("\n");
    let served = metric_names(&samples);

    let docs = read_file("docs/reference/metrics.md");
    let (of_nodes, _) = docs.split_once("## The agent").expect("the page has both parts");
    let documented = metric_names(of_nodes);
    let [alerts, dashboard] =
        ["alerts.yml", "dashboard.json"].map(|name| read_file(&format!("cluster/observability/{name}")));
    let dashboard_json: serde_json::Value = serde_json::from_str(&dashboard).expect("the dashboard is JSON");
    let panels = dashboard_json["panels"].as_array().expect("the dashboard has panels");
    assert!(panels.iter().filter(|panel| panel["type"] == "row").count() >= 6);
    for text in [&alerts, &dashboard] {
        let used = metric_names(text);
        assert!(
            used.len() > 10 && used.is_subset(&served),
            "{:?}",
            used.difference(&served)
        );
    }
    let types = page
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let names = types.map(|(name, kind)| format!("{name}{}", if kind == "counter" { "_total" } else { "" }));
    let names: Vec<_> = names.collect();
    assert_eq!(documented, names.iter().map(String::as_str).collect());
}

#[cfg(feature = "etcd-client-tests")]
#[tokio::test(flavor = "multi_thread")]
async fn calls_are_counted_in_all_protocols() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let request = GetRequest {
        key: Some(key("web", "a")),
        read: None,
    };
    node.registry().await.get(request).await.unwrap_err();
    http_get(node, "/v1/services/web/a");
    http_get(node, "/v1/nonsense");
    let mut etcd = etcd_client::Client::connect([node.url()], None).await.unwrap();
    etcd.put("color", "blue", None).await.unwrap();
    etcd.put("color", "green", None).await.unwrap();
    etcd.user_list().await.unwrap_err();
    for (series, expected) in [
        (r#"requests_total{method="Registry/Get",code="NOT_FOUND"}"#, 2.0),
        (r#"request_duration_seconds_count{method="Registry/Get"}"#, 2.0),
        (r#"requests_total{method="etcdserverpb.KV/Put",code="OK"}"#, 2.0),
        (r#"requests_total{method="other",code="UNIMPLEMENTED"}"#, 1.0),
        (r#"http_responses_total{status="4xx"}"#, 2.0),
        ("key_history_changes", 2.0),
    ] {
        assert_eq!(metric(node, series), expected, "{series}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_follow_leases_and_watches() {
    let mut cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let mut registry = node.registry().await;
    let _watch = registry.watch(watch_service_request("web")).await.unwrap();
    let instance = registry.register(register_request("web", "a")).await.unwrap();
    let lease_id = instance.into_inner().instance.unwrap().lease_id;
    let renew = RenewRequest {
        seq: 0,
        lease_ids: vec![lease_id, lease_id + 1_000, lease_id + 1_001],
    };
    node.leases().await.renew(waiting_for_commit(renew)).await.unwrap();
    let register = ["register", "web/b", "--address=10.0.0.1", "--ttl=1s"];
    run_roster(&cluster.endpoints(), &register).assert_success();
    for (series, expected) in [
        ("expired_instances_total", 1.0),
        (r#"expiry_delay_seconds_bucket{le="5.0"}"#, 1.0),
        (r#"renewals_total{outcome="renewed"}"#, 1.0),
        (r#"renewals_total{outcome="not_found"}"#, 2.0),
        (r#"renewals_total{outcome="unconfirmed"}"#, 0.0),
        (r#"instances{status="UP"}"#, 1.0),
        ("watch_changes_total", 3.0),
        ("leader_changes_total", 1.0),
        ("ready", 1.0),
    ] {
        wait_for_metric(node, series, |value| value == expected).await;
    }
    assert!(metric(node, "log_fsync_seconds_count") >= 4.0);

    let node = &mut cluster.nodes[0];
    node.terminate().await;
    node.start();
    node.wait_ready().await;
    assert_eq!(
        metric(node, "expired_instances_total"),
        0.0,
        "a replayed expiry isn't new"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn states_are_compared_with_and_without_writes() {
    const EQUAL_STATES_METRIC: &str = r#"state_checks_total{outcome="equal"}"#;
    let mut cluster = Cluster::stopped(3);
    for node in &mut cluster.nodes {
        node.flags.push("--state-check-interval=1s".into());
        node.start();
    }
    let wait_for_more_checks = async |count: f64| {
        let total = || {
            cluster
                .nodes
                .iter()
                .map(|node| metric(node, EQUAL_STATES_METRIC))
                .sum::<f64>()
        };
        let goal = total() + count;
        let result = poll(TIMEOUT, Duration::from_millis(200), async || {
            (total() >= goal).then_some(())
        })
        .await;
        assert!(result.is_some(), "{}", cluster.logs());
    };
    wait_for_more_checks(1.0).await;
    let mut writers = Vec::new();
    for node in &cluster.nodes {
        let (mut registry, name) = (node.registry().await, node.name.clone());
        writers.push(AbortOnDropHandle::new(tokio::spawn(async move {
            for bytes in (1..100).cycle() {
                put(&mut registry, new_instance("web", &name, bytes)).await;
            }
        })));
    }
    wait_for_more_checks(3.0).await;
    assert!(
        writers.iter().all(|writer| !writer.is_finished()),
        "a writer has failed"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_call_is_logged_with_its_stages() {
    let mut cluster = Cluster::start(2).await;
    cluster.nodes[1].kill();
    let node = &cluster.nodes[0];
    node.registry()
        .await
        .get(GetRequest {
            key: Some(key("web", "a")),
            read: None,
        })
        .await
        .unwrap_err();
    node.wait_for_log("slow call method=Registry/Get code=UNAVAILABLE")
        .await;
    assert!(node.log().contains("stages=read_index:2"), "{}", node.log());
}
