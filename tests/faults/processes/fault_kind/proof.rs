//! Checks that a fault had an effect, and that the nodes reacted to it correctly.

use std::time::Duration;

use tokio::time::Instant;

use super::{ActiveFault, FaultKind, apply::FILL_TIME_MAX};
use crate::{
    history::{Answer, Call, Request, RunNanos},
    processes::{gaps::has_renewed, test_run::TestRun},
};

/// The timeout for a node to exit after a failed fsync.
const SYNC_ERROR_EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// The time allowed for a node to detect a full disk. Nodes check their free space once a second.
const DETECTION_TIME: Duration = Duration::from_secs(2);
/// The message a node logs when its disk fills up.
const LOW_SPACE: &str = "low disk space: free up space";
/// The message a node logs when it has enough free space again.
const SPACE_RECOVERED: &str = "disk space recovered";
/// The error reason for registrations rejected because of a full disk.
const DISK_FULL: &str = "DISK_FULL";
/// The counter of log lines that were dropped because nobody read them.
const LINES_DROPPED: &str = "roster_log_lines_dropped_total";
/// The timeout for the dropped lines counter to increase while a node's output isn't being read.
const LINE_DROP_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum time that a disk must stay full after its node detects that, so that enough client calls are affected.
const OBSERVATION_TIME_MIN: Duration = Duration::from_millis(1_500);

impl ActiveFault {
    /// Checks that at least one sync failed, and that the node then exited with an error.
    pub(super) fn check_failed_sync(&self, test: &mut TestRun, node: usize) {
        let server = &mut test.cluster.servers[node];
        let exit_status = server.wait_for_exit(SYNC_ERROR_EXIT_TIMEOUT);
        // Stop strace first, so that its output is complete.
        server.untrace();
        let (sync_failed, name, output) = (server.injection_had_effect(), server.name.clone(), server.log_tail());
        test.cluster.kill(&[node]);
        let description = match (sync_failed, exit_status) {
            (true, None) => format!("{name} kept running after a failed fsync: {output}"),
            (true, Some(status)) if status.success() => {
                format!("{name} reported success ({status}) after a failed fsync: {output}")
            }
            (true, Some(_)) => return,
            (false, Some(status)) => {
                format!("{name} exited ({status}) although no fsync had failed: {output}")
            }
            (false, None) => {
                test.discard_fault(&self.fault, "the node synced nothing during the fault");
                return;
            }
        };
        test.findings.violation("node-exits-on-fsync-error", description);
    }

    /// Checks that at least one sync was delayed.
    pub(super) fn check_slow_sync(&self, test: &mut TestRun, node: usize) {
        let server = &mut test.cluster.servers[node];
        server.untrace();
        if !server.injection_had_effect() {
            test.discard_fault(&self.fault, "the node synced nothing during the fault");
        }
    }

    /// Checks that the nodes are dropping log lines. If they aren't, the pipe never filled and the fault had no effect.
    pub(super) async fn check_unread_log(&self, test: &mut TestRun) {
        if !matches!(self.fault_kind, FaultKind::Unread(_)) {
            return;
        }
        for &node in &self.nodes {
            let deadline = Instant::now() + LINE_DROP_TIMEOUT;
            let dropped = test.cluster.counter(node, LINES_DROPPED).await;
            // An unresponsive node may be blocked on logging. Keep the fault in that case and let the checkers report
            // it.
            while dropped.is_some() && test.cluster.counter(node, LINES_DROPPED).await == dropped {
                if Instant::now() > deadline {
                    return test.discard_fault(&self.fault, "no log lines were dropped");
                }
                test.wait(POLL_INTERVAL).await;
            }
        }
    }

    /// Checks that nodes with a full disk report it and don't exit.
    ///
    /// If no quorum of nodes has free space, registrations must be rejected while renewals and removals keep
    /// working. If a quorum has space, all calls must work.
    pub(super) async fn check_full_disk(&self, test: &mut TestRun) {
        let full_after = match self.fault_kind {
            FaultKind::Full { .. } => DETECTION_TIME,
            FaultKind::FillUp(_) => FILL_TIME_MAX + DETECTION_TIME,
            _ => return,
        };
        let elapsed = self.started_at.elapsed();
        if elapsed <= full_after + OBSERVATION_TIME_MIN {
            return;
        }
        for &node in &self.nodes {
            let server = &test.cluster.servers[node];
            // Search the whole log. A node logs only state changes, so if it never saw the disk recover from an earlier
            // fault, it won't log the warning again.
            let output = server.log();
            if output.rfind(LOW_SPACE) <= output.rfind(SPACE_RECOVERED) {
                let description = format!(
                    "{} did not report within {elapsed:?} that its disk is full: {}",
                    server.name,
                    server.log_tail()
                );
                test.findings.violation("full-disk-is-detected", description);
            }
        }
        if !test.is_only_fault(&self.fault) {
            return;
        }
        let nodes_with_space = test.cluster.servers.len() - self.nodes.len();
        let quorum_is_full = nodes_with_space < test.cluster.quorum();
        let detected_at = self.from + u64::try_from(full_after.as_nanos()).unwrap_or(u64::MAX);
        let (rejected, accepted) = test.recorder.with_history(|history| {
            (
                history.calls.iter().any(|call| is_refused(call, detected_at)),
                history
                    .calls
                    .iter()
                    .any(|call| shows_progress(call, detected_at, quorum_is_full)),
            )
        });
        if quorum_is_full && !rejected {
            let description = format!(
                "{}: no registration was rejected, although no quorum of nodes has free disk space",
                self.fault_kind
            );
            test.findings.violation("full-disk-refuses-registrations", description);
        }
        if !accepted {
            let operation = if quorum_is_full {
                "renewal or removal"
            } else {
                "registration"
            };
            let description = format!(
                "{}: no {operation} succeeded for {:?}",
                self.fault_kind,
                elapsed - full_after
            );
            test.findings.violation("full-disk-keeps-serving", description);
        }
    }
}

fn is_refused(call: &Call, from: RunNanos) -> bool {
    call.sent >= from && matches!(&call.answer, Answer::Failed { reason } if reason == DISK_FULL)
}

/// Returns true if a call shows that the cluster is still serving: a successful registration or, if `quorum_is_full`, a
/// successful renewal or removal. Ignores calls sent before `from`.
fn shows_progress(call: &Call, from: RunNanos, quorum_is_full: bool) -> bool {
    let renews = matches!(call.request, Request::Renew { .. });
    let allowed_when_full = renews || matches!(call.request, Request::Revoke { .. } | Request::Deregister { .. });
    let is_relevant = if quorum_is_full {
        allowed_when_full
    } else {
        matches!(call.request, Request::Register { .. })
    };
    // A Renew call can succeed without renewing any lease, so check its outcomes.
    let accepted = if renews {
        has_renewed(&call.answer)
    } else {
        matches!(call.answer, Answer::Done { .. })
    };
    is_relevant && accepted && call.sent >= from
}
