//! Reads a node's stale state, for an agent that starts while the cluster has no quorum.

use std::{mem::take, time::Duration};

use roster_api::time::duration_from_proto;
use roster_client::WatchEvent;
use tokio::time::{Instant, sleep};

use super::{
    snapshot::{Change, Snapshot},
    subscription::Subscription,
};

/// Most agents have loaded the registry by then, and make no further call.
const ATTEMPT_DELAY: Duration = Duration::from_millis(500);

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

async fn read_from_node(subscription: &Subscription, empty: &Snapshot) -> Option<Snapshot> {
    let (mut watcher, opened_at) = (subscription.watch_stale(), Instant::now());
    let mut changes = Vec::new();
    // A node that is down costs one attempt. After more, the cluster may have a quorum again.
    let mut attempts_left = subscription.client.endpoints().as_slice().len();
    let step = loop {
        let event = watcher.next_with(|index, received| {
            if index == 0 {
                changes.clear();
            }
            changes.extend(take(received).into_iter().filter_map(Change::from_proto));
        });
        match event.await.ok()? {
            WatchEvent::Step(step) => break step,
            WatchEvent::Interrupted(_) => attempts_left = attempts_left.checked_sub(1)?,
            WatchEvent::Progress(_) | WatchEvent::Resumed(_) => {}
        }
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
