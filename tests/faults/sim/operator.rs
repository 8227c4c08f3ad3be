//! Changes the members of the simulated cluster while the nemesis injects faults.
//!
//! The operator picks a random [`DesiredRole`] for a machine, and retries the necessary calls until the committed
//! configuration reflects that role. It works on several machines concurrently, and takes risks: it tries to promote
//! learners that haven't started yet, and sometimes forces removals. However, it never causes a permanent loss of
//! quorum: it wipes at most one voter at a time, and removes no other voter until the wiped voter has been removed.

mod calls;
mod repair;

use std::{collections::BTreeMap, time::Duration};

use rand::{Rng as _, seq::IndexedRandom as _};

use self::calls::{Call, Calls};
use super::{
    cluster::SimCluster, configurations::ConfigurationEntry, fault_kind::FaultKind, nemesis::Nemesis,
    removals::RemovalChecker,
};
use crate::{
    check::{JOINT_TIMEOUT, REMOVED_EXIT_TIMEOUT},
    history::{Event, MembershipView},
    recorder::Recorder,
    traffic::MemberChange,
};

const FIRST_ACTION_AT: Duration = Duration::from_secs(1);
const CONCURRENT_CALLS_MAX: usize = 3;
/// The timeout for every machine to reach its desired role once the faults have ended. A single lost Join response
/// causes a delay of 5 s.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which a removed node is wiped if it still hasn't learned of its removal. This is longer than
/// `REMOVED_EXIT_TIMEOUT`, so that a removed node that fails to exit is reported before it is wiped.
const WIPE_DELAY_MAX: Duration = REMOVED_EXIT_TIMEOUT.saturating_add(Duration::from_secs(8));
/// The later phases of a run need this many voters, so that a minority can fail.
const FINAL_VOTERS_MIN: usize = 3;
/// The faults to choose from when interrupting a joint configuration.
const JOINT_FAULTS: [FaultKind; 5] = [
    FaultKind::KillLeader,
    FaultKind::KillLeader,
    FaultKind::IsolatedLeader,
    FaultKind::PowerCutSeveral,
    FaultKind::Partition,
];
// The two removal counters reflect the node's state when its removal is planned, not when the removal commits. Every
// planned removal is eventually completed.
const LEADER_REMOVALS: &str = "leader removals";
const STOPPED_NODE_REMOVALS: &str = "removals of stopped nodes";
const LOST_DISKS: &str = "lost disks";

/// The desired role of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DesiredRole {
    Voter,
    Learner,
    Spare,
}

/// Plans and makes membership changes.
pub(super) struct Operator {
    goals: Vec<DesiredRole>,
    voters_min: usize,
    pause_ms: u64,
    next_action_at: Duration,
    next_call_at: Duration,
    calls: Calls,
    /// The log index of the last joint configuration that the operator saw, and the time at which to interrupt it with
    /// a fault, if one is scheduled.
    joint: (u64, Option<Duration>),
    /// The number of configurations that were checked for M4 after the faults had ended.
    joint_checks: u64,
    /// The time at which the operator first saw each removal, by node id.
    removed_since: BTreeMap<u64, Duration>,
    removals: RemovalChecker,
    view: MembershipView,
    counts: BTreeMap<&'static str, u64>,
    recorder: Recorder,
}

impl Operator {
    /// Creates an operator whose first change is to add a voter.
    pub(super) fn new(cluster: &mut SimCluster, recorder: Recorder) -> Self {
        let mut goals = vec![DesiredRole::Spare; cluster.machines.len()];
        goals[..=cluster.nodes().len()].fill(DesiredRole::Voter);
        Self {
            goals,
            voters_min: *[1, 2, 3, 3].choose(&mut cluster.rng).expect("never empty"),
            pause_ms: *[300, 600, 1_200].choose(&mut cluster.rng).expect("never empty"),
            next_action_at: FIRST_ACTION_AT,
            next_call_at: FIRST_ACTION_AT,
            calls: Calls::new(cluster, recorder.clone()),
            joint: (0, None),
            joint_checks: 0,
            removed_since: BTreeMap::new(),
            removals: RemovalChecker::default(),
            view: MembershipView::default(),
            counts: [LEADER_REMOVALS, STOPPED_NODE_REMOVALS, LOST_DISKS]
                .map(|name| (name, 0))
                .into(),
            recorder,
        }
    }

    /// Returns the counts of the events that can't be derived from the committed log, by kind.
    pub(super) fn counts(&self) -> BTreeMap<&'static str, u64> {
        let transfers = self.calls.state().succeeded.get("transfer").copied();
        let mut counts = self.counts.clone();
        counts.insert("transfers", transfers.unwrap_or(0));
        counts.insert("exits after removal", self.removals.exits.len() as u64);
        counts
    }

    /// Returns the number of checks that each checker has performed.
    pub(super) fn checks_performed(&self) -> [(&'static str, u64); 2] {
        [("M4", self.joint_checks), ("M5", self.removals.exits.len() as u64)]
    }

    /// Plans new membership changes and advances those in progress. Call this before each simulation step while random
    /// faults are being injected.
    pub(super) fn update_and_act(&mut self, cluster: &mut SimCluster, nemesis: &mut Nemesis) -> Result<(), String> {
        self.update(cluster)?;
        if cluster.now() >= self.next_action_at {
            self.take_random_action(cluster, nemesis);
            self.next_action_at = cluster.now() + random_ms(cluster, 0..2 * self.pause_ms);
        }
        self.interrupt_joint_configuration(cluster, nemesis);
        Ok(())
    }

    /// Runs the healed cluster until every machine is in its desired role. Checks that the cluster leaves each joint
    /// configuration within `JOINT_TIMEOUT` (M4).
    pub(super) fn settle(&mut self, cluster: &mut SimCluster) -> Result<(), String> {
        self.settle_with_voters(cluster, FINAL_VOTERS_MIN)
    }

    /// Adds or removes voters until the settled cluster has `count`.
    pub(super) fn resize(&mut self, cluster: &mut SimCluster, count: usize) -> Result<(), String> {
        while self.desired_voter_count() > count {
            let node = cluster.random_voters(1)[0];
            self.goals[node] = DesiredRole::Spare;
            self.settle_with_voters(cluster, count)?;
        }
        self.settle_with_voters(cluster, count)
    }

    fn settle_with_voters(&mut self, cluster: &mut SimCluster, voters_min: usize) -> Result<(), String> {
        let healed_at = cluster.now();
        let mut unchanged = (0, healed_at);
        loop {
            self.plan_final_voters(cluster, voters_min);
            self.update(cluster)?;
            let (now, current) = (cluster.now(), cluster.invariants.configurations.current());
            if current.index != unchanged.0 {
                unchanged = (current.index, now);
                self.joint_checks += 1;
            }
            let is_joint = current.configuration.is_joint();
            let is_in_desired_state = (0..self.goals.len()).all(|node| self.is_in_desired_state(cluster, node));
            let has_enough_voters = self.desired_voter_count() >= voters_min;
            if is_in_desired_state && has_enough_voters && !is_joint && self.calls.state().in_flight == 0 {
                self.record_view(cluster);
                return Ok(());
            }
            let problem = if is_joint && now - unchanged.1 > JOINT_TIMEOUT {
                format!("M4: the configuration was still joint {JOINT_TIMEOUT:?} after all faults had ended")
            } else if now - healed_at > SETTLE_TIMEOUT {
                format!("A3: the membership changes didn't complete within {SETTLE_TIMEOUT:?} of the last fault")
            } else {
                cluster.step()?;
                continue;
            };
            return Err(format!(
                "{problem}: {:?}; goals: {:?}; last error: {}; {}",
                current.configuration,
                self.goals,
                self.calls.state().last_error,
                cluster.describe_nodes()
            ));
        }
    }

    /// Plans more voters, up to `voters_min`. A removal is never called off, because a call that wasn't confirmed may
    /// still take effect.
    fn plan_final_voters(&mut self, cluster: &SimCluster, voters_min: usize) {
        for node in 0..self.goals.len() {
            let is_being_removed = self.goals[node] == DesiredRole::Spare && !self.is_in_desired_state(cluster, node);
            if !is_being_removed && self.desired_voter_count() < voters_min {
                self.goals[node] = DesiredRole::Voter;
            }
        }
    }

    fn update(&mut self, cluster: &mut SimCluster) -> Result<(), String> {
        if cluster.is_check_step() {
            self.removals.check(cluster)?;
            self.record_view(cluster);
            if cluster.now() >= self.next_call_at {
                (0..self.goals.len()).for_each(|node| self.prepare_machine(cluster, node));
                self.make_next_call(cluster);
                self.next_call_at = cluster.now() + random_ms(cluster, 0..250);
            }
        }
        Ok(())
    }

    fn record_view(&mut self, cluster: &SimCluster) {
        let configurations = &cluster.invariants.configurations;
        let members = &configurations.current().configuration.members;
        let ids = cluster
            .machines
            .iter()
            .filter_map(|it| Some((it.name.clone(), it.id()?)));
        let view = MembershipView {
            at: self.view.at,
            voters: configurations
                .current_and_pending()
                .flat_map(|it| it.voters.clone())
                .collect(),
            nodes: ids.filter(|(_, id)| members.contains_key(id)).collect(),
        };
        if view != self.view {
            let at = cluster.now_nanos();
            self.view = MembershipView { at, ..view };
            self.recorder.record(Event::View(self.view.clone()));
        }
    }

    /// Picks a random action: add, promote, remove, wipe or move a node, or transfer the leadership. Does nothing if
    /// the action isn't safe now.
    fn take_random_action(&mut self, cluster: &mut SimCluster, nemesis: &mut Nemesis) {
        let node = cluster.leader_or_random_node();
        let is_in_desired_state = self.is_in_desired_state(cluster, node);
        match cluster.rng.random_range(0..12) {
            0..4 => {
                let is_candidate =
                    |node: &usize| self.goals[*node] != DesiredRole::Voter && self.is_in_desired_state(cluster, *node);
                let candidates: Vec<usize> = (0..self.goals.len()).filter(is_candidate).collect();
                if let Some(&node) = candidates.choose(&mut cluster.rng) {
                    let stays_learner = self.goals[node] == DesiredRole::Spare && cluster.random_ratio(1, 3);
                    self.goals[node] = if stays_learner {
                        DesiredRole::Learner
                    } else {
                        DesiredRole::Voter
                    };
                }
            }
            4..7 if is_in_desired_state && self.may_remove(cluster, node) => {
                self.goals[node] = DesiredRole::Spare;
                self.increment_if(LEADER_REMOVALS, cluster.leader() == Some(node));
                self.increment_if(STOPPED_NODE_REMOVALS, cluster.down.contains(&node));
            }
            7..9 if is_in_desired_state && self.may_wipe(cluster, node) => {
                self.increment_if(LOST_DISKS, true);
                cluster.wipe(node);
                // Sometimes restart the node right away. If it was a voter, the automatic repair then races with the
                // removal of its old id.
                if cluster.random_ratio(1, 3) {
                    cluster.start_spare(node);
                }
            }
            9 => {
                let to = cluster.machines[node].id().filter(|_| cluster.leader() != Some(node));
                self.call(cluster, MemberChange::Transfer(to), &[node]);
            }
            10.. => {
                let downtime = random_ms(cluster, 20..800);
                nemesis.begin(cluster, FaultKind::Move, downtime);
            }
            _ => {}
        }
    }

    fn increment_if(&mut self, name: &'static str, has_happened: bool) {
        *self.counts.entry(name).or_default() += u64::from(has_happened);
    }

    fn desired_voter_count(&self) -> usize {
        self.goals.iter().filter(|goal| **goal == DesiredRole::Voter).count()
    }

    /// Returns two counts: the voters that are already in their desired state, and all other voters, such as those that
    /// are being removed or have been wiped.
    fn count_voters(&self, cluster: &SimCluster) -> (usize, usize) {
        let current = &cluster.invariants.configurations.current().configuration;
        let voters = current.members.keys().filter(|id| current.is_voter(**id)).count();
        let stays = |node: &usize| self.goals[*node] == DesiredRole::Voter && self.is_in_desired_state(cluster, *node);
        let staying = (0..self.goals.len()).filter(stays).count();
        (staying, voters - staying)
    }

    fn may_remove(&self, cluster: &SimCluster, node: usize) -> bool {
        let has_lost_voter = (0..self.goals.len()).any(|node| is_lost_voter(cluster, node));
        self.goals[node] == DesiredRole::Learner || !has_lost_voter && self.count_voters(cluster).0 > self.voters_min
    }

    fn may_wipe(&self, cluster: &SimCluster, node: usize) -> bool {
        let is_joint = cluster.invariants.configurations.current().configuration.is_joint();
        self.goals[node] == DesiredRole::Learner || !is_joint && matches!(self.count_voters(cluster), (3.., 0))
    }

    fn is_in_desired_state(&self, cluster: &SimCluster, node: usize) -> bool {
        let current = &cluster.invariants.configurations.current().configuration;
        let machine = &cluster.machines[node];
        let Some(id) = current.id_of(&machine.name) else {
            return self.goals[node] == DesiredRole::Spare && cluster.spares.contains(&node);
        };
        let role = if current.is_voter(id) {
            DesiredRole::Voter
        } else {
            DesiredRole::Learner
        };
        self.goals[node] == role
            && machine.id() == Some(id)
            && current.members[&id].peer_address == machine.peer_address()
    }

    /// Wipes the machine once its removed node has exited or `WIPE_DELAY_MAX` has passed. Starts a node on the machine
    /// if it is a spare that should join the cluster.
    fn prepare_machine(&mut self, cluster: &mut SimCluster, node: usize) {
        let (machine, now) = (&cluster.machines[node], cluster.now());
        let removed_at = &cluster.invariants.configurations.removed_at;
        if let Some(id) = machine.id().filter(|id| removed_at.contains_key(id)) {
            let since = *self.removed_since.entry(id).or_insert(now);
            if machine.knows_of_removal() || now - since > WIPE_DELAY_MAX {
                cluster.wipe(node);
            }
        } else if self.goals[node] != DesiredRole::Spare && !is_lost_voter(cluster, node) {
            cluster.start_spare(node);
        }
    }

    /// Sends one of the membership change requests needed to move the machines into their desired roles.
    fn make_next_call(&mut self, cluster: &mut SimCluster) {
        let current = cluster.invariants.configurations.current().configuration.clone();
        let (mut changes, mut learners) = (Vec::new(), BTreeMap::new());
        for (node, goal) in self.goals.iter().enumerate() {
            let Some(id) = current.id_of(&cluster.machines[node].name) else {
                continue;
            };
            if *goal == DesiredRole::Spare || is_lost_voter(cluster, node) {
                let force = cluster.random_ratio(1, 4);
                changes.push((MemberChange::Remove { id, force }, vec![node]));
            } else if *goal == DesiredRole::Voter && !current.is_voter(id) {
                changes.push((MemberChange::Promote(vec![id]), vec![node]));
                learners.insert(id, node);
            }
        }
        if learners.len() > 1 {
            let (ids, nodes) = learners.into_iter().unzip();
            changes.push((MemberChange::Promote(ids), nodes));
        }
        if let Some((change, nodes)) = changes.choose(&mut cluster.rng) {
            self.call(cluster, change.clone(), nodes);
        }
    }

    fn call(&self, cluster: &mut SimCluster, change: MemberChange, nodes: &[usize]) {
        if self.calls.state().in_flight < CONCURRENT_CALLS_MAX {
            self.calls.start(Call {
                change,
                via: cluster.leader_or_random_node(),
                nodes: nodes.iter().map(|node| cluster.name(*node)).collect(),
                timeout: random_ms(cluster, 200..2_000),
            });
        }
    }

    /// Interrupts half of the joint configurations with a fault. A joint configuration lasts only milliseconds, so
    /// randomly timed faults would rarely hit one.
    fn interrupt_joint_configuration(&mut self, cluster: &mut SimCluster, nemesis: &mut Nemesis) {
        let now = cluster.now();
        if self.joint.1.take_if(|at| *at <= now).is_some() {
            let kind = *JOINT_FAULTS.choose(&mut cluster.rng).expect("never empty");
            let duration = random_ms(cluster, 200..2_000);
            nemesis.begin(cluster, kind, duration);
        }
        if self.calls.state().in_flight == 0 {
            return;
        }
        let Some(leader) = cluster.leader() else { return };
        let machine = &cluster.machines[leader];
        let first = cluster.invariants.configurations.next_index.max(self.joint.0 + 1);
        let mut entries = (first..=machine.disk.last_index()).filter_map(|it| ConfigurationEntry::read(machine, it));
        if let Some(joint) = entries.find(|entry| entry.configuration.is_joint()) {
            let delay = cluster.random_ratio(1, 2).then(|| random_ms(cluster, 0..12));
            self.joint = (joint.index, delay.map(|delay| now + delay));
        }
    }
}

/// Returns true if the configuration lists a voter under a machine's name, but the machine has lost that voter's data.
fn is_lost_voter(cluster: &SimCluster, node: usize) -> bool {
    let current = &cluster.invariants.configurations.current().configuration;
    let machine = &cluster.machines[node];
    let id = current.id_of(&machine.name);
    id.is_some_and(|id| current.is_voter(id) && machine.id() != Some(id))
}

fn random_ms(cluster: &mut SimCluster, range: std::ops::Range<u64>) -> Duration {
    Duration::from_millis(cluster.rng.random_range(range))
}
