//! A member of the cluster, and the API that the service layer calls.
//!
//! `forwarder` sends each call to the current leader, whose `proposer` batches the waiting writes into log entries.
//! Each node merges the renewals of its clients, runs the read barrier, and pins the registry's state for paginated
//! lists.
//!
//! The error of a failed write tells whether the write may have taken effect. A linearizable read reflects every write
//! that was acknowledged before it. No call waits longer than its caller's deadline.
//!
//! This module decodes no requests, and depends on neither gRPC nor openraft. The rules of the registry belong to the
//! state machine.

mod barrier;
mod batch;
mod clock;
mod error;
mod format;
mod forward_handler;
mod forwarder;
mod leader_clock;
mod pins;
mod proposer;
mod renewals;
mod status;

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{
    barrier::{Barrier, BarrierHandle},
    format::FormatUpgrade,
    forwarder::{Forwarder, QUORUM_WAIT_TIMEOUT},
    proposer::{Proposer, ProposerHandle},
    renewals::{RenewalMerger, RenewalMergerHandle},
};
pub use self::{
    clock::{Clock, MachineClock},
    error::NodeError,
    format::FORMAT_DELAY,
    pins::Pins,
    status::{NodeStatus, StateHash},
};
use crate::{
    model::{ClusterId, LeaseId, Member, NodeId, NodeName, Position, Revision, Selector, Term, limits::TTL_MIN_MS},
    peer::Peers,
    raft::Raft,
    registry::{RenewalOutcome, State},
    watch::{Hub, Start, Watch, WatchError},
    wire::request::{Consistency, ReadOptions, WatchStart},
};

/// The maximum time until a renewal is either confirmed or reported as unconfirmed.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The renewal timeout for a lease that this node doesn't know. The lease may be missing, or another node may just have
/// granted it, perhaps with the shortest TTL.
const UNKNOWN_LEASE_RENEWAL_TIMEOUT: Duration = Duration::from_millis(TTL_MIN_MS / 4);
/// The maximum time that a shutdown waits for a leadership transfer, and then for calls in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The components and settings of a node.
pub struct NodeParts {
    /// The cluster that this node belongs to.
    pub cluster_id: ClusterId,
    /// The id of this node.
    pub node_id: NodeId,
    /// The name of this node.
    pub name: NodeName,
    /// The Raft handle.
    pub raft: Raft,
    /// The hub that publishes the applied state.
    pub hub: Arc<Hub>,
    /// The connections to the other nodes.
    pub peers: Arc<Peers>,
    /// The time source.
    pub clock: Arc<dyn Clock>,
    /// The leader stops proposing if it hasn't heard from a quorum for this long. Set it to the election timeout.
    pub quorum_timeout: Duration,
    /// The time for which all members must support a newer format before it is used; see [`FORMAT_DELAY`].
    pub format_delay: Duration,
}

/// A handle to a running node; cheap to clone.
#[derive(Clone)]
pub struct Node(Arc<Inner>);

struct Inner {
    cluster_id: ClusterId,
    node_id: NodeId,
    name: NodeName,
    raft: Raft,
    hub: Arc<Hub>,
    peers: Arc<Peers>,
    clock: Arc<dyn Clock>,
    forwarder: Forwarder,
    proposer: ProposerHandle,
    renewals: RenewalMergerHandle,
    barrier: BarrierHandle,
    pins: Arc<Pins>,
    started_at: Duration,
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// A point-in-time view of the registry, and its age.
#[derive(Clone, Debug)]
pub struct Read {
    /// The registry's state.
    pub state: State,
    /// Whether the state may lack acknowledged writes. If false, it reflects all writes that were acknowledged before
    /// the read.
    pub stale: bool,
    /// For stale reads, an upper bound of the state's age. `None` if the age is unknown.
    pub age: Option<Duration>,
}

/// The result of renewing one lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewed {
    /// The state machine has processed the renewal, with this outcome.
    Known(RenewalOutcome),
    /// The renewal wasn't confirmed in time. It may still take effect.
    Unconfirmed,
}

impl Node {
    /// Starts the node's tasks.
    #[must_use]
    pub fn start(parts: NodeParts) -> Self {
        let NodeParts {
            cluster_id,
            node_id,
            name,
            raft,
            hub,
            peers,
            clock,
            quorum_timeout,
            format_delay,
        } = parts;
        let (stop, tasks) = (CancellationToken::new(), TaskTracker::new());
        let (proposer_task, proposer) = Proposer::new(raft.clone(), clock.clone(), quorum_timeout);
        let forwarder = Forwarder::new(node_id, raft.clone(), peers.clone(), proposer.clone(), clock.clone());
        let format_upgrade = FormatUpgrade {
            node_id,
            raft: raft.clone(),
            hub: hub.clone(),
            peers: peers.clone(),
            proposer: proposer.clone(),
            clock: clock.clone(),
            delay: format_delay,
        };
        let (renewals_task, renewals) = RenewalMerger::new(forwarder.clone());
        let (barrier_task, barrier) = Barrier::new(forwarder.clone(), hub.clone(), clock.clone());
        tasks.spawn(proposer_task.run(stop.clone()));
        tasks.spawn(renewals_task.run(stop.clone()));
        tasks.spawn(barrier_task.run(stop.clone()));
        tasks.spawn(format_upgrade.run(stop.clone()));
        let (pins, started_at) = (Arc::new(Pins::default()), clock.now());
        tasks.spawn(stop.clone().run_until_cancelled_owned({
            let (pins, hub) = (pins.clone(), hub.clone());
            async move { pins.evict_periodically(|| hub.view().state.replaced_bytes()).await }
        }));
        Self(Arc::new(Inner {
            cluster_id,
            node_id,
            name,
            raft,
            hub,
            peers,
            clock,
            forwarder,
            proposer,
            renewals,
            barrier,
            pins,
            started_at,
            stop,
            tasks,
        }))
    }

    /// Renews leases. Returns the revision at which they were renewed, and the results in the order of `ids`. They are
    /// reported as unconfirmed if the leader doesn't confirm them within 2 s, or within a quarter of the shortest TTL
    /// among them.
    pub async fn renew(&self, ids: Vec<LeaseId>) -> Result<(Revision, Vec<Renewed>), NodeError> {
        let deadline = Instant::now() + self.renewal_timeout(&ids);
        let count = ids.len();
        Ok(match self.0.renewals.renew(ids, deadline).await? {
            Some((results, revision)) => (revision, results.into_iter().map(Renewed::Known).collect()),
            None => (self.revision(), vec![Renewed::Unconfirmed; count]),
        })
    }

    fn renewal_timeout(&self, ids: &[LeaseId]) -> Duration {
        let view = self.0.hub.view();
        let timeout = |id: &LeaseId| {
            view.state
                .lease(*id)
                .map_or(UNKNOWN_LEASE_RENEWAL_TIMEOUT, |lease| lease.ttl.as_duration() / 4)
        };
        ids.iter()
            .map(timeout)
            .min()
            .unwrap_or(RENEWAL_TIMEOUT)
            .min(RENEWAL_TIMEOUT)
    }

    /// Returns a point-in-time view of the registry that is as fresh as `options` require.
    pub async fn read(&self, options: ReadOptions, deadline: Instant) -> Result<Read, NodeError> {
        let deadline = quorum_deadline(deadline);
        let min_revision = options.min_revision.unwrap_or_default();
        let Consistency::Stale { max_age } = options.consistency else {
            self.0.barrier.wait(deadline).await?;
            let state = self.state();
            check_revision_reached(min_revision, &state)?;
            return Ok(Read {
                state,
                stale: false,
                age: None,
            });
        };
        self.refresh_if_needed(min_revision, max_age, deadline).await?;
        // Read the age before the state: entries that are applied in between can only make the age too large.
        let age = self.0.barrier.age();
        Ok(Read {
            state: self.state(),
            stale: true,
            age,
        })
    }

    /// Waits on the read barrier if this node's state doesn't satisfy a stale read yet.
    async fn refresh_if_needed(
        &self,
        min_revision: Revision,
        max_age: Option<Duration>,
        deadline: Instant,
    ) -> Result<(), NodeError> {
        if min_revision > self.revision() {
            self.0.barrier.wait(deadline).await?;
            check_revision_reached(min_revision, &self.state())?;
        }
        let Some(max_age) = max_age else { return Ok(()) };
        let is_fresh = |age: Option<Duration>| age.is_some_and(|age| age <= max_age);
        if !is_fresh(self.0.barrier.age()) {
            // If this fails, the age check below returns `TooStale`.
            let _ = self.0.barrier.wait(deadline).await;
            let age = self.0.barrier.age();
            if !is_fresh(age) {
                return Err(NodeError::TooStale { age, max_age });
            }
        }
        Ok(())
    }

    /// Opens a watch. If it starts after a revision that this node hasn't reached, it waits on the read barrier first.
    pub async fn watch(&self, selector: Selector, start: WatchStart, deadline: Instant) -> Result<Watch, NodeError> {
        if self.0.stop.is_cancelled() {
            return Err(NodeError::ShuttingDown);
        }
        let start = match start {
            WatchStart::Snapshot => Start::Snapshot,
            WatchStart::Now => Start::Now,
            WatchStart::After(position) if position.cluster_id != self.0.cluster_id => Start::OtherCluster,
            WatchStart::After(Position { revision, .. }) => {
                if revision > self.revision() {
                    self.0.barrier.wait(quorum_deadline(deadline)).await?;
                }
                Start::After(revision)
            }
        };
        match self.0.hub.watch(selector, start) {
            Ok(watch) => Ok(watch),
            Err(WatchError::TooMany { limit }) => Err(NodeError::TooManyWatches { limit }),
            Err(WatchError::RevisionInFuture { requested, current }) => {
                Err(NodeError::RevisionInFuture { requested, current })
            }
        }
    }

    /// Requests a read index and waits until it is applied, which lowers [`Node::age`]. Ignores failures.
    pub async fn refresh_age(&self, deadline: Instant) {
        let _ = self.0.barrier.wait(quorum_deadline(deadline)).await;
    }

    /// Returns the time since the node started.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.0.clock.now().saturating_sub(self.0.started_at)
    }

    /// Returns an upper bound of the age of this node's state. Returns `None` if the node hasn't heard from a quorum
    /// since it started.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        self.0.barrier.age()
    }

    /// Returns the local state, which may be stale.
    #[must_use]
    pub fn state(&self) -> State {
        self.0.hub.view().state.clone()
    }

    /// Returns the revision of the local state.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.0.hub.view().state.revision()
    }

    /// Returns the states that are pinned for the later pages of lists.
    #[must_use]
    pub fn pins(&self) -> &Pins {
        &self.0.pins
    }

    /// Returns the id of the cluster.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.0.cluster_id
    }

    /// Returns the id of this node.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.0.node_id
    }

    /// Returns the name of this node.
    #[must_use]
    pub fn name(&self) -> &NodeName {
        &self.0.name
    }

    /// Returns the current term, as far as this node knows.
    #[must_use]
    pub fn term(&self) -> Term {
        self.0.forwarder.term()
    }

    /// Returns the current leader, if this node knows it.
    #[must_use]
    pub fn leader(&self) -> Option<Arc<Member>> {
        self.0.forwarder.leader_member()
    }

    /// Returns the position of a revision in this cluster's history.
    #[must_use]
    pub fn position(&self, revision: Revision) -> Position {
        Position {
            cluster_id: self.0.cluster_id,
            revision,
        }
    }

    /// Returns the members of the cluster, as far as this node knows.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        self.0.raft.members()
    }

    /// Returns the Raft handle.
    #[must_use]
    pub fn raft(&self) -> &Raft {
        &self.0.raft
    }

    /// Returns the connections to the other nodes.
    #[must_use]
    pub fn peers(&self) -> &Arc<Peers> {
        &self.0.peers
    }

    /// Returns the hub that publishes the applied state.
    #[must_use]
    pub fn hub(&self) -> &Arc<Hub> {
        &self.0.hub
    }

    /// Returns a token that is cancelled when the node starts to shut down. Streams must then close.
    #[must_use]
    pub fn stopping(&self) -> CancellationToken {
        self.0.stop.clone()
    }

    /// Returns the iteration count of the proposer's loop, which runs at least every 100 ms until the node stops.
    #[must_use]
    pub fn proposer_iterations(&self) -> u64 {
        self.0.proposer.iterations()
    }

    /// Transfers the leadership if this node is the leader and another voter can take over.
    pub async fn transfer_leadership(&self) {
        self.0.raft.transfer_leadership(DRAIN_TIMEOUT).await;
    }

    /// Rejects new calls, closes streams, and waits until the calls in flight have completed.
    pub async fn shut_down(&self) {
        self.0.stop.cancel();
        self.0.tasks.close();
        if tokio::time::timeout(DRAIN_TIMEOUT, self.0.tasks.wait()).await.is_err() {
            tracing::warn!("timed out waiting for calls in flight");
        }
    }
}

fn check_revision_reached(requested: Revision, state: &State) -> Result<(), NodeError> {
    let current = state.revision();
    if requested > current {
        Err(NodeError::RevisionInFuture { requested, current })
    } else {
        Ok(())
    }
}

/// Returns the deadline for finding a leader and a quorum.
fn quorum_deadline(deadline: Instant) -> Instant {
    deadline.min(Instant::now() + QUORUM_WAIT_TIMEOUT)
}
