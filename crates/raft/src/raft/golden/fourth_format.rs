//! The writes of the golden log that need format 4.

use crate::{
    model::Grant,
    wire::{access::new_token, command::WriteRequest, internal},
};

pub(super) fn writes() -> Vec<WriteRequest> {
    let (_, token) = new_token("backup".parse().unwrap(), vec![Grant::Backups], [9; 32]);
    vec![
        WriteRequest::SetFormat(internal::SetFormat {
            format: 4,
            version: "0.4.0".into(),
        }),
        WriteRequest::CreateToken(token),
    ]
}
