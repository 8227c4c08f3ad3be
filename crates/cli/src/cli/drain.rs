//! `roster drain`, `roster undrain` and `roster drains`.

use std::time::Duration;

use clap::Args;
use roster_api::{time::format_duration, v1};
use tokio::time::{Instant, sleep};

use super::{
    edit::TargetArgs,
    failure::Failure,
    instance::format_key,
    select::ReadArgs,
    session::Session,
    table::{Table, duration_or_dash},
};

/// The interval at which `--wait` counts the watchers.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum timeout of a `CountWatchers` call. A node needs 500 ms to report a peer as unreachable.
const CALL_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// The delay before the first progress message, and the minimum interval between messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Takes an instance out of service, overriding the status that its owner reports
///
/// The instance stays DRAINING, even across restarts, until you run `roster undrain`. If the instance is removed, the
/// drain is remembered for an hour, and applies if the instance is registered again.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster drain web/1
  roster drain web/1 --wait --timeout 30s && systemctl restart web")]
pub struct DrainArgs {
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    wait: WaitFlag,
}

impl DrainArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let key = self.target.key(session.namespace.as_deref(), "drain")?;
        let request = v1::DrainRequest {
            key: Some(key.clone()),
            ..Default::default()
        };
        let response = session.client.drain(request).await?;
        let (name, revision) = (format_key(&key), response.header.as_ref().map_or(0, |it| it.revision));
        let line = if response.changed {
            format!("drained {name} (revision {revision})")
        } else {
            format!("{name} is already drained")
        };
        session.output.print_response(&response, || [line])?;
        self.wait.wait_for_watchers(session, key, revision).await
    }
}

/// Ends a drain, restoring the status that the instance's owner reported
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster undrain web/1")]
pub struct UndrainArgs {
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    wait: WaitFlag,
}

impl UndrainArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let key = self.target.key(session.namespace.as_deref(), "undrain")?;
        let request = v1::UndrainRequest {
            key: Some(key.clone()),
            ..Default::default()
        };
        let response = session.client.undrain(request).await?;
        let (name, revision) = (format_key(&key), response.header.as_ref().map_or(0, |it| it.revision));
        let line = if response.changed {
            format!("undrained {name} (revision {revision})")
        } else {
            format!("nothing to undrain: {name} is not drained")
        };
        session.output.print_response(&response, || [line])?;
        self.wait.wait_for_watchers(session, key, revision).await
    }
}

#[derive(Args, Debug)]
struct WaitFlag {
    /// Wait until all nodes have sent the change to all watchers of the instance. After --timeout, exit with 1 if a
    /// watcher hasn't seen it, or with 3 if a node is unreachable or hasn't applied it; the change stays in effect
    #[arg(long)]
    wait: bool,
}

impl WaitFlag {
    async fn wait_for_watchers(
        self,
        session: &mut Session,
        key: v1::InstanceKey,
        revision: i64,
    ) -> Result<(), Failure> {
        if !self.wait {
            return Ok(());
        }
        session.output.flush()?;
        let request = v1::CountWatchersRequest {
            key: Some(key),
            revision,
        };
        let (started_at, timeout) = (Instant::now(), session.client.options().timeout);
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
                return session.output.print_response(&response, || [progress]);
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

/// Lists the drains, including those of removed instances
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster drains web
  roster drains -A")]
pub struct DrainsArgs {
    /// Service whose drains to list [default: all]
    #[arg(conflicts_with = "all_namespaces")]
    service: Option<String>,
    /// Include all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    #[command(flatten)]
    read: ReadArgs,
}

impl DrainsArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let request = v1::ListDrainsRequest {
            namespace: session.namespace(),
            all_namespaces: self.all_namespaces,
            read: Some(self.read.options()?),
            service: self.service.unwrap_or_default(),
            ..Default::default()
        };
        let response = session.client.list_all_drains(request).await?;
        let key = |drain: &v1::DrainSummary| drain.key.clone().unwrap_or_default();
        let render = || {
            Table::new(&response.drains)
                .column_if(self.all_namespaces, "NAMESPACE", |drain| key(drain).namespace)
                .column("SERVICE", |drain| key(drain).service)
                .column("ID", |drain| key(drain).id)
                .column(
                    "REGISTERED",
                    |drain| if drain.remaining.is_none() { "yes" } else { "no" },
                )
                .column("EXPIRES IN", |drain| duration_or_dash(drain.remaining))
                .lines()
        };
        session
            .output
            .print_read_response(&response, response.header.as_ref(), render)
    }
}
