//! Parsers shared by command-line options and URL parameters.

use std::str::FromStr;

pub use roster_api::time::parse_duration;

use super::v1::{self, r#match::Op};

const QUOTED_MAX_BYTES: usize = 500;

/// Truncates client-supplied text, so that an error or a log message doesn't echo megabytes of input.
pub fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(QUOTED_MAX_BYTES)]
}

/// Parses a number that consists only of digits (no sign).
pub fn parse_digits<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok().filter(|_| text.bytes().all(|b| b.is_ascii_digit()))
}

/// Parses a metadata filter: `KEY=VALUE`, or `KEY` for any value.
pub fn parse_metadata_match(text: &str) -> Result<v1::Match, String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok(match_any_of(&format!("metadata.{key}"), vec![value.into()])),
        None if !text.is_empty() => Ok(v1::Match {
            field: format!("metadata.{text}"),
            op: Op::Exists.into(),
            values: Vec::new(),
        }),
        _ => Err(format!("invalid metadata {text:?}: expected KEY=VALUE or KEY")),
    }
}

/// Returns a filter that requires `field` to have one of the values.
pub fn match_any_of(field: &str, values: Vec<String>) -> v1::Match {
    v1::Match {
        field: field.into(),
        op: Op::In.into(),
        values,
    }
}

/// Parses a status, ignoring case.
pub fn parse_status(text: &str) -> Result<v1::instance::Status, String> {
    let status = v1::instance::Status::from_str_name(&text.to_ascii_uppercase());
    status
        .filter(|&status| status != v1::instance::Status::Unspecified)
        .ok_or_else(|| format!("invalid status {text:?}: expected STARTING, UP, DRAINING or DOWN"))
}

pub fn parse_lease_id(text: &str) -> Result<i64, String> {
    let id = text.parse::<i64>().ok().filter(|&id| id > 0);
    id.ok_or_else(|| format!("invalid lease id {text:?}: expected a number greater than 0"))
}

/// A resume position: `CLUSTER:REVISION`, as `roster watch` prints it, or only a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PositionArg {
    /// The cluster id. If `None`, the position refers to the cluster that the client connects to.
    pub cluster_id: Option<String>,
    pub revision: i64,
}

impl FromStr for PositionArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid revision {text:?}: expected CLUSTER:REVISION, as printed by `roster watch`");
        let (cluster_id, revision) = match text.split_once(':') {
            Some((cluster, revision)) => (Some(cluster), revision),
            None => (None, text),
        };
        if cluster_id.is_some_and(|id| id.len() != 16 || !id.bytes().all(|b| b.is_ascii_hexdigit())) {
            return Err(invalid());
        }
        Ok(Self {
            cluster_id: cluster_id.map(str::to_owned),
            revision: parse_digits(revision).ok_or_else(invalid)?,
        })
    }
}

/// Formats a position as `CLUSTER:REVISION`, the syntax that [`PositionArg`] parses.
pub fn format_position(position: &v1::Position) -> String {
    format!("{}:{}", position.cluster_id, position.revision)
}

/// Returns the conditions for the filter options. An instance must have one of the statuses, one value from each
/// non-empty list of `fields`, and all of the tags.
pub fn matches_from_filters(
    statuses: &[v1::instance::Status],
    fields: &[(&str, &[String])],
    tags: &[String],
) -> Vec<v1::Match> {
    let statuses: Vec<String> = statuses.iter().map(|status| status.as_str_name().into()).collect();
    let alternatives = [&[("status", statuses.as_slice())], fields].concat();
    let alternatives = alternatives.into_iter().filter(|(_, values)| !values.is_empty());
    let required = tags.chunks(1).map(|tag| ("tag", tag));
    let conditions = alternatives.chain(required);
    conditions
        .map(|(field, values)| match_any_of(field, values.to_vec()))
        .collect()
}

/// Parses a number of bytes, or a size such as `1GiB` or `500 MB`.
pub fn parse_bytes(text: &str) -> Option<u64> {
    text.trim().parse().ok().map(|size: bytesize::ByteSize| size.as_u64())
}

/// Formats a size with a binary unit, such as `96 MiB` or `1.5 GiB`.
pub fn format_bytes(bytes: u64) -> String {
    bytesize::ByteSize(bytes)
        .display()
        .iec()
        .to_string()
        .replace(".0 ", " ")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn sizes_have_binary_units() {
        let texts = [0, 1_023, 1_536, 96 << 20, (61 << 30) + (1 << 29), u64::MAX].map(format_bytes);
        assert_eq!(texts, ["0 B", "1023 B", "1.5 KiB", "96 MiB", "61.5 GiB", "16 EiB"]);
    }

    #[test]
    fn overflowing_duration_is_rejected() {
        for text in [
            "18446744073709551615s1000ms",
            "1844674407 3709551615s1000ms",
            &"9999999999y".repeat(60),
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        assert_eq!(parse_duration("1m 0.123456789s"), Ok(Duration::new(60, 123_456_789)));
    }
}
