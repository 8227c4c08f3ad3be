//! Runs one test against a compose project: starts the nodes and clients, records the faults, and collects the history.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use rand::{SeedableRng as _, rngs::StdRng};
use tokio::{task::JoinSet, time::sleep};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    cluster::Cluster,
    docker::{Project, node_name},
};
use crate::{
    history::{ClientImpact, Configuration, Event, Fault, HISTORY_FILE, History, NodeHash, Run, hex},
    processes::{
        committed_log, print_line,
        results::{HARNESS_FAILURE, RunResults},
    },
    recorder::Recorder,
    traffic::{self, ClientKind},
};

/// The timeout for operations that must succeed. It is generous to allow for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of clients. This is enough to run every kind of client, and some kinds twice.
const CLIENT_COUNT: usize = 15;
/// Traffic keeps running this long after the last fault, so that the checkers can verify recovery.
const COOLDOWN: Duration = Duration::from_secs(12);

/// A running test.
pub(super) struct TestRun {
    pub(super) cluster: Cluster,
    pub(super) rng: StdRng,
    pub(super) results: RunResults,
    pub(super) dir: PathBuf,
    recorder: Recorder,
    options: traffic::Options,
    stop: CancellationToken,
    clients: JoinSet<()>,
    samplers: Vec<AbortOnDropHandle<()>>,
}

impl TestRun {
    /// Starts the project, waits until all nodes are ready, and starts the clients.
    pub(super) async fn start(cluster: Cluster, run: Run, dir: &Path) -> io::Result<Self> {
        let options = traffic::Options {
            seed: run.seed,
            ..traffic::Options::default()
        };
        cluster.run_docker(Project::up).await?;
        let all = cluster.all_nodes();
        all.iter().for_each(|&node| cluster.increment_start_count(node));
        cluster.wait_ready(&all, TIMEOUT).await.map_err(io::Error::other)?;
        let recorder = Recorder::to_file(run, &dir.join(HISTORY_FILE))?;
        let addresses = all.iter().map(|&node| format!("{}:7500", node_name(node)));
        recorder.record(Event::Founders(Configuration::of_founders(addresses)));
        let mut test = Self {
            rng: StdRng::seed_from_u64(options.seed),
            results: RunResults::default(),
            dir: dir.to_owned(),
            stop: CancellationToken::new(),
            clients: JoinSet::new(),
            samplers: all
                .iter()
                .map(|&node| cluster.spawn_sampler(node, recorder.clone()))
                .collect(),
            recorder,
            options,
            cluster,
        };
        let (target, options, recorder) = (test.cluster.target(), test.options.clone(), test.recorder.clone());
        if !traffic::grant_background_lease(target, options, recorder).await {
            return Err(io::Error::other(
                "cannot grant the background lease before the first fault",
            ));
        }
        for (number, kind) in (0..).zip(ClientKind::mix(CLIENT_COUNT)) {
            let (target, options) = (test.cluster.target(), test.options.clone());
            let (recorder, stop) = (test.recorder.clone(), test.stop.clone());
            test.clients
                .spawn(traffic::run_client(kind, number, target, options, recorder, stop));
        }
        Ok(test)
    }

    /// Sleeps while the clients keep running.
    pub(super) async fn wait(&self, duration: Duration) {
        sleep(duration).await;
    }

    /// Records the beginning of a fault.
    pub(super) fn begin_fault(&mut self, kind: &str, nodes: &[usize], leader: usize, details: String) -> Fault {
        *self.results.faults.entry(kind.to_owned()).or_default() += 1;
        let fault = Fault {
            kind: kind.to_owned(),
            nodes: nodes.iter().map(|&node| node_name(node)).collect(),
            hit_leader: nodes.contains(&leader),
            majority_left: nodes.len() * 2 < self.cluster.all_nodes().len(),
            from: self.recorder.now(),
            until: None,
            // Docker's port forwarding buffers requests while a container is down, and may deliver them seconds after
            // it has restarted.
            client_impact: ClientImpact::Delayed,
            details,
        };
        print_line(format!(
            "  {:7.2} s  {}{}",
            Duration::from_nanos(fault.from).as_secs_f64(),
            fault.details,
            if fault.hit_leader { " (hits the leader)" } else { "" },
        ));
        fault
    }

    /// Starts a separate fault record for the period in which all nodes are down. Call this once the `outer` fault has
    /// taken every node down. Only the new record is marked as a quorum loss, because `outer` also includes the time
    /// spent injecting the fault and recovering from it, when some nodes can still respond.
    pub(super) fn begin_total_outage(&self, outer: &mut Fault) -> Fault {
        let outage = Fault {
            from: self.recorder.now(),
            majority_left: false,
            ..outer.clone()
        };
        outer.majority_left = true;
        outage
    }

    /// Records the end of a fault.
    pub(super) fn end_fault(&self, fault: Fault) {
        let until = Some(self.recorder.now());
        self.recorder.record(Event::Fault(Fault { until, ..fault }));
    }

    /// Stops the clients and collects the final reads, state hashes and Raft logs. All nodes must be running.
    pub(super) async fn finish(mut self) -> io::Result<(History, RunResults)> {
        self.wait(COOLDOWN).await;
        if self.samplers.iter().any(AbortOnDropHandle::is_finished) {
            self.results
                .add_violation(HARNESS_FAILURE, "a status sampler exited unexpectedly");
        }
        self.stop.cancel();
        self.results.wait_for_clients(&mut self.clients, TIMEOUT).await;
        let unresponsive =
            traffic::final_reads(self.cluster.target(), self.options.clone(), self.recorder.clone()).await;
        if !unresponsive.is_empty() {
            let description = format!(
                "{} did not serve a linearizable list within a minute, with no faults active",
                unresponsive.join(" ")
            );
            self.results.add_violation("A1", description);
        }
        self.record_state_hashes().await;
        self.collect_logs().await?;
        self.samplers.clear();
        let history = self.recorder.clone().finish()?;
        Ok((history, self.results))
    }

    async fn record_state_hashes(&mut self) {
        match self.cluster.state_hashes().await {
            Ok(hashes) => {
                for (node, hash) in hashes.iter().enumerate() {
                    self.recorder.record(Event::StateHash(NodeHash {
                        node: node_name(node),
                        applied_index: hash.applied_index.unsigned_abs(),
                        revision: hash.header.as_ref().map_or(0, |header| header.revision),
                        hash: hex(&hash.hash),
                        cluster_id: hash.header.as_ref().map(|header| header.cluster_id.clone()),
                    }));
                }
            }
            Err(reason) => self.results.add_violation("state-hashes", reason),
        }
    }

    /// Stops the nodes, copies their data directories out of the volumes, and reads their committed logs.
    async fn collect_logs(&mut self) -> io::Result<()> {
        let Some(through) = self.cluster.wait_for_all_to_catch_up(TIMEOUT).await else {
            let description = "the nodes did not reach the same applied index";
            self.results.add_violation("applied-everywhere", description);
            return Ok(());
        };
        let all = self.cluster.all_nodes();
        let stopped = all.clone();
        self.cluster.run_docker(move |docker| docker.stop(&stopped)).await?;
        for node in all {
            let code = self.cluster.run_docker(move |docker| docker.exit_code(node)).await?;
            if code != 0 {
                let description = format!("{} exited with code {code} after SIGTERM", node_name(node));
                self.results.add_violation("clean-shutdown", description);
            }
            let dir = self.dir.join(node_name(node));
            let committed = self
                .cluster
                .run_docker(move |docker| {
                    docker.copy_data_dir(node, &dir)?;
                    let committed = committed_log::read_committed_log(&node_name(node), &dir, 0, through)?;
                    std::fs::remove_dir_all(&dir)?;
                    Ok(committed)
                })
                .await?;
            if let Some(description) = committed.lost_entry_error(&node_name(node), through) {
                self.results
                    .add_violation(committed_log::LOST_ENTRY_CHECKER, description);
            }
            for record in committed.records {
                self.recorder.record(Event::Log(record));
            }
        }
        Ok(())
    }
}
