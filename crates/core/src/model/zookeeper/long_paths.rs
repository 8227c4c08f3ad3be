//! Stores the nodes whose paths don't fit into a key, such as the URLs of Dubbo's consumers (docs/design/agent.md).
//!
//! Such a key is cut, and ends with a control character and a hash of the whole. Its value starts with the part that was
//! cut off. No valid path has a control character, so these keys are never taken for nodes.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::path::PATH_MAX_BYTES;
use crate::model::limits::KEY_MAX_BYTES;

const SEPARATOR: u8 = 0x1f;
const HASH_DIGITS: usize = 64;

/// Returns the part of a long key that is kept, and the rest.
fn cut(key: &str) -> Option<(&str, &str)> {
    (key.len() > KEY_MAX_BYTES).then(|| key.split_at(key.floor_char_boundary(KEY_MAX_BYTES - HASH_DIGITS - 1)))
}

pub fn stored_key(key: &str) -> String {
    match cut(key) {
        Some((start, _)) => format!("{start}{}{:x}", char::from(SEPARATOR), Sha256::digest(key)),
        None => key.into(),
    }
}

pub fn stored_value(key: &str, value: Bytes) -> Bytes {
    match cut(key) {
        Some((_, rest)) => [rest.as_bytes(), &[SEPARATOR], &value].concat().into(),
        None => value,
    }
}

/// Returns the whole key and the plain value, or `None` if the key wasn't cut.
pub fn expand<'a>(key: &[u8], value: &'a [u8]) -> Option<(String, &'a [u8])> {
    let end_of_text = |bytes: &[u8]| bytes.iter().take(PATH_MAX_BYTES).position(|byte| *byte == SEPARATOR);
    let start = &key[..end_of_text(key)?];
    let (rest, value) = value.split_at(end_of_text(value)?);
    let whole = String::from_utf8([start, rest].concat()).ok()?;
    (key == stored_key(&whole).as_bytes()).then_some((whole, &value[1..]))
}
