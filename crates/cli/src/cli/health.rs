//! `roster health`: checks one node, for use in liveness and readiness probes.

use std::time::Duration;

use clap::Args;
use roster_client::{Client, Options};
use tonic_health::pb::health_check_response::ServingStatus;

use super::{failure::Failure, session::Session};

/// The default timeout of a health check. It is short so that probes fail fast.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);
/// The gRPC health service name for readiness. A node is ready if it can serve linearizable reads.
const READINESS_SERVICE: &str = "roster.v1.Registry";

/// Checks the health of a node
///
/// Makes a single call to the first endpoint. Exits with 0 if the node is healthy, 1 if it is unhealthy, and 3 if it
/// doesn't respond within the timeout (2s by default).
///
/// By default, a node is healthy if its process and disk work, even without a quorum; use this for liveness probes.
/// With --ready, the node must also be able to serve linearizable reads; use this for readiness probes. Never restart a
/// node because --ready fails.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster health --endpoints 127.0.0.1:7400
  roster health --ready --endpoints 127.0.0.1:7400")]
pub struct HealthArgs {
    /// Also check whether the node can serve linearizable reads
    #[arg(long)]
    ready: bool,
}

impl HealthArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let timeout = session.timeout.unwrap_or(DEFAULT_TIMEOUT);
        let options = Options {
            timeout,
            connect_timeout: timeout,
            ..session.client.options().clone()
        };
        let endpoint = session.client.endpoints().first().clone();
        let client = Client::for_node(endpoint.clone(), options);
        let service = if self.ready { READINESS_SERVICE } else { "" };
        let status = client.health(service).await?.status();
        if session.output.is_json() {
            let object = serde_json::json!({ "status": status.as_str_name() });
            session.output.print_line(&object.to_string())?;
        } else {
            session.output.print_line(status.as_str_name())?;
        }
        if status != ServingStatus::Serving {
            let condition = if self.ready { "ready" } else { "healthy" };
            return Err(Failure::Other(format!("{endpoint} is not {condition}")));
        }
        Ok(())
    }
}
