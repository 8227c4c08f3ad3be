//! The status of a node, and the hash of its state.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::time::Instant;

use super::{Alarm, AlarmKind, Health, Node, NodeError, error::Failure};
use crate::{
    blocking,
    model::{self, LogIndex, Member, MemberRole},
    raft::Role,
    registry::AccessRules,
    wire::snapshot,
};

/// A node's status from its own point of view. It is available without a quorum.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    pub role: Role,
    pub leader: Option<Arc<Member>>,
    /// The index of the last entry in the node's log.
    pub log_index: LogIndex,
    pub applied_index: LogIndex,
    /// The time since the node last heard from a quorum, or `None` if it hasn't heard from one since startup.
    pub since_quorum: Option<Duration>,
    /// True if the replicated clock that expires leases is advancing, as far as the node can tell.
    pub lease_clock_running: bool,
    pub uptime: Duration,
}

impl NodeStatus {
    /// Returns the time since the node's last contact with a quorum, or the node's uptime if there has been no contact.
    pub(crate) fn quorum_age(&self) -> Duration {
        self.since_quorum.unwrap_or(self.uptime)
    }
}

/// The progress of a stop with `--stop-waits-for-voters`, which the other voters read in the node's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopPhase {
    Pending,
    Decided,
}

impl StopPhase {
    /// The role in the status of a node that has decided to stop.
    pub(crate) const DECIDED_ROLE: &str = "stopped";
}

/// A follower reports the lease clock as running if its state is at most this old.
const LEASE_CLOCK_STALE_AFTER: Duration = Duration::from_secs(2);

impl Node {
    /// Records the value of `--role`. Only the first call has an effect.
    pub(crate) fn set_role(&self, role: Option<MemberRole>) {
        self.0.role.get_or_init(|| role);
    }

    /// Records that this node serves other hosts without `--insecure`. Only the first call has an effect.
    pub(crate) fn set_guarded(&self, is_guarded: bool) {
        self.0.is_guarded.get_or_init(|| is_guarded);
    }

    /// Returns true if this node gives callers without a token nothing, until an operator has chosen their role.
    pub(crate) fn awaits_access_choice(&self, rules: &AccessRules) -> bool {
        self.is_guarded() && rules.is_open_by_default()
    }

    /// Returns the role of callers without a token on this node.
    pub(crate) fn anonymous_role(&self, rules: &AccessRules) -> Option<model::Role> {
        rules.anonymous().filter(|_| !self.awaits_access_choice(rules))
    }

    pub(crate) fn is_guarded(&self) -> bool {
        self.0.is_guarded.get() == Some(&true)
    }

    pub(crate) fn set_stop_phase(&self, phase: StopPhase) {
        *self.0.stop_phase.lock() = Some(phase);
    }

    pub(crate) fn stop_phase(&self) -> Option<StopPhase> {
        *self.0.stop_phase.lock()
    }

    /// Returns the alarm that announces a stop, unless the periodic check has raised it. That check is too late for a
    /// voter that is told to stop at the same time.
    pub(crate) fn pending_stop_alarm(&self, health: &Health) -> Option<Alarm> {
        let kind = AlarmKind::StopDelayed;
        health.alarms.iter().all(|alarm| alarm.kind != kind).then(|| Alarm {
            kind,
            member: Some(self.name().clone()),
            text: format!("{} was told to stop", self.name()),
            since: SystemTime::now(),
        })
    }

    pub(crate) fn is_replica(&self) -> bool {
        self.0.role.get() == Some(&Some(MemberRole::Replica))
    }

    pub fn status(&self) -> NodeStatus {
        let raft = self.raft().status();
        let age = self.age();
        let (since_quorum, lease_clock_running) = if raft.role == Role::Leader {
            let last_ack = self.raft().last_quorum_ack();
            (last_ack.map(|ack| ack.elapsed()), self.0.proposer.clock_running())
        } else {
            (age, age.is_some_and(|age| age <= LEASE_CLOCK_STALE_AFTER))
        };
        NodeStatus {
            role: raft.role,
            leader: self.leader(),
            log_index: raft.last_log_index,
            applied_index: self.hub().view().applied,
            since_quorum,
            lease_clock_running,
            uptime: self.uptime(),
        }
    }

    /// Waits until `index` is applied and hashes the state at exactly that index. Hashes the current state if `index`
    /// is `None`. Returns the log index and the hash.
    ///
    /// Returns `Ok(Err(applied_index))` if the node is already past `index`. Fails with `NoQuorum` if the node doesn't
    /// reach `index` before the deadline, or with `ShuttingDown` if the node is stopping.
    pub(crate) async fn state_hash(
        &self,
        index: Option<LogIndex>,
        deadline: Instant,
    ) -> Result<Result<(LogIndex, [u8; 32]), LogIndex>, NodeError> {
        let (applied_index, state) = match index {
            None => {
                let view = self.hub().view();
                (view.applied, view.state.clone())
            }
            Some(index) => match tokio::time::timeout_at(deadline, self.raft().state_at(index)).await {
                Ok(Some(state)) => (index, state),
                Ok(None) => return Ok(Err(self.hub().view().applied)),
                Err(_elapsed) => return Err(self.to_node_error(Failure::NoQuorum)),
            },
        };
        let hash = blocking::run(move || snapshot::state_hash(&state)).await;
        Ok(Ok((applied_index, hash.map_err(|_| NodeError::ShuttingDown)?)))
    }
}
