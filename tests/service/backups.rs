//! Tests backup streaming, backup files and offline backups. `tests/prove` tests restoring backups under load.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use roster_client::{Client, Options, Registration};
use roster_core::wire::{
    Reason,
    v1::{GetRequest, GrantLeaseRequest, SaveSnapshotRequest, cluster_client::ClusterClient},
};

use crate::{
    client::subprocess::{RunningCommand, run_roster},
    service::{
        harness::{in_process::eventually, processes::Cluster},
        support::{error_detail, new_instance, proto_duration, put},
    },
};

fn path_str(path: &Path) -> &str {
    path.to_str().expect("temporary paths are UTF-8")
}

/// Starts one node with `count` instances of about `bytes` each.
async fn start_with_instances(count: usize, bytes: usize) -> Cluster {
    let cluster = Cluster::start(1).await;
    let mut registry = cluster.nodes[0].registry().await;
    for number in 0..count {
        put(&mut registry, new_instance("web", &number.to_string(), bytes)).await;
    }
    cluster
}

/// Returns the contents of all regular files below `directory`.
fn read_tree(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).expect("the directory exists") {
        let path = entry.expect("the directory is readable").path();
        if path.is_dir() {
            files.extend(read_tree(&path));
        } else if path.is_file() {
            files.insert(path_str(&path).into(), fs::read(&path).expect("the file is readable"));
        }
    }
    files
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_backup_blocks_others_until_it_is_cancelled() {
    let cluster = start_with_instances(500, 30_000).await;
    let save = async || {
        let mut client = ClusterClient::new(cluster.nodes[0].channel().await);
        client.save_snapshot(SaveSnapshotRequest {}).await
    };
    let unread = save().await.expect("the first backup starts");
    let status = save().await.expect_err("the second one doesn't");
    assert_eq!(error_detail(&status).reason, Reason::Overloaded);
    drop(unread);
    let mut stream = eventually("the next backup", async || save().await.ok())
        .await
        .into_inner();
    let first = stream.message().await.expect("no error").expect("a message");
    assert!(first.instances == 500 && first.data.len() <= 1 << 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_backup_is_never_restored() {
    let source = start_with_instances(20, 100).await;
    let file = source.directory.path().join("backup");
    run_roster(&source.endpoints(), &["snapshot", "save", path_str(&file)]).assert_success();
    assert_eq!(
        fs::metadata(&file).expect("the file exists").permissions().mode() & 0o777,
        0o600
    );
    let intact = fs::read(&file).expect("the file exists");
    let mut flipped = intact.clone();
    flipped[intact.len() / 2] ^= 1;

    let mut cluster = Cluster::stopped(1);
    let node = &mut cluster.nodes[0];
    node.flags.push(format!("--restore={}", file.display()));
    for (bytes, message) in [
        (&flipped[..], "checksum mismatch"),
        (&intact[..intact.len() - 1], "incomplete"),
    ] {
        fs::write(&file, bytes).expect("the file is writable");
        node.start();
        assert_eq!(node.wait_for_exit_code().await, Some(1));
        assert!(node.log().contains(message), "{}", node.log());
        fs::remove_file(&node.log_path).expect("the log exists");
    }
    fs::write(&file, intact).expect("the file is writable");
    let start_of_2020 = UNIX_EPOCH + Duration::from_secs(1_577_836_800);
    let lowest = start_of_2020.elapsed().expect("the clock is set").as_secs() * 100_000;
    node.start();
    node.wait_ready().await;
    let response = put(&mut node.registry().await, new_instance("web", "new", 0)).await;
    let revision = response.header.unwrap_or_default().revision;
    assert!(
        (lowest..10_u64.pow(14)).contains(&revision.unsigned_abs()),
        "another restore may have used revision {revision}, or Lua rounds it"
    );

    // Later starts ignore `--restore`, even if the backup file no longer exists.
    fs::remove_file(&file).expect("the file exists");
    node.kill();
    node.start();
    node.wait_ready().await;
    assert_eq!(run_roster(&cluster.endpoints(), &["list", "web"]).lines().len(), 1 + 21);
}

#[tokio::test(flavor = "multi_thread")]
async fn offline_backup_leaves_the_directory_unchanged() {
    let mut cluster = start_with_instances(20, 100).await;
    let (data_dir, file) = (
        cluster.nodes[0].data_dir.clone(),
        cluster.directory.path().join("backup"),
    );
    let roster = |args: &[&str]| run_roster("127.0.0.1:1", args);
    let save = || roster(&["snapshot", "save", path_str(&file), "--data-dir", path_str(&data_dir)]).assert_success();
    // While the node runs, the command uses its admin socket.
    assert!(save().out.starts_with("saved 20 instances at revision 21"));
    assert!(
        roster(&["snapshot", "inspect", path_str(&data_dir)])
            .err
            .contains("stop its node first")
    );

    put(&mut cluster.nodes[0].registry().await, new_instance("web", "last", 0)).await;
    cluster.nodes[0].kill();
    let before = read_tree(&data_dir);
    assert!(save().out.starts_with("saved 21 instances at revision 22"));
    assert!(before == read_tree(&data_dir));
    let list = |path| {
        roster(&["snapshot", "inspect", path_str(path), "--list", "-o", "json"])
            .assert_success()
            .out
    };
    assert_eq!(list(&file).lines().count(), 21);
    assert_eq!(list(&file), list(&data_dir));

    // A failed backup leaves the previous one in place.
    let saved = fs::read(&file).expect("the file exists");
    assert_eq!(
        roster(&["snapshot", "save", path_str(&file), "--timeout", "200ms"]).code,
        Some(3)
    );
    assert_eq!(fs::read(&file).expect("the file exists"), saved);
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_stay_valid_across_restores_and_are_not_reused() {
    let mut cluster = Cluster::start(1).await;
    let (endpoint, file) = (cluster.endpoints(), cluster.directory.path().join("backup"));
    let client = Client::new(endpoint.parse().expect("a valid endpoint"), Options::default());
    let grant = async || {
        let request = GrantLeaseRequest {
            ttl: Some(proto_duration(Duration::from_secs(9))),
            ..Default::default()
        };
        let response = client.grant_lease(request).await.expect("the node is ready");
        response.lease.unwrap_or_default().lease_id
    };
    let kept = grant().await.to_string();
    let keep_alive = RunningCommand::start(&endpoint, &["lease", "keep-alive", &kept, "-o", "json"]);
    keep_alive.wait_for_output("RENEWED");
    run_roster(&endpoint, &["snapshot", "save", path_str(&file)]).assert_success();
    let mut lease_ids = vec![grant().await];
    let node = &mut cluster.nodes[0];
    node.flags.push(format!("--restore={}", file.display()));
    for _ in 0..2 {
        node.kill();
        fs::remove_dir_all(&node.data_dir).expect("the directory exists");
        node.start();
        node.wait_ready().await;
        lease_ids.push(grant().await);
        let header = client.node_status().await.expect("the node is ready").header;
        keep_alive.wait_for_output(&header.unwrap_or_default().cluster_id);
    }
    // Each restore skips a random number of ids.
    lease_ids[1..].sort_unstable();
    assert!(lease_ids.is_sorted_by(|a, b| a < b), "{lease_ids:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn registration_publishes_its_record_after_a_restore() {
    let mut cluster = Cluster::start(1).await;
    let file = cluster.directory.path().join("backup");
    let client = Client::new(cluster.endpoints().parse().unwrap(), Options::default());
    let (registration, _) = Registration::start(client.clone(), new_instance("web", "a", 0), None)
        .await
        .unwrap();
    let updated_record = async || {
        let key = Some(registration.key().clone());
        let response = client.get(GetRequest { key, read: None }).await.ok()?;
        response.instance.filter(|instance| instance.version == "2")
    };
    run_roster(&cluster.endpoints(), &["snapshot", "save", path_str(&file)]).assert_success();
    registration.update(|instance| instance.version = "2".into());
    let before = eventually("the update", &updated_record).await;

    let node = &mut cluster.nodes[0];
    node.kill();
    fs::remove_dir_all(&node.data_dir).unwrap();
    node.flags.push(format!("--restore={}", file.display()));
    node.start();
    let after = eventually("the update in the restored cluster", &updated_record).await;
    assert_eq!(after.lease_id, before.lease_id);
}
