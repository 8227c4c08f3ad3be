//! Parsers for the values of options and arguments.

use std::{convert::Infallible, str::FromStr, time::Duration};

use roster_api::{input::address::normalize_host, v1};

use super::failure::Failure;
use crate::wire::text::parse_digits;
pub(super) use crate::wire::text::{
    PositionArg, format_position, matches_from_filters, parse_duration, parse_lease_id, parse_metadata_match,
    parse_status,
};

pub fn parse_nonzero_duration(text: &str) -> Result<Duration, String> {
    match parse_duration(text)? {
        Duration::ZERO => Err("must be greater than 0s".into()),
        duration => Ok(duration),
    }
}

/// Normalizes the address of an instance, from which its id and its checks are derived. The server validates it.
pub(super) fn parse_address(text: &str) -> Result<String, Infallible> {
    Ok(normalize_host(text).to_owned())
}

/// Parses `[NAME=]NUMBER[/PROTO]`.
pub(super) fn parse_port(text: &str) -> Result<v1::Port, String> {
    let (name, rest) = text
        .split_once('=')
        .filter(|(name, _)| !name.is_empty())
        .unwrap_or(("", text));
    let (number, protocol) = rest
        .split_once('/')
        .filter(|(_, protocol)| !protocol.is_empty())
        .unwrap_or((rest, ""));
    let Some(number @ 1..) = parse_digits::<u16>(number) else {
        return Err(format!(
            "invalid port {text:?}: expected a value such as 8080, http=8080 or dns=53/udp"
        ));
    };
    Ok(v1::Port {
        name: name.into(),
        number: number.into(),
        protocol: protocol.into(),
        address: String::new(),
    })
}

/// Parses a metadata entry, `KEY=VALUE`. The value may be empty and may contain `=`.
pub(super) fn parse_metadata_entry(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.into(), value.into())),
        _ => Err(format!("invalid metadata {text:?}: expected KEY=VALUE")),
    }
}

/// A metadata edit: `KEY=VALUE` sets an entry, `KEY-` removes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MetadataChange {
    Set(String, String),
    Remove(String),
}

impl FromStr for MetadataChange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains('=') {
            return parse_metadata_entry(text).map(|(key, value)| Self::Set(key, value));
        }
        match text.strip_suffix('-') {
            Some(key) if !key.is_empty() => Ok(Self::Remove(key.into())),
            _ => Err(format!(
                "invalid metadata {text:?}: expected KEY=VALUE to set a key, or KEY- to remove it"
            )),
        }
    }
}

/// A tag edit: `+TAG` or `TAG` adds a tag, `-TAG` removes it.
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

/// Parses the key of an instance from `SERVICE ID`, `SERVICE/ID` or `NAMESPACE/SERVICE/ID`. A missing id is left
/// empty. The server validates the names.
pub(super) fn parse_instance_key(
    namespace: Option<&str>,
    service: &str,
    id: Option<&str>,
) -> Result<v1::InstanceKey, Failure> {
    let parts: Vec<&str> = service.split('/').collect();
    let (path_namespace, service, path_id) = match parts[..] {
        [service] => (None, service, None),
        [service, id] => (None, service, Some(id)),
        [namespace, service, id] => (Some(namespace), service, Some(id)),
        _ => {
            return Err(Failure::Usage(format!(
                "invalid instance {service:?}: expected SERVICE, SERVICE/ID or NAMESPACE/SERVICE/ID"
            )));
        }
    };
    let merge = |field: &str, a: Option<&str>, b: Option<&str>| match (a, b) {
        (Some(a), Some(b)) if a != b => Err(Failure::Usage(format!("conflicting {field}s: {a:?} and {b:?}"))),
        (a, b) => Ok(a.or(b).unwrap_or_default().to_owned()),
    };
    Ok(v1::InstanceKey {
        namespace: merge("namespace", path_namespace, namespace)?,
        service: service.into(),
        id: merge("id", path_id, id)?,
    })
}

#[cfg(test)]
mod tests {
    use roster_api::v1::r#match::Op;

    use super::*;

    #[test]
    fn all_port_syntaxes_are_accepted() {
        let port = |name: &str, number, protocol: &str| v1::Port {
            address: String::new(),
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
            assert_eq!(parse_port(text), Ok(expected), "{text}");
        }
        for text in ["", "0", "65536", "+80", "-1", "http", "=80", "80/", "http=", "a=b=80"] {
            assert!(parse_port(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn durations_without_a_unit_are_seconds() {
        assert_eq!(parse_duration("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(parse_duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(parse_duration("7d"), Ok(Duration::from_secs(7 * 86_400)));
        // Go accepts these too, so Consul's clients may send them.
        assert_eq!(parse_duration("1.5h30m"), parse_duration("2h"));
        assert_eq!(parse_duration("30s1m"), parse_duration("90s"));
        assert_eq!(parse_duration("15"), Ok(Duration::from_secs(15)));
        assert_eq!(parse_duration(" 1.5\r"), Ok(Duration::from_millis(1_500)));
        for text in ["", ".", "-1s", "-1", "1m30", "1 5", "1,5", "1,500ms", "5m ago", "1.2.3"] {
            assert!(parse_duration(text).is_err(), "{text:?}");
        }
        assert!(parse_duration("0s").is_ok() && parse_nonzero_duration("0s").is_err());
    }

    #[test]
    fn metadata_value_may_contain_equals_signs() {
        assert_eq!(
            parse_metadata_entry("url=http://x/?a=b"),
            Ok(("url".into(), "http://x/?a=b".into()))
        );
        assert_eq!(parse_metadata_entry("k="), Ok(("k".into(), String::new())));
        assert!(parse_metadata_entry("k").is_err() && parse_metadata_entry("=v").is_err());
        assert_eq!(parse_metadata_match("k").unwrap().op(), Op::Exists);
    }

    #[test]
    fn tag_and_metadata_changes_are_parsed() {
        assert_eq!("+x".parse(), Ok(TagChange::Add("x".into())));
        assert_eq!("x".parse(), Ok(TagChange::Add("x".into())));
        assert_eq!("-y".parse(), Ok(TagChange::Remove("y".into())));
        assert!("+".parse::<TagChange>().is_err() && "-".parse::<TagChange>().is_err());
        assert_eq!("k-".parse(), Ok(MetadataChange::Remove("k".into())));
        assert_eq!("k-=v".parse(), Ok(MetadataChange::Set("k-".into(), "v".into())));
        assert!("k".parse::<MetadataChange>().is_err() && "-".parse::<MetadataChange>().is_err());
    }

    #[test]
    fn instance_key_accepts_path_or_separate_arguments() {
        let key = |namespace: &str, id: &str| v1::InstanceKey {
            namespace: namespace.into(),
            service: "web".into(),
            id: id.into(),
        };
        let parse =
            |namespace, service, id| parse_instance_key(namespace, service, id).map_err(|failure| failure.message());
        assert_eq!(parse(None, "web", Some("1")), Ok(key("", "1")));
        assert_eq!(parse(None, "web/1", None), Ok(key("", "1")));
        assert_eq!(parse(Some("prod"), "web/1", None), Ok(key("prod", "1")));
        assert_eq!(parse(None, "prod/web/1", None), Ok(key("prod", "1")));
        assert_eq!(parse(None, "web", None), Ok(key("", "")));
        assert!(parse(None, "web/1", Some("2")).is_err());
        assert!(parse(Some("test"), "prod/web/1", None).is_err());
        assert!(parse(None, "a/b/c/d", None).is_err());
    }

    #[test]
    fn printed_position_can_be_parsed() {
        let original = v1::Position {
            cluster_id: "00000000deadbeef".into(),
            revision: 42,
        };
        let arg: PositionArg = format_position(&original).parse().unwrap();
        assert_eq!(arg.cluster_id.as_deref(), Some("00000000deadbeef"));
        assert_eq!(arg.revision, 42);
        assert_eq!("42".parse::<PositionArg>().map(|arg| arg.cluster_id), Ok(None));
        for text in ["", "x:1", "00000000deadbeef:", "-1", "00000000deadbeef:+1"] {
            assert!(text.parse::<PositionArg>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn status_parsing_is_case_insensitive() {
        assert_eq!(parse_status("up"), Ok(v1::instance::Status::Up));
        assert_eq!(parse_status("Draining"), Ok(v1::instance::Status::Draining));
        assert!(parse_status("status_unspecified").is_err() && parse_status("gone").is_err());
    }
}
