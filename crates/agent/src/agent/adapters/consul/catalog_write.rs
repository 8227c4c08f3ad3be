//! Serves `/v1/catalog/register` and `/v1/catalog/deregister`, which write permanent records.
//!
//! A node has a record of its own, so that it exists without services. Its services carry a copy of the node and of its
//! checks, so that their status and their index follow from their own records. A request changes one record at a time,
//! and repeating it completes an interrupted change.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::Value as Json;

use super::{
    input::{CatalogDeregistration, CatalogRegistration},
    token::Access,
};
use crate::{
    agent::{
        backend::{self, Snapshot, write_concurrently},
        consul_model::{Annotation, CheckState, CheckStatus, Entry, NODES_SERVICE, Node, ServiceDefinition},
        error::{Error, Result},
        shared::context::Context,
    },
    health_check::{Health, apply_health},
    model::{Instance, InstanceSpec, LeaseId, LeaseMode, Namespace, Role},
    wire::{
        instance::{spec_from_proto, spec_to_proto},
        text::truncate,
        v1,
    },
};

/// Converts an element of Consul's response to `/v1/health/service/NAME` to the record that `/v1/catalog/register`
/// would write. An agent with the node's name uses the same key, so a later registration there takes the record over.
///
/// The outputs of the checks are left out. They change all the time, and may quote a URL with its password.
pub fn instance_from_consul(namespace: &str, entry: &Json) -> Result<v1::Instance, String> {
    let namespace = match namespace {
        "" => Namespace::default(),
        name => Namespace::parse(name).map_err(|error| format!("the namespace {error}"))?,
    };
    let CatalogRegistration {
        node, service, checks, ..
    } = CatalogRegistration::from_health_entry(entry.clone())?;
    let mut draft = Draft::new(&service.ok_or("Service: is required")?, &namespace, &node);
    draft.annotation.checks = checks.into_iter().map(|(_, check)| check.without_output()).collect();
    let spec = draft.finish().map_err(|error| error.to_string())?;
    Ok(spec_to_proto(&spec))
}

pub(super) async fn register(context: &Context, access: &Access, request: &CatalogRegistration) -> Result<()> {
    if let Some(service) = &request.service {
        access.require(Role::Write, &service.name)?;
    }
    let node = &request.node.name;
    let write = change_node(context, access, node, |edit| {
        edit.register(request, access.token_name())
    });
    let (backend, Some(token)) = (&context.backend, access.token_name()) else {
        return write.await;
    };
    // No agent looks after these records, and `revoke --deregister` misses one that is written while it runs.
    let valid_at = backend.sync().await?.revision.as_i64();
    backend.confirm_token(&access.caller).await?;
    let result = write.await;
    if !backend
        .token_cutoffs([token.into()].into())
        .await?
        .covers(token, valid_at)
    {
        return result;
    }
    let undo = |snapshot: Arc<Snapshot>| async move {
        let is_own = |entry: &Entry<'_>| {
            request.service.as_ref().is_some_and(|service| service.id == entry.id())
                && entry.annotation.is_some_and(|it| it.token.as_deref() == Some(token))
        };
        let written = snapshot.on_node(&context.config.namespace, node).find(is_own);
        let record = written
            .and_then(|entry| snapshot.instance(entry.instance.key()))
            .cloned();
        backend.remove(&backend::Access::OF_AGENT, record.as_slice()).await
    };
    backend.retry_on_conflict(undo).await.and(Err(Error::UnknownToken))
}

pub(super) async fn deregister(context: &Context, access: &Access, request: &CatalogDeregistration) -> Result<()> {
    change_node(context, access, &request.node, |edit| edit.deregister(request)).await
}

async fn change_node(
    context: &Context,
    access: &Access,
    name: &str,
    change: impl Fn(&mut NodeEdit<'_>) -> Result<()>,
) -> Result<()> {
    // Every service on a node has a copy of it, so the view must have them all.
    if !context
        .config
        .import
        .0
        .covers_prefix(Some(&context.config.namespace), "")
    {
        let namespace = &context.config.namespace;
        return Err(Error::NotImported(format!(
            "a write to the catalog needs an --import that covers {namespace}/*"
        )));
    }
    let change = &change;
    // The second pass repairs the copies of the node in services that were registered concurrently.
    for is_repair in [false, true] {
        let attempt = |snapshot: Arc<Snapshot>| async move {
            let mut edit = NodeEdit::new(&snapshot, &context.config.namespace, name);
            if !is_repair {
                change(&mut edit)?;
            }
            let writes = edit.finish()?;
            if is_repair {
                return writes.apply(context, &backend::Access::OF_AGENT, &snapshot).await;
            }
            writes.authorize(access)?;
            writes.apply(context, &access.caller, &snapshot).await
        };
        context.backend.retry_on_conflict(attempt).await?;
    }
    Ok(())
}

/// A record of the catalog while it is being changed.
struct Draft {
    record: v1::Instance,
    annotation: Annotation,
}

impl Draft {
    fn new(definition: &ServiceDefinition, namespace: &Namespace, node: &Node) -> Self {
        let (record, mut annotation) = definition.to_record(namespace, node);
        annotation.is_external = true;
        annotation.uses_node_address = definition.address.is_empty();
        Self { record, annotation }
    }

    fn load(entry: Entry<'_>) -> Result<Self> {
        let annotation = entry
            .annotation
            .filter(|it| it.is_external)
            .ok_or_else(|| owned_elsewhere(entry))?;
        Ok(Self {
            record: spec_to_proto(&entry.instance.spec),
            annotation: annotation.clone(),
        })
    }

    fn finish(self) -> Result<InstanceSpec> {
        let Self {
            mut record,
            mut annotation,
        } = self;
        if annotation.uses_node_address {
            record.address.clone_from(&annotation.node.address);
        }
        annotation
            .checks
            .sort_by_cached_key(|check| (!check.is_node_check, check.id.clone()));
        let is_critical = annotation
            .checks
            .iter()
            .any(|check| check.status == CheckStatus::Critical);
        let health = if is_critical {
            Health::Down("critical in the catalog".into())
        } else {
            Health::Up
        };
        apply_health(&health, &mut record);
        to_spec(record, &annotation)
    }
}

fn to_spec(mut record: v1::Instance, annotation: &Annotation) -> Result<InstanceSpec> {
    annotation.write(&mut record);
    spec_from_proto(record).map_err(|errors| {
        Error::Invalid(format!(
            "invalid record: {}",
            errors.to_string().trim_start_matches(": ")
        ))
    })
}

fn owned_elsewhere(entry: Entry<'_>) -> Error {
    let id = truncate(entry.id());
    Error::Invalid(format!(
        "the service {id:?} was not registered through the catalog: change it where it was registered"
    ))
}

/// The changes to one node and its services.
struct NodeEdit<'a> {
    snapshot: &'a Snapshot,
    namespace: &'a Namespace,
    /// The stored records on the node that are not being removed.
    entries: Vec<Entry<'a>>,
    /// The node's own record, if it has one or gets one.
    node: Option<Draft>,
    /// The changed services, by id.
    services: BTreeMap<String, Draft>,
    writes: Writes,
}

impl<'a> NodeEdit<'a> {
    fn new(snapshot: &'a Snapshot, namespace: &'a Namespace, name: &str) -> Self {
        let entries: Vec<_> = snapshot.on_node(namespace, name).collect();
        let node = entries
            .iter()
            .find(|entry| entry.is_node() && entry.is_external())
            .and_then(|entry| Draft::load(*entry).ok());
        Self {
            snapshot,
            namespace,
            entries,
            node,
            services: BTreeMap::new(),
            writes: Writes::default(),
        }
    }

    fn stored(&self, id: &str) -> Option<Entry<'a>> {
        self.entries
            .iter()
            .copied()
            .find(|entry| !entry.is_node() && entry.id() == id)
    }

    /// Returns the node's own record. A new one starts from the copy in an imported service, or else from `default`.
    fn node(&mut self, default: &Node) -> &mut Annotation {
        let imported = self
            .entries
            .iter()
            .find(|entry| entry.is_external())
            .and_then(|entry| entry.annotation);
        let draft = self.node.get_or_insert_with(|| {
            let definition = ServiceDefinition {
                id: "node".into(),
                name: NODES_SERVICE.into(),
                ..Default::default()
            };
            let mut draft = Draft::new(&definition, self.namespace, imported.map_or(default, |it| &it.node));
            draft.annotation.checks = imported.into_iter().flat_map(node_checks).cloned().collect();
            draft
        });
        &mut draft.annotation
    }

    fn service(&mut self, id: &str) -> Result<&mut Annotation> {
        let unknown = || Error::Invalid(format!("ServiceID: the node has no service {:?}", truncate(id)));
        let draft = match self.services.remove(id) {
            Some(draft) => draft,
            None => Draft::load(self.stored(id).ok_or_else(unknown)?)?,
        };
        Ok(&mut self.services.entry(id.into()).or_insert(draft).annotation)
    }

    fn register(&mut self, request: &CatalogRegistration, token_name: Option<&str>) -> Result<()> {
        let old = request.service.as_ref().and_then(|service| self.stored(&service.id));
        if let (Some(service), Some(old)) = (&request.service, old)
            && !old.is_external()
            && request.checks.is_empty()
        {
            return self.override_tags(old, &service.tags);
        }
        let node = &mut self.node(&request.node).node;
        if !request.skip_node_update {
            // The keys of the records have the name in its first spelling.
            *node = Node {
                name: node.name.clone(),
                ..request.node.clone()
            };
        }
        let node = node.clone();
        if let Some(service) = &request.service {
            let mut draft = Draft::new(service, self.namespace, &node);
            draft.annotation.token = token_name.map(String::from);
            if let Some(old) = old {
                let Draft { record, annotation } = Draft::load(old)?;
                draft.annotation.checks = annotation.checks;
                if record.key != draft.record.key {
                    self.remove(old);
                }
            }
            self.services.insert(service.id.clone(), draft);
        }
        for (service_id, check) in &request.checks {
            self.remove_check(&check.id)?;
            let owner = match service_id {
                Some(id) => self.service(id)?,
                None => self.node(&node),
            };
            owner.checks.push(check.clone());
        }
        Ok(())
    }

    /// Sets the tags of an agent's service that has `EnableTagOverride`. As in Consul, no other change lasts.
    fn override_tags(&mut self, entry: Entry<'_>, tags: &[String]) -> Result<()> {
        let annotation = entry.annotation.filter(|it| it.extras.enable_tag_override).cloned();
        let (mut annotation, (_, ttl)) = annotation
            .zip(entry.instance.lease)
            .ok_or_else(|| owned_elsewhere(entry))?;
        let mut record = spec_to_proto(&entry.instance.spec);
        annotation.set_tags(tags, &mut record);
        self.writes
            .services
            .push((to_spec(record, &annotation)?, LeaseMode::Dedicated { ttl }));
        Ok(())
    }

    fn deregister(&mut self, request: &CatalogDeregistration) -> Result<()> {
        let removed = match (&request.service_id, &request.check_id) {
            (Some(id), _) => Vec::from_iter(self.stored(id)),
            (None, Some(id)) => return self.remove_check(id),
            (None, None) => {
                self.node = None;
                std::mem::take(&mut self.entries)
            }
        };
        removed.into_iter().for_each(|entry| self.remove(entry));
        Ok(())
    }

    fn remove(&mut self, entry: Entry<'_>) {
        let key = entry.instance.key();
        self.entries.retain(|other| other.instance.key() != key);
        let is_of_agent = entry.annotation.is_some_and(|it| !it.is_external);
        match entry
            .instance
            .lease_id()
            .filter(|id| is_of_agent && !id.is_caller_chosen())
        {
            Some(lease_id) => self.writes.revocations.push((entry.name().into(), lease_id)),
            None => self.writes.removals.extend(self.snapshot.instance(key).cloned()),
        }
    }

    fn remove_check(&mut self, id: &str) -> Result<()> {
        for entry in self.entries.clone() {
            let check = entry.stored_checks().find(|check| check.id == id);
            if let Some((check, annotation)) = check.zip(entry.annotation) {
                // This starts a draft of the check's owner.
                if check.is_node_check && annotation.is_external {
                    self.node(&annotation.node);
                } else {
                    self.service(entry.id())?;
                }
            }
        }
        for draft in self.services.values_mut().chain(&mut self.node) {
            draft.annotation.checks.retain(|check| check.id != id);
        }
        Ok(())
    }

    /// Copies the node to its services, and returns the writes for all records that have changed.
    fn finish(mut self) -> Result<Writes> {
        if let Some(mut own) = self.node.take() {
            own.annotation.checks.sort_by(|a, b| a.id.cmp(&b.id));
            let Annotation { node, checks, .. } = &own.annotation;
            let is_current = |copy: &Annotation| copy.node == *node && node_checks(copy).eq(checks);
            for entry in self
                .entries
                .iter()
                .filter(|entry| entry.is_external() && !entry.is_node())
            {
                if !entry.annotation.is_some_and(is_current) {
                    self.services.entry(entry.id().into()).or_insert(Draft::load(*entry)?);
                }
            }
            for Draft { annotation, .. } in self.services.values_mut() {
                annotation.node = Node {
                    name: annotation.node.name.clone(),
                    ..node.clone()
                };
                annotation.checks.retain(|check| !check.is_node_check);
                annotation.checks.extend(checks.iter().cloned());
            }
            self.writes.node = Some(own.finish()?).filter(|spec| is_changed(self.snapshot, spec));
        }
        for draft in self.services.into_values() {
            let spec = draft.finish()?;
            if is_changed(self.snapshot, &spec) {
                self.writes.services.push((spec, LeaseMode::Permanent));
            }
        }
        Ok(self.writes)
    }
}

fn node_checks(annotation: &Annotation) -> impl Iterator<Item = &CheckState<'static>> {
    annotation.checks.iter().filter(|check| check.is_node_check)
}

fn is_changed(snapshot: &Snapshot, spec: &InstanceSpec) -> bool {
    let Some(stored) = snapshot.instance(&spec.key) else {
        return true;
    };
    stored.lease.is_some()
        || stored.spec
            != InstanceSpec {
                incarnation: stored.spec.incarnation,
                ..spec.clone()
            }
}

#[derive(Default)]
struct Writes {
    node: Option<InstanceSpec>,
    services: Vec<(InstanceSpec, LeaseMode)>,
    removals: Vec<Arc<Instance>>,
    /// The names and leases of agents' services. As in Consul, an agent that is still running registers them again.
    revocations: Vec<(String, LeaseId)>,
}

impl Writes {
    fn authorize(&self, access: &Access) -> Result<()> {
        let written = self.services.iter().map(|(spec, _)| spec).chain(&self.node);
        let specs = written.chain(self.removals.iter().map(|instance| &instance.spec));
        let revoked = self.revocations.iter().map(|(name, _)| name.as_str());
        specs
            .map(|spec| spec.key.service.as_str())
            .chain(revoked)
            .try_for_each(|name| access.require(Role::Write, name))
    }

    async fn apply(&self, context: &Context, access: &backend::Access, snapshot: &Snapshot) -> Result<()> {
        let backend = &context.backend;
        if let Some(node) = &self.node {
            backend.put(access, snapshot, node, LeaseMode::Permanent).await?;
        }
        // Remove first, so that a renamed service never leaves two records with one id.
        backend.remove(access, &self.removals).await?;
        for (_, lease_id) in &self.revocations {
            backend.revoke_for(access.token_name(), *lease_id).await?;
        }
        let put = |index: usize| {
            let (spec, lease) = &self.services[index];
            backend.put(access, snapshot, spec, *lease)
        };
        write_concurrently(self.services.len(), put).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::agent::adapters::consul::input::parse_service;

    #[test]
    fn imported_service_has_its_agents_key() {
        let entry = json!({
            "Node": { "Node": "host1", "Address": "10.0.0.7", "Datacenter": "dc1", "CreateIndex": 9 },
            "Service": { "ID": "pg/1", "Service": "pg", "Address": "", "Proxy": { "Expose": {} }, "Connect": {} },
            "Checks": [{ "CheckID": "a", "ServiceID": "pg/1", "Status": "critical", "Output": "GET http://a:secret@h" }],
        });
        let record = instance_from_consul("", &entry).unwrap();
        assert!(!format!("{record:?}").contains("secret"));
        assert_eq!(
            (record.address.as_str(), record.status()),
            ("10.0.0.7", v1::instance::Status::Down)
        );
        let registered = parse_service(br#"{"ID":"pg/1","Name":"pg"}"#, "h").unwrap().definition;
        assert_eq!(
            spec_from_proto(record).unwrap().key,
            registered.key(&Namespace::default(), "host1")
        );
    }
}
