//! Finds the holders and the waiters of locks in a list of keys.

use std::collections::BTreeMap;

use crate::wire::{
    etcd::KeyValue,
    locks::{competes, is_held_by_session, queue_name},
};

/// Returns `holder`, `waiter` or nothing for each of the sorted keys. `prefix` is that of the list, and `more` says
/// that the list was cut short. A queue that may have keys outside the list gets no marks.
pub(super) fn roles(kvs: &[KeyValue], prefix: Option<&[u8]>, more: bool) -> Vec<Option<&'static str>> {
    let oldest_revision = |name: &[u8]| {
        if !name.starts_with(prefix?) || (more && kvs.last()?.key.starts_with(name)) {
            return None;
        }
        let rest = &kvs[kvs.partition_point(|kv| kv.key.as_slice() < name)..];
        let queue = rest.iter().take_while(|kv| kv.key.starts_with(name));
        queue
            .filter(|kv| competes(name, &kv.key))
            .map(|kv| kv.create_revision)
            .min()
    };
    let mut queues = BTreeMap::new();
    let roles = kvs.iter().map(|kv| {
        if is_held_by_session(kv) {
            return Some("holder");
        }
        let name = queue_name(kv)?;
        let oldest = (*queues.entry(name).or_insert_with(|| oldest_revision(name)))?;
        Some(if kv.create_revision == oldest {
            "holder"
        } else {
            "waiter"
        })
    });
    roles.collect()
}
