//! Logs when a service is lost, returns or is dismissed. It polls the history, so that writes pay nothing for it.
//!
//! The level is INFO, because warnings are for problems of the node itself.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::sleep;

use crate::{
    model::{Revision, TokenName},
    node::Node,
    registry::{ServiceEvent, ServiceEventKind, State},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const LINES_PER_POLL_MAX: usize = 20;

/// Logs new events until the future is dropped.
pub(super) async fn log_changes(node: Node) {
    let (started_at, loaded) = (SystemTime::now(), node.revision());
    while node.age().is_none() {
        sleep(POLL_INTERVAL).await;
    }
    // To catch up, the node has applied old entries, too. Only their time tells them from new ones.
    let since_epoch = started_at.duration_since(UNIX_EPOCH).unwrap_or_default();
    let is_new = |event: &ServiceEvent| event.revision > loaded && Duration::from_millis(event.wall_ms) >= since_epoch;
    let mut logged = log_events(&node.state(), is_new);
    loop {
        sleep(POLL_INTERVAL).await;
        if node.revision() != logged {
            logged = log_events(&node.state(), |event| event.revision > logged);
        }
    }
}

/// Returns the revision of `state`.
fn log_events(state: &State, is_new: impl Fn(&ServiceEvent) -> bool) -> Revision {
    let history = state.service_history();
    let events = history.iter().filter(|event| is_new(event));
    let mut lines = Vec::from_iter(events.filter_map(|event| Some((event, message(event)?))));
    lines.sort_by_key(|(event, _)| event.revision);
    for (event, text) in lines.iter().take(LINES_PER_POLL_MAX) {
        tracing::info!(
            namespace = %event.key.namespace,
            service = %event.key.service,
            id = %event.key.id,
            revision = event.revision.0,
            failure = Some(event.failure.as_str()).filter(|it| !it.is_empty()),
            token = event.author.token.as_ref().map(TokenName::as_str),
            on_behalf_of = event.author.on_behalf_of.as_ref().map(TokenName::as_str),
            "{text}"
        );
    }
    if lines.len() > LINES_PER_POLL_MAX {
        tracing::info!(
            omitted = lines.len() - LINES_PER_POLL_MAX,
            lost_services = history.losses(None, None).count(),
            "more services were lost, returned or dismissed: see `roster services --lost -A`"
        );
    }
    state.revision()
}

fn message(event: &ServiceEvent) -> Option<&'static str> {
    match event.kind {
        ServiceEventKind::Removed { .. } if !event.is_loss() => None,
        ServiceEventKind::Removed { .. } if event.failure.is_empty() => {
            Some("service lost: its last instance has expired")
        }
        ServiceEventKind::Removed { .. } => Some("service lost: its last instance has failed"),
        ServiceEventKind::Returned => Some("lost service returned"),
        ServiceEventKind::Dismissed => Some("lost service dismissed"),
    }
}
