//! The writes of the golden log that need format 5.

use super::fourth_format::{put, write_keys};
use crate::wire::{
    command::WriteRequest,
    internal::{self, key_write::Write},
    v1,
};

pub(super) fn writes() -> Vec<WriteRequest> {
    let erase = |key: &str| {
        WriteRequest::EraseKeyVersions(v1::EraseKeyVersionsRequest {
            key: key.into(),
            request_id: String::new(),
        })
    };
    vec![
        WriteRequest::SetFormat(internal::SetFormat {
            format: 5,
            version: "0.5.0".into(),
        }),
        WriteRequest::SetAnonymousAccess(v1::SetAnonymousAccessRequest {
            role: v1::grant::Role::Admin.into(),
            request_id: String::new(),
        }),
        // The first key exists, the second was deleted, and the third has no versions.
        erase("app/c"),
        erase("app/b"),
        erase("nothing"),
        write_keys([lock("app/lock", 201)]),
        write_keys([put(("app/lock", "edited", 0))]),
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
