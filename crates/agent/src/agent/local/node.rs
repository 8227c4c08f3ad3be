//! Keeps the record of the agent's own node (docs/design/leases.md).

use std::{convert::Infallible, sync::atomic::Ordering, time::Duration};

use tokio::time::{Instant, sleep};

use super::{Check, CheckStatus, Host, LocalState, claim::Duplicate, host::TTL};
use crate::{
    agent::{
        backend::{Access, Snapshot, denial::Denial},
        consul_model::{AGENT_NODE_ID, CheckState, Entry, NODES_SERVICE, NodeRef, ServiceDefinition},
        error::{Error, Result},
    },
    health_check::{Health, apply_health},
    model::{Grant, InstanceSpec, LeaseId, LeaseMode, Role, ServiceName, annotations::LINGER},
    throttle::Throttle,
    wire::{instance::spec_from_proto, v1},
};

const INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The pause before a write is repeated that a missing grant or another agent has undone.
const FUTILE_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The outcome of earlier attempts to list the node.
struct Listing {
    denial: Option<Denial>,
    written: Option<InstanceSpec>,
    /// Limits the writes over the record of another agent.
    rewrites: Throttle,
}

pub(super) fn nodes_service() -> ServiceName {
    NODES_SERVICE.parse().expect("the name is valid")
}

impl LocalState {
    pub(super) async fn keep_node_listed(&self) -> Infallible {
        let warnings = Throttle::new(Duration::from_secs(30));
        let mut listing = Listing {
            denial: None,
            written: None,
            rewrites: Throttle::new(FUTILE_RETRY_DELAY),
        };
        let mut cleans_from = Instant::now();
        loop {
            let snapshot = self.backend.wait_until_loaded().await;
            let mut result = self.write_node(&snapshot, &mut listing).await;
            self.first_listing.cancel();
            if cleans_from <= Instant::now()
                && let Err(error) = self.remove_leftovers(&snapshot).await
            {
                if !error.is_temporary() && !error.is_conflict() {
                    cleans_from = Instant::now() + FUTILE_RETRY_DELAY;
                }
                result = result.and(Err(error));
            }
            drop(snapshot);
            // The view reports an outage, and the nodes report full disks.
            let error = result.err().filter(|error| !error.is_conflict());
            if let Some(error) = error.as_ref().filter(|it| !it.is_temporary() && warnings.allow()) {
                tracing::warn!(target: "roster::agent::local", %error, "cannot list this node in {NODES_SERVICE}");
            }
            sleep(if error.is_some() { RETRY_DELAY } else { INTERVAL }).await;
        }
    }

    /// Waits until the agent has tried to list its node, so that a ready agent is usually in the catalog.
    pub(in crate::agent) async fn wait_for_first_listing(&self) {
        self.first_listing.cancelled().await;
    }

    /// Asks for the agent's grants, because a rejected write would add a line to a node's audit log.
    async fn may_list_node(&self, denial: &mut Option<Denial>) -> Result<bool> {
        if denial.as_ref().is_some_and(|it| it.holds(&self.backend)) {
            return Ok(false);
        }
        let next = Denial::of_next_call(&self.backend);
        let is_allowed = self.backend.own_grants().await?.iter().any(|grant| match grant {
            Grant::Services(Role::Write, pattern) => pattern.covers_service(Some(&self.namespace), &nodes_service()),
            other => *other == Grant::Admin,
        });
        if !is_allowed && denial.is_none() {
            tracing::info!(
                target: "roster::agent::local",
                "this node is only listed while it has services: the agent's token lacks --write {NODES_SERVICE}"
            );
        }
        *denial = (!is_allowed).then_some(next);
        self.renews_node.store(is_allowed, Ordering::Relaxed);
        Ok(is_allowed)
    }

    pub(super) fn node_lease(&self) -> Option<LeaseId> {
        let snapshot = self
            .backend
            .loaded_snapshot()
            .ok()
            .filter(|_| self.renews_node.load(Ordering::Relaxed))?;
        let own = self
            .live_node(&snapshot)
            .filter(|it| !self.identity.is_from_duplicate(*it));
        own?.instance.lease_id()
    }

    fn node_definition(&self) -> ServiceDefinition {
        ServiceDefinition {
            id: AGENT_NODE_ID.into(),
            name: NODES_SERVICE.into(),
            address: self.identity.node().address.clone(),
            ..ServiceDefinition::default()
        }
    }

    /// Returns the state of the duplicate that has written `entry`, if one has.
    pub(super) fn duplicate_behind(&self, snapshot: &Snapshot, entry: Entry<'_>) -> Option<Duplicate> {
        self.identity
            .is_from_duplicate(entry)
            .then(|| match self.node_entry(snapshot) {
                None => Duplicate::Unknown,
                Some(node) if !node.is_expired() && self.identity.is_from_duplicate(node) => Duplicate::Alive,
                Some(_) => Duplicate::Gone,
            })
    }

    fn node_entry<'a>(&self, snapshot: &'a Snapshot) -> Option<Entry<'a>> {
        snapshot.consul_entry(&self.node_definition().key(&self.namespace, &self.identity.node().name))
    }

    fn live_node<'a>(&self, snapshot: &'a Snapshot) -> Option<Entry<'a>> {
        self.node_entry(snapshot)
            .filter(|entry| entry.instance.lease.is_some_and(|(_, ttl)| ttl == TTL))
    }

    async fn write_node(&self, snapshot: &Snapshot, listing: &mut Listing) -> Result<()> {
        if !self.lists_node {
            return Ok(());
        }
        let current = self.live_node(snapshot);
        if let Some(duplicate) = current.filter(|it| self.identity.is_from_duplicate(*it)) {
            let NodeRef { name, address, .. } = duplicate.node();
            return Err(Error::Invalid(format!(
                "the agent at {address} is also named {name}: unless that was this host, pass --name"
            )));
        }
        if current.is_some() && !self.renews_node.load(Ordering::Relaxed) {
            self.may_list_node(&mut listing.denial).await?;
        }
        let Some(record) = self.with_host(&self.identity.node().name, |host| self.plan_node(host, current)) else {
            return Ok(());
        };
        let spec = spec_from_proto(record).map_err(|errors| Error::Invalid(errors.to_string()))?;
        if current.is_some_and(|it| it.instance.spec.annotations == spec.annotations)
            || !self.may_list_node(&mut listing.denial).await?
        {
            return Ok(());
        }
        let versions = current.zip(listing.written.as_ref());
        if versions.is_some_and(|(it, own)| it.instance.spec.annotations != own.annotations)
            && !listing.rewrites.allow()
        {
            let name = &self.identity.node().name;
            return Err(Error::Invalid(format!("another agent is named {name}: pass --name")));
        }
        self.backend
            .put(&Access::OF_AGENT, snapshot, &spec, LeaseMode::Dedicated { ttl: TTL })
            .await?;
        listing.written = Some(spec);
        Ok(())
    }

    /// Returns the node's record, unless `current` will do. As for a service, a new output alone isn't worth a write.
    fn plan_node(&self, host: &Host, current: Option<Entry<'_>>) -> Option<v1::Instance> {
        let node = self.identity.node();
        if let Some(stored) = current.and_then(|it| it.annotation).filter(|it| it.node == *node) {
            let checks = stored.checks.iter().map(|check| check.borrowed().without_output());
            if checks.eq(host.check_states().map(CheckState::without_output))
                || host.checks.values().any(Check::is_pending)
            {
                return None;
            }
        }
        let (mut record, mut annotation) = self.node_definition().to_record(&self.namespace, node);
        annotation.checks = host.check_states().map(|check| check.to_static()).collect();
        if annotation
            .checks
            .iter()
            .any(|check| check.status == CheckStatus::Critical)
        {
            apply_health(&Health::Down("a check of the node is critical".into()), &mut record);
        }
        record.annotations.insert(LINGER.into(), String::new());
        annotation.write_within_limit(&mut record, true);
        Some(record)
    }

    /// Removes the expired records of services that this node no longer has.
    async fn remove_leftovers(&self, snapshot: &Snapshot) -> Result<()> {
        if !self.has_own_node {
            return Ok(());
        }
        let name = &self.identity.node().name;
        let is_known = |entry: &Entry<'_>| {
            self.with_host(name, |host| {
                host.services
                    .get(entry.id())
                    .is_some_and(|it| it.definition.name == entry.name())
            })
        };
        let (of_duplicate, own): (Vec<_>, Vec<_>) = snapshot
            .on_node(&self.namespace, name)
            .filter(|entry| entry.is_expired() && !entry.is_node() && !is_known(entry))
            .partition(|entry| self.identity.is_from_duplicate(*entry));
        // Unlike a deregistration, this lets the duplicate register them again.
        for lease_id in of_duplicate.iter().filter_map(|entry| entry.instance.lease_id()) {
            self.backend.revoke(lease_id).await?;
        }
        let own = Vec::from_iter(
            own.iter()
                .filter_map(|it| snapshot.instance(it.instance.key()).cloned()),
        );
        self.backend.remove(&Access::OF_AGENT, &own).await
    }
}
