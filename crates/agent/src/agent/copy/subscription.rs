//! The requests with which a view follows the local cluster, or the nodes' mirror of a remote one.

use std::time::Duration;

use roster_api::{
    LAST_CHANGE_KEY,
    limits::NAME_MAX_BYTES,
    time::{duration_from_proto, duration_to_proto},
};
use roster_client::{Client, Options, Watcher};
use tonic::Request;

use super::snapshot::Snapshot;
use crate::{
    agent::import::Import,
    model::{Scope, Selector, Text, datacenter::CURRENT_MAX_AGE},
    wire::{
        selector::selector_to_proto,
        v1::{self, r#match::Op, registry_client::RegistryClient, watch_request::Start},
    },
};

/// The interval between progress messages on the watch. If a revision changes no instance (for example, a lease grant),
/// the watch only reports it in a progress message. Calls may wait for that, so the interval is as short
/// as the API allows.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between the round trips that measure the age of the view.
const AGE_INTERVAL: Duration = Duration::from_millis(500);
/// The watch fails over to another node if the current node has sent nothing for this long. The client library
/// adds to it while nodes are slow.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The watch also fails over if the node's state is older than this. With slow disks and links, a healthy node's age
/// can reach 4 s.
const NODE_MAX_AGE: Duration = Duration::from_secs(5);
/// No write waits for the view of a mirror.
const MIRROR_PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
const MIRROR_SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The position of the cluster at a linearizable read.
#[derive(Clone, Default)]
pub(super) struct Latest {
    pub(super) cluster_id: String,
    pub(super) revision: i64,
    /// No instance has changed between this revision and `revision`.
    pub(super) changed_at: i64,
}

pub(super) struct Subscription {
    pub(super) client: Client,
    pub(super) import: Import,
    /// `None` for the local datacenter.
    pub(super) remote: Option<Text>,
    /// The age at which the agent stops serving a remote datacenter.
    pub(super) remote_max_age: Duration,
}

impl Subscription {
    /// Returns the client for a new watch. A mirror has its own, so that its failures don't move local calls to another
    /// node. That one starts at a random node, because some may not know the remote during a rolling restart.
    pub(super) fn watch_client(&self) -> Client {
        if self.remote.is_none() {
            return self.client.clone();
        }
        let options = Options {
            random_start: true,
            ..self.client.options().clone()
        };
        Client::new(self.client.endpoints().clone(), options)
    }

    pub(super) fn watch(&self, client: &Client, current: Option<&Snapshot>) -> Watcher {
        let mut request = v1::WatchRequest {
            selector: Some(self.encode(&self.import.0.selector())),
            start: None,
            progress_interval: Some(duration_to_proto(PROGRESS_INTERVAL)),
            max_age: Some(duration_to_proto(NODE_MAX_AGE)),
        };
        if self.remote.is_some() {
            // Without linearizable reads, only the position keeps the view from going back in time.
            request.start = current.map(|snapshot| {
                Start::After(v1::Position {
                    cluster_id: snapshot.cluster_id.clone(),
                    revision: snapshot.revision.as_i64(),
                })
            });
            request.progress_interval = Some(duration_to_proto(MIRROR_PROGRESS_INTERVAL));
            request.max_age = None;
        }
        let watcher = Watcher::new(client.clone(), request).with_age_interval(AGE_INTERVAL);
        watcher.without_view().with_idle_timeout(FAILOVER_TIMEOUT)
    }

    /// Returns a watch that starts with the state of `node`, however old that is.
    pub(super) fn watch_stale(&self, node: Client) -> Watcher {
        let request = v1::WatchRequest {
            selector: Some(self.encode(&self.import.0.selector())),
            max_age: Some(duration_to_proto(Duration::ZERO)),
            ..Default::default()
        };
        Watcher::new(node, request).without_view()
    }

    /// Makes a minimal linearizable read to learn the cluster id and the current revision.
    pub(super) async fn read_latest(&self) -> Result<Latest, roster_client::Error> {
        let send = |channel, mut request: Request<v1::ListRequest>| async move {
            request.metadata_mut().insert(LAST_CHANGE_KEY, 1.into());
            let response = RegistryClient::new(channel).list(request).await?;
            let changed_at = response
                .metadata()
                .get(LAST_CHANGE_KEY)
                .and_then(|it| it.to_str().ok()?.parse().ok());
            Ok(response.map(|list| {
                let v1::Header {
                    cluster_id, revision, ..
                } = list.header.unwrap_or_default();
                Latest {
                    cluster_id,
                    revision,
                    changed_at: revision.min(changed_at.unwrap_or(revision)),
                }
            }))
        };
        Ok(self.client.call_idempotent(self.empty_list(), send).await?.0)
    }

    pub(super) fn is_from_stale_mirror(&self, message: &v1::WatchResponse) -> bool {
        let age = message
            .header
            .as_ref()
            .and_then(|header| duration_from_proto(header.age?));
        self.remote.is_some() && age > Some(self.stale_mirror_age())
    }

    /// Returns the age of a mirror at which the view looks for another node. That must leave time to move before the
    /// view expires.
    pub(super) fn stale_mirror_age(&self) -> Duration {
        CURRENT_MAX_AGE.min(self.remote_max_age / 2)
    }

    /// Moves `client` to a node whose mirror is current. Returns false if there is none.
    pub(super) async fn find_current_mirror(&self, client: &Client) -> bool {
        let mut request = self.empty_list();
        request.read.get_or_insert_default().max_age =
            Some(duration_to_proto(NODE_MAX_AGE.min(self.stale_mirror_age())));
        let timeout = MIRROR_SEARCH_TIMEOUT.min(self.stale_mirror_age() / 2);
        client.with_timeout(timeout).list(request).await.is_ok()
    }

    /// Returns a list that needs no grant beyond the import, is cheap to scan, and has no results.
    fn empty_list(&self) -> v1::ListRequest {
        const ANY_NAME: &str = "agent-probe";
        let Selector { namespace, scope, .. } = self.import.0.selector();
        let scope = match scope {
            Scope::All => Scope::Prefix(ANY_NAME.into()),
            Scope::Prefix(prefix) => Scope::Prefix((prefix + ANY_NAME).chars().take(NAME_MAX_BYTES).collect()),
            Scope::Services(names) => Scope::Services(names),
        };
        let mut selector = self.encode(&Selector::new(Some(namespace.unwrap_or_default()), scope));
        selector.matches.extend([Op::In, Op::NotIn].map(|op| v1::Match {
            field: "zone".into(),
            op: op.into(),
            values: vec![ANY_NAME.into()],
        }));
        v1::ListRequest::latest(selector)
    }

    fn encode(&self, selector: &Selector) -> v1::Selector {
        match &self.remote {
            Some(name) => selector_to_proto(selector).in_datacenter(name),
            None => selector_to_proto(selector),
        }
    }
}
