//! The writes of the golden log that need format 4.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    model::Grant,
    raft::types::{Membership, NodeAddress},
    wire::{
        access::new_token,
        command::WriteRequest,
        internal::{self, key_write::Write},
        time::duration_to_proto,
        txn::range_to_proto,
        v1,
    },
};

pub(super) fn writes() -> Vec<WriteRequest> {
    let (_, token) = new_token("backup".parse().unwrap(), vec![Grant::Backups], [9; 32]);
    let mut writes = vec![
        WriteRequest::SetFormat(internal::SetFormat {
            format: 4,
            version: "0.4.0".into(),
        }),
        WriteRequest::CreateToken(token),
        WriteRequest::AnnounceMemberChange(internal::MemberIds { node_ids: vec![2] }),
        WriteRequest::ChangeSettings(v1::ChangeSettingsRequest {
            settings: Some(v1::Settings {
                versioned_keys: Some(v1::KeyPrefixes {
                    prefixes: vec!["app/".into(), "new/".into()],
                }),
                max_leases: Some(200),
                ..Default::default()
            }),
            ..Default::default()
        }),
    ];
    writes.extend(instance_changes());
    writes.extend(
        [
            ("app/a", "1", 0),
            ("app/b", "1", 0),
            ("app/b", "1", 0),
            ("app/c", "1", 201),
            ("app/c", "2", 0),
        ]
        .map(|it| write_keys([put(it)])),
    );
    writes.push(write_keys([Write::Delete(range_to_proto("app/b".into(), Vec::new()))]));
    // The second transaction is rejected in its last step, for lack of the lease.
    writes.extend([0, 77].map(|lease_id| put_in_steps([("app/d", "1", 0), ("app/d", "2", lease_id)])));
    writes
}

/// Returns a configuration in which n2 is gone, n3 has moved, and n4 has joined.
pub(super) fn membership() -> Membership {
    let address = |(id, host): (u64, &str)| {
        let address = NodeAddress {
            node_id: 0,
            name: format!("n{id}"),
            peer_address: format!("{host}:7500"),
            client_address: String::new(),
        };
        (id, address)
    };
    let nodes = [(1, "n1"), (3, "moved"), (4, "n4")].map(address);
    Membership::new(vec![[1, 3].into()], BTreeMap::from(nodes)).unwrap()
}

fn key(id: &str) -> Option<v1::InstanceKey> {
    Some(v1::InstanceKey {
        namespace: "history".into(),
        service: "crashing".into(),
        id: id.into(),
    })
}

fn register(id: &str) -> WriteRequest {
    let ttl = Some(duration_to_proto(Duration::from_secs(1)));
    WriteRequest::Register(v1::RegisterRequest {
        instance: Some(v1::Instance {
            key: key(id),
            address: "10.0.0.8".into(),
            ..Default::default()
        }),
        hold: Some(v1::register_request::Hold::OwnLease(v1::OwnLease { ttl })),
        ..Default::default()
    })
}

fn deregister(id: &str, failure: &str, overdue: bool) -> WriteRequest {
    WriteRequest::Deregister(v1::DeregisterRequest {
        key: key(id),
        failure: failure.into(),
        overdue,
        ..Default::default()
    })
}

fn instance_changes() -> Vec<WriteRequest> {
    let update = v1::UpdateRequest {
        key: key("a"),
        status: v1::instance::Status::Down.into(),
        weight: Some(0),
        version: Some("2".into()),
        add_tags: vec!["canary".into()],
        set_metadata: [("a".into(), "b".into())].into(),
        ..Default::default()
    };
    vec![
        register("a"),
        WriteRequest::Update(update),
        WriteRequest::Drain(v1::DrainRequest {
            key: key("a"),
            request_id: String::new(),
        }),
        deregister("a", "exit status 1", false),
        WriteRequest::Undrain(v1::UndrainRequest {
            key: key("a"),
            request_id: String::new(),
        }),
        register("a"),
        deregister("a", "no heartbeat", true),
        register("a"),
        register("b"),
        deregister("b", "", false),
        register("c"),
        deregister("c", "", false),
    ]
}

pub(super) fn write_keys(writes: impl IntoIterator<Item = Write>) -> WriteRequest {
    let success = writes.into_iter().map(|it| internal::KeyWrite { write: Some(it) });
    WriteRequest::Txn(internal::Txn {
        success: success.collect(),
        ..Default::default()
    })
}

pub(super) fn put((key, value, lease_id): (&str, &str, u8)) -> Write {
    Write::Put(internal::PutKey {
        key: key.into(),
        value: Some(value.into()),
        lease_id: Some(lease_id.into()),
        ..Default::default()
    })
}

fn put_in_steps([first, second]: [(&str, &str, u8); 2]) -> WriteRequest {
    write_keys([put(first), Write::NextRevision(internal::NextRevision {}), put(second)])
}
