//! One [`Client`] method for each unary RPC, and methods that read all pages of a list.

use std::time::Duration;

use roster_api::{
    error::Reason,
    v1::{
        self, cluster_client::ClusterClient, leases_client::LeasesClient, registry_client::RegistryClient,
        renew_result::Outcome,
    },
};
use tokio::time::Instant;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_client::HealthClient};

use crate::{Client, Error, ErrorKind, client::TimedResponse, request_id, retry::CallKind};

/// The maximum number of attempts to read a list whose page tokens expire.
const LIST_ATTEMPTS_MAX: u32 = 5;
/// The maximum number of pages of one list. No cluster has enough instances to reach it.
const PAGES_MAX: usize = 100_000;
/// The maximum backoff before unconfirmed renewals are retried.
const RENEW_BACKOFF_MAX: Duration = Duration::from_millis(400);

/// Wraps a method of a generated stub for [`Client::call`].
macro_rules! stub {
    ($stub:ident::$method:ident) => {
        |channel, request| async move { $stub::new(channel).$method(request).await }
    };
}

/// Sends a read, with retries.
macro_rules! read_rpc {
    ($client:ident, $stub:ident::$method:ident, $request:ident) => {{
        let call = $client.call(CallKind::Read, $request, stub!($stub::$method));
        Ok(call.await?.response)
    }};
}

/// Sends a write, with retries. All attempts carry the same `request_id`.
macro_rules! write_rpc {
    ($client:ident, $stub:ident::$method:ident, $request:ident) => {{
        let mut request = $request;
        if request.request_id.is_empty() {
            request.request_id = request_id();
        }
        let call = $client.call(CallKind::Write, request, stub!($stub::$method));
        Ok(call.await?.response)
    }};
}

impl Client {
    /// Registers an instance.
    ///
    /// After retries, the response describes the first attempt that was applied. If they took longer than the TTL, the
    /// instance may already have expired. [`Registration`](crate::Registration) handles this case.
    pub async fn register(&self, request: v1::RegisterRequest) -> Result<v1::RegisterResponse, Error> {
        write_rpc!(self, RegistryClient::register, request)
    }

    /// Like [`Client::register`], but also returns the send time. The request must have a `request_id`.
    pub(crate) async fn register_timed(
        &self,
        request: v1::RegisterRequest,
    ) -> Result<TimedResponse<v1::RegisterResponse>, Error> {
        self.call(CallKind::Write, request, stub!(RegistryClient::register))
            .await
    }

    /// Atomically registers up to 1,000 instances, which share one lease or are permanent.
    pub async fn batch_register(&self, request: v1::BatchRegisterRequest) -> Result<v1::BatchRegisterResponse, Error> {
        write_rpc!(self, RegistryClient::batch_register, request)
    }

    /// Changes some fields of an instance. Fails with `INSTANCE_NOT_FOUND` if the instance doesn't exist.
    pub async fn update(&self, request: v1::UpdateRequest) -> Result<v1::UpdateResponse, Error> {
        write_rpc!(self, RegistryClient::update, request)
    }

    /// Removes an instance. Succeeds even if the instance doesn't exist.
    pub async fn deregister(&self, request: v1::DeregisterRequest) -> Result<v1::DeregisterResponse, Error> {
        write_rpc!(self, RegistryClient::deregister, request)
    }

    /// Reads an instance. Fails with `INSTANCE_NOT_FOUND` if the instance doesn't exist.
    pub async fn get(&self, request: v1::GetRequest) -> Result<v1::GetResponse, Error> {
        read_rpc!(self, RegistryClient::get, request)
    }

    /// Reads one page of instances. Fails with `PAGE_EXPIRED` if the page token is too old.
    pub async fn list(&self, request: v1::ListRequest) -> Result<v1::ListResponse, Error> {
        read_rpc!(self, RegistryClient::list, request)
    }

    /// Reads all pages at one revision, and returns them as one response. Restarts if a page token expires.
    pub async fn list_all(&self, request: v1::ListRequest) -> Result<v1::ListResponse, Error> {
        self.read_all_pages(request, Self::list).await
    }

    /// Reads one page of services.
    pub async fn list_services(&self, request: v1::ListServicesRequest) -> Result<v1::ListServicesResponse, Error> {
        read_rpc!(self, RegistryClient::list_services, request)
    }

    /// Reads all services. See [`Client::list_all`].
    pub async fn list_all_services(&self, request: v1::ListServicesRequest) -> Result<v1::ListServicesResponse, Error> {
        self.read_all_pages(request, Self::list_services).await
    }

    /// Reads one page of namespaces.
    pub async fn list_namespaces(
        &self,
        request: v1::ListNamespacesRequest,
    ) -> Result<v1::ListNamespacesResponse, Error> {
        read_rpc!(self, RegistryClient::list_namespaces, request)
    }

    /// Reads all namespaces. See [`Client::list_all`].
    pub async fn list_all_namespaces(
        &self,
        request: v1::ListNamespacesRequest,
    ) -> Result<v1::ListNamespacesResponse, Error> {
        self.read_all_pages(request, Self::list_namespaces).await
    }

    /// Reads one page of leases.
    pub async fn list_leases(&self, request: v1::ListLeasesRequest) -> Result<v1::ListLeasesResponse, Error> {
        read_rpc!(self, LeasesClient::list_leases, request)
    }

    /// Reads all leases. See [`Client::list_all`].
    pub async fn list_all_leases(&self, request: v1::ListLeasesRequest) -> Result<v1::ListLeasesResponse, Error> {
        self.read_all_pages(request, Self::list_leases).await
    }

    /// Reads a lease and one page of its instance keys. Fails with `LEASE_NOT_FOUND` if the lease doesn't exist.
    pub async fn lease(&self, request: v1::GetLeaseRequest) -> Result<v1::GetLeaseResponse, Error> {
        read_rpc!(self, LeasesClient::get_lease, request)
    }

    /// Reads a lease and all its instance keys. See [`Client::list_all`].
    pub async fn lease_with_all_keys(&self, request: v1::GetLeaseRequest) -> Result<v1::GetLeaseResponse, Error> {
        self.read_all_pages(request, Self::lease).await
    }

    /// Grants a lease.
    pub async fn grant_lease(&self, request: v1::GrantLeaseRequest) -> Result<v1::GrantLeaseResponse, Error> {
        write_rpc!(self, LeasesClient::grant_lease, request)
    }

    /// Revokes a lease and removes its instances. Succeeds even if the lease doesn't exist.
    pub async fn revoke_lease(&self, lease_id: i64) -> Result<v1::RevokeLeaseResponse, Error> {
        let request = v1::RevokeLeaseRequest {
            lease_id,
            ..Default::default()
        };
        write_rpc!(self, LeasesClient::revoke_lease, request)
    }

    /// Renews leases once. A missing lease is reported in the response, not as an error.
    ///
    /// If any renewal is unconfirmed, all are retried on the next node until `timeout` or `unavailable_timeout`
    /// elapses. The response may then still contain `UNCONFIRMED` results.
    pub async fn renew(&self, lease_ids: Vec<i64>) -> Result<v1::RenewResponse, Error> {
        let started_at = Instant::now();
        let timeout = self.options.timeout.min(self.options.unavailable_timeout);
        let mut backoff = self.backoff(RENEW_BACKOFF_MAX);
        let mut request = v1::RenewRequest { seq: 0, lease_ids };
        loop {
            let node = self.nodes.current();
            let call = self.call(CallKind::Write, request.clone(), stub!(LeasesClient::renew));
            let response = call.await?.response;
            let is_unconfirmed = |result: &v1::RenewResult| result.outcome() == Outcome::Unconfirmed;
            if !response.results.iter().any(is_unconfirmed) || started_at.elapsed() >= timeout {
                return Ok(response);
            }
            self.nodes.fail_over(node);
            request.seq += 1;
            if let Some(delay) = backoff.on_failure() {
                tokio::time::sleep(delay).await;
            }
        }
    }

    /// Returns the local status of one node. Use [`Client::for_node`] to choose the node.
    pub async fn node_status(&self) -> Result<v1::GetNodeStatusResponse, Error> {
        let request = v1::GetNodeStatusRequest {};
        read_rpc!(self, ClusterClient::get_node_status, request)
    }

    /// Returns the cluster's members from one node's local state.
    pub async fn members(&self) -> Result<v1::ListMembersResponse, Error> {
        let request = v1::ListMembersRequest {};
        read_rpc!(self, ClusterClient::list_members, request)
    }

    /// Returns the cluster-wide settings.
    pub async fn settings(&self) -> Result<v1::GetSettingsResponse, Error> {
        let request = v1::GetSettingsRequest::default();
        read_rpc!(self, ClusterClient::get_settings, request)
    }

    /// Changes the given cluster-wide settings. Fails with `INVALID_FIELD` if a limit is below the current usage.
    pub async fn change_settings(&self, settings: v1::Settings) -> Result<v1::ChangeSettingsResponse, Error> {
        let request = v1::ChangeSettingsRequest {
            settings: Some(settings),
            ..Default::default()
        };
        write_rpc!(self, ClusterClient::change_settings, request)
    }

    /// Returns a hash of the node's state at a log index, or of its current state if `at_index` is 0. Fails if the node
    /// has already applied a later index.
    pub async fn state_hash(&self, at_index: i64) -> Result<v1::GetStateHashResponse, Error> {
        let request = v1::GetStateHashRequest { at_index };
        read_rpc!(self, ClusterClient::get_state_hash, request)
    }

    /// Queries the node's gRPC health service. The service `""` reports whether the process and its disk work, and
    /// `roster.v1.Registry` whether the node can serve linearizable reads.
    pub async fn health(&self, service: &str) -> Result<HealthCheckResponse, Error> {
        let request = HealthCheckRequest {
            service: service.into(),
        };
        read_rpc!(self, HealthClient::check, request)
    }

    async fn read_all_pages<P: Page>(
        &self,
        request: P::Request,
        read_page: impl AsyncFn(&Self, P::Request) -> Result<P, Error>,
    ) -> Result<P, Error> {
        for _ in 0..LIST_ATTEMPTS_MAX {
            let mut response = read_page(self, request.clone()).await?;
            for _ in 0..PAGES_MAX {
                let Some(next_request) = response.next_request(&request) else {
                    return Ok(response);
                };
                match read_page(self, next_request).await {
                    Ok(page) => response.append(page),
                    Err(error) if error.reason() == Some(Reason::PageExpired) => break,
                    Err(error) => return Err(error),
                }
            }
        }
        Err(self.nodes.current().error(ErrorKind::PagesExpired(LIST_ATTEMPTS_MAX)))
    }
}

/// A response with one page of a list.
trait Page {
    type Request: Clone;

    /// Returns the request for the next page, or `None` if this is the last page.
    fn next_request(&self, request: &Self::Request) -> Option<Self::Request>;
    fn append(&mut self, next: Self);
}

macro_rules! impl_page {
    ($request:ident, $response:ident, $items:ident) => {
        impl Page for v1::$response {
            type Request = v1::$request;

            fn next_request(&self, request: &v1::$request) -> Option<v1::$request> {
                (!self.next_page_token.is_empty()).then(|| v1::$request {
                    page_token: self.next_page_token.clone(),
                    ..request.clone()
                })
            }

            fn append(&mut self, next: Self) {
                self.$items.extend(next.$items);
                self.next_page_token = next.next_page_token;
            }
        }
    };
}

impl_page!(ListRequest, ListResponse, instances);
impl_page!(ListServicesRequest, ListServicesResponse, services);
impl_page!(ListNamespacesRequest, ListNamespacesResponse, namespaces);
impl_page!(GetLeaseRequest, GetLeaseResponse, instances);
impl_page!(ListLeasesRequest, ListLeasesResponse, leases);

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(id: &str) -> v1::Instance {
        v1::Instance {
            key: Some(v1::InstanceKey {
                id: id.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn pages_join_in_order_and_keep_the_last_token() {
        let page = |id: &str, token: &str| v1::ListResponse {
            instances: vec![instance(id)],
            next_page_token: token.into(),
            ..Default::default()
        };
        let mut response = page("1", "a");
        let request = v1::ListRequest::default();
        assert_eq!(response.next_request(&request).unwrap().page_token, "a");
        response.append(page("2", ""));
        assert_eq!(response.instances, vec![instance("1"), instance("2")]);
        assert_eq!(response.next_request(&request), None);
    }
}
