//! `roster health`, for health probes.

use std::time::Duration;

use clap::Args;
use roster_client::{Client, Options};
use tonic_health::pb::health_check_response::ServingStatus;

use super::{failure::Failure, session::Session};

/// The default timeout. A probe must not hang.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The name under which the gRPC health service reports whether the node can serve linearizable reads.
const READINESS_SERVICE: &str = "roster.v1.Registry";

/// Checks the health of a node
///
/// Calls only the first endpoint, and only once. Exits with 0 if the node is healthy, with 1 if it isn't, and with 3 if
/// it doesn't respond within 2s (or --timeout).
///
/// Without --ready, the node is healthy if its process and disk work, with or without a quorum. Use this for liveness
/// probes, which restart the node. With --ready, it must also be able to serve linearizable reads. Use that for
/// readiness probes, which direct traffic. Never use it to decide whether to restart a node.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster health --endpoints 127.0.0.1:7400
  roster health --ready --endpoints 127.0.0.1:7400")]
pub(super) struct HealthArgs {
    /// Also check whether the node can serve linearizable reads
    #[arg(long)]
    ready: bool,
}

impl HealthArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let timeout = session.timeout.unwrap_or(TIMEOUT);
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
            session.output.line(&object.to_string())?;
        } else {
            session.output.line(status.as_str_name())?;
        }
        if status != ServingStatus::Serving {
            let condition = if self.ready { "ready" } else { "healthy" };
            return Err(Failure::Failed(format!("{endpoint} is not {condition}")));
        }
        Ok(())
    }
}
