//! Converts the instances of a service to xDS endpoints.
//!
//! gRPC rejects all endpoints of a service if any endpoint's host isn't an IP address, if an address occurs twice, if
//! the sum of the weights at one priority level overflows 32 bits, or if a priority level is skipped. This module
//! ensures that none of these cases occurs.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use super::{layers::Layer, target::Target};
use crate::{
    model::{Instance, SplitWeights, Status, limits::WEIGHT_MAX},
    registry::State,
    wire::xds::{self, HealthStatus},
};

/// The limit on the sum of all weights. It leaves headroom in a `u32` for rounding each weight up.
const WEIGHT_SUM_MAX: u64 = 1 << 31;

pub(super) fn load_assignment(
    name: &str,
    target: &Target,
    layers: &[Layer],
    preferred_zone: Option<&str>,
) -> xds::ClusterLoadAssignment {
    let (mut endpoints, mut taken) = (Vec::<xds::LocalityLbEndpoints>::new(), BTreeSet::new());
    for (remote, state) in layers {
        let mut instances = latest_by_address(target, state);
        instances.retain(|address, it| (it.is_serving() || it.status() == Status::Draining) && taken.insert(*address));
        let priority = endpoints
            .iter()
            .map(|locality| locality.priority + 1)
            .max()
            .unwrap_or(0);
        // Zones of the same name in two datacenters have nothing in common.
        let prefix = remote.as_ref().map(|name| format!("{name}-")).unwrap_or_default();
        endpoints.extend(localities(
            &instances,
            &prefix,
            priority,
            preferred_zone.filter(|_| remote.is_none()),
        ));
    }
    xds::ClusterLoadAssignment {
        cluster_name: name.into(),
        endpoints,
    }
}

/// Returns the localities of one datacenter, which have `priority`, or the next one outside the preferred zone.
fn localities(
    instances: &BTreeMap<SocketAddr, &Instance>,
    prefix: &str,
    priority: u32,
    preferred_zone: Option<&str>,
) -> Vec<xds::LocalityLbEndpoints> {
    let serving = || instances.values().copied().filter(|instance| instance.is_serving());
    // A version keeps its share even if the preferred zone has no instance of it.
    let local = serving().filter(|instance| preferred_zone == Some(instance.spec.zone.as_str()));
    let local_versions = BTreeSet::from_iter(local.map(split_version));
    let is_fallback = |instance: &Instance| {
        local_versions.contains(split_version(instance)) && preferred_zone != Some(instance.spec.zone.as_str())
    };
    let splits = [false, true].map(|level| {
        let loads = serving().filter(|instance| is_fallback(instance) == level);
        SplitWeights::new(loads.map(Instance::load))
    });
    let weight_of = |instance: &Instance| match &splits[usize::from(is_fallback(instance))] {
        Some(split) => split.weight(instance.load(), WEIGHT_MAX),
        None => instance.spec.weight,
    };
    let weight_sum: u64 = serving().map(|instance| u64::from(weight_of(instance))).sum();
    let divisor = u32::try_from(weight_sum.div_ceil(WEIGHT_SUM_MAX))
        .unwrap_or(u32::MAX)
        .max(1);

    // gRPC's round robin ignores the weights of endpoints, so each weight needs a locality of its own.
    let mut localities: BTreeMap<_, Vec<xds::LbEndpoint>> = BTreeMap::new();
    for (address, instance) in instances {
        let spec = &instance.spec;
        let endpoint = endpoint(*address, instance, weight_of(instance).div_ceil(divisor).max(1));
        localities
            .entry((
                &spec.region,
                &spec.zone,
                spec.weight,
                split_version(instance),
                is_fallback(instance),
            ))
            .or_default()
            .push(endpoint);
    }
    let localities = localities
        .into_iter()
        .map(|((region, zone, weight, version, is_fallback), lb_endpoints)| {
            let separator = if version.is_empty() { "" } else { "-" };
            let healthy = lb_endpoints
                .iter()
                .filter(|endpoint| endpoint.health_status() == HealthStatus::Healthy);
            let weight_sum: u32 = healthy.filter_map(|endpoint| endpoint.load_balancing_weight).sum();
            xds::LocalityLbEndpoints {
                locality: Some(xds::Locality {
                    region: region.to_string(),
                    zone: zone.to_string(),
                    sub_zone: format!("{prefix}weight-{weight}{separator}{version}"),
                }),
                lb_endpoints,
                // Envoy rejects a weight of 0.
                load_balancing_weight: Some(weight_sum.max(1)),
                priority: priority + u32::from(is_fallback),
            }
        });
    localities.collect()
}

/// Returns the version of an instance that has a share of a split, and otherwise "".
fn split_version(instance: &Instance) -> &str {
    if instance.marks.share > 0 {
        &instance.spec.version
    } else {
        ""
    }
}

/// Returns the target's instances, keyed by socket address. Skips instances that lack the target's port or whose host
/// isn't an IP address. If several instances share an address, keeps the most recently modified one. A rule also
/// rewrites the records of dead processes, so one that a rule drains comes last.
fn latest_by_address<'a>(target: &'a Target, state: &'a State) -> BTreeMap<SocketAddr, &'a Instance> {
    let rank = |it: &Instance| (it.marks.rule.is_none(), it.recency());
    let mut latest: BTreeMap<_, &Instance> = BTreeMap::new();
    for instance in target.instances(state) {
        let Some(port) = target.port_of(instance) else { continue };
        let Ok(ip) = instance.spec.host_of(port).parse::<IpAddr>() else {
            continue;
        };
        let entry = latest
            .entry(SocketAddr::new(ip.to_canonical(), port.number))
            .or_insert(instance);
        if rank(instance) > rank(entry) {
            *entry = instance;
        }
    }
    latest
}

fn endpoint(address: SocketAddr, instance: &Instance, weight: u32) -> xds::LbEndpoint {
    let health_status = if instance.is_serving() {
        HealthStatus::Healthy
    } else {
        HealthStatus::Draining
    };
    let socket_address = Some(xds::SocketAddress {
        address: address.ip().to_string(),
        port_value: address.port().into(),
    });
    xds::LbEndpoint {
        endpoint: Some(xds::Endpoint {
            address: Some(xds::Address { socket_address }),
        }),
        health_status: health_status.into(),
        load_balancing_weight: Some(weight),
    }
}
