//! An operator's rules, which drain or split the instances that they cover (docs/design/leases.md).

use std::{borrow::Cow, collections::BTreeMap, fmt, net::Ipv6Addr};

use super::{Author, InstanceSpec, Namespace, Revision, ServiceName, Text};

/// If several rules drain an instance, its record names the first kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RuleKind {
    Address,
    Zone,
    Version,
    Split,
}

/// The instances that a rule covers. It identifies the rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleTarget {
    /// `None` for all namespaces.
    pub namespace: Option<Namespace>,
    /// `None` for all services. Only set with a namespace.
    pub service: Option<ServiceName>,
    pub kind: RuleKind,
    /// The [canonical](canonical_host) address with an optional port, the zone or the version. Empty for a split.
    pub value: Text,
}

/// The parts of a rule that an operator writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleSpec {
    pub target: RuleTarget,
    /// The percentage of each version, for a split.
    pub shares: BTreeMap<Text, u8>,
    pub reason: Text,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    pub spec: RuleSpec,
    pub author: Author,
    pub revision: Revision,
    pub wall_ms: u64,
    /// True for a split in which no version with a share has a serving instance.
    pub is_ignored: bool,
}

impl RuleTarget {
    pub fn covers(&self, spec: &InstanceSpec) -> bool {
        self.may_cover(Some(&spec.key.namespace), Some(&spec.key.service))
            && match self.kind {
                RuleKind::Address => is_at(spec, &self.value),
                RuleKind::Zone => spec.zone == self.value,
                RuleKind::Version => spec.version == self.value,
                RuleKind::Split => true,
            }
    }

    /// Returns the value without the port of an address.
    pub fn value_without_port(&self) -> &str {
        match self.kind {
            RuleKind::Address => split_port(&self.value).0,
            _ => &self.value,
        }
    }

    /// Returns true if the rule can cover an instance of a service, of a namespace, or of the cluster.
    pub fn may_cover(&self, namespace: Option<&Namespace>, service: Option<&ServiceName>) -> bool {
        self.namespace
            .as_ref()
            .zip(namespace)
            .is_none_or(|(own, other)| own == other)
            && self
                .service
                .as_ref()
                .zip(service)
                .is_none_or(|(own, other)| own == other)
    }
}

impl RuleSpec {
    pub fn share_of(&self, version: &str) -> u8 {
        self.shares.get(version).copied().unwrap_or(0)
    }
}

/// The timeline stores this text, so it is part of log format 5.
impl fmt::Display for RuleSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let target = &self.target;
        match target.kind {
            RuleKind::Address => write!(f, "drain address {}", target.value)?,
            RuleKind::Zone => write!(f, "drain zone {}", target.value)?,
            RuleKind::Version => write!(f, "drain version {}", target.value)?,
            RuleKind::Split => f.write_str("split")?,
        }
        for (version, share) in &self.shares {
            write!(f, " {version}={share}")?;
        }
        if let (Some(namespace), None) = (&target.namespace, &target.service) {
            write!(f, " in namespace {namespace}")?;
        }
        if !self.reason.is_empty() {
            write!(f, " ({})", self.reason)?;
        }
        Ok(())
    }
}

fn is_at(spec: &InstanceSpec, address: &str) -> bool {
    match split_port(address) {
        (host, None) => spec.hosts().any(|own| own == host),
        (host, Some(number)) => {
            let mut ports = spec.ports.iter();
            ports.any(|port| port.number == number && canonical_host(spec.host_of(port)) == host)
        }
    }
}

/// Splits `HOST:PORT` or `[IPV6]:PORT`. Any other text is a host.
pub fn split_port(address: &str) -> (&str, Option<u16>) {
    if let Some((host, port)) = address.rsplit_once(':')
        && (host.ends_with(']') || !host.contains(':'))
        && let Ok(port @ 1..) = port.parse::<u16>()
    {
        return (host.trim_matches(['[', ']']), Some(port));
    }
    (address, None)
}

/// Returns one spelling for all ways to write a host name or an IP address.
pub fn canonical_host(host: &str) -> Cow<'_, str> {
    if !host.bytes().any(|byte| byte == b':' || byte.is_ascii_uppercase()) {
        return host.into();
    }
    match host.parse::<Ipv6Addr>() {
        Ok(address) => address.to_canonical().to_string().into(),
        Err(_) => host.to_ascii_lowercase().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_of_an_ipv6_address_needs_brackets() {
        assert_eq!(split_port("web-1:80"), ("web-1", Some(80)));
        assert_eq!(split_port("[fd00::7]:80"), ("fd00::7", Some(80)));
        for host in ["web-1", "fd00::7:80", "[fd00::7]", "web-1:0", "web-1:65536"] {
            assert_eq!(split_port(host), (host, None));
        }
    }

    #[test]
    fn host_has_one_spelling() {
        for (host, expected) in [
            ("10.0.0.7", "10.0.0.7"),
            ("::ffff:10.0.0.7", "10.0.0.7"),
            ("2001:DB8:0::7", "2001:db8::7"),
            ("Web-1.example.org", "web-1.example.org"),
        ] {
            assert_eq!(canonical_host(host), expected);
        }
    }
}
