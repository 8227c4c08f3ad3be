//! Collects the evidence of a run: status samples, final reads, state hashes and committed logs.

use std::{io, sync::atomic::Ordering, time::Duration};

use roster::wire::v1::{GetNodeStatusRequest, cluster_client::ClusterClient};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{POLL_INTERVAL, TIMEOUT, TestRun};
use crate::{
    history::{Event, Fault, NodeHash, hex},
    processes::{committed_log, shell},
    traffic,
};

/// The interval between two samples of a node's status.
const SAMPLE_EVERY: Duration = Duration::from_millis(200);
const SAMPLE_MAX: Duration = Duration::from_secs(1);

impl TestRun {
    /// Records the status of a node periodically, until the result is dropped.
    pub(super) fn sample(&self, node: usize) -> AbortOnDropHandle<()> {
        let (recorder, channel) = (self.recorder.clone(), self.cluster.channel(node));
        let server = &self.cluster.servers[node];
        let (name, starts) = (server.name.clone(), server.starts.clone());
        AbortOnDropHandle::new(tokio::spawn(async move {
            let mut client = ClusterClient::new(channel);
            loop {
                let (sent, life) = (recorder.now(), starts.load(Ordering::Relaxed));
                let response = timeout(SAMPLE_MAX, client.get_node_status(GetNodeStatusRequest {})).await;
                // A response that spans a restart may come from either process.
                if let Ok(Ok(response)) = response
                    && starts.load(Ordering::Relaxed) == life
                {
                    let status = response.into_inner();
                    let sample = traffic::node_sample(&name, (sent, recorder.now()), status, life.saturating_sub(1));
                    recorder.record(Event::Sample(sample));
                }
                sleep(SAMPLE_EVERY).await;
            }
        }))
    }

    /// Records the snapshots that a node has installed, according to its log output.
    pub(super) fn note_snapshots(&self, node: &str, log: &str) {
        for line in log.lines().filter(|line| line.contains("snapshot installed")) {
            let at = line
                .split_whitespace()
                .next()
                .and_then(|at| humantime::parse_rfc3339(at).ok());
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

    /// Does the final reads, compares the state hashes, and reads the committed logs.
    pub(super) async fn gather(&mut self) -> io::Result<()> {
        let reading = traffic::final_reads(self.target(0), self.options.clone(), self.recorder.clone());
        // The reads have deadlines of their own, so this is only a safeguard.
        let limit = TIMEOUT * u32::try_from(self.cluster.servers.len()).unwrap_or(1);
        match timeout(limit, reading).await {
            Ok(silent) if silent.is_empty() => {}
            Ok(silent) => {
                let description = format!(
                    "{} answered no linearizable list within a minute, although no fault was active",
                    silent.join(" ")
                );
                self.findings.violation("A1", description);
            }
            Err(_elapsed) => {
                let description = format!("the final reads took longer than {limit:?}");
                self.findings.violation("A1", description);
            }
        }
        match self.cluster.state_hashes().await {
            Ok(hashes) => {
                for (server, hash) in self.cluster.servers.iter().zip(&hashes) {
                    self.recorder.record(Event::StateHash(NodeHash {
                        node: server.name.clone(),
                        applied_index: hash.applied_index.cast_unsigned(),
                        revision: hash.header.as_ref().map_or(0, |header| header.revision),
                        hash: hex(&hash.hash),
                    }));
                }
            }
            Err(reason) => self.findings.violation("state-hashes", reason),
        }
        self.archive().await?;
        Ok(())
    }

    /// Stops all nodes and reads the part of their committed logs that hasn't been read yet. There must be no active
    /// fault.
    async fn archive(&mut self) -> io::Result<()> {
        let Some(through) = self.applied_everywhere().await else {
            self.findings
                .violation("applied-everywhere", "the nodes did not reach the same applied index");
            return Ok(());
        };
        for node in self.cluster.all() {
            self.stop_node(node);
        }
        for (server, archived) in self.cluster.servers.iter().zip(&mut self.archived) {
            match committed_log::read_committed_log(&server.name, &server.disk.data(), *archived, through) {
                Ok(committed) => {
                    if let Some(description) = committed.lost_entry(&server.name, through) {
                        self.findings.violation(committed_log::LOG_IS_WHOLE, description);
                    }
                    for record in committed.records {
                        self.recorder.record(Event::Log(record));
                    }
                    *archived = through + 1;
                }
                Err(error) => {
                    let description = format!("{}: cannot read the log: {error}", server.name);
                    self.findings.violation("logs-are-readable", description);
                }
            }
        }
        Ok(())
    }

    /// Reads the part of a running node's committed log that hasn't been read yet, so that the node may purge it.
    ///
    /// It pauses the process to copy the data. The copy is what a `kill -9` would have left.
    pub(crate) async fn archive_live(&mut self, node: usize) -> io::Result<()> {
        let Some(status) = self.cluster.status(node).await else {
            return Ok(());
        };
        let server = &mut self.cluster.servers[node];
        let copy = self.folder.join(format!("{}-copy", server.name));
        let (data, text) = (server.disk.data(), copy.display().to_string());
        server.pause();
        let copied = shell::run("cp", &["-a", &data.display().to_string(), &text]);
        server.resume();
        copied?;
        let through = status.applied_index.cast_unsigned();
        let committed = committed_log::read_committed_log(&server.name, &copy, self.archived[node], through)?;
        for record in committed.records {
            self.recorder.record(Event::Log(record));
        }
        // The node's disk may lack entries that it has applied, if a quorum of other nodes has them.
        self.archived[node] = self.archived[node].max(committed.until);
        std::fs::remove_dir_all(&copy)
    }

    /// Waits until all nodes have applied the newest applied index, and returns it.
    async fn applied_everywhere(&self) -> Option<u64> {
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
