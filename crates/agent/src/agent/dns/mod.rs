//! An authoritative DNS server for the zones `roster.` and `consul.`, over UDP and TCP.

mod name;
mod rotation;

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, LazyLock},
    time::Duration,
};

use bytes::{Buf as _, BytesMut};
use domain::{
    base::{
        Header, Message, MessageBuilder, Name, Rtype, Serial, StaticCompressor, ToName, Ttl,
        iana::{Class, Opcode, OptRcode, Rcode},
        message_builder::AnswerBuilder,
    },
    rdata::{A, Aaaa, Cname, Soa, Srv},
};
use foldhash::{HashSet, HashSetExt as _};
use tokio::{net::UdpSocket, task::JoinSet, time::timeout};

use self::{
    name::{Lookup, Target, Zone},
    rotation::Rotations,
};
use super::{
    connection::{Connection, malformed},
    context::Context,
    snapshot::Snapshot,
};
use crate::{
    blocking::SerialQueue,
    model::{Namespace, ServiceKey},
    throttle::Throttle,
};

const UDP_MIN_BYTES: u16 = 512;
/// The largest UDP message that is not fragmented on common networks.
const UDP_MAX_BYTES: u16 = 1_232;
const OPT_RECORD_BYTES: usize = 11;
/// The maximum number of records in each section of a request.
const SECTION_RECORDS_MAX: u16 = 8;
/// The instance count above which DNS answers use only a rotating sample of a service's instances. The full list
/// wouldn't fit into a DNS message anyway, and a sample is much faster to sort.
const SAMPLING_THRESHOLD: usize = 4_096;
const SAMPLE_INSTANCES: usize = 256;
/// Queries are answered inline if the service has at most this many instances. Queries for larger services are queued
/// for another thread, because filtering by a rare tag or port scans all of the service's instances.
const INLINE_INSTANCES_MAX: usize = 1_024;
/// The maximum number of queued UDP queries. Only queries for large services are queued. If the queue is full, such
/// queries are dropped, and the clients retry.
const QUEUED_QUERIES_MAX: usize = 256;
const NEGATIVE_TTL: Ttl = Ttl::from_secs(1);
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

type OwnedName = Name<Vec<u8>>;
/// One interpretation of a DNS name, and the service that it matches.
type ServiceMatch<'a> = (&'a Lookup, &'a ServiceKey);

/// Answers the queries of one client from one snapshot.
pub struct Responder<'a> {
    /// The snapshot used to answer queries, or `None` if no sufficiently recent snapshot is available.
    pub snapshot: Option<&'a Snapshot>,
    /// The namespace in which names under `consul.` are looked up.
    pub namespace: &'a Namespace,
    pub ttl: Duration,
    pub client: IpAddr,
    pub is_udp: bool,
    /// True to reject a name that matches several services, because those services may belong to different teams.
    pub rejects_ambiguity: bool,
}

/// The host and the port of an instance.
struct Endpoint<'a> {
    host: &'a str,
    address: Option<IpAddr>,
    port: Option<u16>,
    weight: u32,
    /// True if an earlier endpoint has the same host.
    is_repeated: bool,
}

pub(super) async fn serve_udp(socket: UdpSocket, context: Arc<Context>) -> Infallible {
    let (socket, mut buffer) = (Arc::new(socket), [0; UDP_MAX_BYTES as usize]);
    let (mut queued, warnings) = (JoinSet::new(), Throttle::new(WARNING_INTERVAL));
    loop {
        let exchange = async {
            let (length, client) = socket.recv_from(&mut buffer).await?;
            let request = &buffer[..length];
            while queued.try_join_next().is_some() {}
            if !is_for_large_service(&context, request) {
                send(&socket, respond(&context, request, client.ip(), true), client).await;
            } else if queued.len() < QUEUED_QUERIES_MAX {
                let response = respond_queued(Arc::clone(&context), request.into(), client.ip(), true);
                let socket = Arc::clone(&socket);
                queued.spawn(async move { send(&socket, response.await, client).await });
            } else if warnings.allow() {
                tracing::warn!(
                    target: "roster::agent::dns",
                    %client,
                    "dropping DNS queries: too many pending queries for large services"
                );
            }
            io::Result::Ok(())
        };
        if let Err(error) = exchange.await {
            tracing::debug!(target: "roster::agent::dns", %error, "cannot receive a DNS query");
        }
    }
}

async fn send(socket: &UdpSocket, response: Option<Vec<u8>>, client: SocketAddr) {
    if let Some(response) = response
        && let Err(error) = socket.send_to(&response, client).await
    {
        tracing::debug!(target: "roster::agent::dns", %error, "cannot send a DNS response");
    }
}

pub(super) async fn serve_tcp(mut connection: Connection, context: Arc<Context>) -> io::Result<()> {
    loop {
        let request = timeout(TCP_IDLE_TIMEOUT, connection.read(decode_frame)).await??;
        let response = if is_for_large_service(&context, &request) {
            respond_queued(Arc::clone(&context), request.into(), connection.peer, false).await
        } else {
            respond(&context, &request, connection.peer, false)
        };
        let response = response.ok_or_else(|| malformed("not a query"))?;
        let length = u16::try_from(response.len()).map_err(io::Error::other)?;
        connection
            .write(&[&length.to_be_bytes()[..], &response].concat())
            .await?;
    }
}

fn decode_frame(buffer: &mut BytesMut) -> io::Result<Option<BytesMut>> {
    let length = buffer
        .first_chunk()
        .map(|prefix| usize::from(u16::from_be_bytes(*prefix)));
    Ok(length.filter(|length| buffer.len() >= 2 + length).map(|length| {
        buffer.advance(2);
        buffer.split_to(length)
    }))
}

/// Returns true if answering a request may scan more than [`INLINE_INSTANCES_MAX`] instances.
fn is_for_large_service(context: &Context, request: &[u8]) -> bool {
    let snapshot = context.backend.view.snapshot().ok();
    let Some(snapshot) = snapshot.filter(|snapshot| snapshot.instance_count > INLINE_INSTANCES_MAX) else {
        return false;
    };
    let target = Message::from_octets(request).ok().and_then(|request| {
        parse_name(
            &request.sole_question().ok()?.qname().to_vec(),
            &context.config.namespace,
        )
    });
    let Some((_, Target::Service(lookups))) = target else {
        return false;
    };
    let keys = lookups
        .iter()
        .flat_map(|lookup| snapshot.services_ignoring_case(&lookup.namespace, &lookup.service));
    let services = keys
        .take(INLINE_INSTANCES_MAX + 1)
        .filter_map(|key| snapshot.services.get(key));
    services.map(|service| service.instances.len()).sum::<usize>() > INLINE_INSTANCES_MAX
}

fn parse_name(name: &OwnedName, namespace: &Namespace) -> Option<(Zone, Target)> {
    let labels = name.iter().filter(|label| !label.is_root());
    let labels: Vec<_> = labels
        .map(|label| String::from_utf8_lossy(label.as_slice()).to_ascii_lowercase())
        .collect();
    name::parse(&Vec::from_iter(labels.iter().map(String::as_str)), namespace)
}

/// Queues a query to be answered on another thread, so that queries for large services only delay each other.
async fn respond_queued(context: Arc<Context>, request: Vec<u8>, client: IpAddr, is_udp: bool) -> Option<Vec<u8>> {
    static QUEUE: SerialQueue = SerialQueue::new();
    QUEUE
        .run(move || respond(&context, &request, client, is_udp))
        .await
        .ok()?
}

fn respond(context: &Context, request: &[u8], client: IpAddr, is_udp: bool) -> Option<Vec<u8>> {
    let _span = tracing::debug_span!(target: "roster::agent::dns", "dns", %client).entered();
    let config = &context.config;
    let is_recent = |view: &&Snapshot| {
        config
            .dns_max_age
            .is_none_or(|max| view.age().is_some_and(|age| age <= max))
    };
    let snapshot = context.backend.view.snapshot().ok();
    let responder = Responder {
        snapshot: snapshot.as_deref().filter(is_recent),
        namespace: &config.namespace,
        ttl: config.dns_ttl,
        client,
        is_udp,
        rejects_ambiguity: context.backend.client.options().token.is_some(),
    };
    responder.respond(request)
}

impl Responder<'_> {
    /// Returns the response to a message, or `None` if the message isn't a query.
    pub fn respond(&self, request: &[u8]) -> Option<Vec<u8>> {
        let request = Message::from_octets(request)
            .ok()
            .filter(|request| !request.header().qr())?;
        // With name compression, a request can contain thousands of long names. Don't parse them or echo them back.
        let counts = request.header_counts();
        let records = [counts.ancount(), counts.nscount(), counts.arcount()];
        if counts.qdcount() > 1 || records.iter().any(|count| *count > SECTION_RECORDS_MAX) {
            return Some(formerr_response(request.header()));
        }
        let edns = request.opt();
        let size = match &edns {
            _ if !self.is_udp => u16::MAX,
            Some(edns) => edns.udp_payload_size().clamp(UDP_MIN_BYTES, UDP_MAX_BYTES),
            None => UDP_MIN_BYTES,
        };
        let mut builder = MessageBuilder::from_target(StaticCompressor::new(Vec::new())).ok()?;
        // The builder's limit is exclusive, so add 1. With EDNS, leave space for the OPT record.
        builder.set_push_limit(usize::from(size) + 1 - edns.as_ref().map_or(0, |_| OPT_RECORD_BYTES));
        let mut answer = builder.start_answer(&request, Rcode::NOERROR).ok()?;
        let is_unknown_edns = edns.as_ref().is_some_and(|edns| edns.version() > 0);
        let result = match request.sole_question() {
            _ if is_unknown_edns => Err(Rcode::NOERROR),
            _ if request.header().opcode() != Opcode::QUERY => Err(Rcode::NOTIMP),
            Ok(question) if question.qclass() == Class::IN => {
                self.answer(&mut answer, &question.qname().to_vec(), question.qtype())
            }
            Ok(_) => Err(Rcode::REFUSED),
            Err(_) => Err(Rcode::FORMERR),
        };
        let is_empty = answer.counts().ancount() == 0 && !answer.header().tc();
        let mut authority = answer.authority();
        match &result {
            Ok((zone, _)) if is_empty => drop(authority.push((apex(*zone), NEGATIVE_TTL, soa(*zone)))),
            Ok(_) => {}
            Err(rcode) => authority.header_mut().set_rcode(*rcode),
        }
        let mut additional = authority.additional();
        // Omit any addresses that don't fit. Don't set the TC bit, because the client can look up the omitted addresses
        // separately.
        let _ = result
            .iter()
            .flat_map(|(_, targets)| targets)
            .try_for_each(|(name, address)| match *address {
                IpAddr::V4(address) => additional.push((name, self.ttl(), A::new(address))),
                IpAddr::V6(address) => additional.push((name, self.ttl(), Aaaa::new(address))),
            });
        if edns.is_some() {
            additional.clear_push_limit();
            let result = additional.opt(|opt| {
                opt.set_udp_payload_size(UDP_MAX_BYTES);
                if is_unknown_edns {
                    opt.set_rcode(OptRcode::BADVERS);
                }
                Ok(())
            });
            result.ok()?;
        }
        Some(additional.finish().into_target())
    }

    /// Appends the records that answer a DNS question. Returns the zone of the queried name, and the names and
    /// addresses of the SRV targets.
    fn answer(
        &self,
        answer: &mut AnswerBuilder<StaticCompressor<Vec<u8>>>,
        name: &OwnedName,
        kind: Rtype,
    ) -> Result<(Zone, Vec<(OwnedName, IpAddr)>), Rcode> {
        let (zone, target) = parse_name(name, self.namespace).ok_or(Rcode::REFUSED)?;
        let snapshot = self.snapshot.ok_or(Rcode::SERVFAIL)?;
        let service = match &target {
            Target::Service(lookups) => self.find_service(snapshot, lookups)?,
            Target::Unknown | Target::Parent | Target::Address(_) => None,
        };
        answer.header_mut().set_aa(true);
        let Some(endpoints) = self.resolve(snapshot, &target, service, kind) else {
            answer.header_mut().set_rcode(Rcode::NXDOMAIN);
            return Ok((zone, Vec::new()));
        };
        let (ttl, mut targets) = (self.ttl(), Vec::new());
        let max_weight = endpoints.iter().map(|endpoint| endpoint.weight).max().unwrap_or(1);
        // A CNAME can't coexist with address records, so answer with a CNAME only if no endpoint has an IP address.
        let is_alias = endpoints.iter().all(|endpoint| endpoint.address.is_none());
        let result = endpoints.iter().enumerate().try_for_each(|(index, endpoint)| {
            let is_new = !endpoint.is_repeated;
            match (kind, endpoint.address, endpoint.port) {
                (Rtype::A | Rtype::ANY, Some(IpAddr::V4(address)), _) if is_new => {
                    answer.push((name, ttl, A::new(address)))
                }
                (Rtype::AAAA | Rtype::ANY, Some(IpAddr::V6(address)), _) if is_new => {
                    answer.push((name, ttl, Aaaa::new(address)))
                }
                (Rtype::A | Rtype::AAAA | Rtype::CNAME | Rtype::ANY, None, _) if is_alias && index == 0 => {
                    let host = endpoint.host.parse::<OwnedName>();
                    host.map_or(Ok(()), |host| answer.push((name, ttl, Cname::new(host))))
                }
                (Rtype::SRV, address, Some(port)) => {
                    let host = address.map_or_else(|| endpoint.host.into(), |address| zone.address_name(address));
                    let Ok(host) = host.parse::<OwnedName>() else {
                        return Ok(());
                    };
                    // HAProxy only reads the upper byte of a weight, so scale the weights to the full 16 bits.
                    let weight = u16::try_from(endpoint.weight * u32::from(u16::MAX) / max_weight).unwrap_or(u16::MAX);
                    answer.push((name, ttl, Srv::new(1, weight, port, &host)))?;
                    targets.extend(address.filter(|_| is_new).map(|address| (host, address)));
                    Ok(())
                }
                _ => Ok(()),
            }
        });
        if kind == Rtype::SOA && *name == apex(zone) {
            answer
                .push((name, NEGATIVE_TTL, soa(zone)))
                .map_err(|_| Rcode::SERVFAIL)?;
        }
        // Over TCP, the client gets as many records as fit into a message.
        answer.header_mut().set_tc(result.is_err() && self.is_udp);
        Ok((zone, targets))
    }

    /// Returns the endpoints that a name resolves to, in the order in which the response should list them. Returns
    /// `None` if the name doesn't exist.
    fn resolve<'a>(
        &self,
        snapshot: &'a Snapshot,
        target: &Target,
        service: Option<ServiceMatch<'_>>,
        kind: Rtype,
    ) -> Option<Vec<Endpoint<'a>>> {
        static ROTATIONS: LazyLock<Rotations> = LazyLock::new(Rotations::default);
        let lookups = match target {
            Target::Unknown => return None,
            Target::Parent => return Some(Vec::new()),
            Target::Address(address) => {
                return Some(vec![Endpoint {
                    host: "",
                    address: Some(*address),
                    port: None,
                    weight: 1,
                    is_repeated: false,
                }]);
            }
            Target::Service(lookups) => lookups,
        };
        let Some((lookup, key)) = service else {
            return snapshot
                .has_service_with_suffix(&lookups[0].namespace, &lookups[0].service)
                .then(Vec::new);
        };
        let offset = ROTATIONS.offset((self.client, key), kind == Rtype::SRV);
        let count = snapshot.services.get(key)?.instances.len();
        let (start, limit) = if count > SAMPLING_THRESHOLD {
            (offset.wrapping_mul(SAMPLE_INSTANCES) % count, SAMPLE_INSTANCES)
        } else {
            (0, count)
        };
        let instances = || snapshot.service_instances(key);
        let endpoints = instances()
            .skip(start)
            .chain(instances().take(start))
            .filter_map(|instance| {
                let (host, port) = lookup.endpoint(instance)?;
                Some(Endpoint {
                    host,
                    address: host.parse().ok(),
                    port: port.map(|port| port.number),
                    weight: instance.spec.weight,
                    is_repeated: false,
                })
            });
        let mut selected = Vec::with_capacity(limit);
        selected.extend(endpoints.take(limit));
        let offset = offset.checked_rem(selected.len())?;
        selected.rotate_left(offset);
        Some(order_for_pairing(selected))
    }

    /// Finds the first service that matches a name, ignoring case. If service names differ only in case, prefers the
    /// lowercase name. If `rejects_ambiguity` is set and more than one service matches, fails with SERVFAIL.
    fn find_service<'a>(
        &self,
        snapshot: &'a Snapshot,
        lookups: &'a [Lookup],
    ) -> Result<Option<ServiceMatch<'a>>, Rcode> {
        static LOG: Throttle = Throttle::new(WARNING_INTERVAL);
        let mut matches = lookups.iter().flat_map(|lookup| {
            let services = snapshot.services_ignoring_case(&lookup.namespace, &lookup.service);
            // Iterate in reverse to prefer the lowercase spelling, which sorts last.
            services.rev().map(move |key| (lookup, key))
        });
        if !self.rejects_ambiguity {
            return Ok(matches.next());
        }
        let mut matches = matches.filter(|(lookup, key)| snapshot.service_instances(key).any(|it| lookup.has_tags(it)));
        let (first, second) = (matches.next(), matches.next());
        let Some(((_, first), (_, second))) = first.zip(second) else {
            return Ok(first);
        };
        if LOG.allow() {
            let [first, second] = [first, second].map(|(namespace, service)| format!("{namespace}/{service}"));
            tracing::warn!(
                target: "roster::agent::dns",
                first,
                second,
                "a DNS name matches two services: lookups fail until one is renamed"
            );
        }
        Err(Rcode::SERVFAIL)
    }

    fn ttl(&self) -> Ttl {
        Ttl::from_duration_lossy(self.ttl).min(Ttl::DAY)
    }
}

/// Returns a FORMERR response that only has a header.
fn formerr_response(request: Header) -> Vec<u8> {
    let mut response = MessageBuilder::new_vec();
    let header = response.header_mut();
    header.set_id(request.id());
    header.set_qr(true);
    header.set_opcode(request.opcode());
    header.set_rd(request.rd());
    header.set_rcode(Rcode::FORMERR);
    response.finish()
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

fn apex(zone: Zone) -> OwnedName {
    zone.apex().parse().expect("the name is valid")
}

fn soa(zone: Zone) -> Soa<OwnedName> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_questions_get_only_a_header() {
        let responder = Responder {
            snapshot: None,
            namespace: &Namespace::default(),
            ttl: Duration::ZERO,
            client: [127, 0, 0, 1].into(),
            is_udp: false,
            rejects_ambiguity: false,
        };
        let mut request = vec![0, 7, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
        request.extend(b"\x01a\0\0\x01\0\x01".repeat(256));
        assert_eq!(
            responder.respond(&request).unwrap(),
            [0, 7, 0x80, 1, 0, 0, 0, 0, 0, 0, 0, 0]
        );
    }
}
