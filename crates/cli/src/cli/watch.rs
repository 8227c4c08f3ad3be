//! `roster watch`: prints instance changes as they happen.

use std::time::Duration;

use clap::Args;
use roster_api::{
    time::duration_to_proto,
    v1::{self, change, watch_request::Start},
};
use roster_client::{Error, ErrorKind, Step, View, WatchEvent, Watcher};
use tokio::time::Instant;

use super::{
    failure::Failure,
    instance,
    output::{Output, wait_for_closed_pipe},
    select::SelectArgs,
    session::Session,
    signals::Signals,
    table::ColumnAligner,
    values::format_position,
};

/// The default timeout for establishing the watch. An established watch reconnects indefinitely.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// The shorter timeout for establishing the watch, used if no node is reachable at all.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Watches instances and prints their changes
///
/// Prints the existing instances first. `+` marks new instances, `-` removed ones and `~` changed ones. If the node
/// fails, the watch resumes on another node without missing a change. With -o json, prints the raw watch messages.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster watch web
  roster watch --all --serving -o json
  roster watch web --after 5f0c6d1e2a3b4c5d:1042    # continue an earlier watch
  roster watch web --max-age 3s                     # fail over if the node's data is more than 3s old")]
pub struct WatchArgs {
    #[command(flatten)]
    select: SelectArgs,
}

impl WatchArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let mut interrupts = Signals::interrupts()?;
        let request = self.request(session).await?;
        let mut watcher = Watcher::new(session.client.clone(), request).without_view();
        let mut printer = StepPrinter {
            with_namespace: self.select.all_namespaces,
            ..Default::default()
        };
        let mut start_timeout = Some(StartTimeout {
            started_at: Instant::now(),
            timeout: session.timeout.unwrap_or(START_TIMEOUT),
            last_node_error: None,
        });
        let mut is_failing_over = false;
        loop {
            let event = tokio::select! {
                _ = interrupts.next() => break,
                failure = wait_for_closed_pipe() => return Err(failure),
                event = watcher.next() => event?,
            };
            // A progress message also counts as a successful start. With `--after` there is no initial snapshot, so
            // progress messages may be the only ones that arrive.
            if matches!(event, WatchEvent::Step(_) | WatchEvent::Progress(_)) {
                start_timeout = None;
            }
            match event {
                WatchEvent::Step(step) => printer.print(&mut session.output, &step)?,
                WatchEvent::Progress(message) if session.output.is_json() => session.output.print_json(&message)?,
                WatchEvent::Progress(_) => {}
                WatchEvent::Interrupted(error) => {
                    if let Some(start_timeout) = &mut start_timeout {
                        start_timeout.on_failure(error.clone())?;
                    }
                    if !std::mem::replace(&mut is_failing_over, true) {
                        session.output.print_recoverable_error("trying another node", &error);
                    }
                }
                WatchEvent::Resumed(endpoint) => {
                    is_failing_over = false;
                    session.output.print_note(&format!("watch resumed on {endpoint}"));
                }
            }
            session.output.flush()?;
        }
        if let Some(position) = watcher.position() {
            let note = format!("resume the watch with --after {}", format_position(position));
            session.output.print_note(&note);
        }
        Ok(())
    }

    async fn request(&self, session: &Session) -> Result<v1::WatchRequest, Failure> {
        let start = match &self.select.after {
            None => Start::Snapshot(true),
            Some(after) => {
                let cluster_id = match &after.cluster_id {
                    Some(cluster_id) => cluster_id.clone(),
                    None if self.select.source.dc.is_some() => {
                        return Err(Failure::Usage("with --dc, --after must be CLUSTER:REVISION".into()));
                    }
                    // A revision without a cluster id refers to the cluster at `--endpoints`.
                    None => {
                        let header = session.client.node_status().await?.header;
                        header.map(|header| header.cluster_id).unwrap_or_default()
                    }
                };
                Start::After(v1::Position {
                    cluster_id,
                    revision: after.revision,
                })
            }
        };
        // A `max_age` of zero means no limit.
        let read = self.select.source.read();
        let max_age = read.max_age.or(read.stale.then_some(Duration::ZERO));
        Ok(v1::WatchRequest {
            selector: Some(self.select.selector(session)?),
            max_age: max_age.map(duration_to_proto),
            progress_interval: None,
            start: Some(start),
        })
    }
}

/// Bounds the time spent retrying before a watch has started.
struct StartTimeout {
    started_at: Instant,
    timeout: Duration,
    /// The last error from a reachable node. It is more informative than a later connection error.
    last_node_error: Option<Error>,
}

impl StartTimeout {
    /// Records a failed attempt. Returns an error if the timeout has elapsed.
    fn on_failure(&mut self, error: Error) -> Result<(), Error> {
        if !matches!(error.kind, ErrorKind::Unreachable(_)) {
            self.last_node_error = Some(error.clone());
        }
        let elapsed = self.started_at.elapsed();
        if elapsed >= self.timeout || (self.last_node_error.is_none() && elapsed >= UNREACHABLE_TIMEOUT) {
            return Err(self.last_node_error.take().unwrap_or(error));
        }
        Ok(())
    }
}

/// Prints each watch step (a snapshot or an atomic set of changes) as a diff against the previously known instances.
#[derive(Default)]
struct StepPrinter {
    with_namespace: bool,
    columns: ColumnAligner,
    view: View,
    has_printed: bool,
}

impl StepPrinter {
    fn print(&mut self, output: &mut Output, step: &Step) -> Result<(), Failure> {
        if output.is_json() {
            return step.messages.iter().try_for_each(|message| output.print_json(message));
        }
        if let Some(reason) = step.reset {
            let datacenter = step.messages.first().map_or("", |message| &message.datacenter);
            let reason = match reason {
                v1::reset::Reason::Compacted => "the requested revision has been compacted",
                v1::reset::Reason::Lagged => "the watch fell too far behind",
                v1::reset::Reason::OtherCluster if !datacenter.is_empty() => {
                    &format!("now following the cluster in {datacenter}")
                }
                v1::reset::Reason::OtherCluster => "the requested revision is from another cluster",
                v1::reset::Reason::Unspecified => "unknown reason",
            };
            let action = if self.has_printed {
                "printing only the instances that were added, changed or removed in the meantime"
            } else {
                "printing all instances"
            };
            output.print_note(&format!("reset: {reason}; {action}"));
        }
        self.has_printed = true;
        let rows = self.rows(step);
        output.print_lines(self.columns.lines(&rows))
    }

    fn rows(&mut self, step: &Step) -> Vec<Vec<String>> {
        if step.snapshot {
            return self.snapshot_rows(step);
        }
        let mut rows = Vec::new();
        for change in step.changes() {
            let previous = self.view.apply(change);
            match (change.kind(), &change.instance) {
                (change::Kind::Put, Some(instance)) => {
                    rows.push(self.row(if previous.is_some() { "~" } else { "+" }, instance, ""));
                }
                (change::Kind::Remove, _) => {
                    // If the watch started without a snapshot, the removed instance may not be in the view.
                    let mut instance = previous.as_deref().cloned().unwrap_or_default();
                    instance.key.clone_from(&change.removed);
                    rows.push(self.row("-", &instance, format_reason(change.reason())));
                }
                _ => {}
            }
        }
        rows
    }

    fn snapshot_rows(&mut self, step: &Step) -> Vec<Vec<String>> {
        let old_view = std::mem::take(&mut self.view);
        for change in step.changes() {
            self.view.apply(change);
        }
        let find = |view: &View, instance: &v1::Instance| view.instance(instance.key.as_ref()?).cloned();
        let removals = old_view.instances().filter(|old| find(&self.view, old).is_none());
        let mut rows: Vec<_> = removals.map(|old| self.row("-", old, "")).collect();
        for new in self.view.instances() {
            match find(&old_view, new) {
                None => rows.push(self.row("+", new, "")),
                Some(old) if old != *new => rows.push(self.row("~", new, "")),
                Some(_) => {}
            }
        }
        rows
    }

    fn row(&self, sign: &str, record: &v1::Instance, removal_reason: &str) -> Vec<String> {
        let key = record.key.clone().unwrap_or_default();
        let mut cells = vec![sign.to_owned()];
        cells.extend(self.with_namespace.then_some(key.namespace));
        cells.extend([key.service, key.id, instance::format_endpoint(record)]);
        if sign == "-" {
            cells.extend([removal_reason.into(), String::new()]);
        } else {
            cells.push(instance::status_name(record).into());
            cells.push(format!("weight {}", instance::weight(record)));
        }
        cells.push(record.zone.clone());
        cells.push(if sign == "-" {
            String::new()
        } else {
            instance::note(record)
        });
        cells
    }
}

fn format_reason(reason: change::Reason) -> &'static str {
    match reason {
        change::Reason::Unspecified => "",
        change::Reason::Deregistered => "deregistered",
        change::Reason::Expired => "expired",
        change::Reason::Revoked => "revoked",
        change::Reason::LeftSelector => "no longer matches the filter",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(id: &str, weight: u32) -> v1::Change {
        v1::Change {
            kind: change::Kind::Put.into(),
            instance: Some(v1::Instance {
                key: Some(key(id)),
                address: format!("10.0.0.{id}"),
                weight: Some(weight),
                status: v1::instance::Status::Up.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn key(id: &str) -> v1::InstanceKey {
        v1::InstanceKey {
            namespace: "default".into(),
            service: "web".into(),
            id: id.into(),
        }
    }

    fn remove(id: &str, reason: change::Reason) -> v1::Change {
        v1::Change {
            kind: change::Kind::Remove.into(),
            removed: Some(key(id)),
            reason: reason.into(),
            ..Default::default()
        }
    }

    fn step(snapshot: bool, changes: Vec<v1::Change>) -> Step {
        Step {
            snapshot,
            reset: None,
            messages: vec![v1::WatchResponse {
                changes,
                ..Default::default()
            }],
        }
    }

    fn lines(printer: &mut StepPrinter, step: &Step) -> Vec<String> {
        let rows = printer.rows(step);
        printer.columns.lines(&rows)
    }

    #[test]
    fn output_shows_added_removed_and_changed_instances() {
        let mut printer = StepPrinter::default();
        assert_eq!(
            lines(&mut printer, &step(true, vec![put("1", 100), put("2", 100)])),
            [
                "+  web  1  10.0.0.1  UP  weight 100",
                "+  web  2  10.0.0.2  UP  weight 100"
            ]
        );
        let changes = vec![put("1", 50), remove("2", change::Reason::Expired), put("3", 100)];
        assert_eq!(
            lines(&mut printer, &step(false, changes)),
            [
                "~  web  1  10.0.0.1  UP       weight 50",
                "-  web  2  10.0.0.2  expired",
                "+  web  3  10.0.0.3  UP       weight 100"
            ]
        );
    }

    #[test]
    fn kept_instance_is_marked() {
        let mut change = put("1", 100);
        change.instance.as_mut().unwrap().kept = true;
        let lines = lines(&mut StepPrinter::default(), &step(true, vec![change]));
        assert!(lines[0].ends_with("  kept by expiry guard"), "{lines:?}");
    }

    #[test]
    fn reset_prints_only_differences() {
        let mut printer = StepPrinter::default();
        let _ = lines(
            &mut printer,
            &step(true, vec![put("1", 100), put("2", 100), put("3", 100)]),
        );
        let snapshot = step(true, vec![put("1", 100), put("2", 7), put("4", 100)]);
        assert_eq!(
            lines(&mut printer, &snapshot),
            [
                "-  web  3  10.0.0.3",
                "~  web  2  10.0.0.2  UP  weight 7",
                "+  web  4  10.0.0.4  UP  weight 100"
            ]
        );
    }
}
