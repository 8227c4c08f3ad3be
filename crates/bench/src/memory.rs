//! `roster bench memory`: measures how much memory instances take on the servers.

use std::time::Duration;

use clap::{Args, ValueEnum};
use roster_api::{limits::INSTANCES_MAX, time::duration_to_json};
use serde_json::Map;
use tokio::task::JoinSet;

use crate::{
    Failure, Session,
    backend::{Backend, Connection, Lease},
    measure::{
        CallError, Caller, Fact, LiveCounters, OperationStats, Report, Schedule, ServerUsage, Tally, Usage, run_client,
        signed,
    },
    options::{CommonArgs, parse_delay, parse_in_range, parse_tasks, parse_ttl, usage_error},
    run::{Bench, TaskResults, remaining_instances},
    shared_lease::SharedLease,
};

/// The number of consecutive errors after which a client gives up.
const FAILURES_MAX: u32 = 100;
/// The number of services over which the instances are spread.
const SERVICES: usize = 100;

/// The kind of lease that holds the instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Hold {
    /// Each instance has its own lease
    Own,
    /// Each lease holds up to 10,000 instances
    Shared,
}

/// Registers instances and measures the growth of the servers' resident memory
///
/// Needs --server-pids. Restart the servers before each run: memory that they have freed earlier is reused and doesn't
/// count as growth. With --keep, the instances remain, so that you can measure a restart with them.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench memory --server-pids $(pgrep -d, -f 'roster server')
  roster bench memory --instances 1000000 --hold shared --keep --server-pids 4711,4712,4713")]
pub struct MemoryBench {
    /// Number of instances
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = parse_instances)]
    instances: usize,
    /// Kind of lease that holds the instances
    #[arg(long, value_enum, value_name = "KIND", default_value = "own")]
    hold: Hold,
    /// Number of clients that register the instances
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = parse_tasks)]
    clients: usize,
    /// TTL of the instances
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_ttl)]
    ttl: Duration,
    /// Pause before the servers' memory is measured again
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_delay)]
    settle: Duration,
    /// Leave the instances in the cluster until they expire
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    common: CommonArgs,
}

fn parse_instances(text: &str) -> Result<usize, String> {
    parse_in_range(text, 1, usize::try_from(INSTANCES_MAX).unwrap_or(usize::MAX))
}

impl MemoryBench {
    pub(crate) async fn run(self, session: Session<'_, impl Backend>) -> Result<(), Failure> {
        self.check()?;
        let connections = self.common.connections_for(self.clients);
        let mut bench = Bench::begin(session, &self.common, connections).await?;
        let result = self.measure(&mut bench).await;
        if self.keep {
            // The run no longer owns its leases, so it doesn't revoke them.
            bench.owned_leases.take();
        }
        bench.finish(result).await
    }

    fn check(&self) -> Result<(), Failure> {
        if self.common.server_pids.is_empty() {
            return usage_error(
                "--server-pids",
                "required, because the memory of these processes is measured",
            );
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
        let counters = LiveCounters::for_tasks(self.clients);
        let mut tasks = JoinSet::new();
        for (number, counters) in counters.iter().enumerate() {
            let client = FillClient {
                connection: bench.target.connection(number),
                lease: SharedLease::new(self.ttl, bench.owned_leases.clone()),
                hold: self.hold,
                services: (0..SERVICES).map(|service| bench.service(service)).collect(),
                number,
                // The first clients register the remainder.
                count: self.instances / self.clients + usize::from(number < self.instances % self.clients),
                registrations: 0,
                failures: 0,
                own_leases: Vec::new(),
                ttl: self.ttl,
            };
            tasks.spawn(run_client(client, schedule.clone(), counters.clone()));
        }
        let TaskResults { tasks, mut run_info } = bench.run_tasks("memory", &schedule, &counters, tasks).await?;
        let mut tally = Tally::new();
        let mut registrations = 0_u64;
        for client_result in tasks {
            registrations += client_result.caller.registrations as u64;
            for lease_id in client_result.caller.own_leases {
                bench.owned_leases.add(lease_id);
            }
            tally.merge(client_result.measured);
        }
        if let ServerUsage::Known(begin, _) = run_info.server {
            let pause = async {
                tokio::time::sleep(self.settle).await;
                Ok(())
            };
            bench.set_up("waiting for the servers to settle", pause).await?;
            run_info.server = bench.processes.usage_since(Some(Ok(begin)));
        }
        let mut parameters = Map::new();
        parameters.insert("instances".into(), self.instances.into());
        let hold = match self.hold {
            Hold::Own => "own",
            Hold::Shared => "shared",
        };
        parameters.insert("hold".into(), hold.into());
        parameters.insert("clients".into(), self.clients.into());
        parameters.insert("ttl".into(), duration_to_json(self.ttl).into());
        parameters.insert("settle".into(), duration_to_json(self.settle).into());
        parameters.insert("keep".into(), self.keep.into());
        let main = OperationStats {
            name: "register",
            tally,
            duration: run_info.duration,
        };
        let mut report = bench.report("memory", parameters, run_info, main);
        report.facts.push(growth(&report.server, registrations));
        if registrations < self.instances as u64 && !report.interrupted {
            let expected = self.instances;
            report.violation = Some(format!("registered only {registrations} of {expected} instances"));
        }
        if self.keep {
            report.facts.push(remaining_instances(registrations, self.ttl));
        }
        Ok(report)
    }
}

/// Returns the growth of each server's memory per instance.
fn growth(server: &ServerUsage, instances: u64) -> Fact {
    let ServerUsage::Known(begin, end) = server else {
        return Fact::new("resident_bytes_per_instance", serde_json::Value::Null, "");
    };
    let per_server = growth_per_instance(begin, end, instances);
    let text: Vec<String> = per_server.iter().map(|bytes| format!("{bytes:.0} B")).collect();
    let line = format!(
        "resident memory per instance ({instances} instances), by server: {}",
        text.join(", ")
    );
    Fact::new("resident_bytes_per_instance", per_server, line)
}

fn growth_per_instance(begin: &Usage, end: &Usage, instances: u64) -> Vec<f64> {
    let sizes = begin.resident_bytes.iter().zip(&end.resident_bytes);
    sizes
        .map(|(&begin, &end)| (signed(end) - signed(begin)) as f64 / instances.max(1) as f64)
        .collect()
}

/// A client that registers its share of the instances.
struct FillClient<C> {
    connection: C,
    lease: SharedLease,
    hold: Hold,
    services: Vec<String>,
    number: usize,
    /// The number of instances to register.
    count: usize,
    registrations: usize,
    /// The number of consecutive errors.
    failures: u32,
    own_leases: Vec<i64>,
    ttl: Duration,
}

impl<C: Connection> Caller for FillClient<C> {
    fn is_done(&self) -> bool {
        self.registrations >= self.count || self.failures >= FAILURES_MAX
    }

    async fn prepare(&mut self, _: &Schedule) -> Result<(), CallError> {
        match self.hold {
            Hold::Own => {}
            Hold::Shared => {
                self.failures += 1;
                self.lease.ensure_capacity(&mut self.connection, 1).await?;
                self.failures -= 1;
            }
        }
        Ok(())
    }

    /// Registers the next instance. A failed call is repeated with the same instance, so that exactly `count` are
    /// registered.
    async fn call(&mut self) -> Result<u64, CallError> {
        let service = &self.services[(self.number + self.registrations) % self.services.len()];
        let id = format!("{}-{}", self.number, self.registrations);
        let lease = match self.hold {
            Hold::Own => Lease::Own(self.ttl),
            Hold::Shared => Lease::Shared(self.lease.lease_id()),
        };
        let registration = self.connection.registration(service, id, None, lease);
        self.failures += 1;
        let response = self.connection.register(registration).await?;
        self.failures = 0;
        self.registrations += 1;
        match self.hold {
            Hold::Own => self.own_leases.push(C::lease_id(response)?),
            Hold::Shared => self.lease.use_capacity(1),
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
            hold: Hold::Own,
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
    fn missing_pids_and_idle_clients_are_rejected() {
        assert!(args_with(64, &[1]).check().is_ok());
        for (args, option) in [
            (args_with(64, &[]), "--server-pids"),
            (args_with(63, &[1]), "--clients"),
        ] {
            let failure = args.check().unwrap_err();
            assert!(failure.to_string().starts_with(option), "{}", failure.to_string());
        }
    }

    #[test]
    fn memory_growth_can_be_negative() {
        let usage = |sizes: [u64; 2]| Usage {
            cpu: Duration::ZERO,
            resident_bytes: sizes.into(),
        };
        let server = ServerUsage::Known(usage([1_000, 9_000]), usage([6_000, 8_000]));
        let fact = growth(&server, 10);
        assert_eq!(fact.value, serde_json::json!([500.0, -100.0]));
        assert!(fact.line.ends_with("500 B, -100 B"), "{}", fact.line);
        assert!(growth(&ServerUsage::NotRequested, 10).value.is_null());
    }
}
