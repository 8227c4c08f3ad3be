//! The protocol state of one xDS stream: the client's subscriptions, and the resources that it has received.
//!
//! Each request lists all resource names that the client subscribes to, and requests arrive in order, so the session
//! can ignore nonces and versions. The session responds to a request that subscribes to a new name. An ACK or NACK has
//! no effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use prost_types::{Any, value::Kind};
use tonic::Code;

use super::{
    cache::{EndpointCache, Handle},
    layers::Remotes,
    resources::ResourceType,
    target::Target,
};
use crate::{
    model::{Scope, Selector, ServiceKey, datacenter::Datacenter, limits::LABEL_MAX_BYTES},
    node::Datacenters,
    registry::State,
    wire::{
        FieldErrors, Path,
        xds::{self, DiscoveryRequest, DiscoveryResponse},
    },
};

/// The maximum number of names in a subscription.
const NAMES_MAX: usize = 10_000;
/// The maximum number of names that refer to one service. Resources are built separately for each name.
const NAMES_PER_SERVICE_MAX: usize = 32;
/// Endpoints and routes are split into responses of about this size. gRPC clients accept up to 4 MiB.
const RESPONSE_TARGET_BYTES: usize = 1 << 20;
/// The target size of each batch of endpoint resources. Building them in batches bounds the memory held for a client
/// that isn't reading its responses.
const BUILD_BATCH_TARGET_BYTES: usize = 2 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 128;
const WILDCARD: &str = "*";
/// The `node.metadata` key that a client sets to prefer endpoints in its own zone.
const PREFER_ZONE_KEY: &str = "roster_prefer_zone";

/// The services whose resources may have changed.
#[derive(Debug)]
pub(super) enum ChangedServices {
    All,
    Services(BTreeSet<ServiceKey>),
}

#[derive(Debug, Default)]
pub(super) struct Session {
    client_id: String,
    preferred_zone: Option<String>,
    subscriptions: BTreeMap<ResourceType, Subscription>,
    last_nonce: u64,
    datacenters: Arc<Datacenters>,
    cache: Arc<EndpointCache>,
    /// The mirrors that the stream watches.
    pub(super) remotes: Remotes,
}

#[derive(Debug, Default)]
struct Subscription {
    /// Maps each requested resource name to its target, or to an error message if the name is invalid.
    names: BTreeMap<String, Result<Target, String>>,
    /// True if the client has subscribed to all resources of this type. For clusters, the wildcard matches one cluster
    /// per service. For other resource types, it matches nothing.
    is_wildcard: bool,
    /// True once the client has requested at least one resource by name. Until then, an empty list of names is a
    /// wildcard.
    has_subscribed_by_name: bool,
    /// The fingerprints of the resources that have been sent to the client, keyed by name.
    sent: BTreeMap<String, Vec<u8>>,
    /// The cache entries of endpoint resources, keyed by name.
    cached: BTreeMap<String, Handle>,
    /// The resources that remain to be built in later batches.
    backlog: BTreeMap<String, Target>,
    /// True if the client is waiting for a response, even if no resource has changed.
    needs_response: bool,
}

impl Session {
    pub(super) fn new(datacenters: Arc<Datacenters>, cache: Arc<EndpointCache>) -> Self {
        Self {
            datacenters,
            cache,
            ..Self::default()
        }
    }

    /// Applies a discovery request. Returns true if a subscription changed, in which case the caller must call
    /// [`Session::build_responses`]. On error, the caller must close the stream.
    pub(super) fn subscribe(&mut self, request: DiscoveryRequest) -> Result<bool, FieldErrors> {
        let invalid = |field, description: String| FieldErrors::single(&Path::Root.field(field), description);
        let Some(kind) = ResourceType::ALL
            .into_iter()
            .find(|kind| kind.url() == request.type_url)
        else {
            let supported = ResourceType::ALL.map(ResourceType::url).join(", ");
            return Err(invalid("type_url", format!("must be one of {supported}")));
        };
        if request.resource_names.len() > NAMES_MAX {
            return Err(invalid(
                "resource_names",
                format!("must have at most {NAMES_MAX} elements"),
            ));
        }
        // A client is only required to identify itself in the first request of a stream.
        if self.subscriptions.is_empty()
            && let Some(node) = request.node
        {
            self.preferred_zone = preferred_zone(&node);
            self.client_id = node.id;
        }
        let is_new = !self.subscriptions.contains_key(&kind);
        let subscription = self.subscriptions.entry(kind).or_default();
        subscription.needs_response |= is_new;
        let is_changed = subscription.set_names(request.resource_names.into_iter().collect(), &self.datacenters);
        if is_changed && subscription.max_names_per_service() > NAMES_PER_SERVICE_MAX {
            let description = format!("must have at most {NAMES_PER_SERVICE_MAX} names per service");
            return Err(invalid("resource_names", description));
        }
        Ok(is_changed || is_new)
    }

    /// Returns a selector that covers all subscriptions, or `None` if no subscription refers to a service.
    pub(super) fn selector(&self) -> Option<Selector> {
        if self.wants_all_services() {
            return Some(Selector::new(None, Scope::All));
        }
        let services: BTreeSet<_> = self.named_services().map(|(_, service)| service.clone()).collect();
        (!services.is_empty()).then(|| Selector::new(None, Scope::Services(services)))
    }

    /// Returns true if a subscription needs a mirror that only another member has.
    pub(super) fn needs_other_node(&self, state: &State) -> bool {
        self.targets()
            .any(|target| self.remotes.needs_other_node(target, state))
    }

    /// Returns a selector that covers the subscriptions that name a datacenter, or `None` if there are none.
    pub(super) fn remote_selector(&self) -> Option<Selector> {
        let targets = self.targets().filter(|target| target.datacenter.is_some());
        let services = BTreeSet::from_iter(targets.map(|target| target.service.1.clone()));
        (!services.is_empty()).then(|| Selector::new(None, Scope::Services(services)))
    }

    pub(super) fn wants_all_services(&self) -> bool {
        let clusters = self.subscriptions.get(&ResourceType::Cluster);
        clusters.is_some_and(|clusters| clusters.is_wildcard)
    }

    pub(super) fn named_services(&self) -> impl Iterator<Item = &ServiceKey> {
        self.targets().map(|target| &target.service)
    }

    fn targets(&self) -> impl Iterator<Item = &Target> {
        let subscriptions = self.subscriptions.values();
        subscriptions.flat_map(|subscription| subscription.names.values().flatten())
    }

    /// Estimates the session's memory usage.
    pub(super) fn estimated_bytes(&self) -> usize {
        let subscriptions = || self.subscriptions.values();
        // Each name is stored three times: as a map key, in its parsed target, and in the selector of the stream's
        // watch.
        let names = subscriptions()
            .flat_map(|it| it.names.keys())
            .map(|name| 3 * name.len());
        let sent = subscriptions()
            .flat_map(|it| &it.sent)
            .map(|(name, sent)| name.len() + sent.len());
        let cached = subscriptions()
            .flat_map(|it| &it.cached)
            .map(|(name, handle)| name.len() + handle.estimated_bytes());
        let entries = names
            .chain(sent)
            .chain(cached)
            .map(|bytes| bytes + ENTRY_OVERHEAD_BYTES);
        self.client_id.capacity() + self.preferred_zone.as_ref().map_or(0, String::len) + entries.sum::<usize>()
    }

    pub(super) fn client_id(&self) -> &str {
        &self.client_id
    }

    /// Returns the first invalid resource name in the subscriptions, if any, along with the reason why it is invalid.
    pub(super) fn invalid_name(&self) -> Option<(&String, &String)> {
        let mut names = self.subscriptions.values().flat_map(|subscription| &subscription.names);
        names.find_map(|(name, target)| Some((name, target.as_ref().err()?)))
    }

    /// Returns true if some resources haven't been built yet. In that case, the caller must call
    /// [`Session::build_responses`] again before applying the next request.
    pub(super) fn has_backlog(&self) -> bool {
        self.subscriptions.values().any(|it| !it.backlog.is_empty())
    }

    /// Returns the responses that bring the client up to date with `state`. If the endpoint resources don't fit in one
    /// batch, the remaining resources stay in the backlog for the next call.
    pub(super) fn build_responses(&mut self, state: &State, changed: &ChangedServices) -> Vec<DiscoveryResponse> {
        let mut responses = Vec::new();
        let mut changed_clusters = Vec::new();
        for (&kind, subscription) in &mut self.subscriptions {
            if kind == ResourceType::Endpoints {
                // Envoy doesn't use a changed cluster until it has received the endpoints again.
                for name in &changed_clusters {
                    subscription.sent.remove(name);
                }
            }
            let zone = self.preferred_zone.as_deref();
            let updates = subscription.update(kind, state, &self.remotes, changed, zone, &self.cache);
            if kind == ResourceType::Cluster {
                changed_clusters.extend(updates.iter().map(|(name, _)| name.clone()));
            }
            if !std::mem::take(&mut subscription.needs_response) && updates.is_empty() {
                continue;
            }
            let batches = if kind.needs_complete_responses() {
                vec![subscription.sent.values().cloned().collect()]
            } else {
                split(updates.into_iter().filter_map(|(_, resource)| resource))
            };
            let mut errors = subscription.errors();
            for batch in batches {
                self.last_nonce += 1;
                let to_any = |value| Any {
                    type_url: kind.url().into(),
                    value,
                };
                responses.push(DiscoveryResponse {
                    version_info: state.revision().to_string(),
                    resources: batch.into_iter().map(to_any).collect(),
                    type_url: kind.url().into(),
                    nonce: self.last_nonce.to_string(),
                    resource_errors: std::mem::take(&mut errors),
                });
            }
        }
        responses
    }
}

impl Subscription {
    /// Replaces the requested names. Returns true if the subscription changed.
    fn set_names(&mut self, mut names: BTreeSet<String>, datacenters: &Datacenters) -> bool {
        self.has_subscribed_by_name |= !names.is_empty();
        let is_wildcard = names.remove(WILDCARD) || !self.has_subscribed_by_name;
        if is_wildcard == self.is_wildcard && names.iter().eq(self.names.keys()) {
            return false;
        }
        self.needs_response |= is_wildcard || names.iter().any(|name| !self.names.contains_key(name));
        self.sent
            .retain(|name, _| names.contains(name) || (is_wildcard && !self.names.contains_key(name)));
        self.cached.retain(|name, _| names.contains(name));
        self.is_wildcard = is_wildcard;
        self.names = names
            .into_iter()
            .map(|name| (name.clone(), parse_known_target(&name, datacenters)))
            .collect();
        true
    }

    fn max_names_per_service(&self) -> usize {
        let mut counts: BTreeMap<_, usize> = BTreeMap::new();
        for target in self.names.values().flatten() {
            *counts.entry(&target.service).or_default() += 1;
        }
        counts.into_values().max().unwrap_or_default()
    }

    /// Rebuilds the resources that may have changed, and records them as sent. Returns the name and contents of each
    /// resource that did change. The contents are `None` if the resource was deleted.
    fn update(
        &mut self,
        kind: ResourceType,
        state: &State,
        remotes: &Remotes,
        changed: &ChangedServices,
        preferred_zone: Option<&str>,
        cache: &Arc<EndpointCache>,
    ) -> Vec<(String, Option<Vec<u8>>)> {
        let (mut updates, mut bytes) = (Vec::new(), 0);
        self.backlog.extend(self.candidates(kind, state, changed));
        while (kind != ResourceType::Endpoints || bytes < BUILD_BATCH_TARGET_BYTES)
            && let Some((name, target)) = self.backlog.pop_first()
        {
            if !self.names.contains_key(&name) && target.instances(state).next().is_none() {
                updates.extend(self.sent.remove(&name).map(|_| (name, None)));
                continue;
            }
            let was_sent = self.sent.contains_key(&name);
            let layers = remotes.layers(&target, state, was_sent);
            if layers.is_none() && (kind == ResourceType::Endpoints || was_sent) {
                continue;
            }
            let layers = layers.unwrap_or_default();
            let build = || kind.build(&name, &target, &layers, preferred_zone);
            let resource = if kind == ResourceType::Endpoints {
                let entry = self.cached.entry(name.clone());
                let handle = entry.or_insert_with(|| Handle::new(cache, &name, preferred_zone));
                handle.get_or_build(&target, &layers, build)
            } else {
                Arc::new(build())
            };
            bytes += resource.bytes.len();
            if self.sent.get(&name) != Some(&resource.fingerprint) {
                self.sent.insert(name.clone(), resource.fingerprint.clone());
                updates.push((name, Some(resource.bytes.clone())));
            }
        }
        updates
    }

    /// Returns the resources that are affected by the changes, or that the client doesn't have yet.
    fn candidates(&self, kind: ResourceType, state: &State, changed: &ChangedServices) -> BTreeMap<String, Target> {
        let is_affected = |target: &Target| match changed {
            ChangedServices::All => true,
            ChangedServices::Services(services) => services.contains(&target.service),
        };
        let named = self
            .names
            .iter()
            .filter_map(|(name, target)| Some((name, target.as_ref().ok()?)));
        let named = named.filter(|(name, target)| is_affected(target) || !self.sent.contains_key(*name));
        let mut candidates: BTreeMap<_, _> = named.map(|(name, target)| (name.clone(), target.clone())).collect();
        match changed {
            _ if !self.is_wildcard || kind != ResourceType::Cluster => {}
            ChangedServices::Services(services) if !self.needs_response => {
                candidates.extend(services.iter().cloned().map(Target::of_service));
            }
            ChangedServices::All | ChangedServices::Services(_) => {
                let services = state.services(None, None);
                candidates.extend(services.map(|summary| Target::of_service((summary.namespace, summary.service))));
                candidates.extend(
                    self.sent
                        .keys()
                        .filter_map(|name| Some((name.clone(), Target::parse(name).ok()?))),
                );
            }
        }
        candidates
    }

    fn errors(&self) -> Vec<xds::ResourceError> {
        let to_error = |(name, target): (&String, &Result<Target, String>)| {
            Some(xds::ResourceError {
                error_detail: Some(tonic_types::Status {
                    code: Code::NotFound.into(),
                    message: target.as_ref().err()?.clone(),
                    details: Vec::new(),
                }),
                resource_name: Some(xds::ResourceName { name: name.clone() }),
            })
        };
        self.names.iter().filter_map(to_error).collect()
    }
}

fn parse_known_target(name: &str, datacenters: &Datacenters) -> Result<Target, String> {
    let target = Target::parse(name)?;
    if let Some(Datacenter::Named(name)) = &target.datacenter {
        datacenters
            .find(name, &target.selector())
            .map_err(|error| format!("invalid datacenter: {error}"))?;
    }
    Ok(target)
}

fn preferred_zone(node: &xds::Node) -> Option<String> {
    let is_enabled = node.metadata.as_ref()?.fields.get(PREFER_ZONE_KEY)?.kind == Some(Kind::BoolValue(true));
    let zone = &node.locality.as_ref()?.zone;
    // No instance has a longer zone, and the cache would store it for each name.
    (is_enabled && (1..=LABEL_MAX_BYTES).contains(&zone.len())).then(|| zone.clone())
}

/// Groups resources into batches of about [`RESPONSE_TARGET_BYTES`]. Returns at least one batch.
fn split(resources: impl Iterator<Item = Vec<u8>>) -> Vec<Vec<Vec<u8>>> {
    let (mut batches, mut batch, mut bytes) = (Vec::new(), Vec::new(), 0);
    for resource in resources {
        if !batch.is_empty() && bytes + resource.len() > RESPONSE_TARGET_BYTES {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
        bytes += resource.len();
        batch.push(resource);
    }
    batches.push(batch);
    batches
}
