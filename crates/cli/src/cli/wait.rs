//! `roster wait`: waits until enough instances of a service accept traffic.

use std::time::Duration;

use clap::Args;
use roster_api::{time::format_duration, v1};
use roster_client::{WatchEvent, Watcher};
use tokio::time::Instant;

use super::{failure::Failure, select::serving_selector, session::Session};

/// Caps `--timeout`, because a very large value would overflow `Instant`.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Waits until a service has enough instances that accept traffic
///
/// Exits with 1 if there are still too few instances after --timeout (10s by default), or 3 if the cluster is
/// unavailable.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster wait db --count 1 --timeout 1m && ./migrate
  roster wait web --count 3")]
pub struct WaitArgs {
    /// Name of the service
    service: String,
    /// Number of instances to wait for
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
}

impl WaitArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let request = v1::WatchRequest {
            selector: Some(serving_selector(session, &self.service)),
            ..Default::default()
        };
        let timeout = session.client.options().timeout;
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let count = usize::try_from(self.count).unwrap_or(usize::MAX);
        let mut watcher = Watcher::new(session.client.clone(), request);
        let mut last_error = None;
        let mut step = loop {
            let Ok(event) = tokio::time::timeout_at(deadline, watcher.next()).await else {
                return Err(last_error.map_or_else(|| self.timeout_failure(&watcher, timeout), Failure::Call));
            };
            last_error = match event? {
                WatchEvent::Step(step) if watcher.view().len() >= count => break step,
                WatchEvent::Interrupted(error) => Some(error),
                _ => None,
            };
        };
        let view = watcher.view();
        if session.output.is_json() {
            let response = v1::ListResponse {
                header: step.messages.pop().and_then(|message| message.header),
                instances: view.instances().map(|record| v1::Instance::clone(record)).collect(),
                position: view.position().cloned(),
                ..Default::default()
            };
            return session.output.print_json(&response);
        }
        let noun = if view.len() == 1 { "instance" } else { "instances" };
        let line = format!("{} serving {noun} of {}", view.len(), self.service);
        session.output.print_line(&line)
    }

    fn timeout_failure(&self, watcher: &Watcher, timeout: Duration) -> Failure {
        let Self { service, count } = self;
        let timeout = format_duration(timeout);
        if watcher.position().is_none() {
            return Failure::Unavailable(format!("cannot watch {service}: no response within {timeout}"));
        }
        Failure::Other(format!(
            "too few serving instances of {service} after {timeout}: found {}, expected {count}; increase --timeout \
             to wait longer",
            watcher.view().len()
        ))
    }
}
