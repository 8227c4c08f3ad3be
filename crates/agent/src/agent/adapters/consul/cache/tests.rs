//! Tests that count renderings. Each rendering has an allocation of its own.

use super::*;
use crate::{
    agent::{
        adapters::consul::{params::Params, query::Query, token::Access},
        backend::{Snapshot, Source, fixture::reader_of},
        shared::{
            context::Context,
            fixture::{context, instance, put},
        },
    },
    model::Namespace,
};

const PATHS: [&str; 6] = [
    "/v1/health/service/web",
    "/v1/catalog/service/web",
    "/v1/catalog/services",
    "/v1/catalog/nodes",
    "/v1/catalog/node/10.0.0.1",
    "/v1/health/state/any",
];

struct Agent {
    context: Context,
    snapshot: Snapshot,
    cache: ResponseCache,
}

impl Agent {
    fn new() -> Self {
        let mut snapshot = Snapshot::default();
        put(&mut snapshot, instance("web", "a", "10.0.0.1"));
        put(&mut snapshot, instance("db", "a", "10.0.0.2"));
        Self {
            context: context(),
            snapshot,
            cache: ResponseCache::default(),
        }
    }

    /// Returns the response for a new token, and checks that it equals a new rendering.
    fn read(&self, path: &str, pattern: &str) -> SharedBody {
        let query = Query::parse(path, &Params::parse("").unwrap(), "agent")
            .unwrap()
            .unwrap();
        let access = Access {
            namespace: Namespace::default(),
            caller: reader_of(pattern),
        };
        let source = Source {
            datacenter: "dc1".into(),
            rank: 0,
            snapshot: Arc::new(self.snapshot.clone()),
        };
        let renderer = Renderer {
            context: &self.context,
            query: &query,
            access: &access,
            source: &source,
        };
        let body = self.cache.render(&renderer).unwrap();
        assert_eq!(body.as_ref().to_vec(), renderer.render().unwrap(), "{path} {pattern}");
        body
    }
}

fn renderings(bodies: &[SharedBody]) -> usize {
    BTreeSet::from_iter(bodies.iter().map(|body| body.as_ref().as_ptr())).len()
}

fn key_and_inputs(node: usize) -> (Key, Inputs) {
    let query = Query::parse("/v1/catalog/nodes", &Params::parse("").unwrap(), "agent");
    let key = Key {
        datacenter: Text::new(),
        subject: Subject::Namespace {
            node: Some(node.to_string()),
            patterns: BTreeSet::new(),
        },
        variant: query.unwrap().unwrap().variant(),
    };
    let inputs = Inputs {
        generations: Vec::new(),
        own_node: None,
        local_checks: LocalChecks::default(),
    };
    (key, inputs)
}

#[tokio::test]
async fn waiters_share_one_rendering_for_each_change() {
    for path in PATHS {
        let mut agent = Agent::new();
        let mut bodies = Vec::new();
        for id in ["b", "c", "d"] {
            put(&mut agent.snapshot, instance("web", id, "10.0.0.1"));
            bodies.extend((0..20).map(|_| agent.read(path, "*")));
        }
        assert_eq!(renderings(&bodies), 3, "{path}");
    }
}

#[tokio::test]
async fn callers_with_other_grants_get_their_own_rendering() {
    let agent = Agent::new();
    let patterns = ["*", "web", "db", "*", "web", "db"];
    for path in PATHS {
        let bodies = patterns.map(|pattern| agent.read(path, pattern));
        assert_ne!(bodies[0].as_ref(), bodies[2].as_ref(), "{path}");
    }
    let bodies = patterns.map(|pattern| agent.read("/v1/catalog/services", pattern));
    assert_eq!(renderings(&bodies), 3);
}

#[tokio::test]
async fn service_keeps_its_rendering_across_tokens_and_unrelated_changes() {
    let mut agent = Agent::new();
    let before = agent.read("/v1/health/service/web", "*");
    put(&mut agent.snapshot, instance("db", "b", "10.0.0.3"));
    assert_eq!(renderings(&[before, agent.read("/v1/health/service/web", "web")]), 1);
}

#[tokio::test]
async fn other_history_at_the_same_revision_is_rendered_again() {
    for path in PATHS {
        let mut agent = Agent::new();
        let backup = agent.snapshot.clone();
        put(&mut agent.snapshot, instance("web", "b", "10.0.0.1"));
        let before = agent.read(path, "*");
        agent.snapshot = backup;
        put(&mut agent.snapshot, instance("web", "c", "10.0.0.1"));
        assert_eq!(renderings(&[before, agent.read(path, "*")]), 2, "{path}");
    }
}

#[tokio::test]
async fn local_check_without_a_record_is_never_stale() {
    let agent = Agent::new();
    let mut bodies = vec![agent.read("/v1/health/node/agent", "*")];
    for reason in ["first", "second", "second"] {
        let local = &agent.context.local;
        local.with_host("agent", |host| host.maintenance = Some(reason.into()));
        bodies.push(agent.read("/v1/health/node/agent", "*"));
    }
    assert_eq!(renderings(&bodies), 3);
}

#[test]
fn huge_body_is_only_shared_while_it_is_in_use() {
    let cache = ResponseCache::default();
    for (size_bytes, is_kept) in [(ENTRY_MAX_BYTES / 2, true), (ENTRY_MAX_BYTES, false)] {
        let body = SharedBody::from(Vec::with_capacity(size_bytes));
        let (key, inputs) = key_and_inputs(0);
        cache.insert(key, inputs, &body);
        let (key, inputs) = key_and_inputs(0);
        assert!(cache.find(&key, &inputs).is_some());
        drop(body);
        assert_eq!(cache.find(&key, &inputs).is_some(), is_kept);
    }
}

#[test]
fn kept_bodies_stay_within_the_limit() {
    let cache = ResponseCache::default();
    let mut bodies = Vec::new();
    for node in 0..20 {
        let body = SharedBody::from(Vec::with_capacity(MAX_BYTES / 8));
        let (key, inputs) = key_and_inputs(node);
        cache.insert(key, inputs, &body);
        bodies.push(body.downgrade());
        let kept = bodies.iter().filter_map(WeakBody::upgrade);
        assert!(kept.map(|it| it.size_bytes()).sum::<usize>() <= MAX_BYTES);
    }
}
