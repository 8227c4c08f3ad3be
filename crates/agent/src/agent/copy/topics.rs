//! The topics for which each protocol's clients wait, and those that a change of the view has.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    feed::{Feed, Received, Topic},
    messages::messages_of,
    snapshot::Snapshot,
};
use crate::{model::InstanceKey, mount::Adapter};

/// The number of changes by which a reader may fall behind, before it skips to the newest.
const BACKLOG: usize = 256;
/// Patterns that only differ after this many bytes share a topic.
const PATTERN_PREFIX_MAX_BYTES: usize = 128;

impl Topic {
    pub(in crate::agent) fn service(name: &str) -> Self {
        Self::of(("service", name.to_ascii_lowercase()))
    }

    pub(in crate::agent) fn node(name: &str) -> Self {
        Self::of(("node", name.to_ascii_lowercase()))
    }

    /// The changes that concern more than an instance's health.
    pub(in crate::agent) fn catalog() -> Self {
        Self::of("catalog")
    }

    /// The changes of the remote datacenters' names, imports and usability. Only the local view has this topic.
    pub(in crate::agent) fn datacenters() -> Self {
        Self::of("datacenters")
    }

    /// The changes at and below a ZooKeeper path.
    pub(in crate::agent) fn subtree(path: &str) -> Self {
        Self::of(("subtree", path))
    }

    pub(in crate::agent) fn of_path(path: &str) -> impl Iterator<Item = Self> {
        let ancestors = path.match_indices('/').map(|(end, _)| &path[..end.max(1)]);
        ancestors.chain([path]).map(Self::subtree)
    }

    pub(in crate::agent) fn channel(name: &str) -> Self {
        Self::of(("channel", name))
    }

    /// The messages whose channels start like a Redis pattern.
    pub(in crate::agent) fn pattern(pattern: &str) -> Self {
        let literal_len = pattern.find(['*', '?', '[', '\\']).unwrap_or(pattern.len());
        Self::of(&pattern.as_bytes()[..literal_len.min(PATTERN_PREFIX_MAX_BYTES)])
    }

    pub(in crate::agent) fn of_message(channel: &str) -> impl Iterator<Item = Self> {
        let lengths = 0..=channel.len().min(PATTERN_PREFIX_MAX_BYTES);
        lengths
            .map(|len| Self::of(&channel.as_bytes()[..len]))
            .chain([Self::channel(channel)])
    }
}

/// Two states of the view, between which something has changed.
#[derive(Clone)]
pub(in crate::agent) struct Transition {
    pub(in crate::agent) older: Arc<Snapshot>,
    pub(in crate::agent) newer: Arc<Snapshot>,
}

impl From<Received<Self>> for Transition {
    fn from(received: Received<Self>) -> Self {
        match received {
            Received::Item(transition) => transition,
            Received::Lagged { first, last } => Self {
                older: first.older,
                newer: last.newer,
            },
        }
    }
}

/// The changes of one view.
pub(in crate::agent) struct Feeds {
    /// Has the topics of services, of nodes and of the catalog.
    pub(in crate::agent) consul: Feed<()>,
    /// Has the topics of subtrees.
    pub(in crate::agent) zookeeper: Feed<Transition>,
    /// Has the topics of channels and patterns.
    pub(in crate::agent) redis: Feed<Transition>,
}

impl Feeds {
    pub(super) fn new() -> Self {
        Self {
            consul: Feed::new(1),
            zookeeper: Feed::new(BACKLOG),
            redis: Feed::new(BACKLOG),
        }
    }

    /// Finds the topics of a transition in which the instances `keys` have changed, or any if that is `None`. Returns a
    /// function that publishes it, and that is quick enough to run under the view's lock.
    pub(super) fn prepare(&self, change: Transition, keys: Option<&[InstanceKey]>) -> impl FnOnce() + use<'_> {
        let consul = keys
            .filter(|_| self.consul.has_subscriptions())
            .map(|keys| change.consul_topics(keys));
        let zookeeper = keys
            .filter(|_| self.zookeeper.has_subscriptions())
            .map(|keys| change.path_topics(keys));
        let redis = keys
            .filter(|_| self.redis.has_subscriptions())
            .map(|_| change.redis_topics());
        move || {
            self.consul.publish(&(), consul.as_ref());
            self.zookeeper.publish(&change, zookeeper.as_ref());
            self.redis.publish(&change, redis.as_ref());
        }
    }
}

impl Transition {
    fn consul_topics(&self, keys: &[InstanceKey]) -> BTreeSet<Topic> {
        let has_catalog_changed = self.older.catalog_changed_at != self.newer.catalog_changed_at;
        let mut topics = BTreeSet::from_iter(has_catalog_changed.then(Topic::catalog));
        for key in keys {
            let entries = [&self.older, &self.newer].map(|snapshot| snapshot.consul_entry(key));
            topics.extend(entries.iter().flatten().map(|entry| Topic::node(entry.node().name)));
            topics.insert(Topic::service(key.service.as_str()));
        }
        topics
    }

    fn path_topics(&self, keys: &[InstanceKey]) -> BTreeSet<Topic> {
        let mut topics = BTreeSet::new();
        let records = keys
            .iter()
            .flat_map(|key| [self.older.instance(key), self.newer.instance(key)]);
        for record in records.flatten() {
            for path in self
                .newer
                .paths
                .mounts(Adapter::Zookeeper)
                .flat_map(|mount| mount.all_paths_of(&record.spec))
            {
                topics.extend(Topic::of_path(&path));
            }
        }
        topics
    }

    fn redis_topics(&self) -> BTreeSet<Topic> {
        let messages = messages_of(&self.older, &self.newer);
        let channels = BTreeSet::from_iter(messages.iter().map(|message| message.channel.as_str()));
        channels.into_iter().flat_map(Topic::of_message).collect()
    }
}
