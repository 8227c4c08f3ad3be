//! `--wait`, for the commands that move traffic.

use std::time::Duration;

use clap::Args;
use roster_api::{time::format_duration, v1};
use tokio::time::{Instant, sleep};

use super::{failure::Failure, session::Session};

/// The interval at which `--wait` counts the watchers.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum timeout of a `CountWatchers` call. A node needs 500 ms to report a peer as unreachable.
const CALL_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// The delay before the first progress message, and the minimum interval between messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args, Clone, Copy, Debug)]
pub(super) struct WaitFlag {
    /// Wait until all nodes have sent the change to all watchers of the instances. After --timeout, exit with 1 if a
    /// watcher hasn't seen it, or with 3 if a node is unreachable or hasn't applied it; the change stays in effect
    #[arg(long)]
    pub(super) wait: bool,
}

impl WaitFlag {
    /// Waits for the watchers of each key in turn, all within one timeout.
    pub(super) async fn wait_for_watchers(
        self,
        session: &mut Session,
        keys: Vec<v1::InstanceKey>,
        revision: i64,
    ) -> Result<(), Failure> {
        if !self.wait {
            return Ok(());
        }
        session.output.flush()?;
        let (started_at, mut total) = (Instant::now(), v1::CountWatchersResponse::default());
        for key in keys {
            let request = v1::CountWatchersRequest {
                key: Some(key),
                revision,
            };
            let response = Self::wait_for_key(session, &request, started_at).await?;
            total.header = response.header;
            total.nodes.extend(response.nodes);
        }
        session.output.print_response(&total, || [describe(&total.nodes)])
    }

    async fn wait_for_key(
        session: &mut Session,
        request: &v1::CountWatchersRequest,
        started_at: Instant,
    ) -> Result<v1::CountWatchersResponse, Failure> {
        let timeout = session.client.options().timeout;
        let (mut reported_at, mut reported) = (started_at, String::new());
        loop {
            let time_left = timeout.saturating_sub(started_at.elapsed()).max(CALL_TIMEOUT_MIN);
            let response = session
                .client
                .with_timeout(time_left)
                .count_watchers(request.clone())
                .await
                .map_err(|error| {
                    Failure::Unavailable(format!(
                        "the change is in effect, but the watchers could not be counted: {error}"
                    ))
                })?;
            let (nodes, progress) = (&response.nodes, describe(&response.nodes));
            let lacks_node = nodes.iter().any(|node| !node.error.is_empty());
            if !lacks_node && nodes.iter().all(|node| node.seen == node.watchers) {
                return Ok(response);
            }
            if started_at.elapsed() >= timeout {
                let message = format!(
                    "the change is in effect, but waiting timed out after {}: {progress}",
                    format_duration(timeout)
                );
                return Err(if lacks_node {
                    Failure::Unavailable(message)
                } else {
                    Failure::Other(message)
                });
            }
            if progress != reported && reported_at.elapsed() >= PROGRESS_INTERVAL {
                session.output.print_note(&progress);
                (reported_at, reported) = (Instant::now(), progress);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Formats the total watcher counts. Also lists the nodes that haven't sent the change to all of their watchers yet,
/// and the nodes whose counts are unavailable.
fn describe(nodes: &[v1::WatcherCount]) -> String {
    let seen: i64 = nodes.iter().map(|node| i64::from(node.seen)).sum();
    let watchers: i64 = nodes.iter().map(|node| i64::from(node.watchers)).sum();
    let mut parts = vec![format!("{seen} of {watchers} watchers have seen it")];
    for v1::WatcherCount {
        node,
        watchers,
        seen,
        error,
    } in nodes
    {
        if !error.is_empty() {
            parts.push(format!("cannot count the watchers on {node}: it {error}"));
        } else if seen < watchers {
            parts.push(format!("{} still pending on {node}", watchers.saturating_sub(*seen)));
        }
    }
    parts.join("; ")
}
