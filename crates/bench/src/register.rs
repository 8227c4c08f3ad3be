//! `roster bench register`: registers new instances, each with its own lease.

use std::{sync::Arc, time::Duration};

use clap::Args;

use crate::{
    Failure, Session,
    backend::{Backend, Connection, Lease},
    closed_loop::closed_loop,
    durations,
    measure::{CallError, Caller, OperationStats, Report},
    options::{LoadArgs, between, ttl},
    run::{Bench, let_go},
};

/// Registers new instances, each with its own lease
///
/// This is what services do when they start. The instances aren't renewed. Unless --ttl is given, they expire a minute
/// after the end of the measurement.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench register --clients 128
  roster bench register --clients 1 --to leader --seconds 30 -o json
  roster bench register --server-pids $(pgrep -d, -f 'roster server')")]
pub struct RegisterBench {
    /// Number of services over which the instances are spread
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = |text: &str| between(text, 1, 10_000))]
    services: usize,
    /// TTL of the instances [default: a minute longer than the run]
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    ttl: Option<Duration>,
    #[command(flatten)]
    load: LoadArgs,
}

impl RegisterBench {
    pub(crate) async fn run(self, session: Session<'_, impl Backend>) -> Result<(), Failure> {
        let mut bench = Bench::begin(session, &self.load.common, self.load.connections()).await?;
        let found = self.measure(&mut bench).await;
        bench.finish(found).await
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
        let ttl = self.ttl.unwrap_or_else(|| self.load.span.lease_ttl());
        let services: Arc<[String]> = (0..self.services).map(|number| bench.service(number)).collect();
        let callers = (0..self.load.clients)
            .map(|number| Registering {
                connection: bench.target.connection(number),
                services: services.clone(),
                number,
                sent: 0,
                registered: 0,
                ttl,
            })
            .collect();
        let looped = closed_loop(bench, "register", self.load.span, callers).await?;
        let registered = looped.callers.iter().map(|caller| caller.registered).sum();
        let mut parameters = self.load.parameters();
        parameters.insert("services".into(), self.services.into());
        parameters.insert("ttl".into(), durations::json(ttl).into());
        let main = OperationStats {
            name: "register",
            tally: looped.tally,
            duration: looped.around.duration,
        };
        let mut report = bench.report("register", parameters, looped.around, main);
        report.facts.push(let_go(registered, ttl));
        Ok(report)
    }
}

struct Registering<C> {
    connection: C,
    services: Arc<[String]>,
    number: usize,
    /// The number of calls, including failed ones.
    sent: usize,
    /// The number of registered instances, including those of the warm-up.
    registered: u64,
    ttl: Duration,
}

impl<C: Connection> Caller for Registering<C> {
    async fn call(&mut self) -> Result<u64, CallError> {
        // Clients start with different services.
        let service = &self.services[(self.number + self.sent) % self.services.len()];
        let id = format!("{}-{}", self.number, self.sent);
        self.sent += 1;
        let registration = self.connection.registration(service, id, None, Lease::Own(self.ttl));
        self.connection.register(registration).await?;
        self.registered += 1;
        Ok(1)
    }
}
