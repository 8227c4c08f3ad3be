//! Recognizes the locks of etcd's, Consul's and ZooKeeper's clients in stored keys. The registry has no concept of a
//! lock: each client creates a key under its lease, and the client with the oldest key holds the lock.

use super::etcd::KeyValue;

const ZOOKEEPER_NODES: &[u8] = b"/zookeeper/nodes/";
const SEQUENCE_DIGITS: usize = 10;
/// The ends of the names that kazoo and Curator give the sequential nodes of locks and elections.
const EXCLUSIVE_NODES: [&[u8]; 4] = [b"__lock__", b"lock-", b"latch-", b"__WRIT__"];
const SHARED_NODES: [&[u8]; 2] = [b"__rlock__", b"__READ__"];

/// Returns `NAME/` for a key of the form `NAME/LEASE`, and for a node in the queue of ZooKeeper's lock `NAME`.
pub fn queue_name(kv: &KeyValue) -> Option<&[u8]> {
    let (name, last) = kv.key.split_at(kv.key.iter().rposition(|byte| *byte == b'/')? + 1);
    let is_queued = is_node(&kv.key, &EXCLUSIVE_NODES) || last == format!("{:x}", kv.lease).as_bytes();
    (kv.lease != 0 && is_queued).then_some(name)
}

/// Returns true if a key under the name of a queue keeps younger keys waiting. For etcd's clients, any key does.
pub fn competes(name: &[u8], key: &[u8]) -> bool {
    let is_child = key.strip_prefix(name).is_some_and(|rest| !rest.contains(&b'/'));
    !name.starts_with(ZOOKEEPER_NODES) || (is_child && (is_node(key, &EXCLUSIVE_NODES) || is_node(key, &SHARED_NODES)))
}

/// Returns true if a session of Consul's API has locked the key itself.
pub fn is_held_by_session(kv: &KeyValue) -> bool {
    kv.attributes.as_ref().is_some_and(|it| it.holder.is_some())
}

fn is_node(key: &[u8], endings: &[&[u8]]) -> bool {
    let (name, sequence) = key.split_at(key.len().saturating_sub(SEQUENCE_DIGITS));
    name.starts_with(ZOOKEEPER_NODES)
        && sequence.iter().all(u8::is_ascii_digit)
        && endings.iter().any(|ending| name.ends_with(ending))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_keys_of_locks_have_a_queue() {
        for (key, lease, expected) in [
            ("a/b/1f", 0x1f, Some("a/b/")),
            ("a/b/11f", 0x1f, None),
            ("a/0", 0, None),
            ("a/lock-0000000001", 7, None),
            (
                "/zookeeper/nodes/a/9c__lock__0000000001",
                7,
                Some("/zookeeper/nodes/a/"),
            ),
            (
                "/zookeeper/nodes/a/_c_9-latch-0000000002",
                7,
                Some("/zookeeper/nodes/a/"),
            ),
            ("/zookeeper/nodes/a/member-0000000001", 7, None),
            ("/zookeeper/stats/a/9c__lock__0000000001", 7, None),
        ] {
            let kv = KeyValue {
                key: key.into(),
                lease,
                ..KeyValue::default()
            };
            assert_eq!(queue_name(&kv), expected.map(str::as_bytes), "{key}");
        }
    }

    #[test]
    fn other_nodes_block_no_lock_of_zookeeper() {
        assert!(competes(b"a/", b"a/b/version"));
        let competes = |node: &str| competes(b"/zookeeper/nodes/a/", format!("/zookeeper/nodes/a/{node}").as_bytes());
        assert!(competes("9c__rlock__0000000001"));
        assert!(!competes("version") && !competes("b/9c__lock__0000000001"));
    }
}
