//! Finds the records that answer a DNS question.

use std::{net::IpAddr, sync::LazyLock, time::Duration};

use domain::{
    base::{
        Name, Rtype, Serial, StaticCompressor, Ttl,
        iana::Rcode,
        message_builder::{AnswerBuilder, PushError},
    },
    rdata::{A, Aaaa, Cname, Ns, Ptr, Soa, Srv, Txt},
};
use foldhash::{HashSet, HashSetExt as _};

use super::{
    Responder,
    name::{self, Lookup, ParsedName, Target, Zone},
    node::Nodes,
    rotation::Rotations,
};
use crate::{
    agent::{
        backend::{Snapshot, Source, Topology},
        consul_model::{CONSUL_SERVICE, Entry, Identity, NodeRef},
        error::Error,
        policy::Policy,
    },
    model::{Load, Namespace, ServiceKey, SplitWeights},
    throttle::Throttle,
};

/// The instance count above which DNS answers use only a rotating sample of a service's instances. The full list
/// wouldn't fit into a DNS message anyway, and a sample is much faster to sort.
const SAMPLING_THRESHOLD: usize = 4_096;
const SAMPLE_INSTANCES: usize = 256;
/// Queries are answered inline if the service has at most this many instances. Queries for larger services are queued
/// for another thread, because filtering by a rare tag or port scans all of the service's instances.
pub(super) const INLINE_INSTANCES_MAX: usize = 1_024;
pub(super) const NEGATIVE_TTL: Ttl = Ttl::from_secs(1);
pub(super) const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of CNAMEs that an answer follows within the agent's zones.
const ALIASES_MAX: usize = 3;

pub(super) type OwnedName = Name<Vec<u8>>;
pub(super) type Records = AnswerBuilder<StaticCompressor<Vec<u8>>>;
/// One interpretation of a DNS name, and the service that it matches.
type ServiceMatch<'a> = (&'a Lookup, &'a ServiceKey);

/// The host and the port of an instance.
struct Endpoint<'a> {
    host: &'a str,
    address: Option<IpAddr>,
    port: Option<u16>,
    load: Load<'a>,
    /// True if an earlier endpoint has the same host.
    is_repeated: bool,
}

impl<'a> Endpoint<'a> {
    fn new(host: &'a str) -> Self {
        Self {
            host,
            address: host.parse().ok(),
            port: None,
            load: Load {
                version: "",
                share: 0,
                weight: 1,
            },
            is_repeated: false,
        }
    }
}

/// The answer to one question, while it is being built.
pub(super) struct Answer<'a> {
    pub(super) responder: &'a Responder<'a>,
    pub(super) identity: &'a Identity,
    pub(super) policy: &'a Policy,
    pub(super) topology: &'a Topology,
    pub(super) source: &'a Source,
    pub(super) records: &'a mut Records,
    pub(super) zone: Zone,
    pub(super) kind: Rtype,
    /// The names and addresses for the additional section.
    pub(super) targets: Vec<(OwnedName, IpAddr)>,
}

impl<'a> Answer<'a> {
    /// Appends the records for the queried name.
    pub(super) fn push(&mut self, name: &OwnedName, target: &Target) -> Result<(), Rcode> {
        let result = match (target, self.kind) {
            (Target::Reverse(address), _) => {
                // Other addresses belong to other name servers.
                let owner = self.nodes().name_of(*address).and_then(|name| name.parse().ok());
                self.push_pointer(name, owner.ok_or(Rcode::REFUSED)?)
            }
            (_, Rtype::SOA) if *name == apex(self.zone) => self.records.push((name, NEGATIVE_TTL, soa(self.zone))),
            (_, Rtype::NS) if *name == apex(self.zone) => self.push_name_server(name),
            (Target::Node(node), Rtype::TXT) if let Some(node) = self.nodes().find(node)? => {
                self.push_metadata(name, node)
            }
            _ => match self.resolve(target)? {
                Some(endpoints) if self.kind == Rtype::SRV => self.push_services(name, &endpoints),
                Some(endpoints) => self.push_addresses(name, &endpoints, &[]),
                None => {
                    self.records.header_mut().set_rcode(Rcode::NXDOMAIN);
                    Ok(())
                }
            },
        };
        let header = self.records.header_mut();
        header.set_aa(true);
        // Over TCP, the client gets as many records as fit into a message.
        header.set_tc(result.is_err() && self.responder.is_udp);
        Ok(())
    }

    fn nodes(&self) -> Nodes<'a> {
        Nodes {
            source: self.source,
            namespace: self.responder.namespace,
            identity: self.identity,
            policy: self.policy,
        }
    }

    fn push_pointer(&mut self, name: &OwnedName, owner: OwnedName) -> Result<(), PushError> {
        if !matches!(self.kind, Rtype::PTR | Rtype::ANY) {
            return Ok(());
        }
        self.records.push((name, self.responder.ttl(), Ptr::new(owner)))
    }

    fn push_name_server(&mut self, name: &OwnedName) -> Result<(), PushError> {
        let node = self.identity.node();
        let endpoint = Endpoint::new(&node.address);
        let server = match self.zone {
            Zone::Consul => format!("{}.node.{}.consul", node.name, self.source.datacenter)
                .parse()
                .ok(),
            Zone::Roster | Zone::Reverse => None,
        };
        let Some(server) = server.or_else(|| self.host_name(&endpoint)) else {
            return Ok(());
        };
        self.records.push((name, self.responder.ttl(), Ns::new(&server)))?;
        self.targets.extend(endpoint.address.map(|address| (server, address)));
        Ok(())
    }

    fn push_metadata(&mut self, name: &OwnedName, node: NodeRef<'_>) -> Result<(), PushError> {
        for (key, value) in node.metadata {
            if let Ok(text) = Txt::<Vec<u8>>::build_from_slice(format!("{key}={value}").as_bytes()) {
                self.records.push((name, self.responder.ttl(), text))?;
            }
        }
        Ok(())
    }

    /// Appends A, AAAA or CNAME records. `aliases` are the names whose CNAMEs have led to `name`.
    fn push_addresses(
        &mut self,
        name: &OwnedName,
        endpoints: &[Endpoint<'_>],
        aliases: &[&OwnedName],
    ) -> Result<(), PushError> {
        let ttl = self.responder.ttl();
        // A CNAME can't coexist with address records, so answer with a CNAME only if no endpoint has an IP address.
        if matches!(self.kind, Rtype::A | Rtype::AAAA | Rtype::CNAME | Rtype::ANY)
            && endpoints.iter().all(|endpoint| endpoint.address.is_none())
            && let Some(host) = endpoints.first().and_then(|first| self.host_name(first))
        {
            self.records.push((name, ttl, Cname::new(&host)))?;
            let aliases = [aliases, &[name]].concat();
            if self.kind == Rtype::CNAME || aliases.len() > ALIASES_MAX || aliases.contains(&&host) {
                return Ok(());
            }
            return self.push_addresses(&host, &self.resolve_alias(&host).unwrap_or_default(), &aliases);
        }
        for endpoint in endpoints.iter().filter(|endpoint| !endpoint.is_repeated) {
            match (self.kind, endpoint.address) {
                (Rtype::A | Rtype::ANY, Some(IpAddr::V4(address))) => {
                    self.records.push((name, ttl, A::new(address)))?;
                }
                (Rtype::AAAA | Rtype::ANY, Some(IpAddr::V6(address))) => {
                    self.records.push((name, ttl, Aaaa::new(address)))?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn push_services(&mut self, name: &OwnedName, endpoints: &[Endpoint<'_>]) -> Result<(), PushError> {
        let ttl = self.responder.ttl();
        let loads = endpoints.iter().map(|endpoint| endpoint.load);
        let max_weight = loads.clone().map(|load| load.weight).fold(1, u32::max);
        let split = SplitWeights::new(loads);
        for endpoint in endpoints {
            let Some((port, host)) = endpoint.port.zip(self.host_name(endpoint)) else {
                continue;
            };
            // HAProxy only reads the upper byte of a weight, so scale the weights to the full 16 bits.
            let weight = match &split {
                Some(split) => split.weight(endpoint.load, u16::MAX.into()).into(),
                None => u64::from(endpoint.load.weight) * u64::from(u16::MAX) / u64::from(max_weight),
            };
            let weight = u16::try_from(weight).unwrap_or(u16::MAX);
            self.records.push((name, ttl, Srv::new(1, weight, port, &host)))?;
            let address = endpoint.address.filter(|_| !endpoint.is_repeated);
            self.targets.extend(address.map(|address| (host, address)));
        }
        Ok(())
    }

    fn host_name(&self, endpoint: &Endpoint<'_>) -> Option<OwnedName> {
        match endpoint.address {
            Some(address) => self.zone.address_name(address, &self.source.datacenter).parse().ok(),
            None => endpoint.host.parse().ok(),
        }
    }

    /// Resolves the target of a CNAME. Leaves a large one to another query, which waits in the queue for such queries.
    fn resolve_alias(&self, host: &OwnedName) -> Option<Vec<Endpoint<'a>>> {
        let target = self.parse_local(host)?;
        if is_large(&self.source.snapshot, self.responder.namespace, &target) {
            return None;
        }
        self.resolve(&target).ok()?
    }

    /// Returns the endpoints that a name resolves to, in the order in which the response should list them. Returns
    /// `None` if the name doesn't exist.
    fn resolve(&self, target: &Target) -> Result<Option<Vec<Endpoint<'a>>>, Rcode> {
        Ok(match target {
            Target::Unknown | Target::Reverse(_) => None,
            Target::Parent => Some(Vec::new()),
            Target::Address(address) => Some(vec![Endpoint {
                address: Some(*address),
                ..Endpoint::new("")
            }]),
            Target::Node(name) => self.nodes().find(name)?.map(|node| vec![Endpoint::new(node.address)]),
            Target::Service(lookups) => match (
                find_service(
                    &self.source.snapshot,
                    self.policy,
                    lookups,
                    self.responder.rejects_ambiguity,
                )?,
                &lookups[0],
            ) {
                (Some((lookup, key)), _) => self.resolve_service(lookup, key),
                (None, lookup)
                    if lookup.service == CONSUL_SERVICE && self.zone == Zone::Consul && self.source.is_local() =>
                {
                    self.endpoint(lookup, self.identity.entry())
                        .map(|endpoint| vec![endpoint])
                }
                (None, lookup) => self
                    .source
                    .snapshot
                    .has_service_with_suffix(&lookup.namespace, &lookup.service)
                    .then(Vec::new),
            },
        })
    }

    fn resolve_service(&self, lookup: &Lookup, key: &ServiceKey) -> Option<Vec<Endpoint<'a>>> {
        static ROTATIONS: LazyLock<Rotations> = LazyLock::new(Rotations::default);
        let offset = ROTATIONS.offset((self.responder.client, key), self.kind == Rtype::SRV);
        let service = self.source.snapshot.services.get(key)?;
        let count = service.instances.len();
        let (start, limit) = if count > SAMPLING_THRESHOLD {
            (offset.wrapping_mul(SAMPLE_INSTANCES) % count, SAMPLE_INSTANCES)
        } else {
            (0, count)
        };
        let entries = service
            .consul_entries()
            .skip(start)
            .chain(service.consul_entries().take(start));
        let mut selected = Vec::with_capacity(limit);
        selected.extend(entries.filter_map(|entry| self.endpoint(lookup, entry)).take(limit));
        let offset = offset.checked_rem(selected.len())?;
        selected.rotate_left(offset);
        Some(order_for_pairing(selected))
    }

    fn endpoint(&self, lookup: &Lookup, entry: Entry<'a>) -> Option<Endpoint<'a>> {
        let (host, port) = lookup.endpoint(entry)?;
        let mut endpoint = Endpoint::new(host);
        // As in Consul, an instance whose address is its service's name stands for its node.
        if endpoint.address.is_none() && self.is_name_of(host, lookup) {
            endpoint = Endpoint::new(Some(entry.node().address).filter(|it| !self.is_name_of(it, lookup))?);
        }
        Some(Endpoint {
            port: port.map(|port| port.number),
            load: if self.kind == Rtype::SRV {
                entry.load()
            } else {
                endpoint.load
            },
            ..endpoint
        })
    }

    /// Returns true if a query for `host` would lead back to the service of `lookup`.
    fn is_name_of(&self, host: &str, lookup: &Lookup) -> bool {
        let last_label = host.rsplit('.').next().unwrap_or_default();
        let is_ours = [Zone::Consul, Zone::Roster]
            .iter()
            .any(|zone| last_label.eq_ignore_ascii_case(zone.apex()));
        let name = is_ours.then(|| host.parse().ok()).flatten();
        let Some(Target::Service(lookups)) = name.and_then(|name| self.parse_local(&name)) else {
            return false;
        };
        (lookups.iter()).any(|it| it.namespace == lookup.namespace && it.service == lookup.service)
    }

    /// Parses a name, unless it belongs to another datacenter.
    fn parse_local(&self, name: &OwnedName) -> Option<Target> {
        let ParsedName { datacenter, target, .. } = parse_name(name, self.responder.namespace, self.topology)?;
        (*datacenter.as_ref().unwrap_or(&self.topology.local) == self.source.datacenter).then_some(target)
    }
}

/// Finds the first service that matches a name, ignoring case. If service names differ only in case, prefers the
/// lowercase name. If `rejects_ambiguity` is set and more than one service matches, fails with SERVFAIL.
pub(super) fn find_service<'l>(
    snapshot: &'l Snapshot,
    policy: &Policy,
    lookups: &'l [Lookup],
    rejects_ambiguity: bool,
) -> Result<Option<ServiceMatch<'l>>, Rcode> {
    static LOG: Throttle = Throttle::new(WARNING_INTERVAL);
    let mut matches = lookups.iter().flat_map(|lookup| {
        let services = snapshot.services_ignoring_case(&lookup.namespace, &lookup.service);
        let services = services.filter(|key| policy.shows_in_dns(&key.0, &key.1));
        // Iterate in reverse to prefer the lowercase spelling, which sorts last.
        services.rev().map(move |key| (lookup, key))
    });
    if !rejects_ambiguity {
        return Ok(matches.next());
    }
    let mut matches = matches.filter(|(lookup, key)| snapshot.consul_entries(key).any(|it| lookup.has_tags(it)));
    let (first, second) = (matches.next(), matches.next());
    let Some(((_, first), (_, second))) = first.zip(second) else {
        return Ok(first);
    };
    if LOG.allow() {
        let [first, second] = [first, second].map(|(namespace, service)| format!("{namespace}/{service}"));
        tracing::warn!(
            target: "roster::agent::dns::answer",
            first,
            second,
            "a DNS name matches two services: lookups fail until one is renamed"
        );
    }
    Err(Rcode::SERVFAIL)
}

/// Returns true if resolving a name may scan more than [`INLINE_INSTANCES_MAX`] instances.
pub(super) fn is_large(snapshot: &Snapshot, namespace: &Namespace, target: &Target) -> bool {
    let is_large_node = |name: &str| {
        snapshot
            .nodes
            .candidates(namespace, name)
            .nth(INLINE_INSTANCES_MAX)
            .is_some()
    };
    let lookups = match target {
        Target::Service(lookups) => lookups,
        Target::Node(name) => return is_large_node(name),
        Target::Reverse(address) => return is_large_node(&address.to_string()),
        Target::Parent | Target::Address(_) | Target::Unknown => return false,
    };
    let keys = lookups
        .iter()
        .flat_map(|lookup| snapshot.services_ignoring_case(&lookup.namespace, &lookup.service));
    let services = keys
        .take(INLINE_INSTANCES_MAX + 1)
        .filter_map(|key| snapshot.services.get(key));
    services.map(|service| service.instances.len()).sum::<usize>() > INLINE_INSTANCES_MAX
}

pub(super) fn parse_name(name: &OwnedName, namespace: &Namespace, topology: &Topology) -> Option<ParsedName> {
    let labels = name.iter().filter(|label| !label.is_root());
    let labels: Vec<_> = labels
        .map(|label| String::from_utf8_lossy(label.as_slice()).to_ascii_lowercase())
        .collect();
    name::parse(&Vec::from_iter(labels.iter().map(String::as_str)), namespace, |label| {
        !matches!(topology.find(Some(label)), Err(Error::Invalid(_)))
    })
}

/// Orders endpoints for clients that pair A and SRV records by position. Each IPv4 address has only one A record, so
/// the list starts with one endpoint per address, preferring endpoints that have a port. Endpoints with a duplicate
/// address come last.
fn order_for_pairing(mut endpoints: Vec<Endpoint<'_>>) -> Vec<Endpoint<'_>> {
    endpoints.sort_by_key(|endpoint| {
        (
            endpoint.port.is_none(),
            !matches!(endpoint.address, Some(IpAddr::V4(_))),
        )
    });
    let mut seen = HashSet::with_capacity(endpoints.len());
    for endpoint in &mut endpoints {
        endpoint.is_repeated = !seen.insert(endpoint.host);
    }
    endpoints.sort_by_key(|endpoint| endpoint.is_repeated);
    endpoints
}

pub(super) fn apex(zone: Zone) -> OwnedName {
    zone.apex().parse().expect("the name is valid")
}

pub(super) fn soa(zone: Zone) -> Soa<OwnedName> {
    Soa::new(
        apex(zone),
        apex(zone),
        Serial(1),
        Ttl::HOUR,
        Ttl::HOUR,
        Ttl::DAY,
        NEGATIVE_TTL,
    )
}
