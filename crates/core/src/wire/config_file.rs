//! Parses the TOML files of nodes and agents. The functions for `deserialize_with` let a key accept the same values as
//! its flag, and TOML's own form of them.

use roster_api::input::boolean::parse_bool;
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error as _, IntoDeserializer as _},
};
use toml::Value;

use super::text::truncate;

/// Parses a file's contents. An error is a single line that starts with the position.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|error| {
        let message = error.message();
        let Some((before, _)) = error.span().and_then(|span| text.split_at_checked(span.start)) else {
            return message.to_owned();
        };
        let line = before.split('\n').count();
        let column = before.chars().rev().take_while(|&c| c != '\n').count() + 1;
        let content = truncate(text.lines().nth(line - 1).unwrap_or_default().trim());
        let is_in_table = before.lines().any(|line| line.trim_start().starts_with("[["));
        let hint = if is_in_table && message.starts_with("unknown field") {
            "; a top-level key must come before the first [[table]]"
        } else {
            ""
        };
        format!("line {line}, column {column}, in '{content}': {message}{hint}")
    })
}

/// Reads a boolean, or a string or number that spells one.
pub fn boolean<'de, D: Deserializer<'de>, T: From<bool>>(deserializer: D) -> Result<T, D::Error> {
    let text = match Value::deserialize(deserializer)? {
        Value::String(text) => text,
        other => other.to_string(),
    };
    parse_bool(&text).map(T::from).map_err(D::Error::custom)
}

/// Reads a string or a number as text, for a duration or an address that is parsed later.
pub fn text<'de, D: Deserializer<'de>, T: From<String>>(deserializer: D) -> Result<T, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(text.into()),
        number @ (Value::Integer(_) | Value::Float(_)) => Ok(number.to_string().into()),
        other => Err(D::Error::custom(format!("expected a string, got {}", other.type_str()))),
    }
}

/// Reads an array of strings, or one string with commas.
pub fn list<'de, D: Deserializer<'de>, T: From<Vec<String>>>(deserializer: D) -> Result<T, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string or an array of strings")]
    enum Strings {
        One(String),
        Many(Vec<String>),
    }
    Ok(T::from(match Strings::deserialize(deserializer)? {
        Strings::One(text) => text.split(',').map(|item| item.trim().to_owned()).collect(),
        Strings::Many(texts) => texts,
    }))
}

/// Like [`list`], but returns the items with commas between them, as in a flag.
pub fn joined_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    list(deserializer).map(|items: Vec<String>| Some(items.join(",")))
}

/// Reads an enum with lower-case names, ignoring case.
pub fn any_case<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<T, D::Error> {
    let name = String::deserialize(deserializer)?.to_ascii_lowercase();
    T::deserialize(name.into_deserializer())
}

/// Like [`any_case`], for an optional key.
pub fn optional_any_case<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    let name = Option::<String>::deserialize(deserializer)?;
    name.map(|name| any_case(name.into_deserializer())).transpose()
}
