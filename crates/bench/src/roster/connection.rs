//! Implements the benchmark's RPCs against a Roster node.

use std::{ops::Range, time::Duration};

use futures_util::StreamExt as _;
use prost::{Message as _, bytes::Bytes};
use roster_api::{
    raw,
    time::duration_to_proto,
    v1::{self, read_options::Consistency, register_request::Hold, renew_result::Outcome},
};
use roster_client::Token;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};

use super::stubs::{leases_client::LeasesClient, registry_client::RegistryClient};
use crate::{
    Failure,
    backend::{Connection, ExpiryMessage, Lease, ListQuery, RenewalCounts, ResponseStream, WatchMessage},
    measure::{CallError, WriteTag},
};

pub(super) type Transport = InterceptedService<Channel, TokenInterceptor>;

#[derive(Clone)]
pub(super) struct TokenInterceptor(Option<Token>);

impl Interceptor for TokenInterceptor {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        if let Some(token) = &self.0 {
            token.add_to(request.metadata_mut());
        }
        Ok(request)
    }
}

/// A connection to a Roster node.
#[derive(Clone)]
pub struct RosterConnection {
    registry: RegistryClient<Transport>,
    leases: LeasesClient<Transport>,
    namespace: String,
    timeout: Duration,
}

impl RosterConnection {
    pub(super) fn new(channel: Channel, token: Option<Token>, namespace: String, timeout: Duration) -> Self {
        let channel = InterceptedService::new(channel, TokenInterceptor(token));
        Self {
            registry: RegistryClient::new(channel.clone()),
            leases: LeasesClient::new(channel),
            namespace,
            timeout,
        }
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.set_timeout(self.timeout);
        request
    }

    fn selector(&self, service: &str) -> v1::Selector {
        let names = vec![service.to_owned()];
        v1::Selector {
            namespace: self.namespace.clone(),
            scope: Some(v1::selector::Scope::Services(v1::Services { names })),
            ..Default::default()
        }
    }
}

impl Connection for RosterConnection {
    type Registration = v1::RegisterRequest;
    type RegisterResponse = raw::RegisterResponse;
    type Renewal = v1::RenewRequest;
    type Changes = Vec<Bytes>;

    fn registration(&self, service: &str, id: String, version: Option<String>, lease: Lease) -> Self::Registration {
        let mut instance = instance(&self.namespace, service, id);
        instance.version = version.unwrap_or(instance.version);
        let hold = match lease {
            Lease::Dedicated(ttl) => Hold::OwnLease(v1::OwnLease {
                ttl: Some(duration_to_proto(ttl)),
            }),
            Lease::Shared(lease_id) => Hold::LeaseId(lease_id),
        };
        v1::RegisterRequest {
            instance: Some(instance),
            hold: Some(hold),
            request_id: roster_client::request_id(),
            ..Default::default()
        }
    }

    async fn register(&mut self, registration: Self::Registration) -> Result<Self::RegisterResponse, CallError> {
        Ok(self.registry.register(self.request(registration)).await?.into_inner())
    }

    fn lease_id(response: Self::RegisterResponse) -> Result<i64, CallError> {
        match v1::Instance::decode(response.instance) {
            Ok(instance) => Ok(instance.lease_id),
            Err(error) => Err(CallError::new("INTERNAL", error.to_string())),
        }
    }

    async fn register_batch(&mut self, service: &str, ids: Range<u64>, lease_id: i64) -> Result<(), CallError> {
        let request = self.request(batch_request(&self.namespace, service, ids, lease_id));
        self.registry.batch_register(request).await?;
        Ok(())
    }

    async fn list(&mut self, query: &ListQuery) -> Result<usize, CallError> {
        let consistency = if query.stale {
            Consistency::Stale
        } else {
            Consistency::Linearizable
        };
        let request = self.request(v1::ListRequest {
            selector: Some(self.selector(&query.service)),
            read: Some(v1::ReadOptions {
                consistency: consistency.into(),
                min_revision: query.min_revision,
                ..Default::default()
            }),
            page_size: i32::try_from(query.instances).unwrap_or(i32::MAX),
            ..Default::default()
        });
        let page = self.registry.list(request).await?.into_inner();
        if !page.next_page_token.is_empty() {
            return Err(CallError::new(
                "INCOMPLETE",
                "the list result has more than one page, but the benchmark only reads the first",
            ));
        }
        Ok(page.instances.len())
    }

    async fn grant(&mut self, ttl: Duration) -> Result<i64, CallError> {
        let response = self.leases.grant_lease(self.request(grant_request(ttl))).await?;
        Ok(response.into_inner().lease.unwrap_or_default().lease_id)
    }

    async fn renew(&mut self, lease_id: i64) -> Result<RenewalCounts, CallError> {
        let request = self.request(Self::renewal(0, std::iter::once(lease_id)));
        Ok(count_outcomes(self.leases.renew(request).await?.get_ref()))
    }

    fn renewal(seq: i64, lease_ids: impl Iterator<Item = i64>) -> Self::Renewal {
        let lease_ids = lease_ids.collect();
        v1::RenewRequest { seq, lease_ids }
    }

    async fn keep_alive(
        &mut self,
        requests: mpsc::Receiver<Self::Renewal>,
    ) -> Result<ResponseStream<RenewalCounts>, CallError> {
        let responses = self.leases.keep_alive(ReceiverStream::new(requests)).await?;
        Ok(responses
            .into_inner()
            .map(|response| Ok(count_outcomes(&response?)))
            .boxed())
    }

    async fn watch(
        &mut self,
        service: &str,
        count: usize,
    ) -> Result<ResponseStream<WatchMessage<Vec<Bytes>>>, CallError> {
        let selector = self.selector(service);
        super::watch::open(&mut self.registry, selector, count).await
    }

    fn parse_write_tags(changes: &Self::Changes) -> impl Iterator<Item = Option<WriteTag>> {
        changes.iter().map(|change| super::watch::parse_write_tag(change))
    }

    async fn watch_expiry(&mut self, service: &str) -> Result<ResponseStream<ExpiryMessage>, Failure> {
        let selector = self.selector(service);
        super::watch::open_expiry_watch(&mut self.registry, selector).await
    }
}

fn instance(namespace: &str, service: &str, id: String) -> v1::Instance {
    crate::sample_instance(v1::InstanceKey {
        namespace: namespace.to_owned(),
        service: service.to_owned(),
        id,
    })
}

pub(super) fn batch_request(
    namespace: &str,
    service: &str,
    ids: Range<u64>,
    lease_id: i64,
) -> v1::BatchRegisterRequest {
    v1::BatchRegisterRequest {
        instances: ids.map(|id| instance(namespace, service, id.to_string())).collect(),
        hold: Some(v1::batch_register_request::Hold::LeaseId(lease_id)),
        request_id: roster_client::request_id(),
    }
}

pub(super) fn grant_request(ttl: Duration) -> v1::GrantLeaseRequest {
    v1::GrantLeaseRequest {
        ttl: Some(duration_to_proto(ttl)),
        ..Default::default()
    }
}

pub(super) fn count_with_outcome(results: &[v1::RenewResult], outcome: Outcome) -> usize {
    results.iter().filter(|result| result.outcome() == outcome).count()
}

fn count_outcomes(response: &raw::RenewResponse) -> RenewalCounts {
    let count = |outcome| count_with_outcome(&response.results, outcome) as u64;
    RenewalCounts {
        seq: response.seq,
        renewed: count(Outcome::Renewed),
        not_found: count(Outcome::NotFound),
        unconfirmed: count(Outcome::Unconfirmed),
    }
}
