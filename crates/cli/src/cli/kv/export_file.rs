//! The file of `roster kv export` and `roster kv import`. It has the format of `consul kv export`, plus `key_base64`
//! for keys that aren't UTF-8, and `text` for values that people edit.

use std::collections::BTreeMap;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use roster_api::{
    input::text_file,
    limits::{KEY_MAX_BYTES, VALUE_MAX_BYTES},
    v1,
};
use serde::{Deserialize, Serialize};

use super::format::text;
use crate::wire::etcd::KeyValue;

pub(super) const PLAIN_TEXT_ADVICE: &str = r#"for plain text, write "text" in place of "value""#;

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields, expecting = "an object with a key and a value")]
pub(super) struct Record {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    flags: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<String>,
}

pub(super) struct Content {
    pub(super) value: Vec<u8>,
    /// Consul's flags. `None` leaves them as they are.
    pub(super) flags: Option<u64>,
}

/// Returns a value if it is text, by the rule of the web UI.
pub(super) fn as_text(value: &[u8]) -> Option<&str> {
    let is_unprintable = |c: char| c.is_control() && !"\t\n\r".contains(c);
    str::from_utf8(value).ok().filter(|text| !text.contains(is_unprintable))
}

impl From<KeyValue> for Record {
    fn from(kv: KeyValue) -> Self {
        Self::new(kv.key, &kv.value, Some(kv.attributes.map_or(0, |it| it.flags)))
    }
}

impl From<v1::KeyAt> for Record {
    fn from(key: v1::KeyAt) -> Self {
        let version = key.version.unwrap_or_default();
        Self::new(key.key, &version.value, version.flags)
    }
}

impl Record {
    fn new(key: Vec<u8>, value: &[u8], flags: Option<u64>) -> Self {
        let key = String::from_utf8(key);
        Self {
            key_base64: key.as_ref().err().map(|error| BASE64_STANDARD.encode(error.as_bytes())),
            key: key.ok(),
            flags,
            value: Some(BASE64_STANDARD.encode(value)),
            text: None,
        }
    }

    pub(super) fn make_editable(&mut self) {
        let value = self.value.as_ref().and_then(|it| BASE64_STANDARD.decode(it).ok());
        if let Some(text) = value.as_deref().and_then(as_text) {
            (self.value, self.text) = (None, Some(text.into()));
        }
    }

    fn decode(self) -> Result<(Vec<u8>, Content), String> {
        let key = match (self.key, self.key_base64) {
            (Some(key), None) => key.into_bytes(),
            (None, Some(key)) => BASE64_STANDARD.decode(key).map_err(|_| "key_base64 is not base64")?,
            _ => return Err("expected either key or key_base64".into()),
        };
        if !(1..=KEY_MAX_BYTES).contains(&key.len()) {
            return Err(format!("the key must have 1 to {KEY_MAX_BYTES} bytes"));
        }
        let value = match (self.value, self.text) {
            (Some(value), None) => BASE64_STANDARD
                .decode(value)
                .map_err(|_| format!("the value of {} is not base64; {PLAIN_TEXT_ADVICE}", text(&key)))?,
            (None, Some(text)) => text.into_bytes(),
            _ => return Err(format!("expected either value or text for {}", text(&key))),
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
    let json = text_file::decode(file).map_err(|error| error.to_string())?;
    if json.trim_ascii().is_empty() {
        return Err("it is empty".into());
    }
    let records: Vec<Record> =
        serde_json::from_str(&json).map_err(|error| format!("{error}; expected the JSON of `roster kv export`"))?;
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
