//! Tests of `roster run --check` on a real cluster.

use std::{fs, path::PathBuf, time::Duration};

use roster_client::{Client, Options};
use roster_core::{
    model::ClusterId,
    registry::State,
    wire::v1::{Instance, instance::Status},
};
use roster_raft::{
    raft::{Backup, store_initial_state},
    storage::{DataDir, LogStore, SnapshotStore},
};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::Instant;

use crate::{
    client::subprocess::{RunningCommand, run_roster},
    service::{TIMEOUT, harness::processes::Cluster, support::key},
};

/// A single-node cluster, and an instance whose health check passes as long as a marker file exists.
struct Fixture {
    cluster: Cluster,
    endpoint: String,
    client: Client,
    run: Option<RunningCommand>,
    directory: TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let cluster = Cluster::start(1).await;
        let endpoint = cluster.nodes[0].addresses.client.to_string();
        let directory = TempDir::new().expect("a temporary directory");
        let check = format!(
            "--check=exec:cd {}; echo >>probes; test -e healthy",
            directory.path().display()
        );
        let args = [
            "run",
            "web/a",
            "--ttl=3s",
            "--check-interval=20ms",
            &check,
            "--",
            "sleep",
            "120",
        ];
        Self {
            run: Some(RunningCommand::start(&endpoint, &args)),
            client: Client::new(endpoint.parse().expect("a valid endpoint"), Options::default()),
            cluster,
            endpoint,
            directory,
        }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn set_healthy(&self, is_healthy: bool) {
        let file = self.file("healthy");
        if is_healthy {
            fs::write(file, "")
        } else {
            fs::remove_file(file)
        }
        .expect("the directory is writable");
    }

    fn roster(&self, args: &[&str]) {
        run_roster(&self.endpoint, args).assert_success();
    }

    async fn wait_for<T>(&self, description: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(value) = poll().await {
                return value;
            }
            let output = self.run.as_ref().map(RunningCommand::output);
            assert!(
                Instant::now() < deadline,
                "timed out waiting for {description}: {output:?}"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn wait_for_record(&self, status: Status, reason: Option<&str>) -> Instance {
        let poll = async || {
            let request = roster_core::wire::v1::GetRequest {
                key: Some(key("web", "a")),
                read: None,
            };
            let record = self.client.get(request).await.ok()?.instance?;
            (record.status() == status && record.metadata.get("check").map(String::as_str) == reason).then_some(record)
        };
        self.wait_for(&format!("{status:?} with reason {reason:?}"), poll).await
    }

    async fn wait_for_probes(&self, count: u64) {
        let probes = || fs::metadata(self.file("probes")).map_or(0, |file| file.len());
        let goal = probes() + count;
        self.wait_for("more probes", async || (probes() >= goal).then_some(()))
            .await;
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // Killing `roster run` would leave its child running.
        if let Some(run) = self.run.take() {
            run.send_signal(Signal::TERM);
            run.wait();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_follows_the_check_and_only_changes_are_written() {
    let fixture = Fixture::start().await;
    fixture.wait_for_record(Status::Starting, Some("exit 1")).await;
    for (is_healthy, status, reason) in [
        (true, Status::Up, None),
        (false, Status::Down, Some("exit 1")),
        (true, Status::Up, None),
    ] {
        fixture.set_healthy(is_healthy);
        let record = fixture.wait_for_record(status, reason).await;
        fixture.wait_for_probes(5).await;
        assert_eq!(fixture.wait_for_record(status, reason).await, record);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn check_keeps_a_drain_and_other_changes() {
    let fixture = Fixture::start().await;
    fixture.set_healthy(true);
    fixture.wait_for_record(Status::Up, None).await;
    fixture.roster(&["update", "web/a", "--status=draining", "--weight=7"]);
    fixture.set_healthy(false);
    fixture.wait_for_record(Status::Draining, Some("exit 1")).await;
    fixture.set_healthy(true);
    assert_eq!(fixture.wait_for_record(Status::Draining, None).await.weight, Some(7));

    // If an operator sets a failing instance to UP, the health check sets it to DOWN.
    fixture.set_healthy(false);
    fixture.wait_for_record(Status::Draining, Some("exit 1")).await;
    fixture.roster(&["update", "web/a", "--status=up"]);
    fixture.wait_for_record(Status::Down, Some("exit 1")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn check_updates_the_owners_status_while_drained() {
    let fixture = Fixture::start().await;
    fixture.set_healthy(true);
    fixture.wait_for_record(Status::Up, None).await;
    fixture.roster(&["drain", "web/a"]);
    for (is_healthy, reason, status) in [(false, Some("exit 1"), Status::Down), (true, None, Status::Up)] {
        fixture.set_healthy(is_healthy);
        let record = fixture.wait_for_record(Status::Draining, reason).await;
        assert_eq!(record.drain.map(|drain| drain.owner_status()), Some(status));
        fixture.wait_for_probes(5).await;
        assert_eq!(
            fixture.wait_for_record(Status::Draining, reason).await,
            record,
            "the check must not keep writing"
        );
    }
    fixture.roster(&["undrain", "web/a"]);
    fixture.wait_for_record(Status::Up, None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_changes_even_if_the_metadata_is_full() {
    let fixture = Fixture::start().await;
    fixture.set_healthy(true);
    fixture.wait_for_record(Status::Up, None).await;
    let entries: Vec<_> = (0..64).map(|number| format!("--meta=key{number}=value")).collect();
    fixture.roster(
        &["update", "web/a"]
            .into_iter()
            .chain(entries.iter().map(String::as_str))
            .collect::<Vec<_>>(),
    );
    fixture.set_healthy(false);
    fixture.wait_for_record(Status::Down, None).await;
    fixture.set_healthy(true);
    fixture.wait_for_record(Status::Up, None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_registration_has_the_current_health() {
    let fixture = Fixture::start().await;
    fixture.set_healthy(true);
    let before = fixture.wait_for_record(Status::Up, None).await;
    fixture.roster(&["lease", "revoke", &before.lease_id.to_string()]);
    let after = fixture.wait_for_record(Status::Up, None).await;
    assert!(
        after.create_revision > before.mod_revision && after.create_revision == after.mod_revision,
        "{after:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn probes_continue_while_the_cluster_is_unreachable() {
    let fixture = Fixture::start().await;
    fixture.set_healthy(true);
    fixture.wait_for_record(Status::Up, None).await;
    fixture.cluster.nodes[0].pause();
    fixture.set_healthy(false);
    fixture.wait_for_probes(10).await;
    fixture.cluster.nodes[0].resume();
    fixture.wait_for_record(Status::Down, Some("exit 1")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_survives_an_outage_longer_than_the_ttl() {
    let fixture = Fixture::start().await;
    fixture.set_healthy(true);
    fixture.wait_for_record(Status::Up, None).await;
    fixture.roster(&["update", "web/a", "--status=draining"]);
    let drained = fixture.wait_for_record(Status::Draining, None).await;
    let run = fixture.run.as_ref().expect("the command is running");
    fixture.cluster.nodes[0].pause();
    run.wait_for_output("may have expired");
    fixture.cluster.nodes[0].resume();
    run.wait_for_output("is still registered");
    assert_eq!(fixture.wait_for_record(Status::Draining, None).await, drained);
}

/// Replaces a stopped node's cluster with an empty one that assigns the same lease ids, as earlier releases did.
fn recreate_with_same_lease_ids(path: &std::path::Path) -> Result<(), Box<dyn std::error::Error>> {
    let old = Backup::from_data_dir(path)?;
    let mut identity = DataDir::open(path)?.identity().ok_or("no identity")?.clone();
    identity.cluster_id = ClusterId::new(!old.cluster_id.as_u64()).ok_or("invalid cluster id")?;
    fs::remove_dir_all(path)?;
    let data_dir = DataDir::open(path)?;
    LogStore::open(&data_dir, |_| {})?;
    data_dir.save_identity(&identity)?;
    let state = State::default().skip_lease_ids(old.cluster_id.lease_id_offset());
    Ok(store_initial_state(
        &state,
        &old.members(),
        &SnapshotStore::open(&data_dir)?,
    )?)
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_of_a_new_cluster_is_not_mistaken_for_the_old_one() {
    let mut fixture = Fixture::start().await;
    fixture.set_healthy(true);
    let lease_id = fixture.wait_for_record(Status::Up, None).await.lease_id;
    fixture
        .run
        .as_ref()
        .expect("the command is running")
        .send_signal(Signal::STOP);
    let node = &mut fixture.cluster.nodes[0];
    node.terminate().await;
    recreate_with_same_lease_ids(&node.data_dir).expect("the data directory is writable");
    node.start();
    node.wait_ready().await;
    let other = run_roster(&fixture.endpoint, &["register", "other/a", "--ttl=1h"]).assert_success();
    fixture
        .run
        .as_ref()
        .expect("the command is running")
        .send_signal(Signal::CONT);
    assert!(other.out.contains(&format!("lease {lease_id},")), "{other:?}");
    fixture.wait_for_record(Status::Up, None).await;
}

#[test]
fn invalid_check_does_not_start_the_command() {
    for flags in [
        &["--check=tcp"][..],
        &["--check=udp"],
        &["--check=exec:true", "--meta=check=mine"],
        &["--check-fall=3"],
        &["--check=exec:true", "--no-wait"],
    ] {
        let output = run_roster(
            "127.0.0.1:1",
            &[&["run", "web/a"], flags, &["--", "echo", "started"]].concat(),
        );
        assert_eq!(
            (output.code, output.out.as_str()),
            (Some(2), ""),
            "{flags:?}: {output:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn open_port_does_not_undo_a_drain() {
    let cluster = Cluster::start(1).await;
    let (endpoint, address) = (cluster.endpoints(), crate::service::harness::loopback::free_address());
    let (host, port) = (address.ip().to_string(), address.port().to_string());
    let run = RunningCommand::start(
        &endpoint,
        &["run", "web/a", "--address", &host, "--port", &port, "--", "sleep", "60"],
    );
    run.wait_for_output("registered, STARTING");
    run_roster(&endpoint, &["drain", "web/a"]).assert_success();
    let _listener = std::net::TcpListener::bind(address).expect("the port is free");
    run.wait_for_output("registered, DRAINING");
    run.send_signal(Signal::TERM);
    run.wait();
}
