//! Reads a node's stale state, for an agent that starts while the cluster has no quorum.

use std::{mem::take, time::Duration};

use futures_util::future::join_all;
use roster_api::time::duration_from_proto;
use roster_client::{Client, WatchEvent};
use tokio::time::{Instant, sleep};

use super::{
    snapshot::{Change, Snapshot},
    subscription::Subscription,
};

/// Most agents have loaded the registry by then, and make no further call.
const ATTEMPT_DELAY: Duration = Duration::from_millis(500);
/// The time that each node gets to name its revision. Most of them may hang.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a provisional snapshot once a linearizable read has failed, and a node has a state to offer.
pub(super) async fn read(subscription: &Subscription, empty: &Snapshot) -> Snapshot {
    loop {
        sleep(ATTEMPT_DELAY).await;
        if let Err(error) = subscription.read_latest().await
            && !error.is_permanent()
            && let Some(snapshot) = read_from_node(subscription, empty).await
        {
            tracing::warn!(
                target: "roster::agent::view",
                age_s = snapshot.age().map(|age| age.as_secs()),
                %error,
                "starting without a quorum, so local data is stale"
            );
            return snapshot;
        }
    }
}

/// Returns a client for the responding node that has the highest revision.
async fn find_best_node(client: &Client) -> Option<Client> {
    let ask = async |node: Client| Some((node.local_header().await.ok()?.revision, node));
    let nodes = client.with_timeout(SURVEY_TIMEOUT).for_each_node();
    let answers = join_all(nodes.into_iter().map(ask)).await;
    let (_, best) = answers.into_iter().flatten().max_by_key(|(revision, _)| *revision)?;
    Some(best)
}

async fn read_from_node(subscription: &Subscription, empty: &Snapshot) -> Option<Snapshot> {
    let node = find_best_node(&subscription.client).await?;
    let (mut watcher, opened_at) = (subscription.watch_stale(node), Instant::now());
    let mut changes = Vec::new();
    let event = watcher.next_with(|_, received| {
        changes.extend(take(received).into_iter().filter_map(Change::from_proto));
    });
    let WatchEvent::Step(step) = event.await.ok()? else {
        return None;
    };
    let header = step.messages.last()?.header.as_ref()?;
    let age = header.age.and_then(duration_from_proto);
    // A node that has never reached a quorum may have no data at all.
    if age.is_none() && changes.is_empty() {
        return None;
    }
    let mut snapshot = empty.clone();
    snapshot.apply_step(&step, changes);
    snapshot.current_at = age.and_then(|age| opened_at.checked_sub(age));
    snapshot.is_provisional = true;
    Some(snapshot)
}
