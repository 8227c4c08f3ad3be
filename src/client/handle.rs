//! The [`Client`] and its options.

use std::{sync::Arc, time::Duration};

use roster_api::{transport::Connector, v1};
use tonic_health::pb::HealthCheckResponse;

use super::{Clock, DEFAULT_ENDPOINTS, Endpoint, Endpoints, Error};

/// See [`roster_client::Options`].
#[derive(Clone, Debug)]
pub struct Options {
    pub timeout: Duration,
    pub unavailable_patience: Duration,
    pub unreachable_patience: Duration,
    pub connect_timeout: Duration,
    pub spread: bool,
    pub connector: Connector,
    pub clock: Clock,
    pub jitter_seed: Option<u64>,
}

impl Default for Options {
    fn default() -> Self {
        let defaults = roster_client::Options::default();
        Self {
            timeout: defaults.timeout,
            unavailable_patience: defaults.unavailable_timeout,
            unreachable_patience: defaults.unreachable_timeout,
            connect_timeout: defaults.connect_timeout,
            spread: defaults.random_start,
            connector: defaults.connector,
            clock: defaults.clock,
            jitter_seed: defaults.jitter_seed,
        }
    }
}

impl From<Options> for roster_client::Options {
    fn from(options: Options) -> Self {
        Self {
            timeout: options.timeout,
            unavailable_timeout: options.unavailable_patience,
            unreachable_timeout: options.unreachable_patience,
            connect_timeout: options.connect_timeout,
            random_start: options.spread,
            connector: options.connector,
            clock: options.clock,
            jitter_seed: options.jitter_seed,
            // This client calls no other nodes than its endpoints, which `Client::only` relies on.
            discover_members: false,
            token: None,
            runtime: None,
        }
    }
}

/// A node of the cluster. The type has no values, because no public function has ever returned one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Node {}

/// See [`roster_client::Client`].
#[derive(Clone, Debug)]
pub struct Client {
    pub(super) inner: roster_client::Client,
    endpoints: Arc<Endpoints>,
    options: Options,
}

impl Client {
    pub fn new(endpoints: Endpoints, options: Options) -> Self {
        Self {
            inner: roster_client::Client::new(endpoints.inner.clone(), options.clone().into()),
            endpoints: Arc::new(endpoints),
            options,
        }
    }

    /// Creates a client for [`DEFAULT_ENDPOINTS`].
    pub fn local() -> Self {
        Self::new(
            DEFAULT_ENDPOINTS.parse().expect("the default is valid"),
            Options::default(),
        )
    }

    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        let mut client = self.clone();
        client.inner = self.inner.with_timeout(timeout);
        client.options.timeout = timeout;
        client
    }

    /// Returns a client with the same options that calls only one node.
    #[must_use]
    pub fn only(&self, endpoint: Endpoint) -> Self {
        Self::new(endpoint.into(), self.options.clone())
    }

    pub fn endpoints(&self) -> &Endpoints {
        &self.endpoints
    }

    pub fn options(&self) -> &Options {
        &self.options
    }

    pub fn endpoint(&self, node: Node) -> &Endpoint {
        match node {}
    }

    pub async fn whole_lease(&self, request: v1::GetLeaseRequest) -> Result<v1::GetLeaseResponse, Error> {
        Ok(self.inner.lease_with_all_keys(request).await?)
    }
}

/// Defines methods that call the inner client's method of the same name and convert its error.
macro_rules! forward_calls {
    ($(fn $name:ident($($argument:ident: $input:ty)?) -> $output:ty;)*) => {
        impl Client {$(
            pub async fn $name(&self, $($argument: $input)?) -> Result<$output, Error> {
                Ok(self.inner.$name($($argument)?).await?)
            }
        )*}
    };
}

forward_calls! {
    fn register(request: v1::RegisterRequest) -> v1::RegisterResponse;
    fn batch_register(request: v1::BatchRegisterRequest) -> v1::BatchRegisterResponse;
    fn update(request: v1::UpdateRequest) -> v1::UpdateResponse;
    fn deregister(request: v1::DeregisterRequest) -> v1::DeregisterResponse;
    fn get(request: v1::GetRequest) -> v1::GetResponse;
    fn list(request: v1::ListRequest) -> v1::ListResponse;
    fn list_all(request: v1::ListRequest) -> v1::ListResponse;
    fn list_services(request: v1::ListServicesRequest) -> v1::ListServicesResponse;
    fn list_all_services(request: v1::ListServicesRequest) -> v1::ListServicesResponse;
    fn list_namespaces(request: v1::ListNamespacesRequest) -> v1::ListNamespacesResponse;
    fn list_all_namespaces(request: v1::ListNamespacesRequest) -> v1::ListNamespacesResponse;
    fn grant_lease(request: v1::GrantLeaseRequest) -> v1::GrantLeaseResponse;
    fn lease(request: v1::GetLeaseRequest) -> v1::GetLeaseResponse;
    fn list_leases(request: v1::ListLeasesRequest) -> v1::ListLeasesResponse;
    fn list_all_leases(request: v1::ListLeasesRequest) -> v1::ListLeasesResponse;
    fn revoke_lease(lease_id: i64) -> v1::RevokeLeaseResponse;
    fn renew(lease_ids: Vec<i64>) -> v1::RenewResponse;
    fn node_status() -> v1::GetNodeStatusResponse;
    fn members() -> v1::ListMembersResponse;
    fn state_hash(at_index: i64) -> v1::GetStateHashResponse;
    fn health(service: &str) -> HealthCheckResponse;
}
