//! Fuzzes the agent's parsers for Consul JSON, DNS messages, and the Redis and ZooKeeper protocols.

use std::{fmt::Debug, io, net::Ipv4Addr, sync::LazyLock, time::Duration};

use bytes::BytesMut;
use domain::base::{Message, MessageBuilder, Name, Rtype};
use roster_agent::agent::{Snapshot, consul, dns, redis, zookeeper};
use roster_core::{
    model::{Namespace, Revision},
    wire::v1,
};

use super::{Verdict, sample};

pub(crate) fn run_consul(bytes: &[u8]) -> Verdict {
    Verdict::from_bool(consul::fuzz_parsers(bytes))
}

pub(crate) fn consul_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        r#"{"Name":"web","ID":"a","Address":"::1","Port":80,"Tags":["a"],"Meta":{"k":"v"},"Weights":{"Passing":2},
            "Check":{"HTTP":"http://[::1]:80/health?a=b","Method":"GET","Interval":"1m30s","Timeout":2000000000},
            "Checks":[{"TCP":":80","Interval":"1.5s","FailuresBeforeCritical":3},{"TTL":"10s","Status":"passing"}]}"#,
        r#"{"name":"a","service_id":"web","grpc":"a:1/b","interval":"5s","deregister_critical_service_after":"1h"}"#,
        r#"{"Status":"warning","Output":"slow"}"#,
        r#"{"Name":"a#b","ID":"_a/b","TaggedAddresses":{"lan":{"Address":"h","Port":1}},"Checks":[{"AliasService":"b"},
            {"HTTP":"https://u:p%40@h?a","Method":"POST","Header":{"a":["b"]},"Body":"c","Interval":"1s"}]}"#,
        r#"{"Node":"n","Address":"h","NodeMeta":{"k":"v"},"Service":{"Service":"web","Weights":{"Warning":2}},
            "Check":{"Name":"a","ServiceID":"web","Definition":{"HTTP":"http://h/","Interval":"1s"}}}"#,
        r#"{"Node":"n","ServiceID":"web"}"#,
        r#"{"Node":{"Node":"n:1","Address":"h"},"Checks":[{"CheckID":"a","Status":"warning"}],
            "Service":{"Service":"ä","ID":"_a","Tags":["b","","a"],"Meta":{"check":"v"},"Proxy":{"Expose":{}}}}"#,
        r#"not (Service.Port == 80 or "a" not in Service.Tags) and Service.Meta["k"] matches `^v+$`"#,
        r#"Checks.Name != "\u00e4" and Node.Meta is not empty or Service.ID contains v1.2"#,
    ];
    seeds.map(Vec::from).into()
}

/// A service with IPv4 addresses, IPv6 addresses and host names, and too many instances for one UDP message.
static SNAPSHOT: LazyLock<Snapshot> = LazyLock::new(|| {
    let change = |number: u8| {
        let mut instance = sample::instance(if number < 60 { "web" } else { "Pay.v1" }, &number.to_string());
        instance.set_status(v1::instance::Status::Up);
        instance.ports[0].address = match number {
            0..40 => format!("10.0.0.{}", number / 2),
            40..50 => format!("fd00::{number}"),
            _ => format!("host-{number}.example"),
        };
        v1::Change {
            instance: Some(instance),
            ..Default::default()
        }
    };
    let mut snapshot = Snapshot::default();
    snapshot.apply(&(0..62).map(change).collect::<Vec<_>>(), Revision(1));
    snapshot
});

/// Checks that every response is a valid DNS message within the size limit of its transport (UDP or TCP).
pub(crate) fn run_dns(bytes: &[u8]) -> Verdict {
    let responder = dns::Responder {
        snapshot: Some(&SNAPSHOT),
        namespace: &Namespace::default(),
        ttl: Duration::ZERO,
        client: Ipv4Addr::LOCALHOST.into(),
        is_udp: bytes.first().is_some_and(|id| id % 2 == 0),
        rejects_ambiguity: bytes.get(1).is_some_and(|id| id % 2 == 0),
    };
    let Some(response) = responder.respond(bytes) else {
        return Verdict::Rejected;
    };
    let request = Message::from_octets(bytes).expect("only a request with a header gets a response");
    let announced = request.opt().map_or(0, |edns| usize::from(edns.udp_payload_size()));
    assert!(response.len() <= if responder.is_udp { announced.max(512) } else { 65_535 });
    let response = Message::from_octets(response).expect("the response has a header");
    assert_eq!(response.header().id().to_be_bytes(), bytes[..2]);
    assert!(response.iter().all(|record| record.is_ok()));
    Verdict::from_bool(response.header_counts().ancount() > 0)
}

pub(crate) fn dns_seeds() -> Vec<Vec<u8>> {
    let questions = [
        ("web.service.consul", Rtype::SRV),
        ("blue.web.service.dc1.consul", Rtype::A),
        ("_web._tcp.service.consul", Rtype::ANY),
        (
            "_admin._tcp._blue._tag._north-1._zone.web.default.svc.roster",
            Rtype::AAAA,
        ),
        ("pay.v1.default.svc.roster", Rtype::A),
        ("0a000007.addr.roster", Rtype::A),
        ("roster", Rtype::SOA),
        ("consul", Rtype::NS),
        ("10.0.0.7.node.dc1.consul", Rtype::A),
        ("_web._tcp.consul", Rtype::SRV),
        ("7.0.0.10.in-addr.arpa", Rtype::PTR),
    ];
    let encode = |((name, kind), id): ((&str, Rtype), u16)| {
        let mut builder = MessageBuilder::new_vec().question();
        builder.header_mut().set_id(id << 8);
        builder
            .push((name.parse::<Name<Vec<u8>>>().expect("valid name"), kind))
            .expect("no size limit");
        let mut builder = builder.additional();
        builder
            .opt(|opt| {
                opt.set_udp_payload_size(4_096);
                Ok(())
            })
            .expect("no size limit");
        builder.finish()
    };
    questions.into_iter().zip(0..).map(encode).collect()
}

/// Checks that a decoder returns the same messages whether the bytes arrive at once or in small pieces.
fn check_decoder<T: Debug + PartialEq>(bytes: &[u8], decode: fn(&mut BytesMut) -> io::Result<Option<T>>) -> Vec<T> {
    let decode_all = |size| {
        let (mut buffer, mut messages) = (BytesMut::new(), Vec::new());
        for piece in bytes.chunks(size) {
            buffer.extend(piece);
            loop {
                match decode(&mut buffer) {
                    Ok(Some(message)) => messages.push(message),
                    Ok(None) => break,
                    Err(_) => return (messages, false),
                }
            }
        }
        (messages, true)
    };
    let at_once = decode_all(usize::MAX);
    assert_eq!(at_once, decode_all(1 + bytes.len() / 64));
    at_once.0
}

pub(crate) fn run_redis(bytes: &[u8]) -> Verdict {
    let commands = check_decoder(bytes, redis::decode);
    for command in &commands {
        if let [_, pattern, text, ..] = command.as_slice() {
            let [pattern, text] = [pattern, text].map(|bytes| String::from_utf8_lossy(&bytes[..bytes.len().min(512)]));
            let escaped: String = text
                .chars()
                .flat_map(|c| c.is_ascii().then_some('\\').into_iter().chain([c]))
                .collect();
            assert!(redis::matches_glob(&escaped, &text));
            assert!(!redis::matches_glob(&pattern, &text) || redis::matches_glob(&format!("*{pattern}"), &text));
        }
    }
    Verdict::from_bool(!commands.is_empty())
}

pub(crate) fn redis_seeds() -> Vec<Vec<u8>> {
    [
        "*1\r\n$4\r\nPING\r\n*0\r\n",
        "*3\r\n$4\r\nHSET\r\n$11\r\na*[^b-c]?\\*\r\n$5\r\naxyz*\r\n",
    ]
    .map(Vec::from)
    .into()
}

pub(crate) fn run_zookeeper(bytes: &[u8]) -> Verdict {
    let is_handshake = matches!(zookeeper::decode_handshake(&mut bytes.into()), Ok(Some(_)));
    Verdict::from_bool(!check_decoder(bytes, zookeeper::decode_request).is_empty() || is_handshake)
}

pub(crate) fn zookeeper_seeds() -> Vec<Vec<u8>> {
    let int = |number: i32| number.to_be_bytes().to_vec();
    let sized = |bytes: &[u8]| [&int(bytes.len().try_into().expect("short seed")), bytes].concat();
    let (path, list) = (sized(b"/services/web/a:1"), [int(1), sized(b"/services")].concat());
    let multi = |kind: i32, code: i32, rest: &[u8]| {
        let operation = [int(code), vec![0], int(-1), path.clone(), rest.to_vec()].concat();
        [int(4), int(kind), operation.repeat(2), int(-1), vec![1], int(-1)].concat()
    };
    let messages = [
        multi(14, 13, &int(0)),
        multi(14, 21, &[0; 20]),
        multi(22, 4, &[1]),
        [vec![0; 12], int(10_000), vec![0; 8], sized(&[0; 16])].concat(),
        [
            int(1),
            int(1),
            path.clone(),
            sized(b"{}"),
            int(1),
            int(31),
            sized(b"world"),
            sized(b"anyone"),
            int(1),
        ]
        .concat(),
        [int(2), int(12), path.clone(), vec![1]].concat(),
        [int(3), int(5), path, int(-1), int(-1)].concat(),
        [int(-8), int(105), vec![0; 8], list.repeat(5)].concat(),
    ];
    messages
        .iter()
        .map(|message| sized(message))
        .chain([b"ruok".to_vec()])
        .collect()
}
