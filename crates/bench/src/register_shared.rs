//! `roster bench register-shared`: registers new instances under shared leases.

use clap::Args;

use crate::{
    Failure, Session,
    backend::Backend,
    closed_loop::{ClosedLoopResult, closed_loop},
    measure::{OperationStats, Report},
    options::LoadArgs,
    run::Bench,
    shared_lease,
};

/// Registers new instances under shared leases
///
/// This is what an agent does for all services of a host. Each client has a lease, and grants a new one when it holds
/// 10,000 instances, the maximum. The leases are revoked at the end.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench register-shared --clients 128
  roster bench register-shared --clients 16 --to follower")]
pub struct RegisterSharedBench {
    #[command(flatten)]
    load: LoadArgs,
}

impl RegisterSharedBench {
    pub(crate) async fn run(self, session: Session<'_, impl Backend>) -> Result<(), Failure> {
        let mut bench = Bench::begin(session, &self.load.common, self.load.connections()).await?;
        let result = self.measure(&mut bench).await;
        bench.finish(result).await
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
        let callers = shared_lease::clients(bench, &self.load, None);
        let ClosedLoopResult { tally, run_info, .. } =
            closed_loop(bench, "register-shared", self.load.duration, callers).await?;
        let main = OperationStats {
            name: "register",
            tally,
            duration: run_info.duration,
        };
        Ok(bench.report("register-shared", self.load.parameters(), run_info, main))
    }
}
