//! Shared helpers for the state machine and lease clock tests.
#![allow(unreachable_pub, reason = "the fuzz targets include `naive.rs`, too")]

pub mod cluster;
pub mod entries;
pub mod invariants;
#[allow(dead_code, reason = "some items are only used by the fault injection tests")]
pub mod naive;

use roster::model::{
    Incarnation, InstanceId, InstanceKey, InstanceSpec, Metadata, Namespace, ServiceName, Status, Tags, Ttl,
};
use roster::registry::{DrainScope, InvalidSnapshot, State};

/// Parses `service/id` in the default namespace, or `namespace/service/id`.
pub fn key(text: &str) -> InstanceKey {
    let parts: Vec<&str> = text.split('/').collect();
    let (namespace, service, id) = match parts[..] {
        [service, id] => ("default", service, id),
        [namespace, service, id] => (namespace, service, id),
        _ => panic!("invalid key {text:?}"),
    };
    InstanceKey::new(
        Namespace::parse(namespace).unwrap(),
        ServiceName::parse(service).unwrap(),
        InstanceId::parse(id).unwrap(),
    )
}

/// Returns a minimal instance with the given key.
pub fn spec(key: InstanceKey) -> InstanceSpec {
    InstanceSpec {
        key,
        address: "10.0.0.7".into(),
        ports: Box::default(),
        weight: 100,
        region: Default::default(),
        zone: Default::default(),
        version: Default::default(),
        tags: Tags::default(),
        metadata: Metadata::default(),
        status: Status::Up,
        incarnation: Incarnation(0),
    }
}

pub fn ttl_ms(ms: u64) -> Ttl {
    Ttl::from_ms(ms).unwrap()
}
