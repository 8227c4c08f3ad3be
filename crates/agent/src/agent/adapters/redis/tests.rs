//! Tests that run commands on drafts, and count the records that they visit.

use std::{net::IpAddr, sync::Arc};

use futures_util::FutureExt as _;
use roster_api::time::duration_to_proto;

use super::{
    draft::Draft,
    members::Members,
    records::{Records, VISITS},
    resp::Reply,
    state::ConnectionState,
};
use crate::{
    agent::{
        backend::{Access, Snapshot, empty_snapshot, lease_id_for},
        shared::fixture::{context, instance, put},
    },
    model::{LeaseId, Ttl},
    wire::{
        instance::{instance_to_proto, key_to_proto},
        v1,
    },
};

struct Agent {
    connection: ConnectionState,
    snapshot: Snapshot,
}

impl Agent {
    /// Returns an agent with the services `web` and `api`. Each has `count` instances of another protocol at 10.0.0.x,
    /// and as many at 10.0.1.x that Redis clients have written.
    fn with_instances(count: u8) -> Self {
        let context = Arc::new(context());
        let mut agent = Self {
            snapshot: empty_snapshot(&context.config),
            connection: ConnectionState::new(1, IpAddr::from([10, 0, 1, 0]), context, Arc::default()),
        };
        for number in (1..=count).rev() {
            for service in ["web", "api"] {
                let id = format!("i-{number}");
                let foreign = instance(service, &id, &format!("10.0.0.{number}"));
                let lease = (lease_id_for(id.as_bytes()), Ttl::DEFAULT);
                put(&mut agent.snapshot, with_lease(foreign, Some(lease)));
            }
            agent.connection.peer = IpAddr::from([10, 0, 1, number]);
            agent.commit(&hash_heartbeat(number));
            agent.commit(&hertz_heartbeat(number));
        }
        agent
    }

    /// Runs a transaction whose commands are separated by semicolons. Returns its draft and its last reply.
    fn run(&self, commands: &str) -> (Draft<'_>, Reply) {
        let records = Records {
            base: Arc::new(self.snapshot.clone()),
            access: Access::OF_AGENT,
            database: "0".into(),
            changes: Default::default(),
        };
        let mut draft = Draft::new(&self.connection, records);
        let mut reply = Reply::Null;
        for command in commands.split("; ") {
            let words = Vec::from_iter(command.split(' '));
            reply = draft.run(words[0], &words[1..]).now_or_never().unwrap().unwrap();
        }
        (draft, reply)
    }

    fn commit(&mut self, commands: &str) {
        let changes = self.run(commands).0.records.changes;
        for (key, record) in changes {
            let change = v1::Change {
                instance: record.map(|it| with_lease(instance_to_proto(&it), it.lease)),
                removed: Some(key_to_proto(&key)),
                ..Default::default()
            };
            let revision = self.snapshot.revision.next();
            self.snapshot.apply(&[change], revision);
        }
    }

    fn visits(&self, commands: &str) -> usize {
        VISITS.set(0);
        self.run(commands);
        VISITS.get()
    }
}

fn with_lease(instance: v1::Instance, lease: Option<(LeaseId, Ttl)>) -> v1::Instance {
    v1::Instance {
        lease_id: lease.map_or(0, |(id, _)| id.as_i64().max(1)),
        ttl: lease.map(|(_, ttl)| duration_to_proto(ttl.as_duration())),
        ..instance
    }
}

fn hash_heartbeat(number: u8) -> String {
    let host = format!("10.0.1.{number}");
    format!(r#"hset service:web {host}:80 {{"host":"{host}","port":80}}; expire service:web 30"#)
}

fn hertz_heartbeat(number: u8) -> String {
    let field = format!("10.0.1.{number}:80");
    format!(r#"hset /hertz/api/server {field} {{"addr":"{field}"}}; expire /hertz/api/server 30"#)
}

#[tokio::test]
async fn cost_of_a_member_is_independent_of_the_service() {
    let small = Agent::with_instances(5);
    let large = Agent::with_instances(100);
    let heartbeats = [hash_heartbeat(1), hash_heartbeat(200), hertz_heartbeat(1)];
    let others = [
        "expire service:web 30",
        "expire members:web 60",
        "expire /hertz/api/server 30",
        "hget service:web 10.0.0.1:80",
        "hmget service:web 10.0.0.1:80 10.0.1.1:80",
        "hdel service:web 10.0.1.1:80",
        "sadd members:web 10.0.2.1:80",
        "sismember members:web 10.0.0.1:80",
        "srem members:web 10.0.1.1:80",
        "zadd services:web +inf 10.0.2.1:80",
        "zscore services:web 10.0.0.1:80",
        "zrem services:web 10.0.1.1:80",
        "get service:web:10.0.0.1:80",
        r#"setex service:web:10.0.2.1:80 30 {"host":"10.0.2.1","port":80}"#,
        "expire service:web:10.0.2.1:80 30",
    ];
    for commands in heartbeats.iter().map(String::as_str).chain(others) {
        assert_eq!(large.visits(commands), small.visits(commands), "{commands}");
    }
    assert_eq!(large.visits("smembers members:web"), 200);
}

#[tokio::test]
async fn expire_moves_only_the_records_of_redis_clients() {
    let agent = Agent::with_instances(5);
    for (commands, moved, new_leases) in [
        ("expire service:web 30", 0, 0),
        ("expire service:web 60", 5, 1),
        ("expire members:web 60", 0, 0),
        ("expire members:web 10", 5, 1),
        ("expire /hertz/api/server 60", 1, 0),
    ] {
        let (draft, _) = agent.run(commands);
        assert_eq!(draft.records.changes.len(), moved, "{commands}");
        assert_eq!(draft.new_leases.len(), new_leases, "{commands}");
    }
    assert_eq!(agent.run("expire service:web 30").0.grants.len(), 1);
}

#[tokio::test]
async fn lookups_agree_with_a_scan() {
    let mut agent = Agent::with_instances(3);
    put(&mut agent.snapshot, instance("web", "i-2", "10.0.0.1"));
    let hidden = v1::Instance {
        status: v1::instance::Status::Down.into(),
        ..instance("web", "i-3", "10.0.0.3")
    };
    put(&mut agent.snapshot, hidden);
    agent.commit("hdel service:web 10.0.1.3:80");
    let (draft, _) = agent.run("srem members:web 10.0.1.1:80; sadd members:web 10.0.1.4:80");
    let records = &draft.records;
    let hash = draft.key("service:web").unwrap();
    let set = draft.key("members:web").unwrap();
    let members = Members::new(records, set);
    for (member, count) in [
        ("10.0.0.1:80", 2),
        ("10.0.0.2:80", 0),
        ("10.0.0.3:80", 1),
        ("10.0.1.1:80", 0),
        ("10.0.1.2:80", 1),
        ("10.0.1.3:80", 0),
        ("10.0.1.4:80", 1),
    ] {
        let mut scanned = records.in_key(set);
        scanned.retain(|record| set.mount.value_of(record) == member);
        assert_eq!(scanned.len(), count, "{member}");
        assert_eq!(Vec::from_iter(members.records_of(member).cloned()), scanned);
        assert_eq!(records.at(hash.mount, &hash.path_of(member)).all().to_vec(), scanned);
    }
}

#[tokio::test]
async fn repeated_member_counts_once() {
    let agent = Agent::with_instances(1);
    for commands in [
        "sadd members:web 10.0.2.1:80 10.0.2.1:80 10.0.0.1:80",
        "srem members:web 10.0.1.1:80 10.0.1.1:80 10.0.2.1:80",
        "hdel service:web 10.0.1.1:80 10.0.1.1:80 10.0.2.1:80",
    ] {
        assert_eq!(agent.run(commands).1, Reply::Integer(1), "{commands}");
    }
}
