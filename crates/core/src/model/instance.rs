//! Instance records. An instance is one registered provider of a service.

use std::{borrow::Cow, iter, sync::OnceLock};

use bytes::Bytes;
use prost::encoding::encoded_len_varint;

use super::{
    Incarnation, InstanceKey, KeyParts, LeaseId, Load, Metadata, Revision, RuleKind, Tags, Text, Ttl, canonical_host,
};

/// The status of an instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Status {
    Starting,
    #[default]
    Up,
    /// The instance is finishing in-flight work and accepts no new requests.
    Draining,
    Down,
}

impl Status {
    /// Returns the status name as it appears in the API, in selectors and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "STARTING",
            Self::Up => "UP",
            Self::Draining => "DRAINING",
            Self::Down => "DOWN",
        }
    }

    /// Returns the status with this name, ignoring case.
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [Self::Starting, Self::Up, Self::Draining, Self::Down];
        all.into_iter().find(|status| status.name().eq_ignore_ascii_case(name))
    }
}

/// A port on which an instance serves one of its protocols.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// The port name, such as `http` or `grpc`. May be empty.
    pub name: Text,
    /// The port number, from 1 to 65535.
    pub number: u16,
    /// The protocol, such as `tcp`, `udp` or `http2`. It can be any text, and may be empty.
    pub protocol: Text,
    /// Overrides the instance's address for this port. Usually empty.
    pub address: Text,
}

/// The service whose instances stand for Consul's nodes. Nothing can be called there, so only the built-in mount shows it.
pub const NODES_SERVICE: &str = "consul.nodes";
/// The name or the protocol of a port that needs TLS.
pub const HTTPS: &str = "https";
/// The key under which frameworks keep the zone in their metadata.
pub const ZONE_KEY: &str = "zone";
/// Likewise for the version.
pub const VERSION_KEY: &str = "version";

impl Port {
    pub fn speaks(&self, protocol: &str) -> bool {
        self.name == protocol || self.protocol == protocol
    }
}

/// The fields of an instance that are set by the client.
///
/// Tags and metadata are sorted, so equal records have equal encodings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceSpec {
    pub key: InstanceKey,
    /// An IPv4 address, an IPv6 address or a host name.
    pub address: Text,
    /// The ports; at most [`PORTS_MAX`](super::limits::PORTS_MAX).
    pub ports: Box<[Port]>,
    /// The load balancing weight, from 0 (no traffic) to 65535.
    pub weight: u32,
    pub region: Text,
    /// The availability zone within the region.
    pub zone: Text,
    /// The version of the service, as free text.
    pub version: Text,
    /// Short labels by which instances can be selected.
    pub tags: Tags,
    pub metadata: Metadata,
    /// The status that the owner has reported. See [`Instance::status`] for the effective status, which accounts for
    /// drains.
    pub status: Status,
    pub incarnation: Incarnation,
    /// Data that protocol adapters keep for their own clients, by protocol.
    pub annotations: Metadata,
}

/// The parts of a record that its owner can't write (docs/design/leases.md).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// True if an operator has drained the instance, which overrides its status.
    pub drained: bool,
    /// True if the instance's lease is past its deadline, but the expiry guard is keeping the instance registered.
    pub kept: bool,
    /// The rule because of which the instance is `drained`, unless it has a drain of its own.
    pub rule: Option<RuleKind>,
    /// The percentage that a split gives the instance's version, or 0.
    pub share: u8,
    /// The owner's weight, while the spec has an operator's.
    pub owner_weight: Option<u32>,
}

impl Marks {
    pub fn has_own_drain(self) -> bool {
        self.drained && self.rule.is_none()
    }
}

/// A stored instance record. Records are immutable: each change creates a new one.
#[derive(Debug)]
pub struct Instance {
    pub spec: InstanceSpec,
    /// The id and TTL of the instance's lease, or `None` if the instance is permanent.
    pub lease: Option<(LeaseId, Ttl)>,
    pub marks: Marks,
    pub create_revision: Revision,
    pub mod_revision: Revision,
    /// The leader's wall-clock time when the record was created, in Unix milliseconds. For information only.
    pub registered_at_ms: u64,
    /// The leader's wall-clock time when the record was last changed, in Unix milliseconds.
    pub updated_at_ms: u64,
    /// The record encoded as a `roster.v1.Change` of kind PUT, cached for all readers and watchers. The `wire` module
    /// fills the cache, and comparisons ignore it.
    pub encoded: OnceLock<Bytes>,
}

impl InstanceSpec {
    /// Returns the port's own address if it has one, or else the instance's address.
    pub fn host_of<'a>(&'a self, port: &'a Port) -> &'a str {
        if port.address.is_empty() {
            &self.address
        } else {
            &port.address
        }
    }

    /// Returns the host address of the instance's first port. Used by protocols that support only one endpoint per
    /// instance.
    pub fn host(&self) -> &str {
        self.ports.first().map_or(&self.address, |port| self.host_of(port))
    }

    /// Returns the instance's address and those of its ports, each in its canonical form.
    pub fn hosts(&self) -> impl Iterator<Item = Cow<'_, str>> {
        let of_ports = self.ports.iter().map(|port| &port.address).filter(|it| !it.is_empty());
        iter::once(&self.address).chain(of_ports).map(|it| canonical_host(it))
    }

    /// Returns the protobuf-encoded size of the spec. Empty strings are omitted, but the weight is always encoded.
    ///
    /// The calculation assumes that all field numbers are below 16, so that each field tag takes one byte. A field with
    /// a higher number would need an extra byte.
    pub fn encoded_bytes(&self) -> usize {
        let Self {
            key,
            address,
            ports,
            weight,
            region,
            zone,
            version,
            tags,
            metadata,
            status: _, // always encoded in two bytes, which are added below
            incarnation,
            annotations,
        } = self;
        let KeyParts { namespace, service, id } = &**key;
        let ports = ports.iter().map(|port| {
            let Port {
                name,
                number,
                protocol,
                address,
            } = port;
            delimited_field_len(string_fields_len([name, protocol, address]) + varint_field_len(u64::from(*number)))
        });
        let entry_len = |(key, value): &(Text, Text)| delimited_field_len(string_fields_len([key, value]));
        delimited_field_len(string_fields_len([namespace.as_str(), service.as_str(), id.as_str()]))
            + string_fields_len([address, region, zone, version])
            + ports.sum::<usize>()
            + tags.iter().map(|tag| delimited_field_len(tag.len())).sum::<usize>()
            + metadata.iter().map(entry_len).sum::<usize>()
            + annotations.iter().map(entry_len).sum::<usize>()
            + varint_field_len(u64::from(*weight))
            + 2
            + if incarnation.0 == 0 {
                0
            } else {
                varint_field_len(incarnation.0)
            }
    }
}

impl Instance {
    /// Ranks the records that claim one key or address. A rule rewrites several of them in one revision.
    pub fn recency(&self) -> [Revision; 2] {
        [self.mod_revision, self.create_revision]
    }

    /// Returns the status that readers see.
    pub fn status(&self) -> Status {
        if self.marks.drained {
            Status::Draining
        } else {
            self.spec.status
        }
    }

    /// Returns true if the instance is up and has a weight above 0, so that a load balancer should use it.
    pub fn is_serving(&self) -> bool {
        self.status() == Status::Up && self.spec.weight > 0
    }

    /// Returns true if the instance serves, or would without a split.
    pub fn could_serve(&self) -> bool {
        let is_drained = self.marks.drained && self.marks.rule != Some(RuleKind::Split);
        !is_drained && self.spec.status == Status::Up && self.spec.weight > 0
    }

    /// Returns true if the instance serves its version's share of a split.
    pub fn serves_share(&self) -> bool {
        self.marks.share > 0 && self.is_serving()
    }

    pub fn load(&self) -> Load<'_> {
        Load {
            version: &self.spec.version,
            share: self.marks.share.into(),
            weight: self.spec.weight,
        }
    }

    pub fn key(&self) -> &InstanceKey {
        &self.spec.key
    }

    pub fn lease_id(&self) -> Option<LeaseId> {
        self.lease.map(|(id, _)| id)
    }
}

impl PartialEq for Instance {
    fn eq(&self, other: &Self) -> bool {
        let Self {
            spec,
            lease,
            marks,
            create_revision,
            mod_revision,
            registered_at_ms,
            updated_at_ms,
            encoded: _,
        } = self;
        *spec == other.spec
            && *lease == other.lease
            && *marks == other.marks
            && *create_revision == other.create_revision
            && *mod_revision == other.mod_revision
            && *registered_at_ms == other.registered_at_ms
            && *updated_at_ms == other.updated_at_ms
    }
}

impl Eq for Instance {}

/// Returns the total encoded size of the given string fields. Protobuf omits empty strings.
fn string_fields_len<const N: usize>(fields: [&str; N]) -> usize {
    let present = fields.into_iter().filter(|text| !text.is_empty());
    present.map(|text| delimited_field_len(text.len())).sum()
}

fn delimited_field_len(bytes: usize) -> usize {
    varint_field_len(bytes as u64) + bytes
}

fn varint_field_len(value: u64) -> usize {
    1 + encoded_len_varint(value)
}
