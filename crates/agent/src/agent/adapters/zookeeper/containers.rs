//! Deletes the container nodes whose last child is gone. Every agent does so, and the first one wins.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

use tokio::time::sleep;

use super::{commit::Committer, stored::StoredNodes};
use crate::{
    agent::shared::context::scan,
    model::zookeeper::{Kind, NodeOperation},
};

/// A container is deleted if two successive passes find it unchanged, so that a busy lock keeps its parent.
const INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn run(committer: Committer<'_>) -> Infallible {
    let mut previous = BTreeSet::new();
    loop {
        sleep(INTERVAL).await;
        let nodes = committer.store.nodes();
        let mut emptied = scan(move || find_emptied(&nodes)).await.unwrap_or_default();
        let Ok(snapshot) = committer.context.backend.snapshot() else {
            continue;
        };
        let stored = committer.store.nodes();
        let tree = committer.tree(&snapshot, &stored);
        // Instances are children too.
        emptied.retain(|(path, _)| tree.unsorted_children(path).next().is_none());
        for (path, revision) in emptied.intersection(&previous) {
            let delete = NodeOperation {
                kind: Kind::Delete.into(),
                path: String::from(&**path),
                stats_revision: *revision,
                ..Default::default()
            };
            if let Err(error) = committer.commit(vec![delete], true).await {
                tracing::debug!(target: "roster::agent::zookeeper", %error, "cannot delete a container");
                break;
            }
        }
        previous = emptied;
    }
}

fn find_emptied(nodes: &StoredNodes) -> BTreeSet<(Arc<str>, i64)> {
    let containers = nodes.entries.iter().filter(|(_, node)| node.stats.container);
    let emptied = containers.filter(|(_, node)| node.stats.created > 0 && node.children.is_empty());
    emptied
        .map(|(path, node)| (Arc::clone(path), node.stats_revision))
        .collect()
}
