//! Maps the names and ids of Consul and Eureka, which can be any text, to those of records.
//!
//! A valid name maps to itself. Any other gets a readable form and a hash. Stored records and drains depend on the
//! results, so they must never change.

use std::{
    borrow::Cow,
    net::{IpAddr, Ipv6Addr},
};

use sha2::{Digest as _, Sha256};

use crate::model::{InstanceId, ServiceName};

/// The service whose instances are nodes: those from `/v1/catalog/register`, and agents.
pub const NODES_SERVICE: &str = crate::model::NODES_SERVICE;
/// The service id of an agent's own record in [`NODES_SERVICE`].
pub const AGENT_NODE_ID: &str = "agent";
const READABLE_MAX_BYTES: usize = 110;
const IPV6_SUFFIX: &str = ".ip6";
const CONTAINER_INFIX: &str = ".on.";

/// Returns the name of a Consul service in the registry. Names that differ only in case still do afterwards.
pub(in crate::agent) fn service_name(name: &str) -> Cow<'_, str> {
    if ServiceName::parse(name).is_ok() {
        return name.into();
    }
    format!("{}-{:016x}", readable(name), hash(&name.to_ascii_lowercase())).into()
}

/// Returns the instance id for a service id on a node.
pub(super) fn instance_id(id: &str, node: &str) -> String {
    let plain = format!("{id}:{node}");
    if InstanceId::parse(&plain).is_ok() && !node.contains(':') {
        return plain;
    }
    let hash = hash(&format!("{id}\n{node}"));
    format!("{}-{hash:016x}:{}", readable(id), readable(node))
}

/// Returns the instance id for an id that is unique within its service.
pub(in crate::agent) fn unscoped_instance_id(id: &str) -> Cow<'_, str> {
    if InstanceId::parse(id).is_ok() {
        return id.into();
    }
    format!("{}-{:016x}", readable(id), hash(id)).into()
}

fn readable(text: &str) -> String {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_');
    let mut text = text.replace(|c| !is_allowed(c), "-");
    text.truncate(READABLE_MAX_BYTES);
    match text.trim_matches(['-', '.', '_']) {
        "" => "x".into(),
        trimmed => trimmed.into(),
    }
}

fn hash(text: &str) -> u64 {
    u64::from_be_bytes(*Sha256::digest(text).first_chunk().expect("the digest has 32 bytes"))
}

/// Returns the host name for a remote caller. The name must not contain a colon, because instance ids of the form
/// `ID:HOST` are split at the last colon.
pub(in crate::agent) fn remote_host(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => format!("{:x}{IPV6_SUFFIX}", address.to_bits()),
    }
}

/// Returns the host name for a caller whose address only means something on the host of `agent`.
pub(in crate::agent) fn container_host(address: IpAddr, agent: &str) -> String {
    format!("{}{CONTAINER_INFIX}{agent}", remote_host(address))
}

/// Reverses [`remote_host`] and [`container_host`].
pub(super) fn remote_address(host: &str) -> String {
    let host = host.split_once(CONTAINER_INFIX).map_or(host, |(host, _)| host);
    let bits = host
        .strip_suffix(IPV6_SUFFIX)
        .and_then(|hex| u128::from_str_radix(hex, 16).ok());
    bits.map_or_else(|| host.into(), |bits| Ipv6Addr::from_bits(bits).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_names_never_change() {
        assert_eq!(instance_id("web:1_", "host"), "web:1_:host");
        assert_eq!(instance_id("pg/node1", "host"), "pg-node1-301431460aa53bf8:host");
        assert_eq!(unscoped_instance_id("app#1"), "app-1-b913a2d18899d40f");
        assert_eq!(service_name("App#1"), "App-1-b913a2d18899d40f");
    }

    #[test]
    fn any_text_maps_to_a_valid_name() {
        for text in ["", "_", "ä", "a b", "-a-", &"ö".repeat(300), &"a".repeat(254)] {
            ServiceName::parse(&service_name(text)).unwrap();
            InstanceId::parse(&instance_id(text, text)).unwrap();
        }
        assert_ne!(instance_id("a:b", "c"), instance_id("a", "b:c"));
    }

    #[test]
    fn remote_host_leads_back_to_its_address() {
        for address in ["10.0.0.7", "fd00::7"] {
            assert_eq!(remote_address(&remote_host(address.parse().unwrap())), address);
            assert_eq!(
                remote_address(&container_host(address.parse().unwrap(), "a.on.b")),
                address
            );
        }
    }
}
