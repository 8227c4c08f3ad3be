//! One [`Client`] method for each unary RPC, and methods that read all pages of a list.

use std::time::Duration;

use roster_api::{
    error::Reason,
    v1::{
        self, auth_client::AuthClient, cluster_client::ClusterClient, datacenters_client::DatacentersClient,
        history_client::HistoryClient, leases_client::LeasesClient, registry_client::RegistryClient,
        renew_result::Outcome,
    },
};
use tokio::time::Instant;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_client::HealthClient};

use crate::{Client, Error, ErrorKind, client::TimedResponse, request_id, retry::CallKind};

/// The maximum number of attempts to read a full list. An expired page token restarts the list.
const LIST_ATTEMPTS_MAX: u32 = 5;
/// A safety limit on the number of pages per list, far above what a real cluster returns.
const PAGES_MAX: usize = 100_000;
/// The maximum backoff before unconfirmed renewals are retried.
const RENEW_BACKOFF_MAX: Duration = Duration::from_millis(800);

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

/// Defines methods that send the caller's request unchanged, apart from the `request_id` of a write.
macro_rules! unary_methods {
    ($($(#[$doc:meta])* fn $name:ident($input:ident) -> $output:ident = $send:ident($stub:ident::$rpc:ident);)*) => {
        impl Client {$(
            $(#[$doc])*
            pub async fn $name(&self, request: v1::$input) -> Result<v1::$output, Error> {
                $send!(self, $stub::$rpc, request)
            }
        )*}
    };
}

unary_methods! {
    /// Registers an instance.
    ///
    /// After retries, the response describes the first attempt that was applied. If the retries took longer than the
    /// TTL, the instance may already have expired. [`Registration`](crate::Registration) handles this case.
    fn register(RegisterRequest) -> RegisterResponse = write_rpc(RegistryClient::register);
    /// Atomically registers up to 1,000 instances, which share one lease or are permanent.
    fn batch_register(BatchRegisterRequest) -> BatchRegisterResponse = write_rpc(RegistryClient::batch_register);
    /// Removes an instance. Succeeds even if the instance doesn't exist.
    fn deregister(DeregisterRequest) -> DeregisterResponse = write_rpc(RegistryClient::deregister);
    /// Updates selected fields of an instance. Fails with `INSTANCE_NOT_FOUND` if the instance doesn't exist.
    fn update(UpdateRequest) -> UpdateResponse = write_rpc(RegistryClient::update);
    /// Forces an instance's status to DRAINING until [`Client::undrain`] is called, regardless of the status that its
    /// owner sets.
    fn drain(DrainRequest) -> DrainResponse = write_rpc(RegistryClient::drain);
    /// Ends a drain.
    fn undrain(UndrainRequest) -> UndrainResponse = write_rpc(RegistryClient::undrain);
    /// Reads one page of drains.
    fn list_drains(ListDrainsRequest) -> ListDrainsResponse = read_rpc(RegistryClient::list_drains);
    /// Drains a host, a zone or a version, or splits a service by version.
    fn set_rule(SetRuleRequest) -> SetRuleResponse = write_rpc(RegistryClient::set_rule);
    /// Removes a rule.
    fn clear_rule(ClearRuleRequest) -> ClearRuleResponse = write_rpc(RegistryClient::clear_rule);
    /// Reads one page of rules.
    fn list_rules(ListRulesRequest) -> ListRulesResponse = read_rpc(RegistryClient::list_rules);
    /// Reports, for each node, how many watchers an instance has and how many of them have seen the given revision.
    fn count_watchers(CountWatchersRequest) -> CountWatchersResponse = read_rpc(RegistryClient::count_watchers);
    /// Reads an instance. Fails with `INSTANCE_NOT_FOUND` if the instance doesn't exist.
    fn get(GetRequest) -> GetResponse = read_rpc(RegistryClient::get);
    /// Reads one page of instances. Fails with `PAGE_EXPIRED` if the page token is too old.
    fn list(ListRequest) -> ListResponse = read_rpc(RegistryClient::list);
    /// Reads one page of services.
    fn list_services(ListServicesRequest) -> ListServicesResponse = read_rpc(RegistryClient::list_services);
    /// Reads one page of namespaces.
    fn list_namespaces(ListNamespacesRequest) -> ListNamespacesResponse = read_rpc(RegistryClient::list_namespaces);
    /// Reads the recent changes of an instance from one node's history. Use [`Client::for_node`] to choose the node.
    fn explain_instance(ExplainInstanceRequest) -> ExplainInstanceResponse = read_rpc(RegistryClient::explain_instance);
    /// Reads the recent removals of a service's instances.
    fn explain_service(ExplainServiceRequest) -> ExplainServiceResponse = read_rpc(HistoryClient::explain_service);
    /// Reads one page of the services whose last instance has expired or failed.
    fn list_lost_services(ListLostServicesRequest) -> ListLostServicesResponse =
        read_rpc(HistoryClient::list_lost_services);
    /// Stops reporting a service as lost.
    fn dismiss_lost_service(DismissLostServiceRequest) -> DismissLostServiceResponse =
        write_rpc(HistoryClient::dismiss_lost_service);
    /// Reads the watchers of a service on each node.
    fn list_watchers(ListWatchersRequest) -> ListWatchersResponse = read_rpc(HistoryClient::list_watchers);
    /// Reads one page of the versions of a key.
    fn list_key_versions(ListKeyVersionsRequest) -> ListKeyVersionsResponse =
        read_rpc(HistoryClient::list_key_versions);
    /// Erases the old values of a stored key.
    fn erase_key_versions(EraseKeyVersionsRequest) -> EraseKeyVersionsResponse =
        write_rpc(HistoryClient::erase_key_versions);
    /// Reads one page of the versioned keys with a prefix, as they were at an earlier point.
    fn list_keys_at(ListKeysAtRequest) -> ListKeysAtResponse = read_rpc(HistoryClient::list_keys_at);
    /// Reads one page of the timeline of changes.
    fn list_timeline(ListTimelineRequest) -> ListTimelineResponse = read_rpc(HistoryClient::list_timeline);
    /// Reads one page of leases.
    fn list_leases(ListLeasesRequest) -> ListLeasesResponse = read_rpc(LeasesClient::list_leases);
    /// Reads a lease and one page of its instance keys. Fails with `LEASE_NOT_FOUND` if the lease doesn't exist.
    fn lease(GetLeaseRequest) -> GetLeaseResponse = read_rpc(LeasesClient::get_lease);
    /// Grants a lease.
    fn grant_lease(GrantLeaseRequest) -> GrantLeaseResponse = write_rpc(LeasesClient::grant_lease);
    /// Creates a token. The request must have a `secret_hash`, so that it can be retried.
    fn create_token(CreateTokenRequest) -> CreateTokenResponse = write_rpc(AuthClient::create_token);
    /// Replaces the grants of a token.
    fn update_token(UpdateTokenRequest) -> UpdateTokenResponse = write_rpc(AuthClient::update_token);
    /// Reads one page of tokens.
    fn list_tokens(ListTokensRequest) -> ListTokensResponse = read_rpc(AuthClient::list_tokens);
    /// Reads the tokens that have certain secrets.
    #[doc(hidden)]
    fn look_up_tokens(LookUpTokensRequest) -> LookUpTokensResponse = read_rpc(AuthClient::look_up_tokens);
    /// Reads the revisions before which the services of certain tokens count as deregistered.
    #[doc(hidden)]
    fn token_cutoffs(GetTokenCutoffsRequest) -> GetTokenCutoffsResponse = read_rpc(AuthClient::get_token_cutoffs);
}

/// Defines methods that read all pages of a list by calling `$read_page`, and concatenate their `$items` fields.
macro_rules! paginated_methods {
    ($($(#[$doc:meta])* fn $name:ident($input:ident) -> $output:ident = $read_page:ident.$items:ident;)*) => {
        impl Client {$(
            $(#[$doc])*
            pub async fn $name(&self, request: v1::$input) -> Result<v1::$output, Error> {
                for _ in 0..LIST_ATTEMPTS_MAX {
                    let mut response = self.$read_page(request.clone()).await?;
                    for _ in 0..PAGES_MAX {
                        if response.next_page_token.is_empty() {
                            return Ok(response);
                        }
                        let page_token = response.next_page_token;
                        let page = match self.$read_page(v1::$input { page_token, ..request.clone() }).await {
                            Err(error) if error.reason() == Some(Reason::PageExpired) => break,
                            result => result?,
                        };
                        response.$items.extend(page.$items);
                        response.next_page_token = page.next_page_token;
                    }
                }
                Err(self.nodes.current().error(ErrorKind::PagesExpired(LIST_ATTEMPTS_MAX)))
            }
        )*}
    };
}

paginated_methods! {
    /// Reads all pages at one revision, and returns them as one response. Restarts if a page token expires.
    fn list_all(ListRequest) -> ListResponse = list.instances;
    /// Reads all services. See [`Client::list_all`].
    fn list_all_services(ListServicesRequest) -> ListServicesResponse = list_services.services;
    /// Reads all namespaces. See [`Client::list_all`].
    fn list_all_namespaces(ListNamespacesRequest) -> ListNamespacesResponse = list_namespaces.namespaces;
    /// Reads all drains. See [`Client::list_all`].
    fn list_all_drains(ListDrainsRequest) -> ListDrainsResponse = list_drains.drains;
    /// Reads all rules. Each page has a revision of its own.
    fn list_all_rules(ListRulesRequest) -> ListRulesResponse = list_rules.rules;
    /// Reads all lost services. Each page has a revision of its own.
    fn list_all_lost_services(ListLostServicesRequest) -> ListLostServicesResponse = list_lost_services.services;
    /// Reads all leases. See [`Client::list_all`].
    fn list_all_leases(ListLeasesRequest) -> ListLeasesResponse = list_leases.leases;
    /// Reads a lease and all its instance keys. See [`Client::list_all`].
    fn lease_with_all_keys(GetLeaseRequest) -> GetLeaseResponse = lease.instances;
}

impl Client {
    /// Like [`Client::register`], but also returns the send time. The request must have a `request_id`.
    pub(crate) async fn register_timed(
        &self,
        request: v1::RegisterRequest,
    ) -> Result<TimedResponse<v1::RegisterResponse>, Error> {
        self.call(CallKind::Write, request, stub!(RegistryClient::register))
            .await
    }

    /// Revokes a lease and removes its instances. Succeeds even if the lease doesn't exist.
    pub async fn revoke_lease(&self, lease_id: i64) -> Result<v1::RevokeLeaseResponse, Error> {
        let request = v1::RevokeLeaseRequest {
            lease_id,
            ..Default::default()
        };
        write_rpc!(self, LeasesClient::revoke_lease, request)
    }

    /// Renews each of the given leases once. A missing lease is reported in the response, not as an error.
    ///
    /// If any renewal is unconfirmed, all are retried on the next node until `timeout` or `unavailable_timeout`
    /// elapses. The response may then still contain `UNCONFIRMED` results.
    pub async fn renew(&self, lease_ids: Vec<i64>) -> Result<v1::RenewResponse, Error> {
        let started_at = Instant::now();
        let mut timeout = self.options.unavailable_timeout;
        let mut backoff = self.backoff(RENEW_BACKOFF_MAX);
        let mut request = v1::RenewRequest { seq: 0, lease_ids };
        loop {
            let call = self.call(CallKind::Write, request.clone(), stub!(LeasesClient::renew));
            let timed = call.await?;
            let (response, node) = (timed.response, timed.node);
            timeout = timeout.saturating_add(timed.lookup_wait).min(self.options.timeout);
            let is_unconfirmed = |result: &v1::RenewResult| result.outcome() == Outcome::Unconfirmed;
            if !response.results.iter().any(is_unconfirmed) || started_at.elapsed() >= timeout {
                return Ok(response);
            }
            self.nodes.fail_over(&node.endpoint);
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

    /// Returns the datacenters that the responding node knows, and the state of its mirrors.
    pub async fn datacenters(&self) -> Result<v1::ListDatacentersResponse, Error> {
        let request = v1::ListDatacentersRequest {};
        read_rpc!(self, DatacentersClient::list_datacenters, request)
    }

    /// Returns the status of every member. Members that the responding node can't reach are listed with an error.
    pub async fn cluster_status(&self) -> Result<v1::GetClusterStatusResponse, Error> {
        let request = v1::GetClusterStatusRequest {};
        read_rpc!(self, ClusterClient::get_cluster_status, request)
    }

    /// Returns the cluster's members. Works without a quorum, but the list may then be outdated.
    pub async fn members(&self) -> Result<v1::ListMembersResponse, Error> {
        let request = v1::ListMembersRequest::default();
        read_rpc!(self, ClusterClient::list_members, request)
    }

    /// Turns learners into voters. Fails with `NOT_CAUGHT_UP` if one of them lags or doesn't respond.
    pub async fn promote_members(&self, member_ids: Vec<i64>) -> Result<v1::ListMembersResponse, Error> {
        let request = v1::PromoteMembersRequest { member_ids };
        let call = self.call(CallKind::Write, request, stub!(ClusterClient::promote_members));
        Ok(call.await?.response)
    }

    /// Removes a member. Succeeds even if it doesn't exist. Unless `force` is set, fails with `QUORUM_AT_RISK` if too
    /// few of the remaining voters respond.
    pub async fn remove_member(&self, member_id: i64, force: bool) -> Result<v1::ListMembersResponse, Error> {
        let request = v1::RemoveMemberRequest { member_id, force };
        let call = self.call(CallKind::Write, request, stub!(ClusterClient::remove_member));
        Ok(call.await?.response)
    }

    /// Makes a voter the leader. The default is the most up-to-date voter other than the current leader.
    pub async fn transfer_leadership(&self, to: Option<i64>) -> Result<v1::TransferLeadershipResponse, Error> {
        let to_member_id = to.unwrap_or_default();
        let request = v1::TransferLeadershipRequest { to_member_id };
        // Without a target, a retry could move the leadership a second time.
        let kind = to.map_or(CallKind::WriteOnce, |_| CallKind::Write);
        let call = self.call(kind, request, stub!(ClusterClient::transfer_leadership));
        Ok(call.await?.response)
    }

    /// Revokes a token, given its name or a whole request. Succeeds even if the token doesn't exist.
    pub async fn revoke_token(
        &self,
        token: impl Into<v1::RevokeTokenRequest>,
    ) -> Result<v1::RevokeTokenResponse, Error> {
        let request: v1::RevokeTokenRequest = token.into();
        write_rpc!(self, AuthClient::revoke_token, request)
    }

    /// Sets the role of callers without a token.
    pub async fn set_anonymous_access(&self, role: v1::grant::Role) -> Result<v1::SetAnonymousAccessResponse, Error> {
        let request = v1::SetAnonymousAccessRequest {
            role: role.into(),
            ..Default::default()
        };
        write_rpc!(self, AuthClient::set_anonymous_access, request)
    }

    /// Lets callers without a token read only what these grants cover.
    pub async fn set_anonymous_grants(&self, grants: Vec<v1::Grant>) -> Result<v1::SetAnonymousAccessResponse, Error> {
        let request = v1::SetAnonymousAccessRequest {
            role: v1::grant::Role::None.into(),
            grants,
            ..Default::default()
        };
        write_rpc!(self, AuthClient::set_anonymous_access, request)
    }

    /// Returns usage statistics for anonymous callers and for each token, including when it was last used.
    pub async fn auth_status(&self) -> Result<v1::GetAuthStatusResponse, Error> {
        let request = v1::GetAuthStatusRequest {};
        read_rpc!(self, AuthClient::get_auth_status, request)
    }

    /// Returns this client's own permissions.
    pub async fn caller(&self) -> Result<v1::GetCallerResponse, Error> {
        let request = v1::GetCallerRequest {};
        read_rpc!(self, AuthClient::get_caller, request)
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
    /// has already applied a later index. A large state takes seconds, so one node may use the whole timeout.
    pub async fn state_hash(&self, at_index: i64) -> Result<v1::GetStateHashResponse, Error> {
        let request = v1::GetStateHashRequest { at_index };
        let call = self.call(CallKind::LongRead, request, stub!(ClusterClient::get_state_hash));
        Ok(call.await?.response)
    }

    /// Queries the node's gRPC health service. The service `""` reports whether the process and its disk work, and
    /// `roster.v1.Registry` reports whether the node can serve linearizable reads.
    pub async fn health(&self, service: &str) -> Result<HealthCheckResponse, Error> {
        let request = HealthCheckRequest {
            service: service.into(),
        };
        read_rpc!(self, HealthClient::check, request)
    }
}
