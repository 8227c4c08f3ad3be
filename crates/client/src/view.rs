//! A local copy of the instances that match a watch's selector.

use std::{collections::BTreeMap, sync::Arc};

use roster_api::v1::{self, change};

/// Namespace, service and id of an instance.
type Key = (String, String, String);

fn key_of(key: &v1::InstanceKey) -> Key {
    (key.namespace.clone(), key.service.clone(), key.id.clone())
}

/// The instances that match a watch's selector, ordered by key. A watcher applies each set of changes atomically, so
/// its view always corresponds to a real revision of the registry.
#[derive(Clone, Debug, Default)]
pub struct View {
    instances: BTreeMap<Key, Arc<v1::Instance>>,
    pub(crate) position: Option<v1::Position>,
}

impl View {
    pub(crate) fn from_list(list: v1::ListResponse) -> Self {
        let entry = |instance: v1::Instance| Some((key_of(instance.key.as_ref()?), Arc::new(instance)));
        Self {
            instances: list.instances.into_iter().filter_map(entry).collect(),
            position: list.position,
        }
    }

    /// Returns the instances, ordered by key.
    pub fn instances(&self) -> impl Iterator<Item = &Arc<v1::Instance>> {
        self.instances.values()
    }

    /// Returns the number of instances.
    #[must_use]
    pub fn len(&self) -> usize {
        self.instances.len()
    }

    /// Returns true if there are no instances.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.instances.is_empty()
    }

    /// Returns the instance with this key.
    #[must_use]
    pub fn instance(&self, key: &v1::InstanceKey) -> Option<&Arc<v1::Instance>> {
        self.instances.get(&key_of(key))
    }

    /// Returns the watch position that the view reflects, or `None` if none has been received yet.
    #[must_use]
    pub fn position(&self) -> Option<&v1::Position> {
        self.position.as_ref()
    }

    /// Applies a group of watch messages that together form one atomic update.
    pub(crate) fn apply_step(&mut self, snapshot: bool, messages: &[v1::WatchResponse]) {
        if snapshot {
            self.instances.clear();
        }
        for change in messages.iter().flat_map(|message| &message.changes) {
            self.apply(change);
        }
        self.position = messages.last().and_then(|message| message.position.clone());
    }

    /// Applies one change and returns the instance's previous record, if any. This method is intended for callers that
    /// maintain their own view.
    pub fn apply(&mut self, change: &v1::Change) -> Option<Arc<v1::Instance>> {
        match change.kind() {
            change::Kind::Put => {
                let instance = change.instance.clone()?;
                let key = key_of(instance.key.as_ref()?);
                self.instances.insert(key, Arc::new(instance))
            }
            change::Kind::Remove => self.instances.remove(&key_of(change.removed.as_ref()?)),
            change::Kind::Unspecified => {
                tracing::warn!(kind = change.kind, "ignoring a change of unknown kind");
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(id: &str) -> v1::InstanceKey {
        v1::InstanceKey {
            namespace: "default".into(),
            service: "web".into(),
            id: id.into(),
        }
    }

    fn put(id: &str) -> v1::Change {
        v1::Change {
            kind: change::Kind::Put.into(),
            instance: Some(v1::Instance {
                key: Some(key(id)),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn remove(id: &str) -> v1::Change {
        v1::Change {
            kind: change::Kind::Remove.into(),
            removed: Some(key(id)),
            ..Default::default()
        }
    }

    fn message(changes: Vec<v1::Change>, revision: i64) -> v1::WatchResponse {
        v1::WatchResponse {
            changes,
            position: Some(v1::Position {
                cluster_id: "c".into(),
                revision,
            }),
            ..Default::default()
        }
    }

    fn ids(view: &View) -> Vec<&str> {
        view.instances()
            .filter_map(|instance| instance.key.as_ref().map(|key| key.id.as_str()))
            .collect()
    }

    #[test]
    fn snapshot_replaces_view_and_changes_update_it() {
        let mut view = View::default();
        view.apply_step(true, &[message(vec![put("1"), put("2")], 5)]);
        view.apply_step(false, &[message(vec![remove("1"), put("3")], 6)]);
        assert_eq!(ids(&view), ["2", "3"]);
        assert_eq!(view.position().map(|position| position.revision), Some(6));
        view.apply_step(true, &[message(vec![put("9")], 90)]);
        assert_eq!(ids(&view), ["9"]);
        assert!(view.instance(&key("2")).is_none() && view.instance(&key("9")).is_some());
    }

    #[test]
    fn multi_message_update_is_applied_atomically() {
        let mut first = message(vec![put("1")], 0);
        first.position = None;
        first.more = true;
        let mut view = View::default();
        view.apply_step(true, &[first, message(vec![put("2")], 7)]);
        assert_eq!(ids(&view), ["1", "2"]);
    }
}
