//! A query under `/v1/health` or `/v1/catalog`, and the entries and nodes that it selects.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    filter::{Filter, Shape},
    params::Params,
    token::Access,
};
use crate::{
    agent::{
        backend::{Feeds, Reader, Snapshot, Source, Topic},
        consul_model::{CONSUL_SERVICE, CheckStatus, Entry, NodeRef, agreed_node, service_name},
        error::{Error, Result},
        import::Import,
        shared::context::Context,
    },
    model::{ServiceKey, Status},
};

/// The form of a query's results.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Results {
    HealthEntries,
    CatalogEntries,
    ServiceChecks,
    /// The checks of nodes and services, optionally only those with one status.
    AllChecks(Option<CheckStatus>),
    ServiceNames,
    Nodes,
    /// A node with a map of its services.
    NodeWithMap,
    NodeWithList,
}

pub(super) enum Scope {
    All,
    /// A service, by its name in the registry.
    Service(String),
    Node(String),
    Nothing,
}

/// The effect of the parameter `passing`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    Any,
    /// Spring asks with `passing=false` and reads no checks, so it would call a drained instance.
    InService,
    Passing,
}

impl Health {
    fn parse(results: Results, params: &Params) -> Result<Self> {
        Ok(match params.flag("passing")? {
            true => Self::Passing,
            false if params.has("passing") && results == Results::HealthEntries => Self::InService,
            false => Self::Any,
        })
    }

    fn selects(self, entry: Entry<'_>) -> bool {
        match self {
            Self::Any => true,
            Self::InService => entry.instance.status() != Status::Draining && entry.instance.spec.weight > 0,
            Self::Passing => entry.status() == CheckStatus::Passing,
        }
    }
}

pub(super) type Variant = (Results, Health, Vec<String>, Vec<(String, String)>, [Option<String>; 2]);

pub(super) struct Query {
    pub(super) results: Results,
    pub(super) scope: Scope,
    pub(super) filter: Filter,
    filter_text: Option<String>,
    health: Health,
    tags: Vec<String>,
    node_meta: Vec<(String, String)>,
    /// The node whose results come first. Roster doesn't measure the distances between the others.
    near: Option<String>,
}

impl Query {
    /// Returns `None` if the path isn't that of a query. `host` is the caller's node.
    pub(super) fn parse(path: &str, params: &Params, host: &str) -> Result<Option<Self>> {
        let service = |name| Scope::Service(service_name(name).into());
        let segments: Vec<_> = path.strip_prefix("/v1/").unwrap_or_default().splitn(3, '/').collect();
        let (results, scope) = match segments[..] {
            ["health", "service", name] => (Results::HealthEntries, service(name)),
            ["health", "checks", name] => (Results::ServiceChecks, service(name)),
            ["health", "node", name] => (Results::AllChecks(None), Scope::Node(name.into())),
            ["health", "state", state] => (Results::AllChecks(parse_state(state)?), Scope::All),
            ["catalog", "service", name] => (Results::CatalogEntries, service(name)),
            ["catalog", "services"] => (Results::ServiceNames, Scope::All),
            ["catalog", "nodes"] => (Results::Nodes, Scope::All),
            ["catalog", "node", name] => (Results::NodeWithMap, Scope::Node(name.into())),
            ["catalog", "node-services", name] => (Results::NodeWithList, Scope::Node(name.into())),
            // Proxies and gateways can't be registered, so there are none.
            ["health", "connect" | "ingress", _] => (Results::HealthEntries, Scope::Nothing),
            ["catalog", "connect", _] => (Results::CatalogEntries, Scope::Nothing),
            _ => return Ok(None),
        };
        let shape = match results {
            Results::HealthEntries => Shape::HEALTH_ENTRY,
            Results::CatalogEntries | Results::ServiceNames => Shape::CATALOG_ENTRY,
            Results::ServiceChecks | Results::AllChecks(_) => Shape::CHECK,
            Results::Nodes => Shape::NODE,
            Results::NodeWithMap | Results::NodeWithList => Shape::SERVICE,
        };
        let node_meta = params
            .all("node-meta")
            .map(|text| text.split_once(':').unwrap_or((text, "")));
        Ok(Some(Self {
            results,
            // There are no peered clusters.
            scope: if params.first("peer").is_some() {
                Scope::Nothing
            } else {
                scope
            },
            filter: Filter::parse(params.first("filter"), shape)?,
            filter_text: params.first("filter").map(String::from),
            health: Health::parse(results, params)?,
            tags: params.all("tag").map(String::from).collect(),
            node_meta: node_meta.map(|(key, value)| (key.into(), value.into())).collect(),
            near: params
                .first("near")
                .map(|node| if node == "_agent" { host } else { node }.into()),
        }))
    }

    /// Returns true if `import` has the query's service, or else any service of the namespace.
    pub(super) fn is_imported(&self, context: &Context, import: &Import) -> bool {
        let namespace = &context.config.namespace;
        match &self.scope {
            Scope::Service(name) => {
                name.eq_ignore_ascii_case(CONSUL_SERVICE) || import.has_ignoring_case(namespace.as_str(), name)
            }
            Scope::All | Scope::Node(_) | Scope::Nothing => import.overlaps_namespace(namespace),
        }
    }

    /// Returns Consul's blocking-query index for the result: the revision of its last change, plus one. Clients
    /// busy-loop on index 0. Clamping to 1 would hide the first registration, because two revisions would share an index.
    pub(super) fn index(&self, context: &Context, snapshot: &Snapshot) -> u64 {
        let revision = match &self.scope {
            Scope::Service(name) => snapshot.service_changed_at(&context.config.namespace, name),
            Scope::All | Scope::Node(_) if !self.shows_health() => snapshot.catalog_changed_at,
            Scope::All | Scope::Node(_) | Scope::Nothing => snapshot.changed_at,
        };
        revision.0 + 1
    }

    fn shows_health(&self) -> bool {
        self.health != Health::Any || matches!(self.results, Results::AllChecks(_))
    }

    /// Returns a reader that gets an item whenever the result may have changed.
    pub(super) fn subscribe(&self, feeds: &Feeds) -> Reader<()> {
        let topics: BTreeSet<_> = match &self.scope {
            Scope::Service(name) => [Topic::service(name)].into(),
            // A registered service `consul` replaces the one on the agent's node.
            Scope::Node(name) => [Topic::node(name), Topic::service(CONSUL_SERVICE)].into(),
            Scope::All if self.shows_health() => [Topic::ALL].into(),
            Scope::All => [Topic::catalog()].into(),
            Scope::Nothing => BTreeSet::new(),
        };
        let mut reader = feeds.consul.reader();
        reader.set_topics(&topics);
        reader
    }

    /// Returns the conditions and the order of the results, in a form that can be compared.
    pub(super) fn variant(&self) -> Variant {
        let Self {
            results,
            scope: _,
            filter: _,
            filter_text,
            health,
            tags,
            node_meta,
            near,
        } = self;
        (
            *results,
            *health,
            tags.clone(),
            node_meta.clone(),
            [filter_text.clone(), near.clone()],
        )
    }

    /// Returns true if the query visits at most `limit` instances.
    pub(super) fn is_within(&self, context: &Context, snapshot: &Snapshot, limit: usize) -> bool {
        let namespace = &context.config.namespace;
        match &self.scope {
            Scope::All => snapshot.instance_count <= limit,
            Scope::Service(name) => {
                let keys = snapshot
                    .services_ignoring_case(namespace.as_str(), name)
                    .take(limit + 1);
                let counts = keys.filter_map(|key| Some(snapshot.services.get(key)?.instances.len()));
                counts.sum::<usize>() <= limit
            }
            Scope::Node(name) => snapshot.nodes.candidates(namespace, name).nth(limit).is_none(),
            Scope::Nothing => true,
        }
    }

    /// Returns the entries in the query's scope, including the records of nodes, ordered by node and id.
    pub(super) fn entries<'a>(&self, context: &'a Context, source: &'a Source) -> Vec<Entry<'a>> {
        let mut entries = self.unsorted_entries(context, source);
        entries.sort_by_cached_key(|entry| {
            let (node, id) = entry.node_and_id();
            (self.is_far(node), node, id)
        });
        entries
    }

    pub(super) fn unsorted_entries<'a>(&self, context: &'a Context, source: &'a Source) -> Vec<Entry<'a>> {
        let snapshot = &*source.snapshot;
        let namespace = &context.config.namespace;
        let mut entries: Vec<_> = match &self.scope {
            Scope::All => {
                let services = snapshot.services.iter().filter(|(key, _)| key.0 == *namespace);
                services.flat_map(|(_, service)| service.consul_entries()).collect()
            }
            Scope::Service(name) => spellings(context, snapshot, name)
                .into_iter()
                .flat_map(|key| snapshot.consul_entries(key))
                .collect(),
            Scope::Node(name) => snapshot.on_node(namespace, name).collect(),
            Scope::Nothing => Vec::new(),
        };
        let covers_agent = match &self.scope {
            Scope::Service(name) => name.eq_ignore_ascii_case(CONSUL_SERVICE),
            _ => self.covers_node(&context.config.name),
        };
        if covers_agent && source.is_local() && spellings(context, snapshot, CONSUL_SERVICE).is_empty() {
            entries.push(context.config.identity.entry());
        }
        entries
    }

    fn covers_node(&self, name: &str) -> bool {
        match &self.scope {
            Scope::All => true,
            Scope::Node(own) => own.eq_ignore_ascii_case(name),
            Scope::Service(_) | Scope::Nothing => false,
        }
    }

    fn is_far(&self, node: &str) -> bool {
        self.near.as_ref().is_some_and(|near| !near.eq_ignore_ascii_case(node))
    }

    /// Returns true if an entry is a service that meets the conditions other than the filter.
    pub(super) fn selects(&self, entry: Entry<'_>) -> bool {
        !entry.is_node()
            && self.health.selects(entry)
            && self.tags.iter().all(|tag| entry.has_tag(tag))
            && (self.node_meta.is_empty() || self.selects_node(entry.node()))
    }

    fn selects_node(&self, node: NodeRef<'_>) -> bool {
        self.node_meta
            .iter()
            .all(|(key, value)| node.metadata.get(key) == Some(value))
    }

    /// Groups entries by node. Returns the selected nodes: the agent's, and those on which the caller may read an entry.
    pub(super) fn nodes<'a>(
        &self,
        context: &'a Context,
        source: &Source,
        access: &Access,
        entries: &[Entry<'a>],
    ) -> Vec<(NodeRef<'a>, Vec<Entry<'a>>)> {
        let own = context.config.identity.node();
        let sort_key = |name: &str| (self.is_far(name), name.to_ascii_lowercase());
        let covers_agent = source.is_local() && self.covers_node(&own.name);
        let mut groups = BTreeMap::from_iter(covers_agent.then(|| (sort_key(&own.name), Vec::new())));
        for entry in entries {
            groups.entry(sort_key(entry.node().name)).or_default().push(*entry);
        }
        let mut nodes = Vec::new();
        for ((_, name), entries) in groups {
            if source.is_local() && name.eq_ignore_ascii_case(&own.name) {
                nodes.push((own.into(), entries));
            } else if let Some(readable) = entries.iter().find(|entry| access.may_read(**entry)) {
                let name = readable.node().name;
                nodes.push((agreed_node(&entries).unwrap_or(NodeRef::new(name, name)), entries));
            }
        }
        nodes.retain(|(node, _)| self.selects_node(*node));
        nodes
    }
}

/// Returns the services that a name stands for. Consul ignores case, but with tokens, another spelling may belong to
/// another team. It then only counts if the exact one doesn't exist.
pub(super) fn spellings<'a>(context: &Context, snapshot: &'a Snapshot, name: &str) -> Vec<&'a ServiceKey> {
    let namespace = &context.config.namespace;
    let keys = snapshot.services_ignoring_case(namespace.as_str(), name);
    let keys: Vec<_> = keys.filter(|key| key.0 == *namespace).collect();
    match keys.iter().find(|key| key.1.as_str() == name) {
        Some(exact) if context.has_teams() => vec![exact],
        _ => keys,
    }
}

fn parse_state(text: &str) -> Result<Option<CheckStatus>> {
    match text {
        "any" => Ok(None),
        "passing" => Ok(Some(CheckStatus::Passing)),
        "warning" => Ok(Some(CheckStatus::Warning)),
        "critical" => Ok(Some(CheckStatus::Critical)),
        _ => Err(Error::Invalid(
            "invalid state: expected any, passing, warning or critical".into(),
        )),
    }
}
