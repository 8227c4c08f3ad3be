//! The names in the zones `roster.` and `consul.`, and those of reverse queries.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::{
    agent::consul_model::Entry,
    model::{Namespace, Port, Text},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Zone {
    Roster,
    Consul,
    Reverse,
}

impl Zone {
    pub(super) fn apex(self) -> &'static str {
        match self {
            Self::Roster => "roster",
            Self::Consul => "consul",
            Self::Reverse => "arpa",
        }
    }

    /// Encodes an IP address as a DNS name, for use as the target of an SRV record.
    pub(super) fn address_name(self, address: IpAddr, datacenter: &str) -> String {
        let (bits, digits) = match address {
            IpAddr::V4(address) => (address.to_bits().into(), 8),
            IpAddr::V6(address) => (address.to_bits(), 32),
        };
        match self {
            Self::Consul => format!("{bits:0digits$x}.addr.{datacenter}.consul"),
            Self::Roster | Self::Reverse => format!("{bits:0digits$x}.addr.roster"),
        }
    }
}

/// The criteria that select the instances for a DNS name. All strings are in lower case.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Lookup {
    pub(super) namespace: String,
    pub(super) service: String,
    port: Option<String>,
    tags: Vec<String>,
    zones: Vec<String>,
}

impl Lookup {
    pub(super) fn has_tags(&self, entry: Entry<'_>) -> bool {
        self.tags.iter().all(|tag| entry.has_tag(tag))
    }

    /// Returns an instance's host and port, or `None` if the instance isn't serving or doesn't match this lookup.
    pub(super) fn endpoint<'a>(&self, entry: Entry<'a>) -> Option<(&'a str, Option<&'a Port>)> {
        let spec = &entry.instance.spec;
        let is_in_zone = |zone: &String| spec.zone.eq_ignore_ascii_case(zone);
        (entry.instance.is_serving() && self.has_tags(entry) && self.zones.iter().all(is_in_zone)).then_some(())?;
        let port = match &self.port {
            Some(name) => Some(spec.ports.iter().find(|port| port.name.eq_ignore_ascii_case(name))?),
            None => spec.ports.first(),
        };
        Some((port.map_or(spec.address.as_str(), |port| spec.host_of(port)), port))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// An empty non-terminal: a name that has subdomains but no records of its own.
    Parent,
    Address(IpAddr),
    Node(String),
    /// The name for a PTR query about an address.
    Reverse(IpAddr),
    /// The possible interpretations of the name, in order of preference.
    Service(Vec<Lookup>),
    Unknown,
}

pub(super) struct ParsedName {
    pub(super) zone: Zone,
    pub(super) datacenter: Option<Text>,
    pub(super) target: Target,
}

/// Parses the labels of a name, which must be in lower case. Names under `consul.` are looked up in `namespace`.
/// `is_datacenter` returns true if a label may be the name of a datacenter.
pub(super) fn parse(
    labels: &[&str],
    namespace: &Namespace,
    is_datacenter: impl Fn(&str) -> bool,
) -> Option<ParsedName> {
    let (zone, labels, kinds) = match labels {
        [labels @ .., "roster"] => (Zone::Roster, labels, &["svc", "addr"][..]),
        [labels @ .., "consul"] => (Zone::Consul, labels, &["service", "addr", "node", "_tcp"][..]),
        [labels @ .., "arpa"] => (Zone::Reverse, labels, &["in-addr", "ip6"][..]),
        _ => return None,
    };
    let (labels, datacenter) = match labels {
        [rest @ .., name, "dc"] if zone == Zone::Consul && !kinds.contains(name) && is_datacenter(name) => {
            (rest, Some(Text::from(*name)))
        }
        [rest @ .., last] if zone != Zone::Reverse && !kinds.contains(last) && is_datacenter(last) => {
            (rest, Some(Text::from(*last)))
        }
        _ => (labels, None),
    };
    let target = match zone {
        Zone::Roster => parse_roster(labels),
        Zone::Consul => parse_consul(labels, namespace),
        Zone::Reverse => Target::Reverse(parse_reverse(labels)?),
    };
    Some(ParsedName {
        zone,
        datacenter,
        target,
    })
}

fn parse_roster(labels: &[&str]) -> Target {
    let (mut labels, namespace) = match labels {
        [] | ["svc" | "addr"] | [_, "svc"] => return Target::Parent,
        [hex, "addr"] => return parse_address(hex),
        [labels @ .., namespace, "svc"] => (labels, namespace),
        _ => return Target::Unknown,
    };
    let mut lookup = Lookup {
        namespace: (*namespace).into(),
        ..Lookup::default()
    };
    let is_marker = |label: &&str| ["_tcp", "_udp", "_tag", "_zone"].contains(label);
    // Service names can't start with an underscore, so such a label begins a filter. A filter's value may contain dots,
    // as in `_v1.2._tag`.
    while labels.first().is_some_and(|label| label.starts_with('_')) {
        let Some(end) = labels.iter().skip(1).position(is_marker).map(|index| index + 1) else {
            return if is_marker(&labels[0]) {
                Target::Parent
            } else {
                Target::Unknown
            };
        };
        let value = labels[..end].join(".").split_off(1);
        match labels[end] {
            "_tag" => lookup.tags.push(value),
            "_zone" => lookup.zones.push(value),
            _ => lookup.port = Some(value),
        }
        labels = &labels[end + 1..];
    }
    lookup.service = labels.join(".");
    Target::Service(vec![lookup])
}

fn parse_consul(labels: &[&str], namespace: &Namespace) -> Target {
    let lookup = |service: &[&str], tag: String| Lookup {
        namespace: namespace.to_string(),
        service: service.join("."),
        tags: Vec::from_iter((!tag.is_empty()).then_some(tag)),
        ..Lookup::default()
    };
    match labels {
        [] | ["service" | "addr" | "node" | "dc"] => Target::Parent,
        [hex, "addr"] => parse_address(hex),
        [name @ .., "node"] => Target::Node(name.join(".")),
        [label, "service"] | [label] if label.starts_with('_') => Target::Parent,
        // An RFC 2782 name. Like Consul, treat any protocol other than `_tcp` as a tag.
        [service @ .., protocol, "service"] | [service @ .., protocol]
            if protocol.starts_with('_') && labels[0].starts_with('_') =>
        {
            let tag = Some(&protocol[1..]).filter(|tag| *tag != "tcp").unwrap_or_default();
            Target::Service(vec![lookup(&[&service.join(".")[1..]], tag.into())])
        }
        [labels @ .., "service"] => {
            let splits = (0..labels.len()).map(|index| labels.split_at(index));
            Target::Service(splits.map(|(tag, service)| lookup(service, tag.join("."))).collect())
        }
        _ => Target::Unknown,
    }
}

fn parse_reverse(labels: &[&str]) -> Option<IpAddr> {
    match labels {
        [d, c, b, a, "in-addr"] => Some(IpAddr::V4(format!("{a}.{b}.{c}.{d}").parse().ok()?)),
        [digits @ .., "ip6"] if digits.len() == 32 && digits.iter().all(|digit| digit.len() == 1) => {
            match parse_address(&String::from_iter(digits.iter().rev().copied())) {
                Target::Address(address) => Some(address),
                _ => None,
            }
        }
        _ => None,
    }
}

fn parse_address(hex: &str) -> Target {
    let address = match hex.len() {
        _ if hex.starts_with('+') => None,
        8 => u32::from_str_radix(hex, 16)
            .ok()
            .map(|bits| Ipv4Addr::from_bits(bits).into()),
        32 => u128::from_str_radix(hex, 16)
            .ok()
            .map(|bits| Ipv6Addr::from_bits(bits).into()),
        _ => None,
    };
    address.map_or(Target::Unknown, Target::Address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(name: &str) -> Target {
        parse(&name.split('.').collect::<Vec<_>>(), &Namespace::default(), |label| {
            label == "dc1"
        })
        .unwrap()
        .target
    }

    fn lookups(name: &str) -> Vec<String> {
        let Target::Service(lookups) = target(name) else {
            panic!("{name} is not a service")
        };
        let describe = |it: Lookup| {
            format!(
                "{}/{} {:?} {:?} {:?}",
                it.namespace, it.service, it.port, it.tags, it.zones
            )
        };
        lookups.into_iter().map(describe).collect()
    }

    #[test]
    fn filters_precede_the_service() {
        assert_eq!(
            lookups("_http._tcp._v1.2._tag._a._zone.pay.v1.prod.svc.roster"),
            [r#"prod/pay.v1 Some("http") ["v1.2"] ["a"]"#]
        );
        assert_eq!(lookups("_web._tcp.service.dc1.consul"), ["default/web None [] []"]);
    }

    #[test]
    fn consul_names_prefer_the_longest_service() {
        assert_eq!(
            lookups("a.b.service.consul"),
            ["default/a.b None [] []", r#"default/b None ["a"] []"#]
        );
    }

    #[test]
    fn names_above_services_are_parents() {
        for name in [
            "roster",
            "default.svc.roster",
            "_tcp.web.default.svc.roster",
            "_tcp.service.consul",
            "dc.consul",
            "dc1.dc.consul",
        ] {
            assert_eq!(target(name), Target::Parent, "{name}");
        }
    }

    #[test]
    fn address_names_resolve_to_their_address() {
        for (zone, address) in [(Zone::Roster, "10.0.0.7"), (Zone::Consul, "::1")] {
            let address = address.parse().unwrap();
            assert_eq!(target(&zone.address_name(address, "dc1")), Target::Address(address));
        }
    }
}
