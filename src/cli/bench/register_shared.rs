//! `roster bench register-shared`: registers new instances under shared leases.

use clap::Args;

use super::{
    super::{failure::Failure, session::Session},
    closed_loop::{ClosedLoopResult, closed_loop},
    measure::{CallError, Caller, OperationStats, Report, Schedule},
    options::LoadArgs,
    run::Bench,
    shared_lease::{SharedLeaseClient, clients},
    target::with_timeout,
};
use crate::wire::v1::{self, register_request::Hold};

/// Registers new instances under shared leases
///
/// This is what an agent does for all services of a host. Each client has a lease, and grants a new one when it holds
/// 10,000 instances, the maximum. The leases are revoked at the end.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench register-shared --clients 128
  roster bench register-shared --clients 16 --to follower")]
pub(in super::super) struct RegisterSharedBench {
    #[command(flatten)]
    load: LoadArgs,
}

impl RegisterSharedBench {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let mut bench = Bench::begin(session, &self.load.common, self.load.connections()).await?;
        let found = self.measure(&mut bench).await;
        bench.finish(found).await
    }

    async fn measure(&self, bench: &mut Bench<'_>) -> Result<Report, Failure> {
        let callers = clients(bench, &self.load).map(One).collect();
        let ClosedLoopResult { tally, around, .. } =
            closed_loop(bench, "register-shared", self.load.span, callers).await?;
        let main = OperationStats {
            name: "register",
            tally,
            duration: around.duration,
        };
        Ok(bench.report("register-shared", self.load.parameters(), around, main))
    }
}

/// A client that registers one instance per call.
struct One(SharedLeaseClient);

impl Caller for One {
    async fn prepare(&mut self, _: &Schedule) -> Result<(), CallError> {
        self.0.lease.ensure_capacity(1).await
    }

    async fn call(&mut self) -> Result<u64, CallError> {
        let request = v1::RegisterRequest {
            instance: Some(self.0.next_instance()),
            hold: Some(Hold::LeaseId(self.0.lease.lease_id())),
            request_id: roster_client::request_id(),
            ..Default::default()
        };
        let answer = self.0.client.register(with_timeout(request, self.0.limit)).await;
        self.0.handle_response(answer)
    }
}
