//! A check, run by the leader, that compares the state hashes of all members at the same log index.
//!
//! The check writes nothing to the log. A node can only hash its state at an index if it hasn't applied any later
//! entries. The leader therefore tries its last log index first, which works if the cluster is idle. If a member is
//! already past that index, the log is growing, so the leader retries with a higher index.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use tokio::{sync::watch, time::Instant};

use super::problem::{Problem, join_names};
use crate::{
    metrics::Counter,
    model::{LogIndex, Member, NodeName},
    node::{AlarmKind, Node},
    wire::internal::{ClusterRequest, cluster_request::Request},
};

/// The maximum delay before the next check after an election, a mismatch or an inconclusive check. These cases need an
/// early check: a new leader doesn't know its predecessor's result, and an operator wants to see that a repair has
/// worked.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The offsets from the last log index at which to compare states. A check tries them in order, moving to the next
/// offset if a member has already applied a later index.
const INDEX_OFFSETS: [u64; 4] = [0, 8, 64, 512];
/// The timeout for a member to apply the log up to the requested index.
const CATCH_UP_TIMEOUT_MS: u64 = 5_000;
/// The timeout for a member's response, including the time needed to hash its entire state.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of state checks that this node has run, by outcome.
#[derive(Debug, Default)]
pub(crate) struct StateCheckCounts {
    /// All members have the same state.
    pub(crate) equal: Counter,
    pub(crate) different: Counter,
    /// Some members couldn't be checked, but all checked members have the same state.
    pub(crate) incomplete: Counter,
}

enum HashResult {
    Hash(Vec<u8>),
    /// The member had already applied entries beyond the requested index.
    PastIndex,
    /// The member is unreachable, or didn't reach the index in time.
    Missing,
}

/// The members' states at one log index.
#[derive(Debug, Default)]
struct Comparison {
    index: LogIndex,
    /// The members, grouped by the hash of their state, with the largest group first.
    groups: Vec<Vec<NodeName>>,
    unchecked: Vec<NodeName>,
}

/// Compares the members' state hashes every `interval`, and publishes any mismatch to `result`. Never returns.
pub(super) async fn run(
    node: &Node,
    interval: Duration,
    counts: &StateCheckCounts,
    result: &watch::Sender<Option<Problem>>,
) {
    let (mut mismatch, mut delay) = (None, interval.min(RECHECK_INTERVAL));
    loop {
        tokio::time::sleep(delay).await;
        let comparison = compare(node).await;
        let checked: usize = comparison.groups.iter().map(Vec::len).sum();
        let is_conclusive = checked > comparison.unchecked.len();
        match (comparison.groups.len(), comparison.unchecked.len()) {
            (2.., _) => counts.different.increment(),
            (_, 0) => counts.equal.increment(),
            _ => counts.incomplete.increment(),
        }
        mismatch = comparison.remaining_mismatch(mismatch);
        result.send_replace(mismatch.as_ref().map(Comparison::to_problem));
        delay = match mismatch.is_none() && is_conclusive {
            true => interval,
            false => interval.min(RECHECK_INTERVAL),
        };
    }
}

async fn compare(node: &Node) -> Comparison {
    let members = node.raft().members();
    let mut comparison = Comparison::default();
    for distance in INDEX_OFFSETS {
        let index = LogIndex(node.raft().status().last_log_index.0 + distance);
        let answers = join_all(members.iter().map(|member| fetch_hash(node, member, index))).await;
        let has_passed = answers.iter().any(|answer| matches!(answer, HashResult::PastIndex));
        comparison = Comparison::new(index, members.iter().map(|member| member.name.clone()).zip(answers));
        if !has_passed || comparison.groups.len() > 1 {
            break;
        }
    }
    comparison
}

async fn fetch_hash(node: &Node, member: &Member, index: LogIndex) -> HashResult {
    if member.node_id == node.node_id() {
        let deadline = Instant::now() + Duration::from_millis(CATCH_UP_TIMEOUT_MS);
        return match node.state_hash(Some(index), deadline).await {
            Ok(Ok((_, hash))) => HashResult::Hash(hash.to_vec()),
            Ok(Err(_)) => HashResult::PastIndex,
            Err(_) => HashResult::Missing,
        };
    }
    let request = ClusterRequest {
        request: Some(Request::StateHashAt(index.0)),
        timeout_ms: CATCH_UP_TIMEOUT_MS,
    };
    match node
        .peers()
        .forward_cluster_call(member.node_id, request, RESPONSE_TIMEOUT)
        .await
    {
        Ok(response) if response.state_hash.is_empty() => HashResult::PastIndex,
        Ok(response) => HashResult::Hash(response.state_hash),
        Err(error) => {
            tracing::debug!(node = %member.name, %error, "cannot check a member's state");
            HashResult::Missing
        }
    }
}

impl Comparison {
    fn new(index: LogIndex, answers: impl Iterator<Item = (NodeName, HashResult)>) -> Self {
        let (mut by_hash, mut unchecked) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for (name, answer) in answers {
            match answer {
                HashResult::Hash(hash) => by_hash.entry(hash).or_default().push(name),
                HashResult::PastIndex | HashResult::Missing => unchecked.push(name),
            }
        }
        let mut groups: Vec<_> = by_hash.into_values().collect();
        groups.sort_by(|a, b| b.len().cmp(&a.len()).then_with(|| a.cmp(b)));
        Self {
            index,
            groups,
            unchecked,
        }
    }

    /// Returns the mismatch to report after this comparison, if any.
    ///
    /// A mismatch divides the members into groups by state hash. Even if all checked members now agree, the `earlier`
    /// mismatch remains in effect while one of its groups is unverified: the group still has members in the cluster,
    /// but none of them could be checked. Stopping a faulty node therefore doesn't clear the alarm.
    fn remaining_mismatch(self, earlier: Option<Self>) -> Option<Self> {
        if self.groups.len() > 1 {
            return Some(self);
        }
        let is_checked = |name: &NodeName| self.groups.iter().flatten().any(|checked| checked == name);
        let is_hidden = |group: &Vec<NodeName>| {
            !group.iter().any(is_checked) && group.iter().any(|name| self.unchecked.contains(name))
        };
        earlier.filter(|earlier| earlier.groups.iter().any(is_hidden))
    }

    fn to_problem(&self) -> Problem {
        let groups: Vec<_> = self
            .groups
            .iter()
            .map(|names| format!("[{}]", join_names(names)))
            .collect();
        let (index, groups) = (self.index, groups.join(" vs. "));
        let text = format!("state hash mismatch at log index {index}: {groups}");
        Problem::new(AlarmKind::StateMismatch, None, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a comparison of the members n1, n2 and so on. Each character of `hashes` is one member's state hash, or
    /// `-` if that member didn't respond.
    fn comparison(hashes: &str) -> Comparison {
        let answer = |hash| {
            if hash == b'-' {
                HashResult::Missing
            } else {
                HashResult::Hash(vec![hash])
            }
        };
        let names = (1..).map(|number| format!("n{number}").parse().unwrap());
        Comparison::new(LogIndex(7), names.zip(hashes.bytes().map(answer)))
    }

    #[test]
    fn mismatch_names_the_majority_first() {
        let text = comparison("abb").remaining_mismatch(None).unwrap().to_problem().text;
        assert_eq!(text, "state hash mismatch at log index 7: [n2, n3] vs. [n1]");
        assert!(comparison("aa-").remaining_mismatch(None).is_none());
    }

    #[test]
    fn mismatch_persists_until_repaired_or_removed() {
        let stands = |hashes| comparison(hashes).remaining_mismatch(Some(comparison("aab"))).is_some();
        assert!(stands("aab") && stands("cc-") && stands("---"));
        assert!(!stands("ccc") && !stands("-cc"), "n3 is repaired");
        assert!(!stands("cc") && !stands("c-"), "n3 is removed");
    }
}
