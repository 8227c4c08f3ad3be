//! Measures the age of a watcher's view with round trips.
//!
//! The age in a watch message omits the time that the message spends in transit, which is unbounded on a congested
//! link. The watcher therefore notes the time and sends a linearizable read. Once the view has reached the position of
//! the response, it includes every write that was acknowledged before that time. No clocks are compared.
//!
//! A mirror of another datacenter has no linearizable reads. The age that its response reports is added instead.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use roster_api::{
    limits::NAME_MAX_BYTES,
    time::duration_from_proto,
    v1::{self, r#match::Op, registry_client::RegistryClient, selector::Scope},
};
use tokio_util::task::AbortOnDropHandle;

use crate::{Client, ClockInstant, Error, lock, nodes::Node};

const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The timeout is long, because a response waits behind the messages of the watch, and is useful however late it is.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of round trips that wait for the view to reach their position.
const PENDING_MAX: usize = 256;

/// Sends reads to the node that serves a watch, and derives the view's age from them.
#[derive(Debug)]
pub(crate) struct AgeTracker {
    watched: v1::Selector,
    /// `None` until a message has named the datacenter that the view belongs to.
    request: Option<v1::ListRequest>,
    interval: Duration,
    round_trips: Arc<Mutex<RoundTrips>>,
    task: Option<AbortOnDropHandle<()>>,
}

impl AgeTracker {
    pub(crate) fn new(watched: v1::Selector, interval: Duration) -> Self {
        Self {
            request: watched
                .datacenter()
                .is_none()
                .then(|| v1::ListRequest::latest(empty_selector(watched.clone()))),
            watched,
            interval: interval.max(INTERVAL_MIN),
            round_trips: Arc::default(),
            task: None,
        }
    }

    /// Starts sending reads to `node`. A failed read causes no failover; it only lets the age grow.
    pub(crate) fn start(&mut self, client: Client, node: Arc<Node>) {
        let Some(request) = self.request.clone() else { return };
        let interval = self.interval;
        let round_trips = Arc::clone(&self.round_trips);
        self.task = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                let sent_at = client.now();
                match read(&client, &node, request.clone()).await {
                    Ok(response) => {
                        if let Some((current_at, position)) =
                            current_at(response.header.as_ref(), sent_at).zip(response.position)
                        {
                            lock(&round_trips).push(RoundTrip { current_at, position });
                        }
                    }
                    Err(error) => tracing::debug!(%error, "cannot measure the age of the view"),
                }
                tokio::time::sleep(interval.saturating_sub(sent_at.elapsed())).await;
            }
        })));
    }

    /// Makes the reads go to the datacenter that a message of the watch has named.
    pub(crate) fn follow_datacenter(&mut self, name: &str, client: &Client, node: &Arc<Node>) {
        let current = self
            .request
            .as_ref()
            .and_then(|request| request.selector.as_ref()?.datacenter());
        if !name.is_empty() && current != Some(name) {
            self.request = Some(v1::ListRequest::latest(
                empty_selector(self.watched.clone()).in_datacenter(name),
            ));
            self.start(client.clone(), Arc::clone(node));
        }
    }

    pub(crate) fn stop(&mut self) {
        self.task = None;
    }

    /// Returns the latest time at which a view that has reached the position `view` is known to have been current.
    pub(crate) fn current_at(&self, view: &v1::Position) -> Option<ClockInstant> {
        lock(&self.round_trips).advance(view)
    }
}

async fn read(client: &Client, node: &Node, request: v1::ListRequest) -> Result<v1::ListResponse, Error> {
    let mut stub = RegistryClient::new(node.channel(&client.options, READ_TIMEOUT).await?);
    let response = node
        .await_response(READ_TIMEOUT, stub.list(node.request(request)))
        .await?;
    Ok(response.into_inner())
}

/// Returns the time at which a response is known to have been current, if the node sent it after `sent_at`.
pub(crate) fn current_at(header: Option<&v1::Header>, sent_at: ClockInstant) -> Option<ClockInstant> {
    match header {
        Some(header) if header.stale => sent_at.checked_before(duration_from_proto(header.age?)?),
        _ => Some(sent_at),
    }
}

/// Returns a selector that needs no grant beyond `watched`, is cheap to scan, and matches nothing. A list with
/// results could make the node pin its state for a next page.
fn empty_selector(watched: v1::Selector) -> v1::Selector {
    const ANY_NAME: &str = "age-probe";
    let scope = match watched.scope {
        Some(Scope::Services(mut services)) => {
            services.names.truncate(1);
            Scope::Services(services)
        }
        Some(Scope::ServicePrefix(prefix)) => {
            Scope::ServicePrefix((prefix + ANY_NAME).chars().take(NAME_MAX_BYTES).collect())
        }
        Some(Scope::AllServices(_)) | None => Scope::ServicePrefix(ANY_NAME.into()),
    };
    let zone_match = |op: Op| v1::Match {
        field: "zone".into(),
        op: op.into(),
        values: vec![ANY_NAME.into()],
    };
    v1::Selector {
        namespace: watched.namespace,
        scope: Some(scope),
        matches: vec![zone_match(Op::In), zone_match(Op::NotIn)],
        ..Default::default()
    }
}

#[derive(Debug)]
struct RoundTrip {
    current_at: ClockInstant,
    position: v1::Position,
}

/// The latest round trip whose position the view is known to have reached, followed by the later ones.
#[derive(Debug, Default)]
struct RoundTrips(Vec<RoundTrip>);

impl RoundTrips {
    fn push(&mut self, round_trip: RoundTrip) {
        if self.0.len() > PENDING_MAX {
            // Drop every second one. If the oldest were dropped, a view that lags far behind would never reach any.
            self.0 = self.0.drain(..).step_by(2).collect();
        }
        self.0.push(round_trip);
    }

    /// Returns the time of the latest round trip that `view` has reached, and forgets the earlier ones.
    fn advance(&mut self, view: &v1::Position) -> Option<ClockInstant> {
        let is_reached =
            |it: &RoundTrip| it.position.cluster_id == view.cluster_id && it.position.revision <= view.revision;
        let latest = self.0.iter().rposition(is_reached)?;
        self.0.drain(..latest);
        self.0.first().map(|it| it.current_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Clock;

    #[test]
    fn only_reached_positions_bound_the_age() {
        let start = Clock::Boot.now();
        let time = |revision: i64| start.after(Duration::from_secs(revision.unsigned_abs()));
        let position = |cluster_id: &str, revision| v1::Position {
            cluster_id: cluster_id.into(),
            revision,
        };
        let mut round_trips = RoundTrips::default();
        for revision in 1..=1_000 {
            round_trips.push(RoundTrip {
                current_at: time(revision),
                position: position("a", revision),
            });
            assert!(round_trips.0.len() <= PENDING_MAX + 1);
        }
        assert_eq!(round_trips.advance(&position("a", 0)), None);
        for revision in [1, 999, 999, 1_000] {
            assert_eq!(round_trips.advance(&position("a", revision)), Some(time(revision)));
        }
        assert_eq!(round_trips.advance(&position("restored", 2_000)), None);
    }
}
