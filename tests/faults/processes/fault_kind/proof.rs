//! Checks that a fault had an effect, and that the nodes reacted to it correctly.

use std::time::Duration;

use tokio::time::Instant;

use super::{ActiveFault, FaultKind, apply::FILLED_WITHIN};
use crate::{
    history::{Answer, Call, Request, RunNanos},
    processes::{gaps::has_renewed, test_run::TestRun},
};

/// The time within which a failed sync must have ended the node.
const SYNC_ERROR_MAX: Duration = Duration::from_secs(15);
/// The time within which a node must react to a full disk. It checks the free space every second.
const NOTICED_WITHIN: Duration = Duration::from_secs(2);
/// The log message of a node when its disk becomes full.
const LOW_SPACE: &str = "low disk space: delete files";
/// The log message of a node when there is enough free space again.
const ENOUGH_AGAIN: &str = "disk space recovered";
/// The error reason with which registrations are rejected.
const REFUSED: &str = "DISK_FULL";
/// The counter of log lines that were dropped because nobody read them.
const LINES_DROPPED: &str = "roster_log_lines_dropped_total";
/// The time within which a node drops another line if nobody reads its log.
const DROPPED_WITHIN: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which a disk must stay full after the nodes have reacted, so that enough clients notice.
const JUDGED_FOR: Duration = Duration::from_millis(1_500);

impl ActiveFault {
    /// Checks that at least one sync failed, and that the node then exited with an error.
    pub(super) fn check_failed_sync(&self, test: &mut TestRun, node: usize) {
        let server = &mut test.cluster.servers[node];
        let ended = server.wait_for_exit(SYNC_ERROR_MAX);
        // strace's output is complete after it has ended.
        server.untrace();
        let (met, name, output) = (server.injection_had_effect(), server.name.clone(), server.log_tail());
        test.cluster.kill(&[node]);
        let told = match (met, ended) {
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
        test.findings.violation("fsync-error-ends-the-node", told);
    }

    /// Checks that at least one sync was delayed.
    pub(super) fn check_slow_sync(&self, test: &mut TestRun, node: usize) {
        let server = &mut test.cluster.servers[node];
        server.untrace();
        if !server.injection_had_effect() {
            test.discard_fault(&self.fault, "the node synced nothing during the fault");
        }
    }

    /// Checks that the nodes drop log lines. Otherwise, the pipe wasn't full.
    pub(super) async fn check_unread_log(&self, test: &mut TestRun) {
        if !matches!(self.fault_kind, FaultKind::Unread(_)) {
            return;
        }
        for &node in &self.nodes {
            let deadline = Instant::now() + DROPPED_WITHIN;
            let dropped = test.cluster.counter(node, LINES_DROPPED).await;
            // If a node doesn't respond, its log may be blocking it. The checkers must detect that.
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
    /// If too few nodes for a quorum have free space, registrations must be rejected, while renewals and removals still
    /// work. Otherwise, all calls must work.
    pub(super) async fn check_full_disk(&self, test: &mut TestRun) {
        let full_after = match self.fault_kind {
            FaultKind::Full { .. } => NOTICED_WITHIN,
            FaultKind::FillUp(_) => FILLED_WITHIN + NOTICED_WITHIN,
            _ => return,
        };
        let held = self.begun.elapsed();
        if held <= full_after + JUDGED_FOR {
            return;
        }
        for &node in &self.nodes {
            let server = &test.cluster.servers[node];
            // A node logs this only when the state changes, and it may not have noticed that an earlier full disk was
            // emptied.
            let output = server.log();
            if output.rfind(LOW_SPACE) <= output.rfind(ENOUGH_AGAIN) {
                let description = format!(
                    "{} did not report within {held:?} that its disk is full: {}",
                    server.name,
                    server.log_tail()
                );
                test.findings.violation("full-disk-is-noticed", description);
            }
        }
        if !test.is_only_fault(&self.fault) {
            return;
        }
        let with_room = test.cluster.servers.len() - self.nodes.len();
        let quorum_is_full = with_room < test.cluster.quorum();
        let noticed = self.from + u64::try_from(full_after.as_nanos()).unwrap_or(u64::MAX);
        let (rejected, accepted) = test.recorder.with_history(|history| {
            (
                history.calls.iter().any(|call| is_refused(call, noticed)),
                history
                    .calls
                    .iter()
                    .any(|call| shows_progress(call, noticed, quorum_is_full)),
            )
        });
        if quorum_is_full && !rejected {
            let description = format!(
                "{}: no registration was rejected, although no quorum has free disk space",
                self.fault_kind
            );
            test.findings.violation("full-disk-refuses-registrations", description);
        }
        if !accepted {
            let what = if quorum_is_full {
                "renewal or removal"
            } else {
                "registration"
            };
            let description = format!("{}: no {what} succeeded for {:?}", self.fault_kind, held - full_after);
            test.findings.violation("full-disk-keeps-serving", description);
        }
    }
}

fn is_refused(call: &Call, from: RunNanos) -> bool {
    call.sent >= from && matches!(&call.answer, Answer::Failed { reason } if reason == REFUSED)
}

/// Returns whether a call shows that the cluster still serves requests: a successful registration, or with `no_room`, a
/// successful renewal or removal. Calls that were sent before `from` don't count.
fn shows_progress(call: &Call, from: RunNanos, no_room: bool) -> bool {
    let renews = matches!(call.request, Request::Renew { .. });
    let shrinks = renews || matches!(call.request, Request::Revoke { .. } | Request::Deregister { .. });
    let fits = if no_room {
        shrinks
    } else {
        matches!(call.request, Request::Register { .. })
    };
    // The response to a renewal may say that it had no effect.
    let accepted = if renews {
        has_renewed(&call.answer)
    } else {
        matches!(call.answer, Answer::Done { .. })
    };
    fits && accepted && call.sent >= from
}
