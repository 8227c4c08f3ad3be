//! Reads the versioned keys with a prefix as they were at an earlier point.

use std::time::SystemTime;

use roster_api::v1::{self, list_keys_at_request::At};
use roster_client::Client;

use crate::{
    cli::failure::Failure,
    wire::{past_time::parse_past_time, text::parse_digits},
};

/// Parses a revision, an age or a time.
pub(super) fn parse_point(text: &str) -> Result<At, String> {
    match parse_digits(text.trim()) {
        Some(revision @ 1..) => Ok(At::Revision(revision)),
        _ => parse_past_time(text, SystemTime::now())
            .map(At::Time)
            .map_err(|error| format!("{error}, or a revision")),
    }
}

/// Reads all pages. The result has the header of the first one.
pub(super) async fn read(
    client: &Client,
    prefix: &[u8],
    at: At,
    changed: bool,
) -> Result<v1::ListKeysAtResponse, Failure> {
    let request = |at, start_key| v1::ListKeysAtRequest {
        prefix: prefix.into(),
        at: Some(at),
        changed,
        read: None,
        start_key,
        undo: false,
    };
    let mut all = client.list_keys_at(request(at, Vec::new())).await?;
    while !all.next_key.is_empty() {
        let page = client
            .list_keys_at(request(At::Revision(all.revision), all.next_key))
            .await?;
        all.keys.extend(page.keys);
        all.next_key = page.next_key;
    }
    Ok(all)
}
