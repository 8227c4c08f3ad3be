//! A fleet of programs that use a client library: `roster-client` or `etcd-client`. Each has a connection of its own,
//! one registration and five discoveries. The fleet starts, stays idle, and then loses the cluster's leader.

mod etcd;
mod roster;

use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use futures_util::future::try_join_all;
use roster_api::transport::Connector;
use roster_bench::measure::{Measurements, Metric, Processes, micros};
use roster_client::Endpoints;
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::{Credentials, RUN_TIMEOUT, check_size, member::Member};
use crate::{
    compare::process,
    error::{Error, ResultExt as _},
    report,
};

/// The default of Roster's libraries. Both fleets renew after a third of it.
const TTL: Duration = Duration::from_secs(15);
/// The time for the servers to finish the work of the start.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Each client renews the same number of times in this period.
const IDLE_TIME: Duration = Duration::from_secs(20);
/// The version that each program registers when the leader dies. A view that has it has recovered.
const NEXT_VERSION: &str = "1.2.4";

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Library {
    Roster,
    Etcd,
}

/// Measures the start, the idle cost and the recovery of a fleet that uses a client library
#[derive(Args, Debug)]
pub(crate) struct LibrariesArgs {
    /// Number of clients, ten for each service
    #[arg(long)]
    clients: usize,
    /// Library that the clients use
    #[arg(long, value_enum)]
    library: Library,
    /// Client addresses of the nodes
    #[arg(long)]
    endpoints: Endpoints,
    /// Process ids of the servers
    #[arg(long, value_delimiter = ',', required = true)]
    server_pids: Vec<u32>,
    /// Process id of the leader, which is killed after the idle time
    #[arg(long)]
    leader_pid: u32,
    #[command(flatten)]
    credentials: Credentials,
}

/// The way to the cluster.
#[derive(Clone)]
struct Target {
    endpoints: Endpoints,
    connector: Connector,
    token: Option<String>,
}

/// One program of the fleet.
trait Program: Send + Sized + 'static {
    /// Registers the member's instance, and follows its services. Retries until that succeeds.
    fn start(target: Target, number: usize, member: Member) -> impl Future<Output = Self> + Send;

    /// Starts to write another version to the program's instance.
    fn set_version(&self, version: &'static str);

    /// Waits until all views have all their instances, with this version.
    fn wait_for_views(&mut self, version: &'static str) -> impl Future<Output = ()> + Send;

    fn has_lost_lease(&self) -> bool;
}

impl LibrariesArgs {
    pub(crate) async fn run(self) -> Result<(), Error> {
        check_size(self.clients)?;
        match self.library {
            Library::Roster => self.measure::<roster::Program>().await,
            Library::Etcd => self.measure::<etcd::Program>().await,
        }
    }

    async fn measure<P: Program>(self) -> Result<(), Error> {
        let servers = Processes::new(&self.server_pids)?;
        let target = Target {
            endpoints: self.endpoints,
            connector: self.credentials.connector()?,
            token: self.credentials.token,
        };
        let (empty, started_at) = (servers.usage()?, Instant::now());
        let programs = run_all((0..self.clients).map(|number| {
            let (target, member) = (target.clone(), Member::new(number, self.clients, true));
            async move {
                let version = member.version;
                let mut program = P::start(target, number, member).await;
                program.wait_for_views(version).await;
                program
            }
        }));
        let programs = programs.await?;
        let (start, start_usage) = (started_at.elapsed(), servers.usage_since(Some(Ok(empty.clone()))));

        sleep(SETTLE_TIME).await;
        let (before, idle_since) = (servers.usage()?, Instant::now());
        sleep(IDLE_TIME).await;
        let idle = servers.usage()?;
        let clients = self.clients as f64;
        let idle_cpu_us = (idle.cpu - before.cpu).div_duration_f64(idle_since.elapsed()) * 1e6 / clients;
        let memory = idle.total_resident_bytes().saturating_sub(empty.total_resident_bytes());

        let killed_at = Instant::now();
        process::signal(self.leader_pid, Signal::KILL)?;
        let programs = run_all(programs.into_iter().map(|mut program| async move {
            program.set_version(NEXT_VERSION);
            program.wait_for_views(NEXT_VERSION).await;
            program
        }));
        let programs = programs.await?;
        let recovery = killed_at.elapsed();
        // A lease that is no longer renewed has ended by then, and its owner has noticed.
        sleep(TTL + TTL / 2).await;
        let lost_leases = programs.iter().filter(|program| program.has_lost_lease()).count();

        let mut measurements = Measurements::new();
        measurements.record(self.clients as u64, start);
        let metrics = vec![
            Metric::new("idle_cpu_us", idle_cpu_us, ""),
            Metric::new("memory_bytes", memory / self.clients as u64, ""),
            Metric::new("recovery_us", micros(recovery), ""),
            Metric::new("lost_leases", lost_leases, ""),
        ];
        report::print_with("libraries", measurements, start, start_usage, metrics);
        Ok(())
    }
}

async fn run_all<P: Program>(
    steps: impl Iterator<Item = impl Future<Output = P> + Send + 'static>,
) -> Result<Vec<P>, Error> {
    let programs = timeout(RUN_TIMEOUT, try_join_all(steps.map(tokio::spawn))).await;
    Ok(programs.context("some views are still incomplete")??)
}
