//! `roster bench list`: lists the instances of one service.

use clap::{Args, ValueEnum};
use roster_api::limits::PAGE_SIZE_MAX;

use crate::{
    Failure, Session,
    backend::{Backend, Connection, ListQuery},
    closed_loop::{ClosedLoopResult, run_closed_loop},
    measure::{CallError, ClosedLoopClient, OperationStats, Report},
    options::{LoadArgs, parse_in_range},
    run::Bench,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Consistency {
    /// Includes every acknowledged write; needs a quorum
    Linearizable,
    /// Reads the node's local state; works without a quorum
    Stale,
}

/// Lists the instances of a service
///
/// Registers the instances first, under a lease that is revoked at the end. A response with missing instances is
/// reported as an error (INCOMPLETE). Clients count the records without decoding them, so that the load generator isn't
/// the bottleneck.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench list --clients 16
  roster bench list --consistency stale --to follower
  roster bench list --instances 5000")]
pub struct ListBench {
    /// Number of instances to list; they are returned in a single page
    #[arg(long, value_name = "N", default_value_t = 100)]
    #[arg(value_parser = |text: &str| parse_in_range(text, 1, PAGE_SIZE_MAX))]
    instances: usize,
    /// Read consistency
    #[arg(long, value_enum, value_name = "MODE", default_value = "linearizable")]
    consistency: Consistency,
    #[command(flatten)]
    load: LoadArgs,
}

impl ListBench {
    pub(crate) async fn run(self, session: Session<'_, impl Backend>) -> Result<(), Failure> {
        let mut bench = Bench::connect(session, &self.load.common, self.load.connections()).await?;
        let result = self.measure(&mut bench).await;
        bench.finish(result).await
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
        let query = ListQuery {
            service: bench.service(0),
            instances: self.instances,
            stale: self.consistency == Consistency::Stale,
            min_revision: 0,
        };
        self.populate(bench, query.clone()).await?;
        let clients = (0..self.load.clients)
            .map(|index| ListClient {
                connection: bench.target.connection(index),
                query: query.clone(),
            })
            .collect();
        let ClosedLoopResult {
            measurements, run_info, ..
        } = run_closed_loop(bench, "list", self.load.duration, clients).await?;
        let mut parameters = self.load.parameters();
        parameters.insert("instances".into(), self.instances.into());
        let consistency = if query.stale { "stale" } else { "linearizable" };
        parameters.insert("consistency".into(), consistency.into());
        let primary = OperationStats {
            name: "list",
            measurements,
            duration: run_info.duration,
        };
        Ok(bench.report("list", parameters, run_info, primary))
    }

    /// Registers the instances, and waits until every target node has applied the writes. Until then, a stale list may
    /// legitimately be incomplete.
    async fn populate(&self, bench: &mut Bench<'_, impl Backend>, mut query: ListQuery) -> Result<(), Failure> {
        let lease_id = bench.grant(1, self.load.duration.lease_ttl()).await?.remove(0);
        let (backend, target) = (bench.backend(), bench.target.clone());
        let work = backend.populate(&query.service, self.instances, lease_id);
        query.min_revision = bench.run_phase("registering instances", work).await?;
        let work = async move {
            for index in 0..target.connection_count() {
                let result = target.connection(index).list(&query).await;
                result.map_err(|error| error.into_failure("list"))?;
            }
            Ok(())
        };
        bench.run_phase("waiting for the nodes to catch up", work).await
    }
}

struct ListClient<C> {
    connection: C,
    query: ListQuery,
}

impl<C: Connection> ClosedLoopClient for ListClient<C> {
    async fn call(&mut self) -> Result<u64, CallError> {
        let count = self.connection.list(&self.query).await?;
        if count == self.query.instances {
            Ok(1)
        } else {
            let message = format!("got {count} instances, expected {}", self.query.instances);
            Err(CallError::new("INCOMPLETE", message))
        }
    }
}
