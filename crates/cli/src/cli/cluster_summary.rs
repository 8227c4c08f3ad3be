//! Formats two parts of the `roster cluster status` output: the first line, which summarizes any problems, and the list
//! of alarms below the table.

use std::{collections::BTreeMap, time::SystemTime};

use roster_api::{
    error::Reason,
    v1::{self, member::Role},
};
use serde::Serialize;

use super::{
    cluster::NodeStatusResult,
    members::is_responsive,
    table::{age_or_dash, escape_control_chars},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum ClusterState {
    Healthy,
    /// The cluster has a quorum, but has an alarm or a member that doesn't answer.
    Degraded,
    /// The reachable nodes don't accept writes.
    Unavailable,
    /// The nodes belong to different clusters.
    Split,
    /// No node has reported its status.
    Unknown,
}

#[derive(Debug, Serialize)]
pub(super) struct Summary {
    state: ClusterState,
    pub(super) summary: String,
}

impl Summary {
    pub(super) fn new(nodes: &[NodeStatusResult]) -> Self {
        let mut statuses = nodes.iter().filter_map(|node| node.result.as_ref().ok()).peekable();
        if statuses.peek().is_none() {
            let summary = describe_errors(nodes).into();
            return Self {
                state: ClusterState::Unknown,
                summary,
            };
        }
        if let Some(summary) = describe_split(nodes) {
            let state = ClusterState::Split;
            return Self { state, summary };
        }
        let has_leader = statuses.any(|status| {
            status.lease_clock_running && !status.leader.is_empty() && !reports_no_quorum(nodes, &status.leader)
        });
        let voters = Voters::count(nodes, has_leader);
        // Without a member list, the voters can't be counted, so assume that the cluster is serving if it has a leader.
        let is_serving = has_leader && (voters.total == 0 || voters.working >= voters.quorum());
        let problems = describe_problems(nodes, is_serving);
        let (state, verdict) = if !is_serving && voters.total - voters.working >= voters.quorum() {
            // The remaining voters may have a quorum on the other side of a network partition.
            (
                ClusterState::Unavailable,
                "The reachable nodes have no quorum: writes through them fail.",
            )
        } else if !is_serving {
            (ClusterState::Unavailable, "The cluster has no quorum: writes fail.")
        } else if alarms(nodes).iter().any(|alarm| alarm.kind == "DISK_FULL") {
            (
                ClusterState::Degraded,
                "Too few voters have free disk space: registrations fail.",
            )
        } else if problems.is_empty() && voters.total > 0 && voters.working == voters.total {
            (ClusterState::Healthy, "The cluster is healthy.")
        } else {
            (ClusterState::Degraded, "The cluster is serving.")
        };
        let sentences = [verdict.to_owned(), voters.describe(is_serving)]
            .into_iter()
            .chain(problems)
            .chain(describe_learners(nodes));
        let summary = sentences.collect::<Vec<_>>().join(" ");
        Self { state, summary }
    }

    pub(super) fn is_split(&self) -> bool {
        self.state == ClusterState::Split
    }
}

/// Returns true if the node `leader` says that it has no quorum. Followers whose disks are stalled can't tell, because
/// they still exchange heartbeats with it.
fn reports_no_quorum(nodes: &[NodeStatusResult], leader: &str) -> bool {
    let statuses = nodes.iter().filter_map(|node| node.result.as_ref().ok());
    statuses
        .filter(|status| status.role == "leader" && status.leader == leader && !status.lease_clock_running)
        .any(|status| status.alarms.iter().any(|alarm| alarm.kind == "NO_QUORUM"))
}

/// Lists the nodes of each cluster, if there is more than one.
fn describe_split(nodes: &[NodeStatusResult]) -> Option<String> {
    let mut clusters: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in nodes {
        if let Some(id) = node.cluster_id() {
            clusters.entry(id).or_default().push(&node.name);
        }
    }
    let clusters: Vec<_> = clusters
        .iter()
        .map(|(id, names)| format!("{id} ({})", names.join(", ")))
        .collect();
    (clusters.len() > 1).then(|| format!("The nodes belong to different clusters: {}.", clusters.join(" and ")))
}

/// Returns a sentence on the replacements in progress, and one on the other learners, except for replicas.
fn describe_learners(nodes: &[NodeStatusResult]) -> impl Iterator<Item = String> {
    let sentence = |label: &str, is_listed: fn(&&NodeStatusResult) -> bool| {
        let names: Vec<_> = nodes.iter().filter(is_listed).map(|node| node.name.as_str()).collect();
        (!names.is_empty()).then(|| format!("{label}: {}.", names.join(", ")))
    };
    let replacements = sentence("Being replaced", |node| node.replacement.is_some());
    let others = sentence("Not promoted yet", |node| {
        node.is_learner() && node.replacement.is_none()
    });
    replacements.into_iter().chain(others)
}

/// Returns a message that explains why none of the nodes reported a status.
fn describe_errors(nodes: &[NodeStatusResult]) -> &'static str {
    let reasons = || nodes.iter().filter_map(|node| node.result.as_ref().err()?.reason());
    if reasons().any(|reason| matches!(reason, Reason::TokenInvalid | Reason::NotAllowed)) {
        "The nodes rejected the request: pass a valid token with --token-file."
    } else if reasons().any(|reason| reason == Reason::NotReady) {
        "The reachable nodes aren't ready: they are starting, or waiting for the other nodes."
    } else {
        "No node responded: check --endpoints and the certificates, and make sure that the nodes are running."
    }
}

struct Voters {
    total: usize,
    /// The number of voters that count towards the leader's quorum. If there is no leader, the number of voters that
    /// responded to this command's status request and aren't quarantined.
    working: usize,
}

impl Voters {
    fn count(nodes: &[NodeStatusResult], has_leader: bool) -> Self {
        let members = nodes.iter().filter_map(|node| Some((node, node.member.as_ref()?)));
        let voters = members.filter(|(_, member)| member.role() == Role::Voter);
        let is_working = |(node, member): &(&NodeStatusResult, &v1::Member)| match &node.result {
            _ if member.quarantined || node.reports_quarantine() || node.replacement.is_some() => false,
            Ok(_) => !has_leader || node.has_quorum(),
            // The node's client address may just be unreachable from this machine.
            Err(_) => has_leader && is_responsive(member),
        };
        Self {
            total: voters.clone().count(),
            working: voters.filter(is_working).count(),
        }
    }

    fn quorum(&self) -> usize {
        self.total / 2 + 1
    }

    fn describe(&self, is_serving: bool) -> String {
        let (working, quorum) = (self.working, self.quorum());
        let count = match (working, self.total) {
            (_, 0) => return "No node returned a member list.".into(),
            (1, 1) => "The only voter is available".into(),
            (1, total) => format!("1 of {total} voters is available"),
            (_, total) => format!("{working} of {total} voters are available"),
        };
        match working.checked_sub(quorum) {
            None => format!("{count}, and a quorum needs {quorum}."),
            Some(_) if !is_serving => {
                format!("{count}, but there is no working leader: check the peer network and the disks.")
            }
            Some(0) => format!("{count}: the next failure stops writes."),
            Some(spare) => format!("{count}: failure tolerance is {spare}."),
        }
    }
}

/// Returns one sentence that lists the unreachable members, and one that lists the alarms. Omits alarms that would
/// repeat the rest of the summary.
fn describe_problems(nodes: &[NodeStatusResult], is_serving: bool) -> Vec<String> {
    let unreachable = nodes
        .iter()
        .filter(|node| node.member.is_some() && node.result.is_err());
    let responds_to_leader = |node: &NodeStatusResult| node.member.as_ref().is_some_and(is_responsive);
    let label = match unreachable.clone().all(responds_to_leader) {
        true => "Unreachable from here",
        false => "Unreachable",
    };
    let unreachable: Vec<_> = unreachable.map(|node| node.name.as_str()).collect();
    let mut alarms = alarms(nodes);
    alarms.retain(|alarm| match alarm.kind.as_str() {
        "NO_QUORUM" => is_serving,
        "MEMBER_UNREACHABLE" => !unreachable.contains(&alarm.member.as_str()),
        _ => true,
    });
    let describe = |alarms: &[&v1::Alarm]| {
        let mut members: Vec<_> = alarms.iter().map(|alarm| alarm.member.as_str()).collect();
        members.dedup();
        match members.join(", ") {
            members if members.is_empty() => alarms[0].kind.clone(),
            members => format!("{} ({members})", alarms[0].kind),
        }
    };
    let kinds: Vec<_> = alarms.chunk_by(|a, b| a.kind == b.kind).map(describe).collect();
    let sentence = |label, list: String| (!list.is_empty()).then(|| format!("{label}: {list}."));
    let sentences = [
        sentence(label, unreachable.join(", ")),
        sentence("Alarms", kinds.join(", ")),
    ];
    sentences.into_iter().flatten().collect()
}

/// Returns the alarms of all nodes, ordered by kind. Several nodes may report the same alarm, which is listed once.
pub(super) fn alarms(nodes: &[NodeStatusResult]) -> Vec<&v1::Alarm> {
    let statuses = nodes.iter().filter_map(|node| node.result.as_ref().ok());
    let mut alarms: Vec<_> = statuses.flat_map(|status| &status.alarms).collect();
    alarms.sort_by_key(|alarm| (&alarm.kind, &alarm.member, &alarm.text));
    alarms.dedup_by_key(|alarm| (&alarm.kind, &alarm.member, &alarm.text));
    alarms
}

/// Formats one paragraph for each kind of alarm. Each paragraph lists the alarms of that kind, followed by advice on
/// how to resolve them.
pub(super) fn alarm_lines(nodes: &[NodeStatusResult], now: SystemTime) -> Vec<String> {
    let mut lines = Vec::new();
    for alarms in alarms(nodes).chunk_by(|a, b| a.kind == b.kind) {
        let v1::Alarm { kind, advice, .. } = alarms[0];
        let describe = |alarm: &&v1::Alarm| format!("{kind} for {}: {}", age_or_dash(alarm.since, now), alarm.text);
        lines.push(String::new());
        lines.extend(alarms.iter().map(describe));
        lines.push(format!("  {advice}"));
        lines.push(format!("  See docs/operations.md#{}", kind.to_lowercase()));
    }
    lines.iter().map(|line| escape_control_chars(line)).collect()
}

#[cfg(test)]
mod tests {
    use roster_client::{Error, ErrorKind};

    use super::{ClusterState::*, *};

    /// Builds one voter status for each letter in `letters`. The letter selects the voter's state: `q` (has a quorum),
    /// `n` (has no quorum), `d` (down), `f` (behind a firewall, but responds to the leader) or `x` (quarantined).
    fn nodes(letters: &str) -> Vec<NodeStatusResult> {
        let node = |(number, letter)| NodeStatusResult {
            name: format!("n{number}"),
            address: String::new(),
            replacement: None,
            result: match letter {
                'd' | 'f' => Err(Error::new("", ErrorKind::Unreachable(String::new()))),
                _ => Ok(v1::GetNodeStatusResponse {
                    leader: "n1".into(),
                    lease_clock_running: letter != 'n',
                    ..Default::default()
                }),
            },
            member: Some(v1::Member {
                role: Role::Voter.into(),
                since_contact: (letter == 'f').then(Default::default),
                quarantined: letter == 'x',
                ..Default::default()
            }),
        };
        (1..).zip(letters.chars()).map(node).collect()
    }

    #[test]
    fn first_line_counts_the_working_voters() {
        for (letters, state, end) in [
            (
                "qqq",
                Healthy,
                "The cluster is healthy. 3 of 3 voters are available: failure tolerance is 1.",
            ),
            (
                "q",
                Healthy,
                "The only voter is available: the next failure stops writes.",
            ),
            (
                "qqd",
                Degraded,
                "2 of 3 voters are available: the next failure stops writes. Unreachable: n3.",
            ),
            (
                "qqn",
                Degraded,
                "2 of 3 voters are available: the next failure stops writes.",
            ),
            (
                "qqx",
                Degraded,
                "2 of 3 voters are available: the next failure stops writes.",
            ),
            (
                "qff",
                Degraded,
                "3 of 3 voters are available: failure tolerance is 1. Unreachable from here: n2, n3.",
            ),
            (
                "qdd",
                Unavailable,
                "1 of 3 voters is available, and a quorum needs 2. Unreachable: n2, n3.",
            ),
            (
                "nnn",
                Unavailable,
                "but there is no working leader: check the peer network and the disks.",
            ),
            ("ddd", Unknown, "that the nodes are running."),
        ] {
            let summary = Summary::new(&nodes(letters));
            assert!(
                summary.state == state && summary.summary.ends_with(end),
                "{letters}: {summary:?}"
            );
        }
    }

    #[test]
    fn minority_does_not_determine_cluster_state() {
        let summary = |letters| Summary::new(&nodes(letters)).summary;
        assert!(summary("ndd").starts_with("The reachable nodes have no quorum"));
        assert!(summary("nnd").starts_with("The cluster has no quorum"));
    }

    #[test]
    fn first_line_names_each_alarm_once() {
        let mut nodes = nodes("qqq");
        for node in &mut nodes[1..] {
            let alarms = [("MEMBERSHIP_CHANGE_STUCK", ""), ("DISK_SLOW", node.name.as_str())];
            let alarms = alarms.map(|(kind, member)| v1::Alarm {
                kind: kind.into(),
                member: member.into(),
                ..Default::default()
            });
            node.result.as_mut().unwrap().alarms = alarms.into();
        }
        let summary = Summary::new(&nodes);
        let expected = "failure tolerance is 1. Alarms: DISK_SLOW (n2, n3), MEMBERSHIP_CHANGE_STUCK.";
        assert!(
            summary.state == Degraded && summary.summary.ends_with(expected),
            "{summary:?}"
        );
    }
}
