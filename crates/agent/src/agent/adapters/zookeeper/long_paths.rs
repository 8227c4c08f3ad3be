//! Stores the nodes whose paths don't fit into a key, such as the URLs of Dubbo's consumers (docs/design/agent.md).
//!
//! Such a key is cut, and ends with a control character and a hash of the whole. Its value starts with the part that was
//! cut off. No valid path has a control character, so these keys are never taken for nodes.

use bytes::Bytes;
use imbl::OrdMap;
use sha2::{Digest as _, Sha256};

use crate::{model::limits::KEY_MAX_BYTES, wire::etcd::KeyValue};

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

/// The whole form of each cut key that exists, because the event of a deletion has no value.
#[derive(Clone, Debug, Default)]
pub(super) struct LongKeys(OrdMap<Vec<u8>, String>);

impl LongKeys {
    /// Returns the change with its whole key and its plain value, or `None` if the key wasn't cut.
    pub(super) fn expand(&mut self, stored: &KeyValue) -> Option<KeyValue> {
        let end_of_text = |bytes: &[u8]| bytes.iter().position(|byte| *byte == SEPARATOR);
        let start = &stored.key[..end_of_text(&stored.key)?];
        let (key, value) = if stored.version == 0 {
            (self.0.remove(&stored.key[..])?, Vec::new())
        } else {
            let (rest, value) = stored.value.split_at(end_of_text(&stored.value)?);
            let key = String::from_utf8([start, rest].concat()).ok();
            let key = key.filter(|key| stored.key == stored_key(key).as_bytes())?;
            self.0.insert(stored.key.clone(), key.clone());
            (key, value[1..].to_vec())
        };
        Some(KeyValue {
            key: key.into(),
            value: value.into(),
            ..stored.clone()
        })
    }
}
