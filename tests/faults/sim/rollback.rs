//! Takes a follower's disk back to an earlier image while other faults are active, and checks that the node is
//! quarantined (D3).
//!
//! Raft can't survive every such fault. Roster does if the node can reach the leader when it restarts
//! (docs/design/members.md), so no new fault begins until the node has been told. Any may hit it afterwards. The fault
//! ends when the node gets its original disk back.

use std::time::Duration;

use rand::{Rng as _, seq::SliceRandom as _};
use roster_core::model::{NodeId, Term};

use super::{cluster::SimCluster, machine::Image, nemesis::Nemesis};

pub(super) const ROLL_BACK_KIND: &str = "roll_back";
/// The time in which a node that can reach the leader must be quarantined.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// An image is dropped if it can't be used within this time.
const IMAGE_AGE_MAX: Duration = Duration::from_secs(4);

enum Step {
    /// The next image is taken at this time.
    Idle(Duration),
    Imaged {
        node: usize,
        image: Image,
        due_at: Duration,
    },
    Detecting {
        node: usize,
        term: Term,
        deadline: Duration,
    },
}

/// Schedules the rollbacks of a run, one at a time.
pub(super) struct Rollbacks {
    step: Step,
    /// No rollback begins after this time, so that the last is detected before all faults end.
    last_start: Duration,
}

impl Rollbacks {
    /// Schedules rollbacks for a phase that lasts until `end`.
    pub(super) fn new(cluster: &mut SimCluster, end: Duration) -> Self {
        Self {
            step: Step::Idle(random_time(cluster, 1_200..4_000)),
            last_start: end.saturating_sub(2 * DETECTION_TIMEOUT),
        }
    }

    /// Returns true while no other fault may begin.
    pub(super) fn is_detecting(&self) -> bool {
        matches!(self.step, Step::Detecting { .. })
    }

    /// Call this before each simulation step.
    pub(super) fn update(&mut self, cluster: &mut SimCluster, nemesis: &mut Nemesis) -> Result<(), String> {
        if !cluster.is_check_step() {
            return Ok(());
        }
        let now = cluster.now();
        self.step = match std::mem::replace(&mut self.step, Step::Idle(now)) {
            Step::Idle(at) if at <= now && now < self.last_start && cluster.rolled_back.is_empty() => {
                take_image(cluster, nemesis).unwrap_or(Step::Idle(at))
            }
            Step::Imaged { due_at, .. } if now > self.last_start.min(due_at + IMAGE_AGE_MAX) => Step::Idle(now),
            Step::Imaged { node, image, due_at } if due_at <= now => match witness_term(cluster, nemesis, node, &image)
            {
                Some(term) => {
                    let until = random_time(cluster, 100..4_000) + DETECTION_TIMEOUT;
                    nemesis.roll_back(cluster, node, image, until);
                    let deadline = now + DETECTION_TIMEOUT;
                    Step::Detecting { node, term, deadline }
                }
                None => Step::Imaged { node, image, due_at },
            },
            Step::Detecting { node, .. } if cluster.machines[node].has_stored_quarantine() => {
                Step::Idle(random_time(cluster, 1_000..6_000))
            }
            Step::Detecting { node, term, deadline } if deadline <= now => {
                // A new leader may have brought the node up to date before the old one could tell it.
                if leader_term(cluster) <= Some(term) {
                    let (name, nodes) = (cluster.name(node), cluster.describe_nodes());
                    return Err(format!(
                        "D3: {name} has lost acknowledged entries, but isn't quarantined: {nodes}"
                    ));
                }
                Step::Idle(now)
            }
            step => step,
        };
        Ok(())
    }
}

/// Takes an image of a follower's disk. Half of the time, also kills so many other followers that the entries from now
/// on need this one for their quorum. They return around the time of the rollback.
fn take_image(cluster: &mut SimCluster, nemesis: &mut Nemesis) -> Option<Step> {
    let leader = cluster.leader()?;
    let mut followers = cluster.voters();
    followers.retain(|node| *node != leader && !cluster.down.contains(node));
    followers.shuffle(&mut cluster.rng);
    let node = followers.pop()?;
    let image = cluster.machines[node].take_image();
    let due_at = random_time(cluster, 50..1_500);
    if cluster.random_ratio(1, 2) {
        let away = followers.split_off(followers.len().min(cluster.quorum() - 2));
        let until = due_at + Duration::from_millis(cluster.rng.random_range(0..1_000));
        nemesis.kill_until(cluster, away, until);
    }
    Some(Step::Imaged { node, image, due_at })
}

/// Returns the leader's term if the leader will tell `node` at once that `image` lacks entries.
fn witness_term(cluster: &SimCluster, nemesis: &Nemesis, node: usize, image: &Image) -> Option<Term> {
    let leader = cluster.leader()?;
    let is_reachable = cluster.can_reach(leader, node) && cluster.can_reach(node, leader);
    let may_fail = nemesis.has_active_fault("delay") || nemesis.has_active_fault("disk_f");
    let is_possible = is_reachable && !may_fail && !cluster.down.contains(&node);
    leader_term(cluster).filter(|_| is_possible && has_acknowledged_more(cluster, node, image))
}

/// Returns true if `node` has acknowledged an entry to the leader that `image` lacks.
pub(super) fn has_acknowledged_more(cluster: &SimCluster, node: usize, image: &Image) -> bool {
    let matched = || {
        let leader = cluster.machines[cluster.leader()?].running()?.node;
        let id = NodeId(cluster.machines[node].id()?);
        leader.raft().status().matched_indexes.get(&id).copied()
    };
    matched().is_some_and(|matched| matched.0 > image.last_index)
}

pub(super) fn leader_term(cluster: &SimCluster) -> Option<Term> {
    Some(cluster.machines[cluster.leader()?].running()?.node.term())
}

fn random_time(cluster: &mut SimCluster, delay_ms: std::ops::Range<u64>) -> Duration {
    cluster.now() + Duration::from_millis(cluster.rng.random_range(delay_ms))
}
