//! The first line of `roster cluster status`, which says what is wrong, and the list of alarms below its table.

use std::time::SystemTime;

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
    /// The cluster accepts writes, but has an alarm or a member that doesn't answer.
    Degraded,
    /// The nodes that have answered don't accept writes.
    Unavailable,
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
        let has_leader = statuses.any(|status| status.lease_clock_running && !status.leader.is_empty());
        let voters = Voters::count(nodes, has_leader);
        // If no node has listed the members, only the leader is known.
        let is_serving = has_leader && (voters.total == 0 || voters.working >= voters.quorum());
        let problems = describe_problems(nodes, is_serving);
        let (state, verdict) = if !is_serving && voters.total - voters.working >= voters.quorum() {
            // The other voters may be serving on the far side of a partition.
            (
                ClusterState::Unavailable,
                "The nodes that answer have no quorum: writes through them fail.",
            )
        } else if !is_serving {
            (ClusterState::Unavailable, "The cluster has no quorum: writes fail.")
        } else if problems.is_empty() && voters.total > 0 && voters.working == voters.total {
            (ClusterState::Healthy, "The cluster is healthy.")
        } else {
            (ClusterState::Degraded, "The cluster is serving.")
        };
        let sentences = [verdict.to_owned(), voters.describe(is_serving)]
            .into_iter()
            .chain(problems);
        let summary = sentences.collect::<Vec<_>>().join(" ");
        Self { state, summary }
    }
}

/// Says why no node has reported its status.
fn describe_errors(nodes: &[NodeStatusResult]) -> &'static str {
    let reasons = || nodes.iter().filter_map(|node| node.result.as_ref().err()?.reason());
    if reasons().any(|reason| matches!(reason, Reason::TokenInvalid | Reason::NotAllowed)) {
        "The nodes reject this call: pass a valid token with --token-file."
    } else if reasons().any(|reason| reason == Reason::NotReady) {
        "The nodes that answer aren't ready: they are starting, or waiting for the other nodes."
    } else {
        "No node answers: check --endpoints, and that the nodes are running."
    }
}

struct Voters {
    total: usize,
    /// With a leader, the voters that count towards its quorum. Otherwise, those that have answered this command.
    working: usize,
}

impl Voters {
    fn count(nodes: &[NodeStatusResult], has_leader: bool) -> Self {
        let members = nodes.iter().filter_map(|node| Some((node, node.member.as_ref()?)));
        let voters = members.filter(|(_, member)| member.role() == Role::Voter);
        let is_working = |(node, member): &(&NodeStatusResult, &v1::Member)| match &node.result {
            _ if member.quarantined => false,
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
            (_, 0) => return "No node has listed the members.".into(),
            (1, 1) => "The only voter answers".into(),
            (1, total) => format!("1 of {total} voters answers"),
            (_, total) => format!("{working} of {total} voters answer"),
        };
        match working.checked_sub(quorum) {
            None => format!("{count}, and a quorum needs {quorum}."),
            Some(_) if !is_serving => format!("{count}, but no leader works: check the peer network and the disks."),
            Some(0) => format!("{count}: the next failure stops writes."),
            Some(spare) => format!("{count}: {spare} may fail."),
        }
    }
}

/// Returns a sentence about the unreachable members, and one about the alarms that say anything else.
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

/// Returns a paragraph for each kind of alarm, with the problems and the remedy.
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

    /// Returns a voter for each letter: `q` has a quorum, `n` has none, `d` is down, `f` is behind a firewall but
    /// responds to the leader, and `x` is quarantined.
    fn nodes(letters: &str) -> Vec<NodeStatusResult> {
        let node = |(number, letter)| NodeStatusResult {
            name: format!("n{number}"),
            address: String::new(),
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
                "The cluster is healthy. 3 of 3 voters answer: 1 may fail.",
            ),
            ("q", Healthy, "The only voter answers: the next failure stops writes."),
            (
                "qqd",
                Degraded,
                "2 of 3 voters answer: the next failure stops writes. Unreachable: n3.",
            ),
            ("qqn", Degraded, "2 of 3 voters answer: the next failure stops writes."),
            ("qqx", Degraded, "2 of 3 voters answer: the next failure stops writes."),
            (
                "qff",
                Degraded,
                "3 of 3 voters answer: 1 may fail. Unreachable from here: n2, n3.",
            ),
            (
                "qdd",
                Unavailable,
                "1 of 3 voters answers, and a quorum needs 2. Unreachable: n2, n3.",
            ),
            (
                "nnn",
                Unavailable,
                "but no leader works: check the peer network and the disks.",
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
    fn minority_does_not_speak_for_the_cluster() {
        let summary = |letters| Summary::new(&nodes(letters)).summary;
        assert!(summary("ndd").starts_with("The nodes that answer have no quorum"));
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
        let expected = "1 may fail. Alarms: DISK_SLOW (n2, n3), MEMBERSHIP_CHANGE_STUCK.";
        assert!(
            summary.state == Degraded && summary.summary.ends_with(expected),
            "{summary:?}"
        );
    }
}
