//! Raises and clears a node's alarms (docs/design/api.md).
//!
//! Alarms are not stored or replicated. Each check re-evaluates its conditions, so an alarm clears automatically once
//! its problem is resolved. Every node checks itself, and the leader also checks the other members.
//!
//! | module | contents |
//! |---|---|
//! | `local` | problems with this node's quorum, disk, load, connections, certificates and log output |
//! | `contents` | limits that are almost reached, and instances that an expiry guard is keeping alive |
//! | `tokens` | tokens that are still needed, and expire soon |
//! | `replication` | members that are unreachable, lagging or quarantined |
//! | `links` | slow links, and contact with other clusters |
//! | `upgrade` | members with different versions, and an outdated format |
//! | `state_check` | members whose states differ |
//! | `tracker` | raises and logs alarms for problems that persist |

mod contents;
mod links;
mod local;
mod problem;
mod replication;
mod state_check;
mod tokens;
mod tracker;
mod upgrade;

use std::time::Duration;

use tokio::{sync::watch, time::Instant};

pub(super) use self::state_check::StateCheckCounts;
use self::{problem::Problem, replication::ReplicationMonitor, tracker::Tracker};
use super::metrics::Sources;
use crate::{
    node::{Health, Node},
    raft::Timings,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum time that a member or a quorum must be unresponsive before a problem is reported. This is long enough
/// for an election to complete.
const CONTACT_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Keeps [`Node::health`] up to date until the future is dropped.
pub(super) async fn monitor(node: Node, sources: Sources, timings: Timings, state_check_interval: Duration) {
    // The state check and the version check call other nodes, so they run concurrently with the main loop and publish
    // their latest results on these channels.
    let (mismatch, versions) = (watch::Sender::new(None), watch::Sender::new(None));
    let contact_timeout = CONTACT_TIMEOUT_MIN.max(timings.election_max * 4);
    let check = async {
        let (mut tracker, mut replication) = (Tracker::default(), ReplicationMonitor::new(contact_timeout));
        loop {
            let (now, disk) = (Instant::now(), *sources.storage.disk.lock());
            let mut problems = local::problems(&node, &sources, contact_timeout);
            problems.extend(contents::problems(&node.state()));
            problems.extend(tokens::problem(&node));
            let (status, configuration) = (node.raft().status(), node.raft().configuration());
            problems.extend(replication.problems(&status, &configuration, now));
            problems.extend(links::problems(&node, &configuration, contact_timeout));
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

/// Runs `check` whenever this node becomes the leader. Clears `result` when the check ends or the node loses
/// leadership.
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
