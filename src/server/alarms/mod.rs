//! Raises and clears a node's alarms (ADR 26).
//!
//! An alarm is not stored or replicated. Each check looks for problems anew, so an alarm clears itself when its problem
//! is gone. Every node checks itself, and the leader also checks the other members.
//!
//! | module | contents |
//! |---|---|
//! | `local` | problems of this node: its quorum, disk, load, certificates and log output |
//! | `contents` | limits that are almost reached, and instances that an expiry guard keeps |
//! | `replication` | members that are unreachable, lagging or quarantined |
//! | `upgrade` | members with different versions, and an outdated format |
//! | `state_check` | members whose states differ |
//! | `tracker` | turns lasting problems into alarms, and logs them |

mod contents;
mod local;
mod replication;
mod state_check;
mod tracker;
mod upgrade;

use std::time::Duration;

use tokio::{sync::watch, time::Instant};

pub(super) use self::state_check::StateCheckCounts;
use self::{replication::ReplicationMonitor, tracker::Tracker};
use super::metrics::Sources;
use crate::{
    model::NodeName,
    node::{AlarmKind, Health, Node},
    raft::Timings,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest silence of a member or a quorum that is a problem. An election takes less time.
const SILENCE_MIN: Duration = Duration::from_secs(2);

/// A problem that a check has found. It becomes an alarm if it lasts.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Problem {
    kind: AlarmKind,
    /// The member that has the problem, or `None` if it concerns the cluster as a whole.
    member: Option<NodeName>,
    text: String,
}

impl Problem {
    fn new(kind: AlarmKind, member: Option<&NodeName>, text: impl Into<String>) -> Self {
        let (member, text) = (member.cloned(), text.into());
        Self { kind, member, text }
    }
}

/// Keeps [`Node::health`] up to date until the future is dropped.
pub(super) async fn monitor(node: Node, sources: Sources, timings: Timings, state_check_interval: Duration) {
    // These two checks call other nodes, so they run on their own and report their latest results.
    let (mismatch, versions) = (watch::Sender::new(None), watch::Sender::new(None));
    let silence_max = SILENCE_MIN.max(timings.election_max * 4);
    let check = async {
        let (mut tracker, mut replication) = (Tracker::default(), ReplicationMonitor::new(silence_max));
        loop {
            let (now, disk) = (Instant::now(), *sources.storage.disk.lock());
            let mut problems = local::problems(&node, &sources, silence_max);
            problems.extend(contents::problems(&node.state()));
            problems.extend(replication.problems(&node.raft().status(), &node.raft().configuration(), now));
            problems.extend(
                [&mismatch, &versions]
                    .iter()
                    .filter_map(|result| result.borrow().clone()),
            );
            node.set_health(Health {
                alarms: tracker.update(problems, now),
                disk_free_bytes: disk.free_bytes,
            });
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };
    let counts = &sources.counts.state_checks;
    tokio::join!(
        check,
        while_leader(&node, &mismatch, || state_check::run(
            &node,
            state_check_interval,
            counts,
            &mismatch
        )),
        while_leader(&node, &versions, || upgrade::run(&node, &versions)),
    );
}

/// Runs a check in each term in which this node is the leader, and clears its result afterwards.
async fn while_leader<F: Future>(node: &Node, result: &watch::Sender<Option<Problem>>, check: impl Fn() -> F) {
    let mut leadership = node.raft().leadership();
    while let Ok(lead) = leadership
        .wait_for(|state| state.lead.is_some())
        .await
        .map(|state| state.lead)
    {
        let lost = async { leadership.wait_for(|state| state.lead != lead).await.is_ok() };
        tokio::select! {
            _ = check() => {}
            _ = lost => {}
        }
        result.send_replace(None);
    }
}

/// Joins the names of members with commas.
fn join_names(names: &[NodeName]) -> String {
    names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
}
