//! Keeps the record of the agent's own node, for `--consul-defaults` (docs/design/leases.md).

use std::{convert::Infallible, time::Duration};

use tokio::time::sleep;

use super::{Check, CheckStatus, Host, LocalState, host::TTL};
use crate::{
    agent::{
        backend::{Access, Snapshot},
        consul_model::{AGENT_NODE_ID, CheckState, Entry, NODES_SERVICE, ServiceDefinition},
        error::{Error, Result},
    },
    health_check::{Health, apply_health},
    model::{LeaseId, LeaseMode, annotations::LINGER},
    throttle::Throttle,
    wire::{instance::spec_from_proto, v1},
};

const INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(2);

impl LocalState {
    pub(super) async fn keep_node_listed(&self) -> Infallible {
        let warnings = Throttle::new(Duration::from_secs(30));
        loop {
            let snapshot = self.backend.wait_until_loaded().await;
            let result = self
                .write_node(&snapshot)
                .await
                .and(self.remove_leftovers(&snapshot).await);
            drop(snapshot);
            let error = result.err().filter(|error| !error.is_conflict());
            if let Some(error) = error.as_ref().filter(|_| warnings.allow()) {
                tracing::warn!(target: "roster::agent::local", %error, "cannot list this node in {NODES_SERVICE}");
            }
            sleep(if error.is_some() { RETRY_DELAY } else { INTERVAL }).await;
        }
    }

    pub(super) fn node_lease(&self) -> Option<LeaseId> {
        let snapshot = self.backend.loaded_snapshot().ok().filter(|_| self.lists_node)?;
        self.live_node(&snapshot)?.instance.lease_id()
    }

    fn node_definition(&self) -> ServiceDefinition {
        ServiceDefinition {
            id: AGENT_NODE_ID.into(),
            name: NODES_SERVICE.into(),
            address: self.identity.node().address.clone(),
            ..ServiceDefinition::default()
        }
    }

    fn live_node<'a>(&self, snapshot: &'a Snapshot) -> Option<Entry<'a>> {
        let key = self.node_definition().key(&self.namespace, &self.identity.node().name);
        snapshot
            .consul_entry(&key)
            .filter(|entry| entry.instance.lease.is_some_and(|(_, ttl)| ttl == TTL))
    }

    async fn write_node(&self, snapshot: &Snapshot) -> Result<()> {
        let current = self.live_node(snapshot);
        let Some(record) = self.with_host(&self.identity.node().name, |host| self.plan_node(host, current)) else {
            return Ok(());
        };
        let spec = spec_from_proto(record).map_err(|errors| Error::Invalid(errors.to_string()))?;
        if current.is_some_and(|it| it.instance.spec.annotations == spec.annotations) {
            return Ok(());
        }
        self.backend
            .put(&Access::OF_AGENT, snapshot, &spec, LeaseMode::Dedicated { ttl: TTL })
            .await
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
        let name = &self.identity.node().name;
        let is_known = |entry: &Entry<'_>| {
            self.with_host(name, |host| {
                host.services
                    .get(entry.id())
                    .is_some_and(|it| it.definition.name == entry.name())
            })
        };
        let leftovers: Vec<_> = snapshot
            .on_node(&self.namespace, name)
            .filter(|entry| entry.is_expired() && !entry.is_node() && !is_known(entry))
            .filter_map(|entry| snapshot.instance(entry.instance.key()).cloned())
            .collect();
        self.backend.remove(&Access::OF_AGENT, &leftovers).await
    }
}
