//! The four types of xDS resources, and how each is built from the registry.
//!
//! A gRPC client resolves a listener, a route, a cluster and its endpoints, all under one name. All four are served
//! even if the service has no instances, because a client waits 15 s for a missing resource.

use prost::Message;
use prost_types::Any;
use sha2::{Digest as _, Sha256};

use super::{endpoints::load_assignment, layers::Layer, target::Target};
use crate::{
    model::limits::{FAILURES_BEFORE_SKIP, SKIP_MAX_S, SKIP_STEP_S},
    wire::xds,
};

const TYPE_URL_PREFIX: &str = "type.googleapis.com/";
const CONNECTION_MANAGER_TYPE: &str =
    "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager";
const ROUTER_TYPE: &str = "envoy.extensions.filters.http.router.v3.Router";
const PROTOCOL_OPTIONS_TYPE: &str = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";

/// A type of resource. Updates are sent in this order, so that a route never refers to an unknown cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ResourceType {
    Cluster,
    Endpoints,
    Listener,
    Route,
}

/// An encoded resource.
#[derive(Debug)]
pub(super) struct Resource {
    pub(super) bytes: Vec<u8>,
    /// The value by which a session remembers that it has sent the resource. For the types whose responses must be
    /// complete, it is the encoded resource. For the others, it is a hash.
    pub(super) fingerprint: Vec<u8>,
}

impl ResourceType {
    pub(super) const ALL: [Self; 4] = [Self::Cluster, Self::Endpoints, Self::Listener, Self::Route];

    pub(super) fn url(self) -> &'static str {
        match self {
            Self::Cluster => "type.googleapis.com/envoy.config.cluster.v3.Cluster",
            Self::Endpoints => "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
            Self::Listener => "type.googleapis.com/envoy.config.listener.v3.Listener",
            Self::Route => "type.googleapis.com/envoy.config.route.v3.RouteConfiguration",
        }
    }

    /// Returns true if each response must contain all subscribed resources, because clients treat an omitted resource
    /// as deleted.
    pub(super) fn needs_complete_responses(self) -> bool {
        matches!(self, Self::Cluster | Self::Listener)
    }

    /// Builds and encodes the resource of this type that is named `name`.
    pub(super) fn build(self, name: &str, target: &Target, layers: &[Layer], preferred_zone: Option<&str>) -> Resource {
        let bytes = match self {
            Self::Cluster => cluster(name, uses_http2(target, layers)).encode_to_vec(),
            Self::Endpoints => load_assignment(name, target, layers, preferred_zone).encode_to_vec(),
            Self::Listener => listener(name).encode_to_vec(),
            Self::Route => route(name).encode_to_vec(),
        };
        let fingerprint = if self.needs_complete_responses() {
            bytes.clone()
        } else {
            Sha256::digest(&bytes).to_vec()
        };
        Resource { bytes, fingerprint }
    }
}

fn listener(name: &str) -> xds::Listener {
    let manager = xds::HttpConnectionManager {
        stat_prefix: name.into(),
        route_config: Some(route(name)),
        http_filters: vec![xds::HttpFilter {
            name: "envoy.filters.http.router".into(),
            typed_config: Some(pack(ROUTER_TYPE, &())),
        }],
    };
    xds::Listener {
        name: name.into(),
        api_listener: Some(xds::ApiListener {
            api_listener: Some(pack(CONNECTION_MANAGER_TYPE, &manager)),
        }),
    }
}

fn route(name: &str) -> xds::RouteConfiguration {
    xds::RouteConfiguration {
        name: name.into(),
        virtual_hosts: vec![xds::VirtualHost {
            name: name.into(),
            domains: vec!["*".into()],
            routes: vec![xds::Route {
                r#match: Some(xds::RouteMatch { prefix: "/".into() }),
                route: Some(xds::RouteAction { cluster: name.into() }),
            }],
        }],
    }
}

fn cluster(name: &str, uses_http2: bool) -> xds::Cluster {
    let http2 = xds::HttpProtocolOptions {
        explicit_http_config: Some(xds::ExplicitHttpConfig {
            http2_protocol_options: Some(xds::Http2ProtocolOptions {}),
        }),
    };
    let protocol_options = uses_http2.then(|| (PROTOCOL_OPTIONS_TYPE.into(), pack(PROTOCOL_OPTIONS_TYPE, &http2)));
    xds::Cluster {
        name: name.into(),
        r#type: xds::cluster::DiscoveryType::Eds.into(),
        eds_cluster_config: Some(xds::EdsClusterConfig {
            eds_config: Some(xds::ConfigSource {
                ads: Some(xds::AggregatedConfigSource {}),
                resource_api_version: xds::ApiVersion::V3.into(),
            }),
        }),
        outlier_detection: Some(outlier_detection()),
        // By default, Envoy ignores the status of endpoints if fewer than half of them are healthy.
        common_lb_config: Some(xds::CommonLbConfig {
            healthy_panic_threshold: Some(xds::Percent { value: 0.0 }),
        }),
        typed_extension_protocol_options: protocol_options.into_iter().collect(),
    }
}

/// Returns the libraries' policy for instances that fail calls.
fn outlier_detection() -> xds::OutlierDetection {
    let seconds = |seconds: u32| {
        Some(prost_types::Duration {
            seconds: seconds.into(),
            nanos: 0,
        })
    };
    xds::OutlierDetection {
        consecutive_5xx: Some(FAILURES_BEFORE_SKIP),
        base_ejection_time: seconds(SKIP_STEP_S),
        max_ejection_time: seconds(SKIP_MAX_S),
        max_ejection_percent: Some(50),
        enforcing_success_rate: Some(0),
        // gRPC can't count failures in a row. It skips an instance that has failed all calls of an interval.
        interval: seconds(1),
        failure_percentage_threshold: Some(99),
        enforcing_failure_percentage: Some(100),
        failure_percentage_minimum_hosts: Some(2),
        failure_percentage_request_volume: Some(FAILURES_BEFORE_SKIP),
    }
}

/// Returns true if the target's port speaks HTTP/2, according to the first instance that has the port.
fn uses_http2(target: &Target, layers: &[Layer]) -> bool {
    let is_http2 = |text: &str| text.eq_ignore_ascii_case("grpc") || text.eq_ignore_ascii_case("http2");
    let mut instances = layers.iter().flat_map(|(_, state)| target.instances(state));
    match instances.find_map(|instance| target.port_of(instance)) {
        Some(port) => is_http2(&port.name) || is_http2(&port.protocol),
        None => target.port.as_deref().is_some_and(is_http2),
    }
}

fn pack(type_name: &str, message: &impl Message) -> Any {
    Any {
        type_url: format!("{TYPE_URL_PREFIX}{type_name}"),
        value: message.encode_to_vec(),
    }
}
