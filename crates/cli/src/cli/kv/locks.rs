//! Finds the holders and the waiters of locks in a list of keys.

use std::collections::BTreeMap;

use crate::wire::etcd::KeyValue;

/// Returns `holder`, `waiter` or nothing for each of the sorted keys. `prefix` is that of the list, and `more` says
/// that the list was cut short. A queue that may have keys outside the list gets no marks.
pub(super) fn roles(kvs: &[KeyValue], prefix: Option<&[u8]>, more: bool) -> Vec<Option<&'static str>> {
    let oldest_revision = |name: &[u8]| {
        if !name.starts_with(prefix?) || (more && kvs.last()?.key.starts_with(name)) {
            return None;
        }
        // Every key under the name competes, even one without a lease.
        let rest = &kvs[kvs.partition_point(|kv| kv.key.as_slice() < name)..];
        let queue = rest.iter().take_while(|kv| kv.key.starts_with(name));
        queue.map(|kv| kv.create_revision).min()
    };
    let mut queues = BTreeMap::new();
    let roles = kvs.iter().map(|kv| {
        // A session of Consul's API locks the key itself.
        if kv.attributes.as_ref().is_some_and(|it| it.holder.is_some()) {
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

/// Returns `NAME/` for a key of the form `NAME/LEASE`.
fn queue_name(kv: &KeyValue) -> Option<&[u8]> {
    let name = kv.key.strip_suffix(format!("{:x}", kv.lease).as_bytes())?;
    (kv.lease != 0 && name.ends_with(b"/")).then_some(name)
}
