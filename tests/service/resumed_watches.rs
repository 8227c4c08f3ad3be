//! Tests etcd watches that resume at a revision which the node's history has lost in a restart.

use std::fs;

use etcd_client::{Client, WatchOptions};
use tokio::time::timeout;

use crate::{
    client::subprocess::run_roster,
    service::{
        TIMEOUT,
        harness::{
            in_process::eventually,
            processes::{Cluster, Node},
        },
        observability::metric,
    },
};

/// A directory of stored keys, and one in the built-in mount.
const DIRECTORIES: [&str; 2] = ["/keys/", "/roster/default/"];
const ADDRESS_MOUNT: &str = "[[mounts]]\nadapter = 'etcd'\npath = '/services/{service}/{host}'";

async fn connect(node: &Node) -> Client {
    Client::connect([node.url()], None)
        .await
        .expect("the node is reachable")
}

async fn start() -> Cluster {
    let mut cluster = Cluster::stopped(1);
    cluster.nodes[0].flags.push("--snapshot-after-bytes=1000".into());
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready().await;
    cluster
}

async fn restart(node: &mut Node) {
    node.kill();
    node.start();
    node.wait_ready().await;
}

async fn put_address(node: &Node, key: &str, address: &str) -> i64 {
    let value = format!(r#"{{"address": "{address}"}}"#);
    let response = connect(node)
        .await
        .put(key, value, None)
        .await
        .expect("the put succeeds");
    response.header().expect("there is a header").revision()
}

async fn put(node: &Node, key: &str) -> i64 {
    put_address(node, key, "10.0.0.1").await
}

async fn delete(node: &Node, key: &str) -> i64 {
    let response = connect(node)
        .await
        .delete(key, None)
        .await
        .expect("the delete succeeds");
    response.header().expect("there is a header").revision()
}

/// Writes an unrelated key until a snapshot covers more than all earlier writes.
async fn take_snapshot(node: &Node) {
    put(node, "filler").await;
    let index = node.status().await.expect("the node responds").applied_index;
    eventually("a snapshot", async || {
        let result = connect(node).await.put("filler", [0; 2_000], None).await;
        result.expect("the put succeeds");
        (metric(node, "snapshot_index") > index as f64).then_some(())
    })
    .await;
}

/// Returns the events since `start`, followed by "compacted" if the watch fails. A `key` that ends with a slash is a
/// prefix, and is left out of the events.
async fn resume(node: &Node, key: &str, start: i64) -> Vec<String> {
    let mut options = WatchOptions::new().with_start_revision(start);
    if key.ends_with('/') {
        options = options.with_prefix();
    }
    let mut watch = connect(node)
        .await
        .watch(key, Some(options))
        .await
        .expect("the watch opens");
    watch.request_progress().await.expect("the stream is open");
    let mut events = Vec::new();
    loop {
        let message = timeout(TIMEOUT, watch.message()).await.expect("the node responds");
        let response = message.expect("no error").expect("the stream is open");
        if response.compact_revision() > 0 {
            events.push("compacted".into());
        }
        if !response.created() && response.events().is_empty() {
            return events;
        }
        for event in response.events() {
            let name = &event.kv().expect("the event has a key").key()[key.len()..];
            events.push(format!("{:?} {}", event.event_type(), name.escape_ascii()));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quiet_watch_resumes_after_repeated_kills() {
    let mut cluster = start().await;
    let node = &mut cluster.nodes[0];
    for directory in DIRECTORIES {
        let key = |name| format!("{directory}{name}");
        let written = put(node, &key("web/a")).await;
        put(node, &key("web2/a")).await;
        let deleted = delete(node, &key("web2/a")).await;
        for _ in 0..2 {
            take_snapshot(node).await;
            restart(node).await;
        }
        for name in ["web/", "web/a", "web/absent", "web2/absent", "empty/"] {
            assert_eq!(resume(node, &key(name), written + 1).await, [""; 0], "{}", key(name));
        }
        put(node, &key("web/b")).await;
        delete(node, &key("web/a")).await;
        assert_eq!(resume(node, &key("web/"), written + 1).await, ["Put b", "Delete a"]);
        assert_eq!(
            resume(node, &key("web/"), written).await,
            ["Put a", "Put b", "Delete a"]
        );
        assert_eq!(resume(node, &key("web2/"), deleted).await, ["Delete a"]);
        let wide = [("Delete", "web2/a"), ("Put", "web/b"), ("Delete", "web/a")];
        let wide = wide.map(|(kind, name)| format!("{kind} {}", &key(name)[1..]));
        assert_eq!(resume(node, "/", deleted).await, wide);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_that_missed_a_compacted_change_fails() {
    let mut cluster = start().await;
    let node = &mut cluster.nodes[0];
    for directory in DIRECTORIES {
        let key = |name| format!("{directory}{name}/a");
        for name in ["changed", "deleted", "recreated"] {
            put(node, &key(name)).await;
        }
        let start = put(node, "filler").await;
        put_address(node, &key("changed"), "10.0.0.2").await;
        put(node, &key("created")).await;
        put(node, &key("transient")).await;
        for name in ["deleted", "recreated", "transient"] {
            delete(node, &key(name)).await;
        }
        put(node, &key("recreated")).await;
        take_snapshot(node).await;
        restart(node).await;
        for name in ["changed", "created", "deleted", "recreated", "transient"] {
            for key in [key(name), format!("{directory}{name}/")] {
                assert_eq!(resume(node, &key, start).await, ["compacted"], "{key}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_or_drained_instance_counts_as_deleted() {
    let mut cluster = start().await;
    let config = cluster.directory.path().join("mounts.toml");
    fs::write(&config, ADDRESS_MOUNT).unwrap();
    let endpoints = cluster.endpoints();
    let node = &mut cluster.nodes[0];
    let before_mount = put(node, "filler").await;
    take_snapshot(node).await;
    node.flags.push(format!("--config={}", config.display()));
    restart(node).await;

    put(node, "/roster/default/moved/a").await;
    put(node, "/roster/default/drained/a").await;
    let start = put(node, "filler").await;
    put_address(node, "/roster/default/moved/a", "10.0.0.2").await;
    run_roster(&endpoints, &["drain", "drained/a"]).assert_success();
    take_snapshot(node).await;
    restart(node).await;
    assert_eq!(resume(node, "/services/moved/10.0.0.1", start).await, ["compacted"]);
    assert_eq!(resume(node, "/services/drained/", start).await, ["compacted"]);
    assert_eq!(resume(node, "/services/quiet/", start).await, [""; 0]);
    // Only the new mount lacks the earlier deletions.
    assert_eq!(resume(node, "/services/quiet/", before_mount).await, ["compacted"]);
    assert_eq!(resume(node, "/roster/default/quiet/", before_mount).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_or_damaged_deletions_are_not_trusted() {
    let mut cluster = start().await;
    cluster.check_logs = false;
    let node = &mut cluster.nodes[0];
    let file = node.data_dir.join("deletions");
    put(node, "/lock/holder").await;
    let start = put(node, "filler").await;
    take_snapshot(node).await;
    let outdated = fs::read(&file).unwrap();
    for directory in DIRECTORIES {
        put(node, &format!("{directory}web/a")).await;
        delete(node, &format!("{directory}web/a")).await;
    }
    take_snapshot(node).await;
    let mut damaged = fs::read(&file).unwrap();
    let key_offset = damaged.windows(5).position(|bytes| bytes == b"/keys").unwrap();
    damaged[key_offset] ^= 1;
    for content in [damaged, outdated] {
        node.kill();
        fs::write(&file, content).unwrap();
        restart(node).await;
        for directory in DIRECTORIES {
            assert_eq!(resume(node, directory, start).await, ["compacted"]);
        }
        assert_eq!(resume(node, "/lock/holder", start).await, [""; 0]);
    }
    node.wait_for_log("ignoring the deletions file").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn installed_snapshot_hides_no_deletion() {
    let mut cluster = start().await;
    let node = &cluster.nodes[0];
    put(node, "/lock/holder").await;
    let start = put(node, "filler").await;
    for directory in DIRECTORIES {
        put(node, &format!("{directory}web/a")).await;
        delete(node, &format!("{directory}web/a")).await;
    }
    take_snapshot(node).await;
    let learner = cluster.add_node("n2");
    learner.start();
    learner.wait_ready().await;
    for directory in DIRECTORIES {
        assert_eq!(resume(learner, directory, start).await, ["compacted"]);
    }
    assert_eq!(resume(learner, "/lock/holder", start).await, [""; 0]);
}
