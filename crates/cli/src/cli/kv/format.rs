//! Formats keys, values and events as text and as JSON.
//!
//! As in the other commands, JSON output encodes 64-bit integers as strings. A key and its value are plain strings if
//! both are valid UTF-8. Otherwise, both are base64-encoded, as the `encoding` field indicates.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use crate::{
    cli::{failure::Failure, output::Output, table::escape_control_chars},
    mount::etcd::lease_from_etcd,
    wire::etcd::{Event, KeyValue, event::EventType},
};

/// The maximum number of characters of a value that a table shows. Longer values are truncated, except with `-o wide`.
const CELL_MAX_CHARS: usize = 80;

/// Returns bytes as one line of text, with escapes for control characters and for anything that isn't UTF-8.
pub(in crate::cli) fn text(bytes: &[u8]) -> String {
    let chunks = bytes.utf8_chunks();
    chunks
        .map(|chunk| {
            format!(
                "{}{}",
                escape_control_chars(chunk.valid()),
                chunk.invalid().escape_ascii()
            )
        })
        .collect()
}

/// Splits a value into lines and escapes them like [`text`], but keeps tabs. Values are untrusted, and may contain
/// terminal escape sequences.
pub(super) fn terminal_lines(value: &[u8]) -> impl Iterator<Item = String> {
    let lines = value.strip_suffix(b"\n").unwrap_or(value).split(|byte| *byte == b'\n');
    lines.map(|line| Vec::from_iter(line.split(|byte| *byte == b'\t').map(text)).join("\t"))
}

/// Appends a value to a rendered table row. Values bypass the table's alignment, because they may be very long.
pub(super) fn append_value_column(line: &str, width: usize, value: &[u8], is_wide: bool) -> String {
    let mut value = text(value);
    if let Some((end, _)) = value.char_indices().nth(CELL_MAX_CHARS).filter(|_| !is_wide) {
        value.replace_range(end.., "…");
    }
    format!("{line:width$}  {value}").trim_end().into()
}

/// Appends a VALUE column to the lines of a table.
pub(super) fn with_values<'a>(lines: &[String], values: impl Iterator<Item = &'a [u8]>, is_wide: bool) -> Vec<String> {
    let width = lines.iter().map(|line| line.chars().count()).max().unwrap_or(0);
    let rows = lines.iter().zip([&b"VALUE"[..]].into_iter().chain(values));
    rows.map(|(line, value)| append_value_column(line, width, value, is_wide))
        .collect()
}

/// Returns the id of a key's lease as `roster lease` shows it.
pub(super) fn lease_id(kv: &KeyValue) -> Option<String> {
    lease_from_etcd(kv.lease).map(|id| id.as_i64().to_string())
}

pub(super) fn key_json(kv: &KeyValue) -> Value {
    let (encoding, key, value) = match (str::from_utf8(&kv.key), str::from_utf8(&kv.value)) {
        (Ok(key), Ok(value)) => ("utf8", key.into(), value.into()),
        _ => (
            "base64",
            BASE64_STANDARD.encode(&kv.key),
            BASE64_STANDARD.encode(&kv.value),
        ),
    };
    json!({
        "key": key,
        "value": value,
        "encoding": encoding,
        "createRevision": kv.create_revision.to_string(),
        "modRevision": kv.mod_revision.to_string(),
        "version": kv.version.to_string(),
        "leaseId": lease_id(kv),
    })
}

/// A put or delete event for a key. For a delete, only the key and `mod_revision` are set.
pub(super) struct Change {
    pub(super) kind: EventType,
    pub(super) kv: KeyValue,
}

impl From<Event> for Change {
    fn from(event: Event) -> Self {
        Self {
            kind: event.r#type(),
            kv: event.kv.unwrap_or_default(),
        }
    }
}

impl Change {
    pub(super) fn to_json(&self) -> Value {
        let mut object = key_json(&self.kv);
        object["kind"] = self.kind.as_str_name().into();
        object
    }
}

/// Prints the result of a write: `object` if the format is JSON, and otherwise `line`.
pub(super) fn print_result(output: &mut Output, object: &Value, line: &str) -> Result<(), Failure> {
    if output.is_json() {
        return output.print_line(&object.to_string());
    }
    output.print_line(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_no_control_characters() {
        assert_eq!(text(b"\xc3\xa4\n\x1b\xff"), "ä\\n\\u{1b}\\xff");
    }

    #[test]
    fn only_wide_tables_show_long_values() {
        let value = "ä".repeat(CELL_MAX_CHARS + 1);
        assert!(append_value_column("k", 1, value.as_bytes(), false).ends_with("ä…"));
        assert_eq!(
            append_value_column("k", 2, value.as_bytes(), true),
            format!("k   {value}")
        );
    }

    #[test]
    fn terminal_gets_layout_but_no_escape_codes() {
        assert!(terminal_lines(b"a:\n\tb\x1b[2J\n").eq(["a:", "\tb\\u{1b}[2J"]));
    }
}
