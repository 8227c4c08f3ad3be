//! `roster wait`: waits until enough instances of a service accept traffic.

use std::time::Duration;

use clap::Args;
use roster_client::{Error, WatchEvent, Watcher};
use tokio::time::Instant;

use super::{durations, failure::Failure, session::Session};
use crate::wire::v1::{self, selector::Scope};

/// The default time limit.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum time limit. `--timeout` accepts values that would overflow the clock.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Waits until a service has enough instances that accept traffic
///
/// Waits for at most --timeout [default: 10s]. Exits with 1 if there are too few instances by then, and with 3 if the
/// cluster is unavailable.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster wait db --count 1 --timeout 1m && ./migrate
  roster wait web --count 3")]
pub(super) struct WaitArgs {
    /// Name of the service
    service: String,
    /// Number of instances to wait for
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
}

impl WaitArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let request = v1::WatchRequest {
            selector: Some(v1::Selector {
                namespace: session.namespace(),
                serving: true,
                scope: Some(Scope::Services(v1::Services {
                    names: vec![self.service.clone()],
                })),
                ..Default::default()
            }),
            ..Default::default()
        };
        let timeout = session.timeout.unwrap_or(TIMEOUT);
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let count = usize::try_from(self.count).unwrap_or(usize::MAX);
        let mut watcher = Watcher::new(session.client.clone(), request);
        let mut interruption: Option<Error> = None;
        let mut header = None;
        loop {
            let event = match tokio::time::timeout_at(deadline, watcher.next()).await {
                Ok(event) => event?,
                Err(_) => return Err(self.too_few(&watcher, interruption, timeout)),
            };
            if let WatchEvent::Step(step) = &event {
                header = step.messages.last().and_then(|message| message.header.clone());
            }
            match event {
                WatchEvent::Step(_) if watcher.view().len() >= count => break,
                WatchEvent::Interrupted(error) => interruption = Some(error),
                WatchEvent::Step(_) | WatchEvent::Progress(_) | WatchEvent::Resumed(_) => interruption = None,
            }
        }
        let serving: Vec<v1::Instance> = watcher
            .view()
            .instances()
            .map(|instance| v1::Instance::clone(instance))
            .collect();
        if session.output.is_json() {
            // Print the instances like `roster list`.
            let response = v1::ListResponse {
                header,
                instances: serving,
                position: watcher.position().cloned(),
                ..Default::default()
            };
            return session.output.message("ListResponse", &response);
        }
        session
            .output
            .line(&format!("{} serving instances of {}", serving.len(), self.service))
    }

    fn too_few(&self, watcher: &Watcher, interruption: Option<Error>, timeout: Duration) -> Failure {
        // The number of instances is unknown: no node has sent it, or the watch is interrupted.
        if let Some(error) = interruption {
            return error.into();
        }
        if watcher.position().is_none() {
            return Failure::Unavailable(format!(
                "no node sent the instances of {} within {}",
                self.service,
                durations::exact(timeout)
            ));
        }
        Failure::Failed(format!(
            "too few serving instances of {1} after {2}: {0}, expected {3}; increase --timeout to wait longer",
            watcher.view().len(),
            self.service,
            durations::exact(timeout),
            self.count
        ))
    }
}
