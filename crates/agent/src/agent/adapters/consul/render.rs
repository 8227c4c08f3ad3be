//! Builds the response to a query under `/v1/health` or `/v1/catalog`.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::{
    json_writer::JsonWriter,
    output::{self, HealthEntry},
    query::{Query, Results},
    token::Access,
    weights::Scale,
};
use crate::{
    agent::{
        backend::Source,
        consul_model::{CheckState, CheckStatus, Entry, has_failed},
        error::Result,
        local::{Check, Host, LocalService},
        shared::context::Context,
    },
    model::{InstanceKey, Status},
};

/// The size of a typical entry of a health query, with its checks.
const ENTRY_BYTES: usize = 1 << 10;
const PREALLOCATED_ENTRIES_MAX: usize = 200;
const CHECK_OVERHEAD_BYTES: usize = 256;

pub(super) struct Renderer<'a> {
    pub(super) context: &'a Context,
    pub(super) query: &'a Query,
    pub(super) access: &'a Access,
    pub(super) source: &'a Source,
}

/// The checks that a response takes from this agent, and not from the registry.
#[derive(Default, PartialEq)]
pub(super) struct LocalChecks {
    of_services: Vec<(InstanceKey, Vec<CheckState<'static>>)>,
    of_nodes: BTreeMap<String, Vec<CheckState<'static>>>,
}

impl LocalChecks {
    pub(super) fn size_bytes(&self) -> usize {
        let lists = self
            .of_services
            .iter()
            .map(|(_, checks)| checks)
            .chain(self.of_nodes.values());
        let sizes = lists.map(|checks| checks.iter().map(check_bytes).sum::<usize>());
        sizes.map(|bytes| CHECK_OVERHEAD_BYTES + bytes).sum()
    }

    fn add_node(&mut self, name: &str, host: &Host) {
        if !self.of_nodes.contains_key(name) {
            let checks = host.check_states().map(|check| check.to_static());
            self.of_nodes.insert(name.into(), checks.collect());
        }
    }
}

fn check_bytes(check: &CheckState<'_>) -> usize {
    CHECK_OVERHEAD_BYTES + check.id.len() + check.name.len() + check.notes.len() + check.output.len()
}

impl Renderer<'_> {
    pub(super) fn render(&self) -> Result<Vec<u8>> {
        self.render_entries(&self.query.entries(self.context, self.source))
    }

    /// Returns true if the result for a service includes a serving instance.
    pub(super) fn has_serving_instance(&self) -> bool {
        let entries = self.query.entries(self.context, self.source);
        let passes_filter =
            |entry| !self.query.filter.is_set() || !matches!(self.render_entries(&[entry]).as_deref(), Ok(b"[]"));
        self.services(&entries)
            .filter(|entry| entry.instance.is_serving())
            .any(passes_filter)
    }

    fn render_entries(&self, entries: &[Entry<'_>]) -> Result<Vec<u8>> {
        let mut array = JsonWriter::array(ENTRY_BYTES * entries.len().min(PREALLOCATED_ENTRIES_MAX));
        match self.query.results {
            Results::HealthEntries => {
                let entries = Vec::from_iter(self.services(entries));
                let scale = Scale::of(&entries);
                for entry in entries {
                    let (node, service) = (entry.node(), &output::scaled_service(entry, &scale));
                    let checks = self.checks(entry).into_iter();
                    let checks = checks
                        .map(|check| output::check(check, node.name, Some(service)))
                        .collect();
                    let node = output::node(node, self.datacenter());
                    self.push(&mut array, &HealthEntry { node, service, checks })?;
                }
            }
            Results::CatalogEntries => {
                let entries = Vec::from_iter(self.services(entries));
                let scale = Scale::of(&entries);
                for entry in entries {
                    let service = output::scaled_service(entry, &scale);
                    self.push(
                        &mut array,
                        &output::catalog_entry(entry.node(), service, self.datacenter()),
                    )?;
                }
            }
            Results::ServiceChecks => self.push_service_checks(&mut array, entries, None)?,
            Results::AllChecks(status) => {
                for (node, entries) in self.query.nodes(self.context, self.source, self.access, entries) {
                    for check in self.node_checks(node.name, &entries) {
                        if status.is_none_or(|status| status == check.status) {
                            self.push(&mut array, &output::check(check, node.name, None))?;
                        }
                    }
                    self.push_service_checks(&mut array, &entries, status)?;
                }
            }
            Results::Nodes => {
                for (node, _) in self.query.nodes(self.context, self.source, self.access, entries) {
                    self.push(&mut array, &output::node(node, self.datacenter()))?;
                }
            }
            Results::ServiceNames => return self.render_service_names(entries),
            Results::NodeWithMap | Results::NodeWithList => return self.render_node(entries),
        }
        Ok(array.finish())
    }

    fn datacenter(&self) -> &str {
        &self.source.datacenter
    }

    /// Returns the selected services. Like Consul, leaves out those that the caller may not read.
    fn services<'e>(&self, entries: &[Entry<'e>]) -> impl Iterator<Item = Entry<'e>> {
        entries
            .iter()
            .copied()
            .filter(|entry| self.query.selects(*entry) && self.access.may_read(*entry))
    }

    fn push(&self, array: &mut JsonWriter, result: &impl Serialize) -> Result<()> {
        if self.query.filter.accepts(result) {
            array.push(result)?;
        }
        Ok(())
    }

    fn push_service_checks(
        &self,
        array: &mut JsonWriter,
        entries: &[Entry<'_>],
        status: Option<CheckStatus>,
    ) -> Result<()> {
        for entry in self.services(entries) {
            let service = output::service(entry);
            for check in self.checks(entry) {
                if !check.is_node_check && status.is_none_or(|status| status == check.status) {
                    self.push(array, &output::check(check, entry.node().name, Some(&service)))?;
                }
            }
        }
        Ok(())
    }

    fn render_service_names(&self, entries: &[Entry<'_>]) -> Result<Vec<u8>> {
        let filter = &self.query.filter;
        let mut services: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for entry in self.services(entries) {
            let described = || output::catalog_entry(entry.node(), output::service(entry), self.datacenter());
            if !filter.is_set() || filter.accepts(&described()) {
                services.entry(entry.name()).or_default().extend(entry.tags());
            }
        }
        let mut object = JsonWriter::object();
        services.iter().try_for_each(|(name, tags)| object.insert(name, tags))?;
        Ok(object.finish())
    }

    fn render_node(&self, entries: &[Entry<'_>]) -> Result<Vec<u8>> {
        let is_map = matches!(self.query.results, Results::NodeWithMap);
        let Some((node, entries)) = self.query.nodes(self.context, self.source, self.access, entries).pop() else {
            return Ok(if is_map {
                "null"
            } else {
                r#"{"Node":null,"Services":null}"#
            }
            .into());
        };
        let mut services = if is_map {
            JsonWriter::object()
        } else {
            JsonWriter::array(0)
        };
        let mut ids = BTreeSet::new();
        for entry in self.services(&entries) {
            let service = output::service(entry);
            if !self.query.filter.accepts(&service) {
                continue;
            }
            if !is_map {
                services.push(&service)?;
            } else if ids.insert(entry.id()) {
                services.insert(entry.id(), &service)?;
            } else {
                // The ids of other protocols are only unique within their service.
                services.insert(&format!("{}/{}", entry.name(), entry.id()), &service)?;
            }
        }
        let mut object = JsonWriter::object();
        object.insert("Node", &output::node(node, self.datacenter()))?;
        object.insert_nested("Services", services)?;
        Ok(object.finish())
    }

    /// Reads a host of this agent. A remote node with the same name is another host.
    fn read_host(&self, name: &str, read: impl FnOnce(Option<&Host>)) {
        if self.source.is_local() {
            self.context.local.read_host(name, read);
        }
    }

    fn checks<'e>(&self, entry: Entry<'e>) -> Vec<CheckState<'e>> {
        let mut checks = entry.checks();
        self.read_host(entry.node_and_id().0, |host| {
            if let Some(host) = host {
                add_local_details(&mut checks, entry, host);
            }
        });
        checks
    }

    /// Returns all that [`add_local_details`] and [`Self::node_checks`] can add to the response.
    pub(super) fn local_checks(&self) -> LocalChecks {
        let mut checks = LocalChecks::default();
        let shows_nodes = match self.query.results {
            Results::HealthEntries | Results::ServiceChecks => false,
            Results::AllChecks(_) => true,
            Results::CatalogEntries
            | Results::ServiceNames
            | Results::Nodes
            | Results::NodeWithMap
            | Results::NodeWithList => return checks,
        };
        for entry in self.query.unsorted_entries(self.context, self.source) {
            let name = entry.node_and_id().0;
            self.read_host(name, |host| {
                let Some(host) = host else { return };
                if let Some(service) = own_service(entry, host) {
                    let states = host.states_for(service).map(|check| check.to_static());
                    checks
                        .of_services
                        .push((entry.instance.key().clone(), states.collect()));
                }
                if shows_nodes {
                    checks.add_node(name, host);
                }
            });
        }
        if shows_nodes {
            // The agent's node is listed even if it has no entry.
            let name = &self.context.config.name;
            self.read_host(name, |host| {
                if let Some(host) = host {
                    checks.add_node(name, host);
                }
            });
        }
        checks
    }

    /// Returns the checks of a node. For a host of this agent, they are known even if it has no services.
    fn node_checks<'e>(&self, name: &str, entries: &[Entry<'e>]) -> Vec<CheckState<'e>> {
        let has_agent = entries.is_empty() || entries.iter().any(|entry| !entry.is_external());
        let mut checks = Vec::from_iter(has_agent.then(|| CheckState::serf_health(has_failed(entries))));
        self.read_host(name, |host| {
            checks.extend(
                host.into_iter()
                    .flat_map(Host::check_states)
                    .map(|check| check.to_static()),
            );
        });
        for is_external in [false, true] {
            let copies = entries
                .iter()
                .filter(|it| it.annotation.is_some() && it.is_external() == is_external);
            if let Some(newest) = copies.max_by_key(|entry| (entry.is_node(), entry.instance.mod_revision)) {
                checks.extend(
                    newest
                        .stored_checks()
                        .filter(|check| check.is_node_check)
                        .map(CheckState::borrowed),
                );
            }
        }
        checks.sort_by(|a, b| a.id.cmp(&b.id));
        checks.dedup_by(|a, b| a.id == b.id);
        checks
    }
}

fn own_service<'h>(entry: Entry<'_>, host: &'h Host) -> Option<&'h LocalService> {
    let service = host.services.get(entry.id());
    service.filter(|service| service.lease_if_owner(entry.instance).is_some())
}

/// Adds what only the agent that runs the checks knows: their latest output, or the checks themselves if the record has
/// no annotation. The result stays consistent with the record's status.
fn add_local_details(checks: &mut Vec<CheckState<'_>>, entry: Entry<'_>, host: &Host) {
    let Some(service) = own_service(entry, host) else {
        return;
    };
    if entry.annotation.is_some() {
        for check in checks {
            let running = if check.is_node_check {
                &host.checks
            } else {
                &service.checks
            };
            if let Some((status, output)) = running.get(&*check.id).map(Check::status)
                && status == check.status
            {
                check.output = output.into();
            }
        }
        return;
    }
    let explains_status = match host.states_for(service).map(|check| check.status).max() {
        Some(CheckStatus::Critical) => entry.instance.status() == Status::Down,
        _ => entry.instance.is_serving(),
    };
    if explains_status {
        checks.retain(|check| check.is_node_check);
        checks.extend(host.states_for(service).map(|check| check.to_static()));
    }
}
