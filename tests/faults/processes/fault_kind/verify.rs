//! Checks that a fault had an effect, and that the nodes reacted to it correctly.

use std::time::Duration;

use tokio::time::Instant;

use super::{ActiveFault, FaultKind, apply::FILL_TIME_MAX};
use crate::{
    history::{Call, CallResult, Request, RunNanos},
    processes::{gaps::renewed_any_lease, test_run::TestRun},
};

/// The timeout for a node to exit after a failed fsync.
const SYNC_ERROR_EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// The time allowed for a node to detect a full disk. Nodes check their free space twice a second.
const FULL_DISK_DETECTION_TIME: Duration = Duration::from_secs(2);
/// The message a node logs when its disk fills up.
const LOW_SPACE_MESSAGE: &str = "low disk space: free up space";
/// The message a node logs when it has enough free space again.
const SPACE_RECOVERED_MESSAGE: &str = "disk space recovered";
/// The error reason for registrations rejected because of a full disk.
const DISK_FULL_REASON: &str = "DISK_FULL";
/// The metric that counts log lines dropped because the node's output was blocked.
const LINES_DROPPED_METRIC: &str = "roster_log_lines_dropped_total";
/// The time to wait for the dropped-lines metric to increase while a node's output isn't being read.
const METRIC_UPDATE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A disk-full fault is only verified if it lasts at least this long after the node detects it. Shorter faults overlap
/// too few client calls.
const OBSERVATION_TIME_MIN: Duration = Duration::from_millis(1_500);

impl ActiveFault {
    /// Checks that at least one sync failed, and that the node then exited with an error.
    pub(super) fn check_failed_sync(&self, test: &mut TestRun, node: usize) {
        let server = &mut test.cluster.servers[node];
        let exit_status = server.wait_for_exit(SYNC_ERROR_EXIT_TIMEOUT);
        // Stop strace first, so that its output is complete.
        server.detach_strace();
        let (sync_failed, name, output) = (server.injection_had_effect(), server.name.clone(), server.log_tail());
        test.cluster.kill(&[node]);
        let description = match (sync_failed, exit_status) {
            (true, None) => format!("{name} kept running after a failed fsync: {output}"),
            (true, Some(status)) if status.success() => {
                format!("{name} exited cleanly ({status}) after a failed fsync: {output}")
            }
            (true, Some(_)) => return,
            (false, Some(status)) => {
                format!("{name} exited ({status}) although no fsync had failed: {output}")
            }
            (false, None) => {
                test.mark_fault_ineffective(&self.fault, "the node made no fsync calls during the fault");
                return;
            }
        };
        test.results.add_violation("node-exits-on-fsync-error", description);
    }

    /// Checks that at least one sync was delayed.
    pub(super) fn check_slow_sync(&self, test: &mut TestRun, node: usize) {
        let server = &mut test.cluster.servers[node];
        server.detach_strace();
        if !server.injection_had_effect() {
            test.mark_fault_ineffective(&self.fault, "the node made no fsync calls during the fault");
        }
    }

    /// Checks that the nodes are dropping log lines. If they aren't, their output pipe never filled up and the fault
    /// had no effect.
    pub(super) async fn check_blocked_output(&self, test: &mut TestRun) {
        if !matches!(self.fault_kind, FaultKind::BlockOutput(_)) {
            return;
        }
        for &node in &self.nodes {
            let deadline = Instant::now() + METRIC_UPDATE_TIMEOUT;
            let dropped = test.cluster.counter(node, LINES_DROPPED_METRIC).await;
            // If the node doesn't respond, it may be blocked on logging. That would be a bug for the checkers to
            // report, so don't mark the fault as ineffective.
            while dropped.is_some() && test.cluster.counter(node, LINES_DROPPED_METRIC).await == dropped {
                if Instant::now() > deadline {
                    return test.mark_fault_ineffective(&self.fault, "no log lines were dropped");
                }
                test.wait(POLL_INTERVAL).await;
            }
        }
    }

    /// Checks that nodes with a full disk report it and don't exit.
    ///
    /// If a quorum of nodes has free space, all calls must succeed. Otherwise, registrations must be rejected, but
    /// renewals and removals must still succeed.
    pub(super) async fn check_full_disk(&self, test: &mut TestRun) {
        let full_after = match self.fault_kind {
            FaultKind::DiskFull { .. } => FULL_DISK_DETECTION_TIME,
            FaultKind::GradualDiskFill(_) => FILL_TIME_MAX + FULL_DISK_DETECTION_TIME,
            _ => return,
        };
        let elapsed = self.started_at.elapsed();
        if elapsed <= full_after + OBSERVATION_TIME_MIN {
            return;
        }
        for &node in &self.nodes {
            let server = &test.cluster.servers[node];
            // Search the node's whole log output, because the warning may date from an earlier fault. A node warns
            // again only after it has seen its free space recover.
            let output = server.log();
            if output.rfind(LOW_SPACE_MESSAGE) <= output.rfind(SPACE_RECOVERED_MESSAGE) {
                let description = format!(
                    "{} did not report within {elapsed:?} that its disk is full: {}",
                    server.name,
                    server.log_tail()
                );
                test.results.add_violation("full-disk-is-detected", description);
            }
        }
        if !test.is_only_fault(&self.fault) {
            return;
        }
        let nodes_with_space = test.cluster.all_nodes().len() - self.nodes.len();
        let quorum_lacks_disk_space = nodes_with_space < test.cluster.quorum();
        let detected_at = self.from + u64::try_from(full_after.as_nanos()).unwrap_or(u64::MAX);
        let (rejected, accepted) = test.recorder.with_history(|history| {
            (
                history
                    .calls
                    .iter()
                    .any(|call| failed_with_disk_full(call, detected_at)),
                history
                    .calls
                    .iter()
                    .any(|call| shows_progress(call, detected_at, quorum_lacks_disk_space)),
            )
        });
        if quorum_lacks_disk_space && !rejected {
            let description = format!(
                "{}: no registration was rejected, although no quorum of nodes has free disk space",
                self.fault_kind
            );
            test.results
                .add_violation("full-disk-refuses-registrations", description);
        }
        if !accepted {
            let operation = if quorum_lacks_disk_space {
                "renewal or removal"
            } else {
                "registration"
            };
            let description = format!(
                "{}: no {operation} succeeded for {:?}",
                self.fault_kind,
                elapsed - full_after
            );
            test.results.add_violation("full-disk-keeps-serving", description);
        }
    }
}

fn failed_with_disk_full(call: &Call, from: RunNanos) -> bool {
    call.sent >= from && matches!(&call.answer, CallResult::Failed { reason } if reason == DISK_FULL_REASON)
}

/// Returns true if a call shows that the cluster is still serving. Normally that requires a successful registration. If
/// too few nodes have free disk space to form a quorum (`quorum_lacks_disk_space`), it requires a successful renewal or
/// removal instead. Ignores calls sent before `from`.
fn shows_progress(call: &Call, from: RunNanos, quorum_lacks_disk_space: bool) -> bool {
    let renews = matches!(call.request, Request::Renew { .. });
    let allowed_when_full = renews || matches!(call.request, Request::Revoke { .. } | Request::Deregister { .. });
    let is_relevant = if quorum_lacks_disk_space {
        allowed_when_full
    } else {
        matches!(call.request, Request::Register { .. })
    };
    // A Renew call can succeed without renewing any lease, so check its outcomes.
    let accepted = if renews {
        renewed_any_lease(&call.answer)
    } else {
        matches!(call.answer, CallResult::Done { .. })
    };
    is_relevant && accepted && call.sent >= from
}
