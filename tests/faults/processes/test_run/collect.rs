//! Collects status samples, final reads, state hashes and committed logs for the checkers.

use std::{io, sync::atomic::Ordering, time::Duration};

use roster_core::wire::v1::{GetNodeStatusRequest, cluster_client::ClusterClient};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{POLL_INTERVAL, TIMEOUT, TestRun};
use crate::{
    history::{Event, Fault, NodeHash, hex},
    processes::{committed_log, shell},
    traffic,
};

/// The interval between status samples of a node.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

impl TestRun {
    /// Periodically records a node's status until the returned handle is dropped.
    pub(super) fn spawn_sampler(&self, node: usize) -> AbortOnDropHandle<()> {
        let (recorder, channel) = (self.recorder.clone(), self.cluster.channel(node));
        let server = &self.cluster.servers[node];
        let (name, starts) = (server.name.clone(), server.starts.clone());
        AbortOnDropHandle::new(tokio::spawn(async move {
            let mut client = ClusterClient::new(channel);
            loop {
                let (sent, start_count) = (recorder.now(), starts.load(Ordering::Relaxed));
                let response = timeout(STATUS_TIMEOUT, client.get_node_status(GetNodeStatusRequest {})).await;
                // Discard the sample if the node restarted during the request: either process could have responded.
                if let Ok(Ok(response)) = response
                    && starts.load(Ordering::Relaxed) == start_count
                {
                    let status = response.into_inner();
                    let sample =
                        traffic::node_sample(&name, (sent, recorder.now()), status, start_count.saturating_sub(1));
                    recorder.record(Event::Sample(sample));
                }
                sleep(SAMPLE_INTERVAL).await;
            }
        }))
    }

    /// Records the snapshots that a node has installed, according to its log output.
    pub(super) fn record_snapshot_installs(&self, node: &str, log: &str) {
        for line in log.lines().filter(|line| line.contains("snapshot installed")) {
            let at = line
                .split_whitespace()
                .next()
                .and_then(|at| at.parse::<jiff::Timestamp>().ok())
                .map(std::time::SystemTime::from);
            let since = at
                .and_then(|at| at.duration_since(self.started_at).ok())
                .unwrap_or_default();
            let at = u64::try_from(since.as_nanos())
                .unwrap_or(u64::MAX)
                .min(self.recorder.now());
            self.recorder.record(Event::Fault(Fault {
                kind: "snapshot_installed".to_owned(),
                nodes: vec![node.to_owned()],
                hit_leader: false,
                majority_left: true,
                from: at,
                until: Some(at),
                client_impact: Default::default(),
                details: String::new(),
            }));
        }
    }

    /// Runs the final reads, and records the state hashes and committed logs.
    pub(super) async fn collect_final_state(&mut self) -> io::Result<()> {
        let (nodes, mut target) = (self.cluster.all_nodes(), self.target(0));
        let names = self.node_names(&nodes);
        target.nodes.retain(|(name, _)| names.contains(name));
        let reading = traffic::final_reads(target, self.options.clone(), self.recorder.clone());
        // Each read has its own deadline. This overall timeout only guards against a hang.
        let limit = TIMEOUT * u32::try_from(self.cluster.servers.len()).unwrap_or(1);
        match timeout(limit, reading).await {
            Ok(unresponsive) if unresponsive.is_empty() => {}
            Ok(unresponsive) => {
                let description = format!(
                    "{} did not serve a linearizable list within a minute, with no faults active",
                    unresponsive.join(" ")
                );
                self.results.add_violation("A1", description);
            }
            Err(_elapsed) => {
                let description = format!("the final reads took longer than {limit:?}");
                self.results.add_violation("A1", description);
            }
        }
        match self.cluster.state_hashes().await {
            Ok(hashes) => {
                for (node, hash) in names.into_iter().zip(&hashes) {
                    self.recorder.record(Event::StateHash(NodeHash {
                        node,
                        applied_index: hash.applied_index.cast_unsigned(),
                        revision: hash.header.as_ref().map_or(0, |header| header.revision),
                        hash: hex(&hash.hash),
                        cluster_id: hash.header.as_ref().map(|header| header.cluster_id.clone()),
                    }));
                }
            }
            Err(reason) => self.results.add_violation("state-hashes", reason),
        }
        self.collect_logs().await?;
        Ok(())
    }

    /// Stops all nodes and copies the rest of their committed logs into the history. All faults must have been
    /// reverted.
    async fn collect_logs(&mut self) -> io::Result<()> {
        let Some(through) = self.wait_for_all_to_catch_up().await else {
            self.results
                .add_violation("applied-everywhere", "the nodes did not reach the same applied index");
            return Ok(());
        };
        for node in self.cluster.all_nodes() {
            self.stop_node(node);
        }
        for node in self.cluster.all_nodes() {
            let (server, next_log_index) = (&self.cluster.servers[node], &mut self.next_log_index[node]);
            match committed_log::read_committed_log(&server.name, &server.disk.data_dir(), *next_log_index, through) {
                Ok(committed) => {
                    if let Some(description) = committed.lost_entry_error(&server.name, through) {
                        self.results
                            .add_violation(committed_log::LOST_ENTRY_CHECKER, description);
                    }
                    for record in committed.records {
                        self.recorder.record(Event::Log(record));
                    }
                    *next_log_index = through + 1;
                }
                Err(error) => {
                    let description = format!("{}: cannot read the log: {error}", server.name);
                    self.results.add_violation("logs-are-readable", description);
                }
            }
        }
        Ok(())
    }

    /// Copies a running node's newly committed entries into the history before the node purges them.
    ///
    /// The process is paused while its data directory is copied, so the copy is crash-consistent.
    pub(crate) async fn collect_live_log(&mut self, node: usize) -> io::Result<()> {
        let Some(status) = self.cluster.status(node).await else {
            return Ok(());
        };
        let server = &mut self.cluster.servers[node];
        let copy = self.dir.join(format!("{}-copy", server.name));
        let (data, text) = (server.disk.data_dir(), copy.display().to_string());
        server.pause();
        let copied = shell::run("cp", &["-a", &data.display().to_string(), &text]);
        server.resume();
        copied?;
        let through = status.applied_index.cast_unsigned();
        let committed = committed_log::read_committed_log(&server.name, &copy, self.next_log_index[node], through)?;
        for record in committed.records {
            self.recorder.record(Event::Log(record));
        }
        // The log may end before `through`: a node can apply an entry before writing it locally, if a quorum of other
        // nodes has already persisted the entry.
        self.next_log_index[node] = self.next_log_index[node].max(committed.until);
        std::fs::remove_dir_all(&copy)
    }

    /// Waits for all nodes to catch up to the highest applied index, and returns that index.
    async fn wait_for_all_to_catch_up(&self) -> Option<u64> {
        let newest = self
            .cluster
            .statuses()
            .await
            .iter()
            .flatten()
            .map(|status| status.applied_index)
            .max()?;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let statuses = self.cluster.statuses().await;
            if statuses
                .iter()
                .all(|status| status.as_ref().is_some_and(|status| status.applied_index >= newest))
            {
                return u64::try_from(newest).ok();
            }
            if Instant::now() > deadline {
                return None;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
