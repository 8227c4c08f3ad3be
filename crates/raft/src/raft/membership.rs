//! Performs cluster membership changes on the leader (docs/design/members.md).
//!
//! ```text
//! new node ──add_learner──► learner ──promote──► voter
//!                              └──────remove───────┴──► removed permanently
//! ```
//!
//! A learner may have the name of a voter that has lost its data. Promoting it removes that voter
//! (docs/design/members.md).
//!
//! Changes run one at a time. Each change starts from a committed configuration, after a quorum has confirmed the
//! leader. The change is only appended if the leader and the configuration are still the same. Changing the set of
//! voters requires two log entries: the joint configuration and the final configuration. If a change is interrupted
//! between the two entries, the next leader completes it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use openraft::{
    ChangeMembers, EntryPayload, Precondition,
    membership::{RaftMembership as _, RaftMembershipEdit as _},
};
use tokio::{
    sync::{OwnedMutexGuard, oneshot},
    time::{Instant, timeout_at},
};

use super::{
    DiskSpace, Raft, ReadIndexError, codec,
    configuration::{ID_OFFSET, acknowledged_end, is_joint, lag, log_end, since_contact},
    leadership::best_successor,
    shared::{ChangeState, SharedState, is_quorum},
    types::{CommittedLeader, LogId, Metrics, NodeAddress, StoredMembership, TypeConfig, Vote},
};
use crate::model::{
    Member, MemberRole, NodeId, NodeName, Term,
    limits::{MEMBERS_MAX, VOTERS_MAX},
};

/// A joining node may replace a member with the same name once that member has been unresponsive for this long.
const REPLACE_AFTER: Duration = Duration::from_secs(5);
/// The longest time that one call waits for members to catch up. The caller can try again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The additional time for members that respond, but may still be waiting for a slow disk.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
const INTERRUPTION_CHECK_INTERVAL: Duration = Duration::from_millis(250);

type Change = ChangeMembers<u64, NodeAddress>;
type Result<T, E = MembershipError> = std::result::Result<T, E>;

/// The reason why a membership change failed. After `OutcomeUnknown`, the change may still take effect. After any other
/// error, the configuration is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error("no leader is known; an election may be in progress")]
    NotLeader,
    #[error("cannot reach a quorum")]
    NoQuorum,
    #[error("the membership change was not confirmed in time, but may still complete")]
    OutcomeUnknown,
    #[error("another membership change is in progress")]
    InProgress,
    #[error("there is no member with id {0}")]
    NotFound(NodeId),
    #[error("{name} {}", if *is_responsive { format!("is {lag} entries behind") } else { "is unresponsive".into() })]
    NotCaughtUp {
        name: NodeName,
        lag: u64,
        is_responsive: bool,
    },
    #[error("{0} is a learner")]
    NotVoter(NodeName),
    #[error("{0} is the only voter")]
    LastVoter(NodeName),
    #[error(
        "without {name}, only {caught_up} of {voters} voters would be running and up to date, which is not a quorum"
    )]
    QuorumAtRisk {
        name: NodeName,
        caught_up: usize,
        voters: usize,
    },
    #[error("a cluster can have at most {VOTERS_MAX} voters")]
    TooManyVoters,
    #[error("a cluster can have at most {MEMBERS_MAX} members")]
    TooManyMembers,
    #[error(
        "{0} is already a voter. If it has lost its data, run `roster cluster remove {0}`, and then start this node \
         again; otherwise, choose another --name"
    )]
    NameTakenByVoter(NodeName),
    #[error("a learner named {0} is already running; stop it, or choose another --name")]
    NameTakenByLearner(NodeName),
    #[error("the member {0} is only replaced once it has been silent for {REPLACE_AFTER:?}")]
    NotSilent(NodeName),
    #[error("{0} is a replica, which never votes: restart it without --role replica first")]
    Replica(NodeName),
}

impl From<ReadIndexError> for MembershipError {
    fn from(error: ReadIndexError) -> Self {
        match error {
            ReadIndexError::NotLeader | ReadIndexError::ShuttingDown => Self::NotLeader,
            ReadIndexError::NoQuorum => Self::NoQuorum,
        }
    }
}

/// The exclusive right to make one membership change.
pub struct MembershipChange {
    raft: Arc<SharedState>,
    state: OwnedMutexGuard<ChangeState>,
    term: Term,
    /// The committed configuration that the change starts from.
    base: Arc<StoredMembership>,
    /// The index just past the last entry in the leader's log when the change began.
    log_end: u64,
    started_at: Instant,
    deadline: Instant,
}

impl Raft {
    /// Waits for earlier membership changes to finish, and confirms that this node is the leader. Calls on the returned
    /// `MembershipChange` time out at `deadline`, but a change that has already started continues in the background.
    pub async fn begin_change(&self, deadline: Instant) -> Result<MembershipChange> {
        if self.shared.leadership.borrow().lead.is_none() {
            return Err(MembershipError::NotLeader);
        }
        let lock = Arc::clone(&self.shared.change_lock).lock_owned();
        let state = timeout_at(deadline, lock)
            .await
            .map_err(|_| MembershipError::InProgress)?;
        // Confirm the leadership first. A change that turns out to be a no-op succeeds without committing anything, so
        // a deposed leader could otherwise report success based on a stale configuration.
        let confirmed = async {
            self.read_index().await?;
            MembershipChange::new(Arc::clone(&self.shared), state, deadline).await
        };
        let change = timeout_at(deadline, confirmed).await;
        let change = change.map_err(|_| MembershipError::NoQuorum)??;
        if is_joint(&change.base) {
            return Err(MembershipError::InProgress);
        }
        Ok(change)
    }
}

impl MembershipChange {
    async fn new(raft: Arc<SharedState>, state: OwnedMutexGuard<ChangeState>, deadline: Instant) -> Result<Self> {
        let term = raft.leadership.borrow().lead.ok_or(MembershipError::NotLeader)?.term;
        let vote = Vote::new_committed(term.0, raft.node_id.0);
        // Read the configuration from openraft's core, because the metrics may be stale.
        let (sender, receiver) = oneshot::channel();
        let request = raft.core.external_request(move |state| {
            let (effective, committed) = (state.membership_state.effective(), state.membership_state.committed());
            let _ = sender.send(match *state.vote_ref() == vote {
                true if effective.log_id() == committed.log_id() => Ok(Arc::clone(effective)),
                true => Err(MembershipError::InProgress),
                false => Err(MembershipError::NotLeader),
            });
        });
        request.await.map_err(|_| MembershipError::NotLeader)?;
        let base = receiver.await.map_err(|_| MembershipError::NotLeader)??;
        let base_end = base.log_id().map_or(0, |log_id| log_id.index() + 1);
        Ok(Self {
            log_end: raft.metrics(log_end).max(base_end),
            raft,
            state,
            term,
            base,
            started_at: Instant::now(),
            deadline,
        })
    }

    /// Returns the members as they were before this change began.
    pub fn members(&self) -> Vec<Member> {
        codec::members_of(self.base.membership())
    }

    fn member(&self, id: NodeId) -> Result<Member> {
        let member = self.members().into_iter().find(|member| member.node_id == id);
        member.ok_or(MembershipError::NotFound(id))
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.base.voter_ids().collect()
    }

    /// Adds a learner with the name and addresses of `node`, and returns its new id. Replaces an unresponsive learner
    /// with the same name, which may be left over from an interrupted join.
    ///
    /// A node with the name and peer address of an unresponsive voter is added as its replacement. The voter stays.
    pub async fn add_learner(mut self, node: &Member) -> Result<NodeId> {
        let members = self.members();
        let namesake = |is_voter| {
            members
                .iter()
                .find(|other| other.name == node.name && other.voter == is_voter)
        };
        let replaced = match (namesake(true), namesake(false)) {
            (Some(voter), _) if voter.peer_address != node.peer_address => {
                return Err(MembershipError::NameTakenByVoter(node.name.clone()));
            }
            (Some(voter), _) if self.time_since_contact(voter.node_id) < REPLACE_AFTER => {
                return Err(MembershipError::NotSilent(node.name.clone()));
            }
            (_, Some(learner)) if self.time_since_contact(learner.node_id) < REPLACE_AFTER => {
                // The learner can't be running at the address where the new node has just responded.
                return Err(match learner.peer_address == node.peer_address {
                    true => MembershipError::NotSilent(node.name.clone()),
                    false => MembershipError::NameTakenByLearner(node.name.clone()),
                });
            }
            (None, None) if members.len() >= MEMBERS_MAX => return Err(MembershipError::TooManyMembers),
            (_, learner) => learner.map(|learner| learner.node_id.0),
        };
        let id = self.base.log_id().map_or(0, |log_id| log_id.index()) + ID_OFFSET;
        let remove = Change::RemoveNodes(replaced.into_iter().collect());
        let add = Change::AddNodes(BTreeMap::from([(id, codec::address_of(node))]));
        self.commit(Change::Batch(vec![remove, add])).await?;
        Ok(NodeId(id))
    }

    /// Returns a lower bound on the time since a member last responded.
    fn time_since_contact(&mut self, id: NodeId) -> Duration {
        if let Some(silence) = self.raft.metrics(|metrics| since_contact(metrics, id.0)) {
            return silence;
        }
        let key = (self.term, *self.base.log_id());
        let conflict = &mut self.state.first_name_conflict;
        conflict.take_if(|(other, _)| *other != key);
        conflict.get_or_insert((key, Instant::now())).1.elapsed()
    }

    /// Stores the addresses of `node`. The caller must have verified that the member responds at its peer address.
    pub async fn set_addresses(self, node: &Member) -> Result<()> {
        let (current, address) = (self.member(node.node_id)?, codec::address_of(node));
        if codec::address_of(&current) == address {
            return Ok(());
        }
        self.commit(Change::SetNodes(BTreeMap::from([(node.node_id.0, address)])))
            .await
    }

    /// Promotes learners to voters, once all of them have caught up. Removes the voters that they replace.
    pub async fn promote(self, ids: &[NodeId]) -> Result<()> {
        let mut learners = ids.iter().map(|id| self.member(*id)).collect::<Result<Vec<_>>>()?;
        learners.retain(|member| !member.voter);
        let learner_ids: BTreeSet<u64> = learners.iter().map(|member| member.node_id.0).collect();
        if learner_ids.is_empty() {
            return Ok(());
        }
        let members = self.members();
        let replaced: Vec<_> = learners
            .iter()
            .filter_map(|learner| learner.predecessor(&members))
            .collect();
        let mut voters = &self.voters() | &learner_ids;
        voters.retain(|id| replaced.iter().all(|voter| voter.node_id.0 != *id));
        if voters.len() > VOTERS_MAX {
            return Err(MembershipError::TooManyVoters);
        }
        self.wait_until_caught_up(&learners).await?;
        for learner in learners {
            self.check_not_replica(learner).await?;
        }
        if let Some(voter) = replaced.first() {
            self.check_quorum(self.voters(), &voter.name).await?;
            self.check_quorum(voters.clone(), &voter.name).await?;
        }
        self.commit(Change::ReplaceAllVoters(voters)).await
    }

    async fn check_not_replica(&self, Member { node_id, name, .. }: Member) -> Result<()> {
        match timeout_at(self.deadline, self.raft.peers.role_of(node_id)).await {
            Ok(Ok(Some(MemberRole::Replica))) => Err(MembershipError::Replica(name)),
            Ok(Ok(_)) => Ok(()),
            _ => Err(MembershipError::NotCaughtUp {
                name,
                lag: 0,
                is_responsive: false,
            }),
        }
    }

    /// Removes a member, if it exists. Unless `force` is set, a quorum of the remaining voters must be caught up.
    ///
    /// The leader doesn't remove itself. It transfers its leadership and fails with `NotLeader`, so that the caller
    /// retries on the new leader.
    pub async fn remove(self, id: NodeId, force: bool) -> Result<()> {
        let Ok(member) = self.member(id) else { return Ok(()) };
        if !member.voter {
            return self.commit(Change::RemoveNodes(BTreeSet::from([id.0]))).await;
        }
        if self.voters().len() == 1 {
            return Err(MembershipError::LastVoter(member.name));
        }
        if !force {
            self.check_quorum(&self.voters() - &BTreeSet::from([id.0]), &member.name)
                .await?;
        }
        if id == self.raft.node_id {
            self.transfer_leadership(None).await?;
            return Err(MembershipError::NotLeader);
        }
        self.commit(Change::RemoveVoters(BTreeSet::from([id.0]))).await
    }

    /// Transfers leadership to the voter `to`, or to the most suitable voter if `to` is `None`. Returns the name of the
    /// new leader.
    pub async fn transfer_leadership(self, to: Option<NodeId>) -> Result<NodeName> {
        let target = match to.or_else(|| best_successor(&self.raft).map(NodeId)) {
            Some(id) => self.member(id)?,
            None if self.voters().len() > 1 => return Err(MembershipError::NoQuorum),
            None => return Err(MembershipError::LastVoter(self.member(self.raft.node_id)?.name)),
        };
        if !target.voter {
            return Err(MembershipError::NotVoter(target.name));
        }
        if target.node_id == self.raft.node_id {
            return Ok(target.name);
        }
        self.wait_until_caught_up(std::slice::from_ref(&target)).await?;
        let timeout = self.deadline.saturating_duration_since(Instant::now());
        let transfer = self.raft.transfer_leadership(
            target.node_id.0,
            timeout.min(TRANSFER_TIMEOUT + self.raft.log.commit_allowance()),
        );
        match transfer.await {
            Some(leader) if leader == target.node_id || to.is_none() => Ok(self.member(leader)?.name),
            _ => Err(MembershipError::OutcomeUnknown),
        }
    }

    /// Returns true if a member has acknowledged a message since this change began. An earlier
    /// acknowledgement isn't enough, because the member may have died since.
    fn has_responded(&self, metrics: &Metrics, id: u64) -> bool {
        let elapsed = self.started_at.elapsed();
        since_contact(metrics, id).is_some_and(|silence| silence <= elapsed)
    }

    /// Returns true if a member can acknowledge new entries. The member must be responsive, must have acknowledged all
    /// entries that were in the leader's log when this change began, and must be able to write to its disk.
    fn is_caught_up(&self, metrics: &Metrics, id: u64) -> bool {
        let has_log = id == metrics.id || acknowledged_end(metrics, id) >= self.log_end;
        has_log && self.has_responded(metrics, id) && self.raft.disks.reported_space(id) != Some(DiskSpace::Exhausted)
    }

    /// Sends a heartbeat, and waits until the members that have caught up satisfy `is_enough`, or the wait times out.
    async fn wait_for_members(&self, is_enough: impl Fn(&BTreeSet<u64>) -> bool) -> Result<()> {
        let heartbeat = self.raft.core.trigger().heartbeat().await;
        heartbeat.map_err(|_| MembershipError::NotLeader)?;
        let ids = || self.base.nodes().map(|(id, _)| *id);
        let respond = |metrics: &Metrics| is_enough(&ids().filter(|id| self.has_responded(metrics, *id)).collect());
        let are_done = |metrics: &Metrics| is_enough(&ids().filter(|id| self.is_caught_up(metrics, *id)).collect());
        self.wait_as_leader(CATCH_UP_TIMEOUT.max(self.raft.options.timings.election_max), are_done)
            .await?;
        if self.raft.metrics(respond) {
            self.wait_as_leader(SYNC_TIMEOUT, are_done).await?;
        }
        Ok(())
    }

    async fn wait_as_leader(&self, timeout: Duration, is_done: impl Fn(&Metrics) -> bool) -> Result<()> {
        let deadline = self.deadline.min(Instant::now() + timeout);
        let is_leader = |metrics: &Metrics| metrics.state.is_leader() && metrics.current_term == self.term.0;
        let check = |metrics: &Metrics| (is_done(metrics) || !is_leader(metrics)).then(|| is_leader(metrics));
        match self.raft.wait_for(deadline, check).await {
            Some(false) => Err(MembershipError::NotLeader),
            Some(true) | None => Ok(()),
        }
    }

    async fn wait_until_caught_up(&self, members: &[Member]) -> Result<()> {
        let find_lagging = |metrics: &Metrics| {
            let member = members
                .iter()
                .find(|member| !self.is_caught_up(metrics, member.node_id.0))?;
            Some(MembershipError::NotCaughtUp {
                name: member.name.clone(),
                lag: lag(metrics, member.node_id.0),
                is_responsive: self.has_responded(metrics, member.node_id.0),
            })
        };
        self.wait_for_members(|ids| members.iter().all(|member| ids.contains(&member.node_id.0)))
            .await?;
        self.raft.metrics(find_lagging).map_or(Ok(()), Err)
    }

    /// Checks that a quorum of `voters` has caught up, before the voter `removed` leaves.
    async fn check_quorum(&self, voters: BTreeSet<u64>, removed: &NodeName) -> Result<()> {
        let caught_up = |metrics: &Metrics| -> BTreeSet<u64> {
            let ids = voters.iter().copied();
            ids.filter(|id| self.is_caught_up(metrics, *id)).collect()
        };
        let has_quorum = |ids: &BTreeSet<u64>| is_quorum(std::slice::from_ref(&voters), ids);
        self.wait_for_members(has_quorum).await?;
        if has_quorum(&self.raft.metrics(caught_up)) {
            return Ok(());
        }
        Err(MembershipError::QuorumAtRisk {
            name: removed.clone(),
            caught_up: self.raft.metrics(caught_up).len(),
            voters: voters.len(),
        })
    }

    /// Commits a change in a task of its own, so that a caller who gives up can't interrupt it.
    async fn commit(self, change: Change) -> Result<()> {
        let (raft, deadline) = (Arc::clone(&self.raft), self.deadline);
        let task = raft.stopping.clone().run_until_cancelled_owned(self.run(change));
        let task = raft.core_tasks.spawn_on(task, &raft.options.runtime);
        match timeout_at(deadline, task).await {
            Ok(Ok(Some(result))) => result,
            _ => Err(MembershipError::OutcomeUnknown),
        }
    }

    /// Runs a membership change until it completes or the term ends. Holds the membership change lock throughout.
    async fn run(self, change: Change) -> Result<()> {
        let mut leadership = self.raft.leadership.clone();
        let log_id = tokio::select! {
            // After an error, it is unknown whether the joint configuration was appended.
            log_id = self.append(change) => log_id,
            _ = leadership.wait_for(|leadership| leadership.term != self.term) => None,
        };
        let log_id = Some(log_id.ok_or(MembershipError::OutcomeUnknown)?);
        // Wait for openraft's metrics to reflect the change, so that callers see it in `Raft::configuration`.
        let is_visible = |metrics: &Metrics| (*metrics.committed_membership_config.log_id() >= log_id).then_some(());
        self.raft.wait_for(Instant::now() + CATCH_UP_TIMEOUT, is_visible).await;
        Ok(())
    }

    /// Appends the configurations of a change, and returns the id of the final one once it is committed.
    async fn append(&self, change: Change) -> Option<LogId> {
        let core = &self.raft.core;
        let current = self.base.membership();
        let target = change.clone().apply(current, false).ok()?;
        let mut previous = *self.base.log_id();
        // openraft would skip the joint configuration if only one voter changes (docs/design/consensus.md).
        if current.get_joint_config().last() != target.get_joint_config().last() {
            let joint = core.append_membership(
                current.joint_with(&target),
                EntryPayload::Blank,
                self.preconditions(previous),
            );
            previous = Some(joint.await.ok()?.log_id);
        }
        let response = core.change_membership_if(change, false, self.preconditions(previous));
        Some(response.await.ok()?.log_id)
    }

    /// Requires that this node still leads the same term, and that `previous` is still the latest configuration.
    fn preconditions(&self, previous: Option<LogId>) -> [Precondition<TypeConfig>; 2] {
        [
            Precondition::CommittedLeaderId {
                committed_leader_id: CommittedLeader::new(self.term.0),
            },
            Precondition::LastMembershipLogId {
                last_membership_log_id: previous,
            },
        ]
    }
}

/// On the leader, moves from a joint configuration to the final configuration if the change that began the transition
/// is no longer running. Runs until the node stops.
pub(super) async fn complete_interrupted_changes(raft: Arc<SharedState>) {
    loop {
        tokio::time::sleep(INTERRUPTION_CHECK_INTERVAL).await;
        if !raft.metrics(|metrics| metrics.state.is_leader() && is_joint(&metrics.membership_config)) {
            continue;
        }
        // Wait for the lock instead of using `try_lock`. Callers that keep retrying while the configuration is joint
        // could otherwise starve this task.
        let state = Arc::clone(&raft.change_lock).lock_owned().await;
        if let Ok(change) = MembershipChange::new(Arc::clone(&raft), state, Instant::now()).await
            && is_joint(&change.base)
            // An empty change makes openraft leave the joint configuration.
            && change.run(Change::AddVoterIds(BTreeSet::new())).await.is_ok()
        {
            tracing::info!(target: "roster::raft::membership", "completed an interrupted membership change");
        }
    }
}
