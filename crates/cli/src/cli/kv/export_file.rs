//! The file of `roster kv export` and `roster kv import`. It has the format of `consul kv export`, plus `key_base64`
//! for keys that aren't UTF-8.

use std::collections::BTreeMap;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use roster_api::{
    input::text_file,
    limits::{KEY_MAX_BYTES, VALUE_MAX_BYTES},
};
use serde::{Deserialize, Serialize};

use super::format::text;
use crate::wire::etcd::KeyValue;

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields, expecting = "an object with a key and a value")]
pub(super) struct Record {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    flags: Option<u64>,
    value: String,
}

pub(super) struct Content {
    pub(super) value: Vec<u8>,
    /// Consul's flags. `None` leaves them as they are.
    pub(super) flags: Option<u64>,
}

impl From<KeyValue> for Record {
    fn from(kv: KeyValue) -> Self {
        let key = String::from_utf8(kv.key);
        Self {
            key_base64: key.as_ref().err().map(|error| BASE64_STANDARD.encode(error.as_bytes())),
            key: key.ok(),
            flags: Some(kv.attributes.map_or(0, |it| it.flags)),
            value: BASE64_STANDARD.encode(kv.value),
        }
    }
}

impl Record {
    fn decode(self) -> Result<(Vec<u8>, Content), String> {
        let key = match (self.key, self.key_base64) {
            (Some(key), None) => key.into_bytes(),
            (None, Some(key)) => BASE64_STANDARD.decode(key).map_err(|_| "key_base64 is not base64")?,
            _ => return Err("expected either key or key_base64".into()),
        };
        if !(1..=KEY_MAX_BYTES).contains(&key.len()) {
            return Err(format!("the key must have 1 to {KEY_MAX_BYTES} bytes"));
        }
        let Ok(value) = BASE64_STANDARD.decode(self.value) else {
            return Err(format!("the value of {} is not base64", text(&key)));
        };
        if value.len() > VALUE_MAX_BYTES {
            return Err(format!(
                "the value of {} has more than {VALUE_MAX_BYTES} bytes",
                text(&key)
            ));
        }
        let flags = self.flags;
        Ok((key, Content { value, flags }))
    }
}

/// Validates a whole file, and returns its contents by key.
pub(super) fn parse(file: &[u8]) -> Result<BTreeMap<Vec<u8>, Content>, String> {
    let json = text_file::decode(file);
    if json.trim_ascii().is_empty() {
        return Err("it is empty".into());
    }
    let records: Vec<Record> =
        serde_json::from_slice(&json).map_err(|error| format!("{error}; expected the JSON of `roster kv export`"))?;
    let mut contents = BTreeMap::new();
    for (record, number) in records.into_iter().zip(1_usize..) {
        let (key, content) = record.decode().map_err(|reason| format!("entry {number}: {reason}"))?;
        if contents.contains_key(&key) {
            return Err(format!("entry {number}: the key {} appears twice", text(&key)));
        }
        contents.insert(key, content);
    }
    Ok(contents)
}
