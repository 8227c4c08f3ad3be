//! A JSON object whose fields are taken one by one, so that those that remain can be rejected.

use std::{collections::BTreeMap, time::Duration};

use roster_api::input::{boolean::parse_bool, text_file};
use serde::de::DeserializeOwned;
use serde_json::Value as Json;

use crate::wire::text::{parse_duration, truncate};

const TEXT_MAX_BYTES: usize = 1 << 10;
const DURATION_MAX: Duration = Duration::from_secs(366 * 24 * 3_600);

pub(super) type Result<T> = std::result::Result<T, String>;

/// The non-empty fields of a JSON object, keyed by normalized name (lowercased, with underscores removed).
pub(in crate::agent::adapters::consul) struct Object(BTreeMap<String, (String, Json)>);

impl Object {
    pub(super) fn parse(body: &[u8]) -> Result<Self> {
        let text = text_file::decode(body).map_err(|error| format!("the body is not valid JSON: {error}"))?;
        let json = serde_json::from_str(&text);
        Self::new(json.map_err(|error| format!("the body is not valid JSON: {error}"))?)
    }

    pub(in crate::agent::adapters::consul) fn new(json: Json) -> Result<Self> {
        let Json::Object(members) = json else {
            return Err("expected a JSON object".into());
        };
        let members = members.into_iter().filter(|(_, value)| !is_empty(value));
        Ok(Self(
            members
                .map(|member| (member.0.to_lowercase().replace('_', ""), member))
                .collect(),
        ))
    }

    pub(in crate::agent::adapters::consul) fn take<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>> {
        let Some((name, value)) = self.0.remove(key) else {
            return Ok(None);
        };
        serde_json::from_value(value).map_err(|error| format!("{name}: {}", truncate(&error.to_string())))
    }

    pub(in crate::agent::adapters::consul) fn take_text(&mut self, key: &str) -> Result<Option<String>> {
        match self.take::<String>(key)? {
            Some(text) if text.len() > TEXT_MAX_BYTES => Err(format!("{key}: exceeds {TEXT_MAX_BYTES} bytes")),
            text => Ok(text),
        }
    }

    /// Removes the field `key` and parses it as a duration: either a string such as "1m30s" or a number of nanoseconds.
    /// Zero means unset.
    pub(in crate::agent::adapters::consul) fn take_duration(&mut self, key: &str) -> Result<Option<Duration>> {
        let duration = match self.take(key)? {
            None => return Ok(None),
            Some(Json::String(text)) => parse_duration(&text).ok(),
            Some(other) => other.as_u64().map(Duration::from_nanos),
        };
        let duration = duration.filter(|duration| *duration <= DURATION_MAX);
        let duration = duration.ok_or_else(|| format!("{key}: expected a duration such as \"10s\", up to a year"))?;
        Ok(Some(duration).filter(|duration| !duration.is_zero()))
    }

    pub(super) fn take_name(&mut self, key: &str) -> Result<Option<String>> {
        match self.take_text(key)? {
            Some(name) if name.contains(char::is_control) => Err(format!("{key}: contains a control character")),
            name => Ok(name),
        }
    }

    pub(super) fn take_flag(&mut self, key: &str) -> Result<bool> {
        match self.take(key)? {
            None => Ok(false),
            Some(Json::Bool(flag)) => Ok(flag),
            Some(other) => parse_bool(other.as_str().unwrap_or(&other.to_string()))
                .map_err(|_| format!("{key}: expected true or false")),
        }
    }

    pub(super) fn discard(&mut self, keys: &[&str]) {
        self.0.retain(|key, _| !keys.contains(&key.as_str()));
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Fails if a remaining field would have an effect in Consul.
    pub(in crate::agent::adapters::consul) fn finish(self) -> Result<()> {
        match self.0.into_iter().find(|(key, (_, value))| has_effect(key, value)) {
            Some((_, (name, _))) => Err(format!("{}: unsupported field", truncate(&name))),
            None => Ok(()),
        }
    }
}

fn has_effect(key: &str, value: &Json) -> bool {
    match (key, value) {
        // A request is authorized by the token in its headers or its URL.
        ("token" | "writerequest", _) => false,
        ("namespace" | "partition", _) => value != "default",
        ("proxy", Json::Object(members)) => !members.values().all(is_empty),
        // Even an empty `SidecarService` asks for a proxy.
        ("connect", Json::Object(members)) => members.values().any(|member| member.is_object() || !is_empty(member)),
        _ => true,
    }
}

fn is_empty(value: &Json) -> bool {
    match value {
        Json::Null | Json::Bool(false) => true,
        Json::Bool(true) => false,
        Json::Number(number) => number.as_u64() == Some(0),
        Json::String(text) => text.is_empty(),
        Json::Array(items) => items.is_empty(),
        Json::Object(members) => members.is_empty(),
    }
}
