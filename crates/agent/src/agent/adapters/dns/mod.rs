//! An authoritative DNS server for the zones `roster.` and `consul.`, over UDP and TCP.

mod answer;
mod name;
mod node;
mod rotation;
mod sources;

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::{Buf as _, BytesMut};
use domain::{
    base::{
        Header, Message, MessageBuilder, Rtype, StaticCompressor, ToName, Ttl,
        iana::{Class, Opcode, OptRcode, Rcode},
    },
    rdata::{A, Aaaa},
};
use tokio::{net::UdpSocket, task::JoinSet, time::timeout};

use self::{
    answer::{
        Answer, INLINE_INSTANCES_MAX, NEGATIVE_TTL, OwnedName, Records, WARNING_INTERVAL, apex, is_large, parse_name,
        soa,
    },
    name::Zone,
    sources::Sources,
};
use crate::{
    agent::{
        backend::{Snapshot, Topology},
        consul_model::{Identity, Node},
        error::Error,
        limits::connection::{Connection, malformed},
        policy,
        shared::context::Context,
    },
    blocking::SerialQueue,
    model::Namespace,
    throttle::Throttle,
};

const UDP_MIN_BYTES: u16 = 512;
/// The largest UDP message that is not fragmented on common networks.
const UDP_REQUEST_MAX_BYTES: u16 = 1_232;
/// The largest payload of a datagram over IPv4.
const UDP_MAX_BYTES: u16 = 65_507;
const OPT_RECORD_BYTES: usize = 11;
/// The maximum number of records in each section of a request.
const SECTION_RECORDS_MAX: u16 = 8;
/// The maximum number of queued UDP queries. Only queries for large services are queued. If the queue is full, such
/// queries are dropped, and the clients retry.
const QUEUED_QUERIES_MAX: usize = 256;
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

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

pub(super) async fn serve_udp(socket: UdpSocket, context: Arc<Context>) -> Infallible {
    let (socket, mut buffer) = (Arc::new(socket), [0; UDP_REQUEST_MAX_BYTES as usize]);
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
    let sources = Sources::of(context);
    let is_small = sources
        .local
        .as_ref()
        .is_none_or(|local| local.instance_count <= INLINE_INSTANCES_MAX);
    if is_small && !sources.topology.has_remotes() {
        return false;
    }
    let namespace = &context.config.namespace;
    let name = Message::from_octets(request).ok().and_then(|request| {
        parse_name(
            &request.sole_question().ok()?.qname().to_vec(),
            namespace,
            &sources.topology,
        )
    });
    let Some(name) = name else { return false };
    let Ok(candidates) = sources.candidates(&name, namespace) else {
        return false;
    };
    candidates
        .sources()
        .any(|source| is_large(&source.snapshot, namespace, &name.target))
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
    context.counts.dns_queries.increment();
    let _span = tracing::debug_span!(target: "roster::agent::dns", "dns", %client).entered();
    let config = &context.config;
    let sources = Sources::of(context);
    let responder = Responder {
        snapshot: sources.local.as_deref(),
        namespace: &config.namespace,
        ttl: config.dns_ttl,
        client,
        is_udp,
        rejects_ambiguity: context.has_teams(),
    };
    let response = responder.respond_as(&config.identity, &sources, request)?;
    let mut response = Message::from_octets(response).ok()?;
    // Clients that can't fall back to TCP drop a truncated answer.
    if response.header_counts().ancount() > 0 {
        response.header_mut().set_tc(false);
    }
    Some(response.into_octets())
}

impl Responder<'_> {
    /// Returns the response to a message, or `None` if the message isn't a query. Responds as an agent on `localhost`.
    pub fn respond(&self, request: &[u8]) -> Option<Vec<u8>> {
        let node = Node {
            name: "localhost".into(),
            address: "127.0.0.1".into(),
            ..Node::default()
        };
        let sources = Sources {
            policy: &policy::OPEN,
            topology: Arc::new(Topology::standalone(None)),
            local: self.snapshot.cloned().map(Arc::new),
            max_age: None,
        };
        self.respond_as(&Identity::new(self.namespace, &node), &sources, request)
    }

    fn respond_as(&self, identity: &Identity, sources: &Sources<'_>, request: &[u8]) -> Option<Vec<u8>> {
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
            Ok(question) if question.qclass() == Class::IN => self.answer(
                identity,
                sources,
                &mut answer,
                &question.qname().to_vec(),
                question.qtype(),
            ),
            Ok(_) => Err(Rcode::REFUSED),
            Err(_) => Err(Rcode::FORMERR),
        };
        let is_empty = answer.counts().ancount() == 0 && !answer.header().tc();
        let mut authority = answer.authority();
        match &result {
            Ok((zone, _)) if is_empty && *zone != Zone::Reverse => {
                let _ = authority.push((apex(*zone), NEGATIVE_TTL, soa(*zone)));
            }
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
                opt.set_udp_payload_size(UDP_REQUEST_MAX_BYTES);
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
        identity: &Identity,
        sources: &Sources<'_>,
        records: &mut Records,
        name: &OwnedName,
        kind: Rtype,
    ) -> Result<(Zone, Vec<(OwnedName, IpAddr)>), Rcode> {
        let parsed = parse_name(name, self.namespace, &sources.topology).ok_or(Rcode::REFUSED)?;
        let source = sources.choose(&parsed, self.namespace, self.rejects_ambiguity);
        let source = source.map_err(|error| report_failure(name, &error))?;
        let zone = parsed.zone;
        let mut answer = Answer {
            responder: self,
            identity,
            policy: sources.policy,
            topology: &sources.topology,
            source: &source,
            records,
            zone,
            kind,
            targets: Vec::new(),
        };
        answer.push(name, &parsed.target)?;
        Ok((zone, answer.targets))
    }

    fn ttl(&self) -> Ttl {
        Ttl::from_duration_lossy(self.ttl).min(Ttl::DAY)
    }
}

/// Logs why a query can never succeed, because a response carries only a code.
fn report_failure(name: &OwnedName, error: &Error) -> Rcode {
    static LOG: Throttle = Throttle::new(WARNING_INTERVAL);
    if !error.is_temporary() && LOG.allow() {
        tracing::warn!(target: "roster::agent::dns", %name, %error, "rejecting a DNS query");
    }
    if matches!(error, Error::Forbidden(_)) {
        Rcode::REFUSED
    } else {
        Rcode::SERVFAIL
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
