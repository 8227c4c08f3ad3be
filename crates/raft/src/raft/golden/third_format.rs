//! The writes of the golden log that need format 3.

use super::ttl;
use crate::wire::{
    access::new_token,
    command::WriteRequest,
    internal::{self, key_write::Write},
    txn::range_to_proto,
    v1,
};

pub(super) fn writes() -> Vec<WriteRequest> {
    vec![
        WriteRequest::SetFormat(internal::SetFormat {
            format: 3,
            version: "0.3.0".into(),
        }),
        cut_off("team"),
        cut_off("gone"),
        create("team", 60_000),
        create("brief", 1_000),
    ]
}

/// Returns one expiry that is due two seconds after [`writes`], and two that aren't.
pub(super) fn expiries() -> Vec<WriteRequest> {
    ["brief", "team", "ops"]
        .map(|name| WriteRequest::ExpireToken(name.into()))
        .into()
}

pub(super) fn author() -> v1::Author {
    v1::Author {
        token: "agent".into(),
        on_behalf_of: "team".into(),
    }
}

/// Returns writes that leave versions of a key, and two services that are lost a second later.
pub(super) fn recorded_writes() -> Vec<WriteRequest> {
    let settings = v1::Settings {
        versioned_keys: Some(v1::KeyPrefixes {
            prefixes: vec!["app/".into()],
        }),
        max_instances: Some(100),
        max_leases: Some(100),
        ..Default::default()
    };
    let put = |value: &str, lease_id: u8| {
        write_key(Write::Put(internal::PutKey {
            key: "app/a".into(),
            value: Some(value.into()),
            lease_id: Some(lease_id.into()),
            ..Default::default()
        }))
    };
    vec![
        put("before", 0),
        WriteRequest::ChangeSettings(v1::ChangeSettingsRequest {
            settings: Some(settings),
            ..Default::default()
        }),
        put("after", 0),
        WriteRequest::GrantLease(v1::GrantLeaseRequest {
            lease_id: 201,
            ttl: ttl(5_000),
            ..Default::default()
        }),
        put("leased", 201),
        write_key(Write::Delete(range_to_proto("app/a".into(), Vec::new()))),
        register("returned"),
        register("dismissed"),
    ]
}

pub(super) fn ends_of_losses() -> Vec<WriteRequest> {
    let dismiss = v1::DismissLostServiceRequest {
        namespace: "history".into(),
        service: "dismissed".into(),
        ..Default::default()
    };
    vec![register("returned"), WriteRequest::Dismiss(dismiss)]
}

fn write_key(write: Write) -> WriteRequest {
    WriteRequest::Txn(internal::Txn {
        success: vec![internal::KeyWrite { write: Some(write) }],
        ..Default::default()
    })
}

fn register(service: &str) -> WriteRequest {
    let key = v1::InstanceKey {
        namespace: "history".into(),
        service: service.into(),
        id: "a".into(),
    };
    let port = v1::Port {
        number: 80,
        ..Default::default()
    };
    WriteRequest::Register(v1::RegisterRequest {
        instance: Some(v1::Instance {
            key: Some(key),
            address: "10.0.0.7".into(),
            ports: vec![port],
            ..Default::default()
        }),
        hold: Some(v1::register_request::Hold::OwnLease(v1::OwnLease { ttl: ttl(1_000) })),
        ..Default::default()
    })
}

fn create(name: &str, valid_for_ms: u64) -> WriteRequest {
    let (_, mut request) = new_token(name.parse().unwrap(), Vec::new(), [8; 32]);
    request.valid_for = ttl(valid_for_ms);
    WriteRequest::CreateToken(request)
}

fn cut_off(name: &str) -> WriteRequest {
    WriteRequest::RevokeToken(v1::RevokeTokenRequest {
        name: name.into(),
        deregister: true,
        ..Default::default()
    })
}
