//! Changes the members of the simulated cluster while the nemesis injects faults.
//!
//! The operator picks a random [`Goal`] for a machine, and retries the necessary calls until the committed
//! configuration matches it. The calls for several goals overlap. The operator is impatient: it promotes learners that
//! haven't started yet, and forces removals. It never destroys the quorum for good, though. At most one voter has lost
//! its disk at a time, and no other voter is removed meanwhile.

mod calls;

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

const FIRST_PLAN_AT: Duration = Duration::from_secs(1);
const CONCURRENT_CALLS_MAX: usize = 3;
/// The timeout for reaching all goals once the faults have ended. A lost response to Join alone costs 5 s.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A removed node that can't find the cluster is wiped after this time. It exceeds the limit of M5.
const ORPHAN_TIMEOUT: Duration = REMOVED_EXIT_TIMEOUT.saturating_add(Duration::from_secs(8));
/// The later phases of a run need this many voters, so that a minority can fail.
const FINAL_VOTERS_MIN: usize = 3;
/// The faults that are aimed at a joint configuration.
const JOINT_FAULTS: [FaultKind; 5] = [
    FaultKind::KillLeader,
    FaultKind::KillLeader,
    FaultKind::IsolatedLeader,
    FaultKind::PowerCutSeveral,
    FaultKind::Partition,
];
// The next two count the state of a node when its removal is planned. Every planned removal is completed.
const LEADER_REMOVALS: &str = "leader removals";
const STOPPED_NODE_REMOVALS: &str = "removals of stopped nodes";
const LOST_DISKS: &str = "lost disks";

/// The role that a machine is to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    Voter,
    Learner,
    Spare,
}

/// Plans and makes membership changes.
pub(super) struct Operator {
    goals: Vec<Goal>,
    voters_min: usize,
    pause_ms: u64,
    next_plan_at: Duration,
    next_call_at: Duration,
    calls: Calls,
    /// The index of the last joint configuration that was noticed, and the time of a pending fault against it.
    joint: (u64, Option<Duration>),
    /// The number of configurations that were in force after the faults had ended.
    joint_checks: u64,
    /// The time at which each removal was noticed.
    removed_since: BTreeMap<u64, Duration>,
    removals: RemovalChecker,
    view: MembershipView,
    counts: BTreeMap<&'static str, u64>,
    recorder: Recorder,
}

impl Operator {
    /// Creates an operator whose first change is to add a voter.
    pub(super) fn new(cluster: &mut SimCluster, recorder: Recorder) -> Self {
        let mut goals = vec![Goal::Spare; cluster.machines.len()];
        goals[..=cluster.nodes().len()].fill(Goal::Voter);
        Self {
            goals,
            voters_min: *[1, 2, 3, 3].choose(&mut cluster.rng).expect("never empty"),
            pause_ms: *[300, 600, 1_200].choose(&mut cluster.rng).expect("never empty"),
            next_plan_at: FIRST_PLAN_AT,
            next_call_at: FIRST_PLAN_AT,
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

    /// Returns the number of events of each kind that the committed log doesn't show.
    pub(super) fn counts(&self) -> BTreeMap<&'static str, u64> {
        let transfers = self.calls.state().succeeded.get("transfer").copied();
        let mut counts = self.counts.clone();
        counts.insert("transfers", transfers.unwrap_or(0));
        counts.insert("exits after removal", self.removals.exits.len() as u64);
        counts
    }

    /// Returns the number of checks that each checker has performed.
    pub(super) fn checked(&self) -> [(&'static str, u64); 2] {
        [("M4", self.joint_checks), ("M5", self.removals.exits.len() as u64)]
    }

    /// Plans new changes and pursues the earlier ones. Call this before each step of the phase with random faults.
    pub(super) fn update_and_plan(&mut self, cluster: &mut SimCluster, nemesis: &mut Nemesis) -> Result<(), String> {
        self.update(cluster)?;
        if cluster.now() >= self.next_plan_at {
            self.plan(cluster, nemesis);
            self.next_plan_at = cluster.now() + random_ms(cluster, 0..2 * self.pause_ms);
        }
        self.interrupt_joint_configuration(cluster, nemesis);
        Ok(())
    }

    /// Runs the healed cluster until all goals are reached. Checks that no joint configuration lasts (M4).
    pub(super) fn settle(&mut self, cluster: &mut SimCluster) -> Result<(), String> {
        while self.voter_goals() < FINAL_VOTERS_MIN {
            let goal = self.goals.iter_mut().find(|goal| **goal != Goal::Voter);
            *goal.expect("there are at least three machines") = Goal::Voter;
        }
        let healed_at = cluster.now();
        let mut unchanged = (0, healed_at);
        loop {
            self.update(cluster)?;
            let (now, current) = (cluster.now(), cluster.invariants.configurations.current());
            if current.index != unchanged.0 {
                unchanged = (current.index, now);
                self.joint_checks += 1;
            }
            let is_joint = current.configuration.is_joint();
            let is_at_goal = (0..self.goals.len()).all(|node| self.is_at_goal(cluster, node));
            if is_at_goal && !is_joint && self.calls.state().in_flight == 0 {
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

    fn update(&mut self, cluster: &mut SimCluster) -> Result<(), String> {
        if cluster.has_just_checked() {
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
            voters: configurations.candidates().flat_map(|it| it.voters.clone()).collect(),
            nodes: ids.filter(|(_, id)| members.contains_key(id)).collect(),
        };
        if view != self.view {
            let at = cluster.now_nanos();
            self.view = MembershipView { at, ..view };
            self.recorder.record(Event::View(self.view.clone()));
        }
    }

    /// Makes one random decision. Does nothing if that decision isn't safe now.
    fn plan(&mut self, cluster: &mut SimCluster, nemesis: &mut Nemesis) {
        let node = cluster.leader_or_random_node();
        let is_at_goal = self.is_at_goal(cluster, node);
        match cluster.rng.random_range(0..12) {
            0..4 => {
                let is_candidate = |node: &usize| self.goals[*node] != Goal::Voter && self.is_at_goal(cluster, *node);
                let candidates: Vec<usize> = (0..self.goals.len()).filter(is_candidate).collect();
                if let Some(&node) = candidates.choose(&mut cluster.rng) {
                    let stays_learner = self.goals[node] == Goal::Spare && cluster.random_ratio(1, 3);
                    self.goals[node] = if stays_learner { Goal::Learner } else { Goal::Voter };
                }
            }
            4..7 if is_at_goal && self.may_remove(cluster, node) => {
                self.goals[node] = Goal::Spare;
                self.count(LEADER_REMOVALS, cluster.leader() == Some(node));
                self.count(STOPPED_NODE_REMOVALS, cluster.down.contains(&node));
            }
            7..9 if is_at_goal && self.may_wipe(cluster, node) => {
                self.count(LOST_DISKS, true);
                cluster.wipe(node);
                // Sometimes the node starts too early, and is rejected until its predecessor has been removed.
                if cluster.random_ratio(1, 3) {
                    cluster.put_into_service(node);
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

    fn count(&mut self, name: &'static str, has_happened: bool) {
        *self.counts.entry(name).or_default() += u64::from(has_happened);
    }

    fn voter_goals(&self) -> usize {
        self.goals.iter().filter(|goal| **goal == Goal::Voter).count()
    }

    /// Returns the number of machines that are voters and are to stay so, and the number of all other voters.
    fn count_voters(&self, cluster: &SimCluster) -> (usize, usize) {
        let current = &cluster.invariants.configurations.current().configuration;
        let voters = current.members.keys().filter(|id| current.is_voter(**id)).count();
        let stays = |node: &usize| self.goals[*node] == Goal::Voter && self.is_at_goal(cluster, *node);
        let staying = (0..self.goals.len()).filter(stays).count();
        (staying, voters - staying)
    }

    fn may_remove(&self, cluster: &SimCluster, node: usize) -> bool {
        let has_lost_voter = (0..self.goals.len()).any(|node| is_lost_voter(cluster, node));
        self.goals[node] == Goal::Learner || !has_lost_voter && self.count_voters(cluster).0 > self.voters_min
    }

    fn may_wipe(&self, cluster: &SimCluster, node: usize) -> bool {
        let is_joint = cluster.invariants.configurations.current().configuration.is_joint();
        self.goals[node] == Goal::Learner || !is_joint && matches!(self.count_voters(cluster), (3.., 0))
    }

    fn is_at_goal(&self, cluster: &SimCluster, node: usize) -> bool {
        let current = &cluster.invariants.configurations.current().configuration;
        let machine = &cluster.machines[node];
        let Some(id) = current.id_of(&machine.name) else {
            return self.goals[node] == Goal::Spare && cluster.spares.contains(&node);
        };
        let role = if current.is_voter(id) {
            Goal::Voter
        } else {
            Goal::Learner
        };
        self.goals[node] == role
            && machine.id() == Some(id)
            && current.members[&id].peer_address == machine.peer_address()
    }

    /// Wipes a machine whose node has been removed, and starts one whose node is to join.
    fn prepare_machine(&mut self, cluster: &mut SimCluster, node: usize) {
        let (machine, now) = (&cluster.machines[node], cluster.now());
        let removed_at = &cluster.invariants.configurations.removed_at;
        if let Some(id) = machine.id().filter(|id| removed_at.contains_key(id)) {
            let since = *self.removed_since.entry(id).or_insert(now);
            if machine.knows_of_removal() || now - since > ORPHAN_TIMEOUT {
                cluster.wipe(node);
            }
        } else if self.goals[node] != Goal::Spare && !is_lost_voter(cluster, node) {
            cluster.put_into_service(node);
        }
    }

    /// Makes one of the calls that the goals require.
    fn make_next_call(&mut self, cluster: &mut SimCluster) {
        let current = cluster.invariants.configurations.current().configuration.clone();
        let (mut changes, mut learners) = (Vec::new(), BTreeMap::new());
        for (node, goal) in self.goals.iter().enumerate() {
            let Some(id) = current.id_of(&cluster.machines[node].name) else {
                continue;
            };
            if *goal == Goal::Spare || is_lost_voter(cluster, node) {
                let force = cluster.random_ratio(1, 4);
                changes.push((MemberChange::Remove { id, force }, vec![node]));
            } else if *goal == Goal::Voter && !current.is_voter(id) {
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

    /// Injects a fault into half of the joint configurations. They last only milliseconds, so random faults miss them.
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
