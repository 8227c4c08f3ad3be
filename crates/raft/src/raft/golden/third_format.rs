//! The writes of the golden log that need format 3.

use super::ttl;
use crate::wire::{access::new_token, command::WriteRequest, internal, v1};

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
