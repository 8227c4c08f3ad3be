//! Detects unfinished upgrades. Runs on the leader.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use tokio::sync::watch;

use super::problem::{Problem, join_names};
use crate::{
    model::{NodeId, NodeName},
    node::{AlarmKind, Node},
    registry::Format,
    wire::{
        internal::{ClusterRequest, cluster_request::Request},
        v1,
    },
};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Polls the members' versions, and keeps `result` up to date. Never returns.
pub(super) async fn run(node: &Node, result: &watch::Sender<Option<Problem>>) {
    let mut versions = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let members = node.raft().members();
        let responses = join_all(members.iter().map(|member| version_of(node, member.node_id))).await;
        // A member that is down keeps its last known version.
        let mut previous = std::mem::take(&mut versions);
        for (member, version) in members.into_iter().zip(responses) {
            if let Some(version) = version.or_else(|| previous.remove(&member.name)) {
                versions.insert(member.name, version);
            }
        }
        let state = node.state();
        let format = describe_outdated_format(
            state.format().number,
            node.raft().newest_format(),
            state.settings().format_max,
        );
        let text = describe_versions(&versions).or(format);
        result.send_replace(text.map(|text| Problem::new(AlarmKind::UpgradeIncomplete, None, text)));
    }
}

/// Returns a member's version, or `None` if the member doesn't respond. A separate alarm reports unreachable members.
async fn version_of(node: &Node, member: NodeId) -> Option<String> {
    if member == node.node_id() {
        return Some(env!("CARGO_PKG_VERSION").into());
    }
    let request = ClusterRequest {
        request: Some(Request::NodeStatus(v1::GetNodeStatusRequest {})),
        ..ClusterRequest::default()
    };
    let response = node.peers().forward_cluster_call(member, request, QUERY_TIMEOUT).await;
    Some(response.ok()?.node_status?.version)
}

fn describe_versions(versions: &BTreeMap<NodeName, String>) -> Option<String> {
    let mut members: BTreeMap<&str, Vec<NodeName>> = BTreeMap::new();
    for (name, version) in versions {
        members.entry(version).or_default().push(name.clone());
    }
    let describe = |(version, names): (&&str, &Vec<NodeName>)| format!("{version} on {}", join_names(names));
    let parts: Vec<_> = members.iter().map(describe).collect();
    (parts.len() > 1).then(|| format!("the members run different versions: {}", parts.join("; ")))
}

/// Returns a description of the problem if `format_max` pins a format that refuses writes, or if the active log format is
/// older than the newest one that it allows.
fn describe_outdated_format(active: u32, newest: u32, format_max: u32) -> Option<String> {
    if (1..Format::OLDEST_WRITABLE).contains(&format_max) {
        return Some(format!(
            "the cluster refuses writes in log format {active}: run `roster cluster settings format-max=auto`"
        ));
    }
    let wanted = if format_max == 0 {
        newest
    } else {
        newest.min(format_max)
    };
    (active < wanted).then(|| format!("the cluster still uses log format {active} instead of {wanted}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_versions_are_listed_with_their_members() {
        let describe = |versions: [&str; 3]| {
            let names = ["n1", "n2", "n3"].map(|name| name.parse().unwrap());
            describe_versions(&names.into_iter().zip(versions.map(str::to_owned)).collect())
        };
        assert_eq!(describe(["0.1.0"; 3]), None);
        let expected = "the members run different versions: 0.1.0 on n1, n3; 0.2.0 on n2";
        assert_eq!(describe(["0.1.0", "0.2.0", "0.1.0"]).unwrap(), expected);
    }

    #[test]
    fn only_a_pinned_format_that_refuses_writes_is_a_problem() {
        for (active, newest, format_max, is_problem) in [
            (4, 4, 0, false),
            (4, 5, 0, true),
            (4, 5, 4, false),
            (4, 6, 5, true),
            (4, 4, 5, false),
            (3, 4, 0, true),
            (3, 4, 3, true),
        ] {
            let text = describe_outdated_format(active, newest, format_max);
            assert_eq!(text.is_some(), is_problem, "{active}, {newest}, {format_max}");
        }
    }
}
