//! `roster bench memory`: measures how much memory the servers use per instance.

use std::time::Duration;

use clap::{Args, ValueEnum};
use roster_api::{limits::INSTANCES_MAX_DEFAULT, time::duration_to_json};
use serde_json::Map;
use tokio::task::JoinSet;

use crate::{
    Failure, Session,
    backend::{Backend, Connection, Lease},
    measure::{
        CallError, ClosedLoopClient, Measurements, Metric, OperationStats, ProgressCounters, Report, ResourceUsage,
        Schedule, ServerUsage, run_client, to_signed,
    },
    options::{CommonArgs, parse_delay, parse_in_range, parse_task_count, parse_ttl, usage_error},
    run::{Bench, RunOutput, remaining_instances_metric},
    shared_lease::SharedLease,
};

/// A client gives up after this many consecutive errors.
const CONSECUTIVE_ERRORS_MAX: u32 = 100;
/// The number of services to spread the instances across.
const SERVICE_COUNT: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum LeaseKind {
    /// Each instance has its own lease
    Own,
    /// Up to 10,000 instances share a lease
    Shared,
}

/// Registers instances and measures the growth of the servers' resident memory
///
/// Requires --server-pids. Restart the servers before each run: previously freed memory is reused and doesn't count as
/// growth. With --keep, the instances stay registered, for example to measure restart time.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench memory --server-pids $(pgrep -d, -f 'roster server')

  # Attach the instances to shared leases, and leave them registered after the run.
  roster bench memory --instances 1000000 --lease-mode shared --keep --server-pids 4711,4712,4713")]
pub struct MemoryBench {
    /// Number of instances
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = parse_instance_count)]
    instances: usize,
    /// Type of lease: one per instance, or shared by several instances
    #[arg(long, value_enum, value_name = "MODE", default_value = "own")]
    lease_mode: LeaseKind,
    /// Number of clients that register the instances
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = parse_task_count)]
    clients: usize,
    /// TTL of the instances
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_ttl)]
    ttl: Duration,
    /// Time to wait before the final memory measurement
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_delay)]
    settle: Duration,
    /// Leave the instances in the cluster until they expire
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    common: CommonArgs,
}

fn parse_instance_count(text: &str) -> Result<usize, String> {
    parse_in_range(text, 1, usize::try_from(INSTANCES_MAX_DEFAULT).unwrap_or(usize::MAX))
}

impl MemoryBench {
    pub(crate) async fn run(self, session: Session<'_, impl Backend>) -> Result<(), Failure> {
        self.validate()?;
        let connections = self.common.connections_for(self.clients);
        let mut bench = Bench::connect(session, &self.common, connections).await?;
        let result = self.measure(&mut bench).await;
        if self.keep {
            // Clear the list of owned leases, so that cleanup doesn't revoke them.
            bench.owned_leases.take();
        }
        bench.finish(result).await
    }

    fn validate(&self) -> Result<(), Failure> {
        if self.common.server_pids.is_empty() {
            return usage_error("--server-pids", "required to measure server memory");
        }
        if self.clients > self.instances {
            return usage_error(
                "--clients",
                format!("must not exceed the number of instances ({})", self.instances),
            );
        }
        Ok(())
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
        let schedule = Schedule::open_ended();
        let counters = ProgressCounters::for_tasks(self.clients);
        let mut tasks = JoinSet::new();
        for (client_id, counters) in counters.iter().enumerate() {
            let client = RegisteringClient {
                connection: bench.target.connection(client_id),
                lease: SharedLease::new(self.ttl, bench.owned_leases.clone()),
                lease_mode: self.lease_mode,
                services: (0..SERVICE_COUNT).map(|service| bench.service(service)).collect(),
                client_id,
                // Distribute the remainder over the first clients.
                count: self.instances / self.clients + usize::from(client_id < self.instances % self.clients),
                registrations: 0,
                consecutive_errors: 0,
                instance_lease_ids: Vec::new(),
                ttl: self.ttl,
            };
            tasks.spawn(run_client(client, schedule.clone(), counters.clone()));
        }
        let RunOutput { tasks, mut run_info } = bench.run_tasks("memory", &schedule, &counters, tasks).await?;
        let mut measurements = Measurements::new();
        let mut registrations = 0_u64;
        for client_result in tasks {
            registrations += client_result.client.registrations as u64;
            for lease_id in client_result.client.instance_lease_ids {
                bench.owned_leases.add(lease_id);
            }
            measurements.merge(client_result.measured);
        }
        if let ServerUsage::Known(start, _) = run_info.server {
            let pause = async {
                tokio::time::sleep(self.settle).await;
                Ok(())
            };
            bench.run_phase("waiting for memory usage to stabilize", pause).await?;
            run_info.server = bench.processes.usage_since(Some(Ok(start)));
        }
        let mut parameters = Map::new();
        parameters.insert("instances".into(), self.instances.into());
        let lease_mode = match self.lease_mode {
            LeaseKind::Own => "own",
            LeaseKind::Shared => "shared",
        };
        parameters.insert("lease_mode".into(), lease_mode.into());
        parameters.insert("clients".into(), self.clients.into());
        parameters.insert("ttl".into(), duration_to_json(self.ttl).into());
        parameters.insert("settle".into(), duration_to_json(self.settle).into());
        parameters.insert("keep".into(), self.keep.into());
        let primary = OperationStats {
            name: "register",
            measurements,
            duration: run_info.duration,
        };
        let mut report = bench.report("memory", parameters, run_info, primary);
        report.metrics.push(memory_growth(&report.server, registrations));
        if registrations < self.instances as u64 && !report.interrupted {
            let expected = self.instances;
            report.violation = Some(format!("registered only {registrations} of {expected} instances"));
        }
        if self.keep {
            report.metrics.push(remaining_instances_metric(registrations, self.ttl));
        }
        Ok(report)
    }
}

/// Returns each server's growth in resident memory, divided by the number of instances.
fn memory_growth(server: &ServerUsage, instances: u64) -> Metric {
    let ServerUsage::Known(start, end) = server else {
        return Metric::new("resident_bytes_per_instance", serde_json::Value::Null, "");
    };
    let per_server = growth_per_instance(start, end, instances);
    let text: Vec<String> = per_server.iter().map(|bytes| format!("{bytes:.0} B")).collect();
    let line = format!(
        "resident memory per instance ({instances} instances), by server: {}",
        text.join(", ")
    );
    Metric::new("resident_bytes_per_instance", per_server, line)
}

fn growth_per_instance(start: &ResourceUsage, end: &ResourceUsage, instances: u64) -> Vec<f64> {
    let sizes = start.resident_bytes.iter().zip(&end.resident_bytes);
    sizes
        .map(|(&start, &end)| (to_signed(end) - to_signed(start)) as f64 / instances.max(1) as f64)
        .collect()
}

/// A client that registers its share of the instances.
struct RegisteringClient<C> {
    connection: C,
    lease: SharedLease,
    lease_mode: LeaseKind,
    services: Vec<String>,
    client_id: usize,
    /// The number of instances to register.
    count: usize,
    registrations: usize,
    consecutive_errors: u32,
    instance_lease_ids: Vec<i64>,
    ttl: Duration,
}

impl<C: Connection> ClosedLoopClient for RegisteringClient<C> {
    fn is_done(&self) -> bool {
        self.registrations >= self.count || self.consecutive_errors >= CONSECUTIVE_ERRORS_MAX
    }

    async fn prepare(&mut self, _: &Schedule) -> Result<(), CallError> {
        match self.lease_mode {
            LeaseKind::Own => {}
            LeaseKind::Shared => {
                self.consecutive_errors += 1;
                self.lease.ensure_capacity(&mut self.connection, 1).await?;
                self.consecutive_errors -= 1;
            }
        }
        Ok(())
    }

    /// Registers the next instance. A failed call is retried with the same instance, so that exactly `count` instances
    /// are registered.
    async fn call(&mut self) -> Result<u64, CallError> {
        let service = &self.services[(self.client_id + self.registrations) % self.services.len()];
        let id = format!("{}-{}", self.client_id, self.registrations);
        let lease = match self.lease_mode {
            LeaseKind::Own => Lease::Dedicated(self.ttl),
            LeaseKind::Shared => Lease::Shared(self.lease.lease_id()),
        };
        let registration = self.connection.registration(service, id, None, lease);
        self.consecutive_errors += 1;
        let response = self.connection.register(registration).await?;
        self.consecutive_errors = 0;
        self.registrations += 1;
        match self.lease_mode {
            LeaseKind::Own => self.instance_lease_ids.push(C::lease_id(response)?),
            LeaseKind::Shared => self.lease.deduct_capacity(1),
        }
        Ok(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args_with(instances: usize, server_pids: &[u32]) -> MemoryBench {
        MemoryBench {
            instances,
            lease_mode: LeaseKind::Own,
            clients: 64,
            ttl: Duration::from_secs(60),
            settle: Duration::ZERO,
            keep: false,
            common: CommonArgs {
                server_pids: server_pids.to_vec(),
                ..CommonArgs::default()
            },
        }
    }

    #[test]
    fn missing_pids_or_too_many_clients_are_rejected() {
        assert!(args_with(64, &[1]).validate().is_ok());
        for (args, option) in [
            (args_with(64, &[]), "--server-pids"),
            (args_with(63, &[1]), "--clients"),
        ] {
            let failure = args.validate().unwrap_err();
            assert!(failure.to_string().starts_with(option), "{}", failure.to_string());
        }
    }

    #[test]
    fn memory_growth_can_be_negative() {
        let usage = |sizes: [u64; 2]| ResourceUsage {
            cpu: Duration::ZERO,
            resident_bytes: sizes.into(),
        };
        let server = ServerUsage::Known(usage([1_000, 9_000]), usage([6_000, 8_000]));
        let metric = memory_growth(&server, 10);
        assert_eq!(metric.value, serde_json::json!([500.0, -100.0]));
        assert!(metric.line.ends_with("500 B, -100 B"), "{}", metric.line);
        assert!(memory_growth(&ServerUsage::NotRequested, 10).value.is_null());
    }
}
