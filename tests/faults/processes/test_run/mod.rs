//! Runs one test: starts a new cluster and its clients, lets the caller inject faults, and collects the history.
//!
//! ```text
//! start   create the cluster, start it, wait until it is ready, start the clients and the status samplers
//! …       the caller injects faults
//! finish  revert all faults, wait for recovery, let traffic continue for a while, stop the clients,
//!         do the final reads, compare the state hashes, stop the nodes, read their committed logs
//! ```

mod collect;
mod faults;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rand::{SeedableRng as _, rngs::StdRng};
use roster_api::transport::Connector;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    cluster::{Cluster, ClusterConfig, LATE_MEMBER},
    fault_kind::LinkChange,
    results::{HARNESS_FAILURE, RunResults},
};
use crate::{
    history::{Configuration, Event, Fault, HISTORY_FILE, History, MembershipView, Run},
    recorder::Recorder,
    traffic::{self, ClientKind, Target},
};

/// The timeout for operations that must succeed. It is generous to allow for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The client id under which the harness records its own calls in the history.
pub(crate) const HARNESS_CLIENT_ID: u32 = 1_000_000;

pub(crate) use faults::{FROZEN_QUORUM_KIND, FaultHandle, RECOVERY_SUFFIX};

/// A running test.
pub(crate) struct TestRun {
    pub(crate) recorder: Recorder,
    pub(crate) rng: StdRng,
    pub(crate) results: RunResults,
    pub(crate) dir: PathBuf,
    /// The nodes that are under an exclusive fault, such as a kill or a pause. Only one such fault can be active on a
    /// node at a time.
    pub(crate) reserved_nodes: BTreeSet<usize>,
    pub(crate) options: traffic::Options,
    /// The link changes of each active fault, oldest first.
    pub(crate) link_changes: Vec<(u64, Vec<LinkChange>)>,
    /// The fault that keeps one member unreachable during bootstrap, if any.
    pub(crate) late_member: Option<FaultHandle>,
    /// The current members.
    pub(crate) view: MembershipView,
    active_faults: BTreeMap<u64, Fault>,
    last_fault_id: u64,
    /// The wall-clock time at which the recorder's clock started.
    started_at: SystemTime,
    stop: CancellationToken,
    clients: JoinSet<()>,
    samplers: Vec<AbortOnDropHandle<()>>,
    /// For each node, the next log index to copy into the history.
    next_log_index: Vec<u64>,
    pub(crate) cluster: Cluster,
}

impl TestRun {
    /// Starts a cluster, waits until it is ready, and starts the clients.
    pub(crate) async fn start(
        config: &ClusterConfig,
        run: Run,
        options: traffic::Options,
        dir: &Path,
    ) -> io::Result<Self> {
        let seed = run.seed;
        let cluster = Cluster::create(config, dir).await?;
        let recorder = Recorder::to_file(run, &dir.join(HISTORY_FILE))?;
        let addresses = (0..config.nodes).map(|node| cluster.servers[node].advertised_address());
        recorder.record(Event::Founders(Configuration::of_founders(addresses)));
        let mut test = Self {
            recorder,
            rng: StdRng::seed_from_u64(seed),
            results: RunResults::default(),
            dir: dir.to_owned(),
            reserved_nodes: BTreeSet::new(),
            options,
            link_changes: Vec::new(),
            late_member: None,
            view: MembershipView {
                at: 0,
                voters: vec![(1..=config.nodes as u64).collect()],
                nodes: (1..=config.nodes as u64).map(|id| (format!("n{id}"), id)).collect(),
            },
            active_faults: BTreeMap::new(),
            last_fault_id: 0,
            started_at: SystemTime::now(),
            stop: CancellationToken::new(),
            clients: JoinSet::new(),
            samplers: Vec::new(),
            next_log_index: vec![0; cluster.servers.len()],
            cluster,
        };
        for node in test.cluster.all_nodes() {
            test.cluster.start(node)?;
        }
        let all = test.cluster.all_nodes();
        let mut reachable = all.clone();
        if config.late_member {
            test.cluster.isolate_late_member().await?;
            reachable.retain(|node| *node != LATE_MEMBER);
            let details = "unreachable while the cluster forms".to_owned();
            test.late_member = Some(test.begin_fault("late_member", &[LATE_MEMBER], false, 0, details));
        }
        test.cluster
            .wait_ready(&reachable, TIMEOUT)
            .await
            .map_err(io::Error::other)?;
        test.recorder.record(Event::View(test.view.clone()));
        if config.spares > 0 {
            test.cluster.update_seeds();
        }
        test.samplers = (0..test.cluster.servers.len())
            .map(|node| test.spawn_sampler(node))
            .collect();
        let (target, options, recorder) = (test.target(0), test.options.clone(), test.recorder.clone());
        if !traffic::grant_background_lease(target, options, recorder).await {
            return Err(io::Error::other(
                "cannot grant the background lease before the first fault",
            ));
        }
        for (number, kind) in (0..).zip(ClientKind::mix(config.clients as usize)) {
            let client = traffic::run_client(
                kind,
                number,
                test.target(number),
                test.options.clone(),
                test.recorder.clone(),
                test.stop.clone(),
            );
            test.clients.spawn(client);
        }
        Ok(test)
    }

    /// Returns the seed for all random choices.
    pub(crate) fn seed(&self) -> u64 {
        self.options.seed
    }

    /// Returns the addresses of the nodes for the given client.
    pub(crate) fn target(&self, client: u32) -> Target {
        Target {
            nodes: self.cluster.targets(client),
            connector: Connector::default(),
        }
    }

    /// Applies `change` to the membership view, and records the new view in the history.
    pub(crate) fn update_view(&mut self, change: impl FnOnce(&mut MembershipView)) {
        change(&mut self.view);
        self.view.at = self.recorder.now();
        self.recorder.record(Event::View(self.view.clone()));
    }

    /// Stops a node with SIGTERM. Records a violation unless it exits cleanly in time.
    pub(crate) fn stop_node(&mut self, node: usize) {
        if !self.cluster.stop(node) {
            let server = &self.cluster.servers[node];
            let description = format!("{} did not stop cleanly: {}", server.name, server.log_tail());
            self.results.add_violation("clean-shutdown", description);
        }
    }

    /// Stops all clients.
    pub(crate) async fn stop_clients(&mut self) {
        self.stop.cancel();
        self.results.wait_for_clients(&mut self.clients, TIMEOUT).await;
    }

    /// Sleeps while the clients keep running. Records a violation if a node exits unexpectedly.
    pub(crate) async fn wait(&mut self, duration: Duration) {
        let until = Instant::now() + duration;
        loop {
            self.check_for_exits();
            if Instant::now() >= until {
                return;
            }
            sleep(POLL_INTERVAL.min(until - Instant::now())).await;
        }
    }

    fn check_for_exits(&mut self) {
        for node in self.cluster.all_nodes() {
            let server = &mut self.cluster.servers[node];
            if let Some(status) = server.exit_status()
                && !server.may_exit
            {
                let description = format!("{} exited unexpectedly ({status}): {}", server.name, server.log_tail());
                self.results.add_violation("no-unexpected-exit", description);
                self.cluster.kill(&[node]);
            }
        }
    }

    /// Waits until a node returns its status. Returns false if it exits or takes too long.
    pub(crate) async fn wait_for_status(&mut self, node: usize, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while self.cluster.status(node).await.is_none() {
            if Instant::now() > deadline || self.cluster.servers[node].exit_status().is_some() {
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
        true
    }

    /// Reverts all faults, lets the clients continue for the given time, and collects the history.
    ///
    /// Failures are recorded as violations, so that the history up to that point is still checked. Returns an error
    /// only if the history can't be written.
    pub(crate) async fn finish(mut self, cooldown: Duration) -> io::Result<(History, RunResults)> {
        if let Err(error) = self.cluster.heal() {
            self.results
                .add_violation(HARNESS_FAILURE, format!("cannot revert all faults: {error}"));
        }
        let all = self.cluster.all_nodes();
        let readiness = self.cluster.wait_ready(&all, TIMEOUT).await;
        match &readiness {
            Ok(recovery_time) => self.results.recovery_time = *recovery_time,
            Err(reason) => self.results.add_violation("recovers-after-all-faults", reason.clone()),
        }
        self.wait(cooldown).await;
        if self.samplers.iter().any(AbortOnDropHandle::is_finished) {
            self.results
                .add_violation(HARNESS_FAILURE, "a status sampler exited unexpectedly");
        }
        self.stop_clients().await;
        if readiness.is_ok()
            && let Err(error) = self.collect_final_state().await
        {
            let description = format!("cannot collect the final state: {error}");
            self.results.add_violation(HARNESS_FAILURE, description);
        }
        self.samplers.clear();
        for server in &self.cluster.servers {
            let log = server.log();
            self.record_snapshot_installs(&server.name, &log);
            if let Some(panicked) = log.lines().find(|line| line.contains("panicked at")) {
                self.results
                    .add_violation("no-panic", format!("{}: {panicked}", server.name));
            }
        }
        let history = self.recorder.clone().finish()?;
        Ok((history, self.results))
    }
}
