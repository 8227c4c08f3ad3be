//! Parsers for the values of options and arguments.

use std::{fmt, str::FromStr, time::Duration};

use super::failure::Failure;
use crate::wire::v1;

/// Parses a duration, such as `15s`, `1m30s` or `250ms`.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    humantime::parse_duration(text).map_err(|_| format!("invalid duration {text:?}: expected 15s, 1m30s or 250ms"))
}

/// Parses a duration greater than zero, for time limits.
pub(super) fn parse_nonzero_duration(text: &str) -> Result<Duration, String> {
    match parse_duration(text)? {
        Duration::ZERO => Err("expected more than 0s".into()),
        wait => Ok(wait),
    }
}

/// A port, given as `[NAME=]NUMBER[/PROTO]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PortArg {
    pub(super) name: String,
    pub(super) number: u16,
    pub(super) protocol: String,
}

impl FromStr for PortArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("invalid port {text:?}: expected 8080, http=8080 or dns=53/udp");
        let (name, rest) = match text.split_once('=') {
            Some(("", _)) => return Err(wrong()),
            Some((name, rest)) => (name, rest),
            None => ("", text),
        };
        let (number, protocol) = match rest.split_once('/') {
            Some((_, "")) => return Err(wrong()),
            Some((number, protocol)) => (number, protocol),
            None => (rest, ""),
        };
        let digits = !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit());
        let number = number.parse::<u16>().ok().filter(|&n| digits && n > 0);
        Ok(Self {
            name: name.into(),
            number: number.ok_or_else(wrong)?,
            protocol: protocol.into(),
        })
    }
}

impl From<&PortArg> for v1::Port {
    fn from(port: &PortArg) -> Self {
        Self {
            name: port.name.clone(),
            number: port.number.into(),
            protocol: port.protocol.clone(),
            address: String::new(),
        }
    }
}

/// A metadata entry, given as `KEY=VALUE`. The value may be empty and may contain `=`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) value: String,
}

impl FromStr for Entry {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((key, value)) if !key.is_empty() => Ok(Self {
                key: key.into(),
                value: value.into(),
            }),
            _ => Err(format!("invalid metadata {text:?}: expected KEY=VALUE")),
        }
    }
}

/// A metadata filter, given as `KEY=VALUE`, or as `KEY` for any value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EntryMatch {
    pub(super) key: String,
    pub(super) value: Option<String>,
}

impl FromStr for EntryMatch {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (key, value) = match text.split_once('=') {
            Some((key, value)) => (key, Some(value.to_owned())),
            None => (text, None),
        };
        if key.is_empty() {
            return Err(format!("invalid metadata {text:?}: expected KEY=VALUE or KEY"));
        }
        Ok(Self { key: key.into(), value })
    }
}

/// A change of the metadata: `KEY=VALUE` sets an entry, `KEY-` removes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum EntryChange {
    Set(Entry),
    Remove(String),
}

impl FromStr for EntryChange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains('=') {
            return text.parse().map(Self::Set);
        }
        match text.strip_suffix('-') {
            Some(key) if !key.is_empty() => Ok(Self::Remove(key.into())),
            _ => Err(format!("invalid metadata {text:?}: expected KEY=VALUE or KEY-")),
        }
    }
}

/// A change of the tags: `+TAG` or `TAG` adds one, `-TAG` removes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TagChange {
    Add(String),
    Remove(String),
}

impl FromStr for TagChange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (change, tag): (fn(String) -> Self, &str) = match text.strip_prefix('-') {
            Some(tag) => (Self::Remove, tag),
            None => (Self::Add, text.strip_prefix('+').unwrap_or(text)),
        };
        if tag.is_empty() {
            return Err(format!("invalid tag {text:?}: expected +TAG or -TAG"));
        }
        Ok(change(tag.into()))
    }
}

/// Parses a status in upper or lower case.
pub(super) fn status(text: &str) -> Result<v1::instance::Status, String> {
    let status = v1::instance::Status::from_str_name(&text.to_ascii_uppercase());
    status
        .filter(|&status| status != v1::instance::Status::Unspecified)
        .ok_or_else(|| format!("invalid status {text:?}: expected STARTING, UP, DRAINING or DOWN"))
}

/// Parses the id of a lease, a number greater than 0.
pub(super) fn lease_id(text: &str) -> Result<i64, String> {
    let id = text.parse::<i64>().ok().filter(|&id| id > 0);
    id.ok_or_else(|| format!("invalid lease id {text:?}: expected a number greater than 0"))
}

/// A position to continue from: `CLUSTER:REVISION`, as `roster watch` prints it, or only a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PositionArg {
    /// The id of the position's cluster. `None` means the cluster that the command calls.
    pub(super) cluster_id: Option<String>,
    pub(super) revision: i64,
}

impl FromStr for PositionArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("invalid position {text:?}: expected CLUSTER:REVISION, as printed by `roster watch`");
        let (cluster_id, revision) = match text.split_once(':') {
            Some((cluster, revision)) => (Some(cluster), revision),
            None => (None, text),
        };
        if cluster_id.is_some_and(|id| id.len() != 16 || !id.bytes().all(|b| b.is_ascii_hexdigit())) {
            return Err(wrong());
        }
        let digits = revision.bytes().all(|b| b.is_ascii_digit());
        let revision = revision.parse::<i64>().ok().filter(|_| digits);
        Ok(Self {
            cluster_id: cluster_id.map(str::to_owned),
            revision: revision.ok_or_else(wrong)?,
        })
    }
}

/// Formats a position so that [`PositionArg`] can parse it.
pub(super) fn position(position: &v1::Position) -> impl fmt::Display {
    format!("{}:{}", position.cluster_id, position.revision)
}

/// Parses the key of an instance from `SERVICE ID`, `SERVICE/ID` or `NAMESPACE/SERVICE/ID`. If no id is given, it is
/// empty. The cluster checks whether the names are valid.
pub(super) fn instance_key(
    namespace: Option<&str>,
    service: &str,
    id: Option<&str>,
) -> Result<v1::InstanceKey, Failure> {
    let parts: Vec<&str> = service.split('/').collect();
    let (written_namespace, service, written_id) = match parts[..] {
        [service] => (None, service, None),
        [service, id] => (None, service, Some(id)),
        [namespace, service, id] => (Some(namespace), service, Some(id)),
        _ => {
            return Err(Failure::Usage(format!(
                "invalid instance {service:?}: expected SERVICE, SERVICE/ID or NAMESPACE/SERVICE/ID"
            )));
        }
    };
    let one = |what: &str, a: Option<&str>, b: Option<&str>| match (a, b) {
        (Some(a), Some(b)) if a != b => Err(Failure::Usage(format!("conflicting {what}s: {a:?} and {b:?}"))),
        (a, b) => Ok(a.or(b).unwrap_or_default().to_owned()),
    };
    Ok(v1::InstanceKey {
        namespace: one("namespace", written_namespace, namespace)?,
        service: service.into(),
        id: one("id", written_id, id)?,
    })
}

/// Like [`instance_key`], but requires an id. `command` is the name of the command, for the error message.
pub(super) fn existing_instance_key(
    namespace: Option<&str>,
    service: &str,
    id: Option<&str>,
    command: &str,
) -> Result<v1::InstanceKey, Failure> {
    let place = instance_key(namespace, service, id)?;
    if place.id.is_empty() {
        return Err(Failure::Usage(format!(
            "missing instance id: use `roster {command} {service} ID`; `roster list {service}` shows the ids"
        )));
    }
    Ok(place)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_parsed_in_all_forms() {
        let port = |name: &str, number, protocol: &str| PortArg {
            name: name.into(),
            number,
            protocol: protocol.into(),
        };
        for (text, expected) in [
            ("8080", port("", 8080, "")),
            ("http=8080", port("http", 8080, "")),
            ("dns=53/udp", port("dns", 53, "udp")),
            ("53/udp", port("", 53, "udp")),
            ("65535", port("", 65_535, "")),
        ] {
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
        for text in ["", "0", "65536", "+80", "-1", "http", "=80", "80/", "http=", "a=b=80"] {
            assert!(text.parse::<PortArg>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(parse_duration("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(parse_duration("250ms"), Ok(Duration::from_millis(250)));
        assert!(parse_duration("15").is_err() && parse_duration("").is_err() && parse_duration("-1s").is_err());
        assert!(parse_duration("0s").is_ok() && parse_nonzero_duration("0s").is_err());
    }

    #[test]
    fn metadata_value_may_contain_equals_signs() {
        let entry: Entry = "url=http://x/?a=b".parse().expect("valid");
        assert_eq!((entry.key.as_str(), entry.value.as_str()), ("url", "http://x/?a=b"));
        assert_eq!("k=".parse::<Entry>().map(|entry| entry.value), Ok(String::new()));
        assert!("k".parse::<Entry>().is_err() && "=v".parse::<Entry>().is_err());
        assert_eq!("k".parse::<EntryMatch>().map(|entry| entry.value), Ok(None));
    }

    #[test]
    fn tag_and_metadata_changes_are_parsed() {
        assert_eq!("+x".parse(), Ok(TagChange::Add("x".into())));
        assert_eq!("x".parse(), Ok(TagChange::Add("x".into())));
        assert_eq!("-y".parse(), Ok(TagChange::Remove("y".into())));
        assert!("+".parse::<TagChange>().is_err() && "-".parse::<TagChange>().is_err());
        assert_eq!("k-".parse(), Ok(EntryChange::Remove("k".into())));
        let set = Entry {
            key: "k-".into(),
            value: "v".into(),
        };
        assert_eq!("k-=v".parse(), Ok(EntryChange::Set(set)));
        assert!("k".parse::<EntryChange>().is_err() && "-".parse::<EntryChange>().is_err());
    }

    #[test]
    fn instance_key_is_parsed_in_three_forms() {
        let key = |namespace: &str, id: &str| v1::InstanceKey {
            namespace: namespace.into(),
            service: "web".into(),
            id: id.into(),
        };
        let read = |namespace, service, id| instance_key(namespace, service, id).map_err(|failure| failure.line());
        assert_eq!(read(None, "web", Some("1")), Ok(key("", "1")));
        assert_eq!(read(None, "web/1", None), Ok(key("", "1")));
        assert_eq!(read(Some("prod"), "web/1", None), Ok(key("prod", "1")));
        assert_eq!(read(None, "prod/web/1", None), Ok(key("prod", "1")));
        assert_eq!(read(None, "web", None), Ok(key("", "")));
        assert!(read(None, "web/1", Some("2")).is_err());
        assert!(read(Some("test"), "prod/web/1", None).is_err());
        assert!(read(None, "a/b/c/d", None).is_err());
        assert!(existing_instance_key(None, "web", None, "get").is_err());
    }

    #[test]
    fn printed_position_can_be_parsed() {
        let original = v1::Position {
            cluster_id: "00000000deadbeef".into(),
            revision: 42,
        };
        let read: PositionArg = position(&original).to_string().parse().expect("valid");
        assert_eq!(read.cluster_id.as_deref(), Some("00000000deadbeef"));
        assert_eq!(read.revision, 42);
        assert_eq!("42".parse::<PositionArg>().map(|read| read.cluster_id), Ok(None));
        for text in ["", "x:1", "00000000deadbeef:", "-1", "00000000deadbeef:+1"] {
            assert!(text.parse::<PositionArg>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn status_is_parsed_in_any_case() {
        assert_eq!(status("up"), Ok(v1::instance::Status::Up));
        assert_eq!(status("Draining"), Ok(v1::instance::Status::Draining));
        assert!(status("status_unspecified").is_err() && status("gone").is_err());
    }
}
