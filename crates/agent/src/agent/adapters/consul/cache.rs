//! Shares the response to a query under `/v1/health` or `/v1/catalog` among the callers that may read the same.
//!
//! Nothing invalidates a response. Each use compares all that it was built from with the present, so it is never stale.
//! Large queries run one at a time, so the first waiter renders a response, and the others find it here.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use parking_lot::Mutex;

use super::{
    query::{Scope, Variant, spellings},
    render::{LocalChecks, Renderer},
};
use crate::{
    agent::{
        consul_model::Node,
        error::Result,
        limits::shared_body::{SharedBody, WeakBody},
    },
    model::{Role, ServiceKey, Text},
};

/// The cache starts over at this size.
const MAX_BYTES: usize = 32 << 20;
/// A larger response is only shared while it is being sent. It exceeds a socket's buffers, so that takes a while.
const ENTRY_MAX_BYTES: usize = MAX_BYTES / 2;
const ENTRY_OVERHEAD_BYTES: usize = 1 << 10;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    datacenter: Text,
    subject: Subject,
    variant: Variant,
}

/// The part of the registry that a query covers and that its caller may read.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    /// The readable spellings of one service.
    Services(Vec<ServiceKey>),
    /// The services that match the caller's grants, on one node or on all.
    Namespace {
        node: Option<String>,
        patterns: BTreeSet<String>,
    },
}

#[derive(PartialEq)]
struct Inputs {
    /// The generation of each of the services, or else that of the snapshot.
    generations: Vec<u64>,
    /// The agent's node, which isn't in the snapshot, if the response can show it.
    own_node: Option<Node>,
    local_checks: LocalChecks,
}

struct Cached {
    inputs: Inputs,
    body: WeakBody,
    /// Keeps the body in memory, unless it is too large.
    _kept: Option<SharedBody>,
    size_bytes: usize,
}

#[derive(Default)]
struct Responses {
    by_key: BTreeMap<Key, Arc<Cached>>,
    size_bytes: usize,
}

#[derive(Default)]
pub(in crate::agent) struct ResponseCache(Mutex<Responses>);

impl ResponseCache {
    pub(super) fn render(&self, renderer: &Renderer<'_>) -> Result<SharedBody> {
        let Some((key, inputs)) = identify(renderer) else {
            return renderer.render().map(SharedBody::from);
        };
        if let Some(body) = self.find(&key, &inputs) {
            return Ok(body);
        }
        let body = SharedBody::from(renderer.render()?);
        // A check or the caller's grants may have changed while the body was built.
        if identify(renderer).is_some_and(|now| now.0 == key && now.1 == inputs) {
            self.insert(key, inputs, &body);
        }
        Ok(body)
    }

    fn find(&self, key: &Key, inputs: &Inputs) -> Option<SharedBody> {
        let cached = self.0.lock().by_key.get(key).cloned()?;
        cached.body.upgrade().filter(|_| cached.inputs == *inputs)
    }

    fn insert(&self, key: Key, inputs: Inputs, body: &SharedBody) {
        let overhead_bytes = ENTRY_OVERHEAD_BYTES + key.size_bytes() + inputs.size_bytes();
        let Some(free_bytes) = ENTRY_MAX_BYTES.checked_sub(overhead_bytes) else {
            return;
        };
        let kept = (body.size_bytes() <= free_bytes).then(|| body.clone());
        let cached = Cached {
            inputs,
            body: body.downgrade(),
            size_bytes: overhead_bytes + kept.as_ref().map_or(0, SharedBody::size_bytes),
            _kept: kept,
        };
        let mut responses = self.0.lock();
        let replaced = responses.by_key.remove(&key);
        responses.size_bytes -= replaced.as_ref().map_or(0, |it| it.size_bytes);
        let evicted = (responses.size_bytes + cached.size_bytes > MAX_BYTES).then(|| mem::take(&mut *responses));
        responses.size_bytes += cached.size_bytes;
        responses.by_key.insert(key, Arc::new(cached));
        // Unlock before freeing.
        drop((responses, replaced, evicted));
    }
}

/// Returns all that a response depends on, or `None` if the query is for no service that the caller may read.
fn identify(renderer: &Renderer<'_>) -> Option<(Key, Inputs)> {
    let Renderer {
        context,
        query,
        access,
        source,
    } = *renderer;
    let snapshot = &source.snapshot;
    let of_namespace = |node: Option<String>| {
        let patterns = access.caller.readable_services();
        let own_node = context.config.identity.node().clone();
        (
            Subject::Namespace { node, patterns },
            vec![snapshot.generation],
            Some(own_node),
        )
    };
    let (subject, generations, own_node) = match &query.scope {
        Scope::Service(name) => {
            let mut keys = Vec::from_iter(spellings(context, snapshot, name).into_iter().cloned());
            keys.retain(|key| access.caller.allows_service(Role::Read, &key.0, key.1.as_str()));
            if keys.is_empty() {
                return None;
            }
            let services = keys.iter().filter_map(|key| snapshot.services.get(key));
            let generations = Vec::from_iter(services.map(|service| service.generation));
            (Subject::Services(keys), generations, None)
        }
        Scope::Node(name) => of_namespace(Some(name.clone())),
        Scope::All => of_namespace(None),
        Scope::Nothing => return None,
    };
    let key = Key {
        datacenter: source.datacenter.clone(),
        subject,
        variant: query.variant(),
    };
    let inputs = Inputs {
        generations,
        own_node,
        local_checks: renderer.local_checks(),
    };
    Some((key, inputs))
}

impl Key {
    fn size_bytes(&self) -> usize {
        let (_, _, tags, node_meta, texts) = &self.variant;
        let pairs = node_meta.iter().flat_map(|(name, value)| [name, value]);
        let subject_bytes = match &self.subject {
            Subject::Services(keys) => keys
                .iter()
                .map(|key| size_of::<ServiceKey>() + key.1.as_str().len())
                .sum::<usize>(),
            Subject::Namespace { node, patterns } => text_bytes(node.iter().chain(patterns)),
        };
        text_bytes(tags.iter().chain(pairs).chain(texts.iter().flatten())) + subject_bytes
    }
}

impl Inputs {
    fn size_bytes(&self) -> usize {
        let metadata = self.own_node.iter().flat_map(|node| &node.metadata);
        text_bytes(metadata.flat_map(|(name, value)| [name, value])) + self.local_checks.size_bytes()
    }
}

fn text_bytes<'a>(texts: impl Iterator<Item = &'a String>) -> usize {
    texts.map(|text| size_of::<String>() + text.len()).sum()
}

#[cfg(test)]
mod tests;
