//! Builds writes and log entries for tests that call a node or its Raft layer directly.

use std::time::Duration;

use roster_core::{
    model::LeaseTime,
    wire::{
        command::{Write, WriteRequest},
        log::Proposal,
        time::duration_to_proto,
        v1,
    },
};

/// Returns a test instance of the service `web`, with an id derived from `number`.
pub fn instance(number: u64) -> v1::Instance {
    v1::Instance {
        key: Some(v1::InstanceKey {
            namespace: String::new(),
            service: "web".into(),
            id: format!("i{number:06}"),
        }),
        address: "10.0.0.1".into(),
        metadata: [("filler".to_owned(), "x".repeat(200))].into(),
        ..v1::Instance::default()
    }
}

pub fn validated_write(request: WriteRequest) -> Write {
    Write::new(request, || unreachable!("each instance has an id")).expect("the request is valid")
}

/// Returns a write that registers a permanent instance.
pub fn register(instance: v1::Instance, request_id: &str) -> Write {
    validated_write(WriteRequest::Register(v1::RegisterRequest {
        instance: Some(instance),
        hold: Some(v1::register_request::Hold::Permanent(true)),
        expected_mod_revision: None,
        request_id: request_id.into(),
    }))
}

/// Returns a write that grants a lease with a 60 s TTL.
pub fn grant(lease_id: i64) -> Write {
    validated_write(WriteRequest::GrantLease(v1::GrantLeaseRequest {
        lease_id,
        ttl: Some(duration_to_proto(Duration::from_secs(60))),
        request_id: String::new(),
    }))
}

/// Returns a log entry that registers the test instance with the given number.
pub fn registration_entry(number: u64) -> Proposal {
    Proposal::new(LeaseTime(number), number, vec![], vec![register(instance(number), "")])
}

/// Returns an entry larger than `bytes`. It is a no-op, because all of its writes fail their precondition.
pub fn padding_entry(bytes: u64) -> Proposal {
    const VALUE_BYTES: usize = 4_000;
    let request = v1::RegisterRequest {
        instance: Some(v1::Instance {
            metadata: [("filler".to_owned(), "x".repeat(VALUE_BYTES))].into(),
            ..instance(0)
        }),
        hold: Some(v1::register_request::Hold::Permanent(true)),
        expected_mod_revision: Some(i64::MAX),
        request_id: String::new(),
    };
    let writes = (0..=bytes / VALUE_BYTES as u64).map(|_| validated_write(WriteRequest::Register(request.clone())));
    Proposal::new(LeaseTime(0), 0, vec![], writes.collect())
}
