//! Keeps the responses to queries for single services.
//!
//! Nothing invalidates a response. Each use compares all that it was built from with the present, so it is never stale.

use std::{collections::BTreeMap, mem, sync::Arc};

use parking_lot::Mutex;

use super::{
    query::{Scope, Variant, spellings},
    render::Renderer,
};
use crate::{
    agent::{backend::ServiceInstances, consul_model::CheckState, error::Result},
    model::{Role, ServiceKey, Text},
};

/// The cache starts over at this size.
const MAX_BYTES: usize = 16 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 1 << 10;
const INSTANCE_OVERHEAD_BYTES: usize = 512;

/// The datacenter, the service, and the rest of the query.
type Key = (Text, ServiceKey, Variant);

#[derive(PartialEq)]
struct Inputs {
    instances: ServiceInstances,
    /// The position and the checks of each instance whose checks this agent runs.
    local_checks: Vec<(usize, Vec<CheckState<'static>>)>,
}

struct Cached {
    inputs: Inputs,
    body: Vec<u8>,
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
    pub(super) fn render(&self, renderer: &Renderer<'_>) -> Result<Vec<u8>> {
        let Some((key, instances)) = key_of(renderer) else {
            return renderer.render();
        };
        let read_inputs = || Inputs {
            instances: instances.clone(),
            local_checks: renderer.local_checks(instances),
        };
        let inputs = read_inputs();
        let cached = self.0.lock().by_key.get(&key).cloned();
        if let Some(cached) = cached.filter(|cached| cached.inputs == inputs) {
            return Ok(cached.body.clone());
        }
        let body = renderer.render()?;
        let size_bytes = body.len() + retained_bytes(&key, &inputs);
        // A check may have changed while the body was built.
        if size_bytes <= MAX_BYTES / 4 && inputs == read_inputs() {
            self.insert(
                key,
                Cached {
                    inputs,
                    body: body.clone(),
                    size_bytes,
                },
            );
        }
        Ok(body)
    }

    fn insert(&self, key: Key, cached: Cached) {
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

/// Returns `None` unless the query is for one existing service, which the caller may read.
fn key_of<'a>(
    &Renderer {
        context,
        query,
        access,
        source,
    }: &Renderer<'a>,
) -> Option<(Key, &'a ServiceInstances)> {
    let Scope::Service(name) = &query.scope else {
        return None;
    };
    let [service] = spellings(context, &source.snapshot, name)[..] else {
        return None;
    };
    let instances = source.snapshot.services.get(service)?;
    let may_read = access.caller.allows_service(Role::Read, &service.0, service.1.as_str());
    may_read.then(|| ((source.datacenter.clone(), service.clone(), query.variant()), instances))
}

/// Estimates the memory of an entry without its body. Its records stay in memory after they have been replaced.
fn retained_bytes((_, _, (_, _, tags, node_meta, texts)): &Key, inputs: &Inputs) -> usize {
    let pairs = node_meta.iter().flat_map(|(name, value)| [name, value]);
    let query = tags
        .iter()
        .chain(pairs)
        .chain(texts.iter().flatten())
        .map(|it| size_of::<String>() + it.len());
    let records = inputs
        .instances
        .instances
        .values()
        .map(|it| INSTANCE_OVERHEAD_BYTES + 2 * it.spec.encoded_bytes());
    let outputs = inputs
        .local_checks
        .iter()
        .flat_map(|(_, checks)| checks)
        .map(|it| it.output.len());
    ENTRY_OVERHEAD_BYTES + query.chain(records).chain(outputs).sum::<usize>()
}
