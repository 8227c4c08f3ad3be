//! Chooses the datacenter that answers a DNS question.

use std::{sync::Arc, time::Duration};

use super::{
    answer::find_service,
    name::{Lookup, ParsedName, Target, Zone},
};
use crate::{
    agent::{
        backend::{Candidates, Place, Snapshot, Source, Topology},
        consul_model::CONSUL_SERVICE,
        error::{Error, Result},
        import::Import,
        policy::Policy,
        shared::context::Context,
    },
    model::Namespace,
};

pub(super) struct Sources<'a> {
    pub(super) policy: &'a Policy,
    pub(super) topology: Arc<Topology>,
    /// `None` if no sufficiently recent snapshot is available.
    pub(super) local: Option<Arc<Snapshot>>,
    pub(super) max_age: Option<Duration>,
}

impl<'a> Sources<'a> {
    pub(super) fn of(context: &'a Context) -> Self {
        let max_age = context.config.dns_max_age;
        let is_recent =
            |view: &Arc<Snapshot>| max_age.is_none() || Some(view.age().unwrap_or(Duration::MAX)) <= max_age;
        Self {
            policy: &context.config.policy,
            topology: context.backend.topology(),
            local: context.backend.snapshot().ok().filter(is_recent),
            max_age,
        }
    }

    pub(super) fn candidates(&self, name: &ParsedName, namespace: &Namespace) -> Result<Candidates> {
        let place = self.topology.find(name.datacenter.as_deref())?;
        if matches!((&place, &name.target), (Place::Any, Target::Node(_))) {
            return Err(Error::Invalid("any needs a single service".into()));
        }
        self.topology
            .candidates(&place, self.local.clone(), self.max_age, |import| {
                is_imported(name, namespace, import)
            })
    }

    pub(super) fn choose(&self, name: &ParsedName, namespace: &Namespace, rejects_ambiguity: bool) -> Result<Source> {
        self.policy.admit_dns()?;
        let is_shown =
            |it: &Lookup| self.policy.shows_any_spelling_in_dns(&it.namespace, &it.service) || is_for_agent(name, it);
        if matches!(&name.target, Target::Service(lookups) if !lookups.iter().any(is_shown)) {
            return Err(Error::Forbidden("--dns-allow doesn't cover this service".into()));
        }
        let candidates = self.candidates(name, namespace)?;
        let Target::Service(lookups) = &name.target else {
            return candidates.choose(|_| true);
        };
        let source = candidates.choose(|source| serves(&source.snapshot, self.policy, lookups, rejects_ambiguity))?;
        // A name is only known not to exist if all of its readings are imported.
        if lookups.len() > 1 && matches!(find_service(&source.snapshot, self.policy, lookups, false), Ok(None)) {
            let place = self.topology.find(name.datacenter.as_deref())?;
            self.topology.candidates(&place, None, self.max_age, |import| {
                lookups.iter().all(|lookup| has_lookup(name, lookup, import))
            })?;
        }
        Ok(source)
    }
}

fn has_lookup(name: &ParsedName, lookup: &Lookup, import: &Import) -> bool {
    import.has_ignoring_case(&lookup.namespace, &lookup.service) || is_for_agent(name, lookup)
}

fn is_for_agent(name: &ParsedName, lookup: &Lookup) -> bool {
    name.zone == Zone::Consul && lookup.service == CONSUL_SERVICE
}

fn is_imported(name: &ParsedName, namespace: &Namespace, import: &Import) -> bool {
    match &name.target {
        Target::Service(lookups) => lookups.iter().any(|lookup| has_lookup(name, lookup, import)),
        Target::Node(_) => import.overlaps_namespace(namespace),
        Target::Parent | Target::Address(_) | Target::Reverse(_) | Target::Unknown => true,
    }
}

fn serves(snapshot: &Snapshot, policy: &Policy, lookups: &[Lookup], rejects_ambiguity: bool) -> bool {
    match find_service(snapshot, policy, lookups, rejects_ambiguity) {
        Ok(Some((lookup, key))) => snapshot
            .consul_entries(key)
            .any(|entry| lookup.endpoint(entry).is_some()),
        Ok(None) => false,
        // An ambiguous name must fail instead of moving traffic.
        Err(_) => true,
    }
}
