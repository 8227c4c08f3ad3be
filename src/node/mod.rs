//! A member of the cluster, and the API that the service layer calls.
//!
//! [`forward`] sends each call to the current leader, whose [`proposer`] batches the waiting writes into log entries.
//! Each node batches its clients' lease renewals and read index requests, and pins point-in-time views of the registry
//! so that all pages of a paginated list reflect the same revision.
//!
//! The error of a failed write tells whether the write may have taken effect. A linearizable read reflects every write
//! that was acknowledged before it. No call waits longer than its caller's deadline.
//!
//! This module doesn't decode client requests, and depends on neither gRPC nor openraft. The rules of the registry
//! belong to the state machine.

mod active_watches;
mod alarms;
mod barrier;
mod batch;
mod clock;
mod datacenters;
mod detach;
mod error;
mod format;
mod forward;
mod full_disks;
mod membership;
mod pins;
mod promotion;
mod proposer;
mod renewals;
mod space;
mod start;
mod status;
mod token_expiry;
pub(crate) mod usage;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use arc_swap::ArcSwap;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

pub(crate) use self::active_watches::Activity;
pub(crate) use self::alarms::{Alarm, AlarmKind, Health};
pub(crate) use self::datacenters::{Datacenters, Mirror, Remote, Source, SourceError};
pub(crate) use self::format::check_member_format;
pub(crate) use self::renewals::RenewalPace;
pub(crate) use self::space::Shortage;
pub(crate) use self::status::StopPhase;
use self::{
    active_watches::ActiveWatches,
    barrier::BarrierHandle,
    batch::Sender,
    clock::LeaderClock,
    error::Failure,
    full_disks::DiskReport,
    proposer::ProposerHandle,
    renewals::{ClientRenewals, RenewalCounts},
    usage::Usage,
};
pub use self::{
    clock::{Clock, SystemClock},
    error::NodeError,
    format::FORMAT_UPGRADE_DELAY,
    membership::{JoinReply, StopReason},
    pins::Pins,
    status::NodeStatus,
};
pub use crate::raft::{Configuration, MembershipError};
use crate::{
    model::{ClusterId, Member, MemberRole, NodeId, NodeName, Position, Revision, Selector, Term},
    mount::Mounts,
    peer::Peers,
    raft::{Leadership, Raft},
    registry::State,
    watch::{Hub, Start, Watch, WatchError},
    wire::request::{Consistency, ReadOptions, WatchStart},
};

/// An opaque guard, such as a permit, that counts a pending write towards a limit until the guard is dropped.
type Guard = Arc<dyn Send + Sync>;

/// The timeout for finding a leader with a quorum. It is long enough to ride out an election, but short enough to leave
/// most callers time to try another node.
const QUORUM_WAIT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The maximum duration of a call that needs a quorum, regardless of its deadline.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for each shutdown phase: transferring leadership and draining in-flight calls.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// A resumed watch waits in the hub's scan queue if the number of changes to scan, multiplied by the cost of its
/// selector, exceeds this limit.
const INLINE_RESUME_MAX_COST: usize = 1_024;

pub struct NodeParts {
    pub cluster_id: ClusterId,
    pub node_id: NodeId,
    pub name: NodeName,
    pub raft: Raft,
    pub hub: Arc<Hub>,
    pub peers: Arc<Peers>,
    pub clock: Arc<dyn Clock>,
    /// The leader stops proposing if it hasn't heard from a quorum for this long. Set it to the election timeout.
    pub quorum_timeout: Duration,
    /// The delay before a format upgrade. Always [`FORMAT_UPGRADE_DELAY`], except in tests.
    pub format_delay: Duration,
    pub mounts: Mounts,
}

/// A handle to a running node; cheap to clone.
#[derive(Clone)]
pub struct Node(Arc<Inner>);

struct Inner {
    parts: NodeParts,
    leadership: watch::Receiver<Leadership>,
    leader_clock: LeaderClock,
    proposer: ProposerHandle,
    renewals: Sender<ClientRenewals>,
    renewal_counts: RenewalCounts,
    barrier: BarrierHandle,
    health: ArcSwap<Health>,
    disk_report: DiskReport,
    pins: Arc<Pins>,
    usage: Usage,
    active_watches: ActiveWatches,
    datacenters: OnceLock<Arc<Datacenters>>,
    check_in_requested: Notify,
    role: OnceLock<Option<MemberRole>>,
    is_guarded: OnceLock<bool>,
    stop_phase: parking_lot::Mutex<Option<StopPhase>>,
    started_at: Duration,
    started_with_data: bool,
    /// Cancelled when the node shuts down.
    shutdown: CancellationToken,
    /// A child of `shutdown`, which is also cancelled when the node is quarantined.
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// The consistency guarantee of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The response reflects every write that was acknowledged before the request arrived.
    Linearizable,
    /// The response comes from the node's local state. Holds an upper bound on the state's age, if known.
    Stale(Option<Duration>),
}

impl Node {
    /// Returns a point-in-time view of the registry that is as fresh as `options` require.
    pub async fn read(&self, options: ReadOptions, deadline: Instant) -> Result<(State, Freshness), NodeError> {
        self.ensure_not_quarantined()?;
        let deadline = quorum_deadline(deadline);
        let requested = options.min_revision.unwrap_or_default();
        if options.consistency == Consistency::Linearizable || requested > self.revision() {
            self.read_barrier(deadline).await?;
            let current = self.revision();
            if requested > current {
                return Err(NodeError::RevisionInFuture { requested, current });
            }
        }
        let freshness = match options.consistency {
            Consistency::Linearizable => Freshness::Linearizable,
            Consistency::Stale { max_age } => {
                if let Some(max_age) = max_age {
                    self.ensure_max_age(max_age, deadline).await?;
                }
                Freshness::Stale(self.age())
            }
        };
        // Read the age first and the state second, so that a concurrent apply can only make the age an overestimate.
        Ok((self.state(), freshness))
    }

    /// Fails if this node's log has been proven wrong. Such a node only reports its own status.
    pub(crate) fn ensure_not_quarantined(&self) -> Result<(), NodeError> {
        self.raft().quarantine().map(NodeError::Quarantined).map_or(Ok(()), Err)
    }

    /// Refreshes the local state if it is older than `max_age`. Fails with `TooStale` if it is still too old.
    async fn ensure_max_age(&self, max_age: Duration, deadline: Instant) -> Result<(), NodeError> {
        if self.age().is_some_and(|age| age <= max_age) {
            return Ok(());
        }
        self.refresh_age(deadline).await;
        match self.age() {
            Some(age) if age <= max_age => Ok(()),
            age => Err(NodeError::TooStale { age, max_age }),
        }
    }

    /// Opens a watch. Waits on the read barrier first if this node hasn't reached the start revision.
    ///
    /// [`Hub::publish`] wakes the watch, and [`Watch::next`] returns the changes.
    pub async fn watch(&self, selector: Selector, start: WatchStart, deadline: Instant) -> Result<Watch, NodeError> {
        if self.0.stop.is_cancelled() {
            return Err(NodeError::ShuttingDown);
        }
        let start = match start {
            WatchStart::Snapshot => Start::Snapshot,
            WatchStart::Now => Start::Now,
            WatchStart::After(position) if position.cluster_id != self.0.parts.cluster_id => Start::OtherCluster,
            WatchStart::After(Position { revision, .. }) => {
                if revision > self.revision() {
                    self.read_barrier(quorum_deadline(deadline)).await?;
                }
                if self.hub().history_len_after(revision) > INLINE_RESUME_MAX_COST / selector.cost() {
                    self.hub().wait_for_scan_turn().await;
                }
                Start::After(revision)
            }
        };
        self.open_watch(self.hub(), selector, start)
    }

    /// Opens a watch that starts at the next change. The caller is expected to read the current state after opening the
    /// watch.
    pub(crate) fn watch_from_now(&self, selector: Selector) -> Result<Watch, NodeError> {
        self.open_watch(self.hub(), selector, Start::Now)
            .map(Watch::without_coalescing)
    }

    /// Returns the number of watches on the node's own state and on its mirrors.
    pub(crate) fn watch_count(&self) -> usize {
        let remote: usize = self
            .datacenters()
            .mirrors()
            .map(|mirror| mirror.hub.watch_count())
            .sum();
        self.hub().watch_count() + remote
    }

    /// Notes that a watch has had changes. Returns the number of watches that recently have.
    pub(crate) fn count_active_watch(&self, activity: &mut Activity) -> usize {
        self.0.active_watches.count(activity, self.uptime())
    }

    pub(crate) fn open_watch(&self, hub: &Arc<Hub>, selector: Selector, start: Start) -> Result<Watch, NodeError> {
        let limit = self.hub().watch_limit();
        if self.watch_count() >= limit {
            return Err(NodeError::TooManyWatches { limit });
        }
        hub.watch(selector, start).map_err(|error| match error {
            WatchError::TooManyWatches { limit } => NodeError::TooManyWatches { limit },
            WatchError::RevisionInFuture { requested, current } => NodeError::RevisionInFuture { requested, current },
        })
    }

    /// Performs a ReadIndex round to refresh this node's staleness bound ([`Node::age`]). Ignores failures.
    pub async fn refresh_age(&self, deadline: Instant) {
        let _ = self.read_barrier(quorum_deadline(deadline)).await;
    }

    pub fn uptime(&self) -> Duration {
        self.now().saturating_sub(self.0.started_at)
    }

    fn now(&self) -> Duration {
        self.0.parts.clock.now()
    }

    /// Returns false until the node has loaded the registry, from the leader or from its own disk. Before that, its
    /// state isn't merely stale: it is empty, or only the beginning of the log. A quarantined node's state never counts.
    pub(crate) fn is_loaded(&self) -> bool {
        let has_data = self.age().is_some() || (self.0.started_with_data && self.raft().has_applied_own_join());
        has_data && self.raft().quarantine().is_none()
    }

    /// Returns the local state, which may be stale.
    pub fn state(&self) -> State {
        self.hub().view().state.clone()
    }

    pub fn revision(&self) -> Revision {
        self.hub().view().state.revision()
    }

    pub fn pins(&self) -> &Pins {
        &self.0.pins
    }

    pub(crate) fn usage(&self) -> &Usage {
        &self.0.usage
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.0.parts.cluster_id
    }

    pub fn node_id(&self) -> NodeId {
        self.0.parts.node_id
    }

    pub fn name(&self) -> &NodeName {
        &self.0.parts.name
    }

    /// Returns the current term, as far as this node knows.
    pub fn term(&self) -> Term {
        self.0.leadership.borrow().term
    }

    pub fn leader(&self) -> Option<Arc<Member>> {
        self.0.leadership.borrow().leader_member.clone()
    }

    pub(crate) fn leader_id(&self) -> Option<NodeId> {
        self.0.leadership.borrow().leader
    }

    /// Returns the client error for a failure that won't be retried.
    fn to_node_error(&self, failure: Failure) -> NodeError {
        NodeError::from_failure(failure, "writes", self.leader().map(|leader| leader.name.clone()))
    }

    pub fn position(&self, revision: Revision) -> Position {
        Position {
            cluster_id: self.0.parts.cluster_id,
            revision,
        }
    }

    pub fn raft(&self) -> &Raft {
        &self.0.parts.raft
    }

    pub(crate) fn mounts(&self) -> &Mounts {
        &self.0.parts.mounts
    }

    pub fn peers(&self) -> &Arc<Peers> {
        &self.0.parts.peers
    }

    pub fn hub(&self) -> &Arc<Hub> {
        &self.0.parts.hub
    }

    /// Returns a token that is cancelled when the node starts to shut down, or is quarantined. Streams must then close.
    pub fn stopping(&self) -> CancellationToken {
        self.0.stop.clone()
    }

    /// Like [`Node::stopping`], for the tasks that keep reporting on a quarantined node.
    pub(crate) fn shutting_down(&self) -> CancellationToken {
        self.0.shutdown.clone()
    }

    /// Returns the iteration count of the proposer's loop, which runs at least every 100 ms until the node stops.
    pub(crate) fn proposer_iterations(&self) -> u64 {
        self.0.proposer.iterations()
    }

    /// Transfers the leadership if this node is the leader and another voter can take over.
    pub async fn transfer_leadership(&self) {
        self.raft().transfer_leadership(DRAIN_TIMEOUT).await;
    }

    /// Rejects new calls, closes streams, and waits until the calls in flight have completed.
    pub async fn shut_down(&self) {
        self.0.shutdown.cancel();
        self.0.tasks.close();
        if tokio::time::timeout(DRAIN_TIMEOUT, self.0.tasks.wait()).await.is_err() {
            tracing::warn!("timed out waiting for calls in flight");
        }
    }

    pub(crate) fn health(&self) -> Arc<Health> {
        self.0.health.load_full()
    }

    pub(crate) fn set_health(&self, health: Health) {
        self.0.health.store(Arc::new(health));
    }
}

/// Returns the deadline for finding a leader and a quorum.
fn quorum_deadline(deadline: Instant) -> Instant {
    deadline.min(Instant::now() + QUORUM_WAIT_TIMEOUT)
}
