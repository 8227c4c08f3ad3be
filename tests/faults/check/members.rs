//! Checks the membership configurations in the committed log, and counts the membership changes.
//!
//! - M1: a node id always maps to the same name, and is never reused after the node is removed.
//! - M2: membership changes don't overlap, so consecutive configurations always have a voter set in common.
//! - M3: every new voter was a learner in the previous configuration.
//! - M4: the cluster doesn't end in a joint configuration, provided that the run continued long enough after the last
//!   fault.
//!
//! The committed log doesn't show when an entry was appended or acknowledged, so the timing-dependent parts of M1 to M4
//! are checked during the simulation instead (`sim/configurations.rs` and `sim/operator.rs`).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{CheckInput, Findings, options::ns};
use crate::{
    description::Description,
    history::{Configuration, History, Member, Payload},
};

/// The cluster must leave a joint configuration within this time after the last fault (M4).
pub const JOINT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time within which a removed node must exit if it can reach a member (M5).
pub const REMOVED_EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time within which a voter that restarts without its data must vote again (M7).
pub const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);

struct ConfigurationEntry {
    index: u64,
    term: u64,
    configuration: Configuration,
}

/// Returns the committed configurations in log order.
fn configurations(history: &History) -> Vec<ConfigurationEntry> {
    let mut entries = BTreeMap::new();
    for entry in &history.logs {
        if let Payload::Membership(configuration) = &entry.payload {
            entries.entry(entry.index).or_insert(ConfigurationEntry {
                index: entry.index,
                term: entry.term,
                configuration: configuration.clone(),
            });
        }
    }
    // Server processes keep the first configuration in a snapshot instead of the log.
    if let Some(view) = history.views.first()
        && history.hashes.iter().any(|hash| hash.cluster_id.is_some())
    {
        let member = |name: &str| Member {
            name: name.into(),
            peer_address: String::new(),
        };
        let configuration = Configuration {
            voters: view.voters.clone(),
            members: view.nodes.iter().map(|(name, id)| (*id, member(name))).collect(),
        };
        entries.entry(0).or_insert(ConfigurationEntry {
            index: 0,
            term: 0,
            configuration,
        });
    }
    entries.into_values().collect()
}

pub(super) fn check(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    let entries = configurations(input.history);
    let mut removed = BTreeSet::new();
    for pair in entries.windows(2) {
        let (previous, next) = (&pair[0].configuration, &pair[1].configuration);
        let mut check = |checker, is_valid: bool, problem: String| {
            findings.count_checked(checker, 1);
            if !is_valid {
                findings.add_violation(checker, describe(problem, pair));
            }
        };
        for (id, member) in &next.members {
            let is_renamed = previous.members.get(id).is_some_and(|it| it.name != member.name);
            let problem = format!("id {id} was reused for {}", member.name);
            check("M1", !is_renamed && !removed.contains(id), problem);
        }
        removed.extend(previous.members_missing_from(next));
        let continues = previous.voters.last() == next.voters.first() || previous.voters == next.voters;
        let overlaps = previous.is_joint() && next.is_joint() && previous.voters != next.voters;
        let problem = "the voters changed without a joint configuration of their own".to_owned();
        check("M2", continues && !overlaps, problem);
        for id in next.promoted_since(previous) {
            let problem = format!("node {id} got a vote without having been a learner");
            check("M3", previous.members.contains_key(&id), problem);
        }
    }
    let healed_at = input.timeline.last_fault_end().unwrap_or(0);
    if let [.., last] = &entries[..]
        && healed_at + ns(JOINT_TIMEOUT) <= input.timeline.end
    {
        findings.count_checked("M4", 1);
        if last.configuration.is_joint() {
            let problem = format!("the configuration was still joint {JOINT_TIMEOUT:?} after the last fault");
            findings.add_violation("M4", describe(problem, std::slice::from_ref(last)));
        }
    }
}

fn describe(problem: String, entries: &[ConfigurationEntry]) -> Description {
    entries.iter().fold(Description::new(problem), |description, entry| {
        description.line(format!("index {}: {:?}", entry.index, entry.configuration))
    })
}

/// Counts the committed membership changes by kind. Returns no counts if the configuration never changed.
pub fn count_membership_changes(history: &History) -> BTreeMap<&'static str, usize> {
    let mut counts = BTreeMap::new();
    for pair in configurations(history).windows(2) {
        let (previous, next) = (&pair[0].configuration, &pair[1].configuration);
        let (voters, learners): (Vec<u64>, Vec<u64>) = previous
            .members_missing_from(next)
            .partition(|id| previous.is_voter(*id));
        let moved = next.members.iter().filter(|(id, member)| {
            let before = previous.members.get(id).filter(|it| !it.peer_address.is_empty());
            before.is_some_and(|before| before.peer_address != member.peer_address)
        });
        let is_interrupted = previous.is_joint() && pair[0].term != pair[1].term;
        for (name, count) in [
            ("joins", next.members_missing_from(previous).count()),
            ("promotions", next.promoted_since(previous).len()),
            ("voter removals", voters.len()),
            ("learner removals", learners.len()),
            ("moves", moved.count()),
            ("interrupted joint configurations", usize::from(is_interrupted)),
        ] {
            *counts.entry(name).or_default() += count;
        }
    }
    counts
}
