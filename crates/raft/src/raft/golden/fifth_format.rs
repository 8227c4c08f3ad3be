//! The writes of the golden log that need format 5.

use super::fourth_format::{put, write_keys};
use crate::{
    model::{
        Grant, LeaseId, Role,
        zookeeper::{Implied, Kind, NodeOperation},
    },
    wire::{
        access::{grant_to_proto, new_token},
        command::WriteRequest,
        etcd::ZookeeperRequest,
        internal::{self, key_write::Write},
        v1,
    },
};

pub(super) fn writes() -> Vec<WriteRequest> {
    let erase = |key: &str| {
        WriteRequest::EraseKeyVersions(v1::EraseKeyVersionsRequest {
            key: key.into(),
            request_id: String::new(),
        })
    };
    let mut writes = vec![
        WriteRequest::SetFormat(internal::SetFormat {
            format: 5,
            version: "0.5.0".into(),
        }),
        WriteRequest::SetAnonymousAccess(v1::SetAnonymousAccessRequest {
            role: v1::grant::Role::Admin.into(),
            ..Default::default()
        }),
        // The first key exists, the second was deleted, and the third has no versions.
        erase("app/c"),
        erase("app/b"),
        erase("nothing"),
        write_keys([lock("app/lock", 201)]),
        write_keys([put(("app/lock", "edited", 0))]),
    ];
    writes.extend(updated_token());
    writes.extend(traffic());
    writes.extend(drained_provider());
    writes.extend(zookeeper());
    writes
}

fn zookeeper() -> [WriteRequest; 4] {
    let write = |ttl_ms, operations, atomic| {
        let request = ZookeeperRequest {
            session: LeaseId::FIRST_CALLER_CHOSEN.as_i64() + 2_181,
            connection: "connection".into(),
            ttl_ms,
            operations,
            atomic,
        };
        WriteRequest::Zookeeper(internal::ZookeeperTxn {
            request: Some(request),
            owner: Some(7),
            request_id: String::new(),
        })
    };
    let on = |kind: Kind, path: &str| NodeOperation {
        kind: kind.into(),
        path: path.into(),
        ..Default::default()
    };
    let batch = vec![
        NodeOperation {
            container: true,
            ..on(Kind::StoreDirectory, "/a/b")
        },
        NodeOperation {
            data: Some("item".into()),
            ephemeral: true,
            sequential: true,
            parent: Implied::EmptyDirectory.into(),
            sequence_floor: 7,
            ..on(Kind::Create, "/queue/item-")
        },
        NodeOperation {
            version: Some(0),
            ..on(Kind::SetData, "/queue")
        },
        on(Kind::SetAcl, "/queue"),
        NodeOperation {
            node: Implied::Instance.into(),
            ..on(Kind::Check, "/instance")
        },
        NodeOperation {
            stats_revision: 1,
            ..on(Kind::Delete, "/a/b")
        },
    ];
    let settings = Some(v1::Settings {
        max_instances_per_lease: Some(10),
        ..Default::default()
    });
    [
        WriteRequest::ChangeSettings(v1::ChangeSettingsRequest {
            settings,
            ..Default::default()
        }),
        write(60_000, Vec::new(), false),
        write(0, batch, false),
        write(0, vec![on(Kind::Delete, "/a/b"), on(Kind::Create, "/a/b")], true),
    ]
}

fn updated_token() -> [WriteRequest; 2] {
    let [before, after] = [Role::Read, Role::Write].map(Grant::for_everything);
    let (_, token) = new_token("ann@example.com".parse().unwrap(), before.into(), [5; 32]);
    let update = v1::UpdateTokenRequest {
        name: token.name.clone(),
        grants: after.iter().map(grant_to_proto).collect(),
        expected_grants: token.grants.clone(),
        request_id: String::new(),
    };
    [WriteRequest::CreateToken(token), WriteRequest::UpdateToken(update)]
}

/// Replaces the role from [`writes`], so it needs a later entry.
pub(super) fn anonymous_grants() -> WriteRequest {
    WriteRequest::SetAnonymousAccess(v1::SetAnonymousAccessRequest {
        role: v1::grant::Role::None.into(),
        grants: Grant::for_everything(Role::Read).iter().map(grant_to_proto).collect(),
        ..Default::default()
    })
}

/// Returns writes that leave the remembered drain of a Dubbo application, and a successor that inherits it.
fn drained_provider() -> Vec<WriteRequest> {
    let key = |id: &str| {
        Some(v1::InstanceKey {
            service: "provider".into(),
            ..key(id)
        })
    };
    let register = |id: &str| {
        let port = v1::Port {
            number: 20880,
            ..Default::default()
        };
        let instance = v1::Instance {
            key: key(id),
            address: "10.0.8.2".into(),
            ports: vec![port],
            metadata: [("dubbo.endpoints".into(), r#"[{"port":50051}]"#.into())].into(),
            ..Default::default()
        };
        WriteRequest::Register(v1::RegisterRequest {
            instance: Some(instance),
            hold: Some(v1::register_request::Hold::Permanent(true)),
            ..Default::default()
        })
    };
    vec![
        register("a"),
        WriteRequest::Drain(v1::DrainRequest {
            key: key("a"),
            ..Default::default()
        }),
        WriteRequest::Deregister(v1::DeregisterRequest {
            key: key("a"),
            ..Default::default()
        }),
        register("b"),
    ]
}

fn key(id: &str) -> v1::InstanceKey {
    v1::InstanceKey {
        service: "shop".into(),
        id: id.into(),
        ..Default::default()
    }
}

fn target(kind: v1::rule_target::Kind) -> Option<v1::RuleTarget> {
    let all_namespaces = matches!(kind, v1::rule_target::Kind::Zone(_));
    let service = if all_namespaces { "" } else { "shop" }.into();
    Some(v1::RuleTarget {
        service,
        all_namespaces,
        kind: Some(kind),
        ..Default::default()
    })
}

fn traffic() -> Vec<WriteRequest> {
    use v1::rule_target::Kind;
    let register = |id: &str, request_id: &str| {
        let instance = v1::Instance {
            key: Some(key(id)),
            address: "10.0.8.1".into(),
            version: id.into(),
            ..Default::default()
        };
        WriteRequest::Register(v1::RegisterRequest {
            instance: Some(instance),
            hold: Some(v1::register_request::Hold::Permanent(true)),
            request_id: request_id.into(),
            ..Default::default()
        })
    };
    let set = |kind, shares: &[(&str, u32)], force| {
        let request_id = format!("{kind:?} {force}");
        let shares = shares
            .iter()
            .map(|(version, share)| ((*version).into(), *share))
            .collect();
        let rule = Some(v1::Rule {
            target: target(kind),
            shares,
            reason: "a test".into(),
            ..Default::default()
        });
        WriteRequest::SetRule(v1::SetRuleRequest {
            rule,
            force,
            request_id,
            expected_revision: None,
        })
    };
    let weigh = |id| {
        WriteRequest::Update(v1::UpdateRequest {
            key: Some(key(id)),
            weight: Some(7),
            ..Default::default()
        })
    };
    let mut ignored = set(Kind::Split(true), &[("v1", 100)], true);
    if let WriteRequest::SetRule(v1::SetRuleRequest {
        rule: Some(rule),
        expected_revision,
        ..
    }) = &mut ignored
    {
        *expected_revision = Some(0);
        rule.target.get_or_insert_default().service = "absent".into();
    }
    vec![
        ignored,
        register("v1", "first"),
        set(Kind::Address("10.0.8.1".into()), &[], false),
        set(Kind::Zone("a".into()), &[], true),
        set(Kind::Zone("b".into()), &[], true),
        WriteRequest::ClearRule(v1::ClearRuleRequest {
            target: target(Kind::Zone("a".into())),
            ..Default::default()
        }),
        WriteRequest::ClearRule(v1::ClearRuleRequest {
            target: target(Kind::Zone("b".into())),
            expected_revision: Some(1),
            ..Default::default()
        }),
        set(Kind::Version("v3".into()), &[], true),
        set(Kind::Split(true), &[("v2", 100)], false),
        set(Kind::Split(true), &[("v2", 100)], true),
        register("v2", "second"),
        register("v3", "third"),
        weigh("v2"),
        weigh("v3"),
        register("v2", "again"),
        WriteRequest::Deregister(v1::DeregisterRequest {
            key: Some(key("v3")),
            ..Default::default()
        }),
    ]
}

fn lock(key: &str, lease_id: u64) -> Write {
    let holder = internal::LockHolder {
        session: "session".into(),
        ..Default::default()
    };
    Write::Put(internal::PutKey {
        key: key.into(),
        value: Some("locked".into()),
        lease_id: Some(lease_id),
        attributes: Some(internal::KeyAttributes {
            holder: Some(holder),
            ..Default::default()
        }),
        origin: None,
    })
}
