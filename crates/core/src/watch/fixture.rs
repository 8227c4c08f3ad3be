//! Records, changes and selectors for the tests of watches.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
};

use crate::{
    model::{
        Instance, InstanceKey, InstanceSpec, Match, MatchField, MatchOp, Namespace, Revision, Scope, Selector,
        ServiceName,
    },
    registry::{
        Change, RemoveReason,
        fixture::{key, minimal_spec},
    },
};

pub fn spec(service: &str, id: &str, zone: &str) -> InstanceSpec {
    spec_in_zone(key(&format!("{service}/{id}")), zone)
}

pub fn spec_in_zone(key: InstanceKey, zone: &str) -> InstanceSpec {
    InstanceSpec {
        address: "10.0.0.1".into(),
        zone: zone.into(),
        ..minimal_spec(key)
    }
}

pub fn instance(spec: InstanceSpec, revision: u64) -> Instance {
    Instance {
        spec,
        lease: None,
        create_revision: Revision(revision),
        mod_revision: Revision(revision),
        registered_at_ms: 0,
        updated_at_ms: 0,
        marks: Default::default(),
        encoded: OnceLock::new(),
    }
}

fn record(service: &str, id: &str, zone: &str, revision: u64) -> Option<Arc<Instance>> {
    Some(Arc::new(instance(spec(service, id, zone), revision)))
}

pub fn put(revision: u64, service: &str, id: &str, zone: &str) -> Change {
    Change {
        revision: Revision(revision),
        before: None,
        after: record(service, id, zone, revision),
        reason: None,
        wall_ms: 0,
    }
}

pub fn replaced(revision: u64, service: &str, id: &str, from: &str, to: &str) -> Change {
    Change {
        revision: Revision(revision),
        before: record(service, id, from, revision - 1),
        after: record(service, id, to, revision),
        reason: None,
        wall_ms: 0,
    }
}

pub fn removed(revision: u64, service: &str, id: &str, zone: &str, reason: RemoveReason) -> Change {
    Change {
        revision: Revision(revision),
        before: record(service, id, zone, revision - 1),
        after: None,
        reason: Some(reason),
        wall_ms: 0,
    }
}

pub fn select_all() -> Selector {
    Selector {
        namespace: None,
        scope: Scope::All,
        serving: false,
        matches: Vec::new(),
    }
}

pub fn services(names: &[&str]) -> Selector {
    let names = names.iter().map(|name| ServiceName::parse(name).unwrap());
    Selector {
        namespace: Some(Namespace::default()),
        scope: Scope::Services(names.collect()),
        ..select_all()
    }
}

pub fn in_zone(zone: &str) -> Selector {
    Selector {
        matches: vec![Match {
            field: MatchField::Zone,
            op: MatchOp::In(BTreeSet::from([zone.to_owned()])),
        }],
        ..select_all()
    }
}
