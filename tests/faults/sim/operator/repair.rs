//! Wipes a voter or rolls its disk back, interrupts its automatic repair, and checks that the cluster completes it
//! without an operator and never has fewer voters (M7).

use std::time::Duration;

use rand::seq::IndexedRandom as _;

use super::{Operator, random_ms};
use crate::{
    history::Configuration,
    sim::{cluster::SimCluster, fault_kind::FaultKind, nemesis::Nemesis, rollback},
};

/// The time for a repair on slow disks, from its last interruption.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(70);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Waiting,
    Learner,
    Joint,
    Done,
}

#[derive(Clone, Copy, Debug)]
enum Interruption {
    KillLeader,
    WipeAgain,
    ReturnOldDisk,
}

#[rustfmt::skip] // a table is easiest to read with one row per line
const CASES: [(Interruption, Step, &str); 12] = [
    (Interruption::KillLeader, Step::Waiting, "repairs: leader killed before the join"),
    (Interruption::KillLeader, Step::Learner, "repairs: leader killed before the swap"),
    (Interruption::KillLeader, Step::Joint, "repairs: leader killed during the swap"),
    (Interruption::KillLeader, Step::Done, "repairs: leader killed after the swap"),
    (Interruption::WipeAgain, Step::Waiting, "repairs: wiped before the join"),
    (Interruption::WipeAgain, Step::Learner, "repairs: wiped before the swap"),
    (Interruption::WipeAgain, Step::Joint, "repairs: wiped during the swap"),
    (Interruption::WipeAgain, Step::Done, "repairs: wiped after the swap"),
    (Interruption::ReturnOldDisk, Step::Waiting, "repairs: old disk before the join"),
    (Interruption::ReturnOldDisk, Step::Learner, "repairs: old disk before the swap"),
    (Interruption::ReturnOldDisk, Step::Joint, "repairs: old disk during the swap"),
    (Interruption::ReturnOldDisk, Step::Done, "repairs: old disk after the swap"),
];

struct Repair {
    node: usize,
    voters: usize,
    case: &'static str,
}

impl Operator {
    pub(in crate::sim) fn check_repair(
        &mut self,
        cluster: &mut SimCluster,
        nemesis: &mut Nemesis,
    ) -> Result<(), String> {
        let (interruption, step, case) = *CASES.choose(&mut cluster.rng).expect("never empty");
        let (node, voters) = (cluster.random_voters(1)[0], cluster.voters().len());
        let (repair, old_id) = (Repair { node, voters, case }, cluster.machines[node].id());
        if cluster.leader() != Some(node) && cluster.random_ratio(1, 2) {
            self.roll_back(cluster, nemesis, &repair)?;
        }
        restart_empty(cluster, node);
        self.run_until(cluster, nemesis, &repair, |cluster| current_step(cluster, node) >= step)?;
        if step <= Step::Learner {
            let at = cluster.now() + random_ms(cluster, 0..if step == Step::Waiting { 5_000 } else { 10_000 });
            self.run_until(cluster, nemesis, &repair, |cluster| cluster.now() >= at)?;
        }
        self.increment_if(case, current_step(cluster, node) == step);
        match interruption {
            Interruption::KillLeader => nemesis.begin(cluster, FaultKind::KillLeader, Duration::from_secs(1)),
            Interruption::WipeAgain => restart_empty(cluster, node),
            Interruption::ReturnOldDisk => {
                cluster.wipe(node);
                cluster.machines[node].return_disk(old_id);
                cluster.start_spare(node);
            }
        }
        // A change that was decided before the interruption may still be appended, so the result has to last.
        let mut unfinished_at = cluster.now();
        self.run_until(cluster, nemesis, &repair, |cluster| {
            if current_step(cluster, node) != Step::Done {
                unfinished_at = cluster.now();
            }
            cluster.now() - unfinished_at > Duration::from_secs(4)
        })
    }

    /// Rolls the node's disk back, and waits until a server would set that data aside.
    fn roll_back(&mut self, cluster: &mut SimCluster, nemesis: &mut Nemesis, repair: &Repair) -> Result<(), String> {
        let (node, term) = (repair.node, rollback::leader_term(cluster));
        // A new leader doesn't know what the node has acknowledged.
        let has_new_leader = |cluster: &SimCluster| rollback::leader_term(cluster) != term;
        let image = cluster.machines[node].take_image();
        self.run_until(cluster, nemesis, repair, |cluster| {
            has_new_leader(cluster) || rollback::has_acknowledged_more(cluster, node, &image)
        })?;
        if has_new_leader(cluster) {
            return Ok(());
        }
        nemesis.roll_back(cluster, node, image, Duration::MAX);
        self.run_until(cluster, nemesis, repair, |cluster| {
            has_new_leader(cluster) || cluster.machines[node].is_replaceable()
        })?;
        cluster.wipe(node);
        nemesis.heal(cluster);
        Ok(())
    }

    fn run_until(
        &mut self,
        cluster: &mut SimCluster,
        nemesis: &mut Nemesis,
        &Repair { node, voters, case }: &Repair,
        mut is_done: impl FnMut(&SimCluster) -> bool,
    ) -> Result<(), String> {
        let deadline = cluster.now() + REPAIR_TIMEOUT;
        loop {
            nemesis.update(cluster);
            cluster.step()?;
            if !cluster.is_check_step() {
                continue;
            }
            self.removals.check(cluster)?;
            self.record_view(cluster);
            // A disk that returns after the swap is of no use.
            if cluster.machines[node].knows_of_removal() {
                restart_empty(cluster, node);
            }
            let current = &cluster.invariants.configurations.current().configuration;
            if current.voters.iter().any(|set| set.len() != voters) || cluster.now() > deadline {
                return Err(format!(
                    "M7: expected {voters} voters throughout, and {} among them within {REPAIR_TIMEOUT:?} ({case}): \
                     {current:?}; {}",
                    cluster.name(node),
                    cluster.describe_nodes()
                ));
            }
            if is_done(cluster) {
                return Ok(());
            }
        }
    }
}

fn restart_empty(cluster: &mut SimCluster, node: usize) {
    cluster.wipe(node);
    cluster.start_spare(node);
}

fn current_step(cluster: &SimCluster, node: usize) -> Step {
    let (machine, configurations) = (&cluster.machines[node], &cluster.invariants.configurations);
    let current = &configurations.current().configuration;
    if configurations.current_and_pending().any(Configuration::is_joint) {
        Step::Joint
    } else if current
        .members
        .values()
        .filter(|member| member.name == machine.name)
        .count()
        > 1
    {
        Step::Learner
    } else if machine.id().is_some_and(|id| current.is_voter(id)) {
        Step::Done
    } else {
        Step::Waiting
    }
}
