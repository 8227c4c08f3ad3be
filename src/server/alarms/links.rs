//! Finds slow links to other members, and contact with other clusters.

use std::time::Duration;

use super::problem::Problem;
use crate::node::{AlarmKind, Configuration, Node};

/// A third of the round trip that the default timings are made for.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(200);

/// Only the leader measures round trips. It skips the members that have been silent for `contact_timeout`.
pub(super) fn problems(node: &Node, configuration: &Configuration, contact_timeout: Duration) -> Vec<Problem> {
    let slow_links = configuration.members.iter().filter_map(|member| {
        let silence = configuration.progress.get(&member.node_id)?.since_contact?;
        let round_trip = node.peers().round_trip(member.node_id);
        (round_trip > SLOW_ROUND_TRIP && silence <= contact_timeout).then(|| {
            let (leader, ms) = (node.name(), round_trip.as_millis());
            let text = format!(
                "a round trip between {} and the leader {leader} takes {ms} ms",
                member.name
            );
            Problem::new(AlarmKind::LinkSlow, Some(&member.name), text)
        })
    });
    slow_links.chain(check_other_clusters(node)).collect()
}

fn check_other_clusters(node: &Node) -> Option<Problem> {
    let (name, own) = (node.name(), node.cluster_id());
    // The node's own cluster is recorded, too, if it calls before the node has started.
    let contact = node
        .peers()
        .other_clusters()
        .recent_contact()
        .filter(|contact| contact.cluster_id != own)?;
    let place = contact
        .address
        .map(|address| format!(" at {address}"))
        .unwrap_or_default();
    let text = format!(
        "{name} belongs to cluster {own}, but is in contact with cluster {}{place}",
        contact.cluster_id
    );
    Some(Problem::new(AlarmKind::OtherCluster, Some(name), text))
}
