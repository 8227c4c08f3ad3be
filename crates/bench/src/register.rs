//! `roster bench register`: registers new instances, each with its own lease.

use std::{sync::Arc, time::Duration};

use clap::Args;
use roster_api::time::duration_to_json;

use crate::{
    Failure, Session,
    backend::{Backend, Connection, Lease},
    closed_loop::run_closed_loop,
    measure::{CallError, ClosedLoopClient, OperationStats, Report},
    options::{LoadArgs, parse_in_range, parse_ttl},
    run::{Bench, remaining_instances_metric},
};

/// Registers new instances, each with its own lease
///
/// Simulates services that register at startup. The leases aren't renewed. Unless --ttl is given, they expire a minute
/// after the end of the measurement.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench register --clients 128
  roster bench register --clients 1 --to leader --seconds 30 -o json
  roster bench register --server-pids $(pgrep -d, -f 'roster server')")]
pub struct RegisterBench {
    /// Number of services to spread the instances across
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = |text: &str| parse_in_range(text, 1, 10_000))]
    services: usize,
    /// TTL of the instances [default: a minute longer than the run]
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    #[command(flatten)]
    load: LoadArgs,
}

impl RegisterBench {
    pub(crate) async fn run(self, session: Session<'_, impl Backend>) -> Result<(), Failure> {
        let mut bench = Bench::connect(session, &self.load.common, self.load.connections()).await?;
        let result = self.measure(&mut bench).await;
        bench.finish(result).await
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
        let ttl = self.ttl.unwrap_or_else(|| self.load.duration.lease_ttl());
        let services: Arc<[String]> = (0..self.services).map(|index| bench.service(index)).collect();
        let clients = (0..self.load.clients)
            .map(|client_id| RegisterClient {
                connection: bench.target.connection(client_id),
                services: services.clone(),
                client_id,
                calls: 0,
                registrations: 0,
                ttl,
            })
            .collect();
        let result = run_closed_loop(bench, "register", self.load.duration, clients).await?;
        let registrations = result.clients.iter().map(|client| client.registrations).sum();
        let mut parameters = self.load.parameters();
        parameters.insert("services".into(), self.services.into());
        parameters.insert("ttl".into(), duration_to_json(ttl).into());
        let primary = OperationStats {
            name: "register",
            measurements: result.measurements,
            duration: result.run_info.duration,
        };
        let mut report = bench.report("register", parameters, result.run_info, primary);
        report.metrics.push(remaining_instances_metric(registrations, ttl));
        Ok(report)
    }
}

struct RegisterClient<C> {
    connection: C,
    services: Arc<[String]>,
    client_id: usize,
    /// The number of calls, including failed ones.
    calls: usize,
    /// The number of registered instances, including those registered during the warm-up.
    registrations: u64,
    ttl: Duration,
}

impl<C: Connection> ClosedLoopClient for RegisterClient<C> {
    async fn call(&mut self) -> Result<u64, CallError> {
        // Offset by the client id, so that clients don't all hit the same service at once.
        let service = &self.services[(self.client_id + self.calls) % self.services.len()];
        let id = format!("{}-{}", self.client_id, self.calls);
        self.calls += 1;
        let registration = self
            .connection
            .registration(service, id, None, Lease::Dedicated(self.ttl));
        self.connection.register(registration).await?;
        self.registrations += 1;
        Ok(1)
    }
}
