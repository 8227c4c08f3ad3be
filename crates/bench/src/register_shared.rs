//! `roster bench register-shared`: registers new instances under shared leases.

use clap::Args;

use crate::{
    Failure, Session,
    backend::Backend,
    closed_loop::{ClosedLoopResult, run_closed_loop},
    measure::{OperationStats, Report},
    options::LoadArgs,
    run::Bench,
    shared_lease,
};

/// Registers new instances under shared leases
///
/// Simulates agents that each register all services on a host. A client requests a new lease when its current lease
/// is full. The leases are revoked at the end.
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
        let mut bench = Bench::connect(session, &self.load.common, self.load.connections()).await?;
        let result = self.measure(&mut bench).await;
        bench.finish(result).await
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
        let clients = shared_lease::new_clients(bench, &self.load, None);
        let ClosedLoopResult {
            measurements, run_info, ..
        } = run_closed_loop(bench, "register-shared", self.load.duration, clients).await?;
        let primary = OperationStats {
            name: "register",
            measurements,
            duration: run_info.duration,
        };
        Ok(bench.report("register-shared", self.load.parameters(), run_info, primary))
    }
}
