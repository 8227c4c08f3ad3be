//! `roster bench batch-register`: registers many new instances per call.

use clap::Args;
use roster_api::limits::BATCH_SIZE_MAX;

use crate::{
    Failure, Session,
    backend::Backend,
    closed_loop::{ClosedLoopResult, run_closed_loop},
    measure::{Metric, OperationStats, Report, format_rate, per_second},
    options::{LoadArgs, parse_in_range},
    run::Bench,
    shared_lease,
};

/// Registers new instances under shared leases, many per call
///
/// Each call registers its instances at one revision. A client requests a new lease when the next batch would exceed
/// the per-lease instance limit. The leases are revoked at the end.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench batch-register --batch 100
  roster bench batch-register --batch 1000 --clients 4")]
pub struct BatchRegisterBench {
    /// Number of instances per call
    #[arg(long, value_name = "N", default_value_t = 100)]
    #[arg(value_parser = |text: &str| parse_in_range(text, 1, BATCH_SIZE_MAX))]
    batch: usize,
    #[command(flatten)]
    load: LoadArgs,
}

impl BatchRegisterBench {
    pub(crate) async fn run(self, session: Session<'_, impl Backend>) -> Result<(), Failure> {
        let mut bench = Bench::connect(session, &self.load.common, self.load.connections()).await?;
        let result = self.measure(&mut bench).await;
        bench.finish(result).await
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
        let clients = shared_lease::new_clients(bench, &self.load, Some(self.batch as u64));
        let ClosedLoopResult {
            measurements, run_info, ..
        } = run_closed_loop(bench, "batch-register", self.load.duration, clients).await?;
        let instances = measurements.operations * self.batch as u64;
        let throughput = per_second(instances, run_info.duration);
        let mut parameters = self.load.parameters();
        parameters.insert("batch".into(), self.batch.into());
        let primary = OperationStats {
            name: "batch-register",
            measurements,
            duration: run_info.duration,
        };
        let mut report = bench.report("batch-register", parameters, run_info, primary);
        report.metrics.push(Metric::new("instances", instances, ""));
        let line = format!("{instances} instances, {}/s", format_rate(throughput));
        report
            .metrics
            .push(Metric::new("instances_per_second", throughput, line));
        Ok(report)
    }
}
