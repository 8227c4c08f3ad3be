//! The interface between the workloads and the registry that they measure.
//!
//! Each backend supplies its own request and response types, so this interface adds no copying or decoding overhead.

use std::{ops::Range, time::Duration};

use futures_util::stream::BoxStream;
use roster_api::transport::Connector;
use roster_client::Endpoint;
use tokio::sync::mpsc;
use tonic::transport::Channel;

use crate::{
    Failure,
    measure::{CallError, WriteTag},
};

/// A cluster under test. Its methods are used for setup and cleanup, so they aren't measured and may retry.
pub trait Backend: Clone + Send + Sync + 'static {
    /// A connection to one node.
    type Connection: Connection;

    /// The maximum number of leases per renewal message.
    const IDS_PER_RENEWAL_MAX: usize;

    /// Returns the addresses of the nodes.
    fn endpoints(&self) -> &[Endpoint];

    /// Returns the connector for a node's address.
    fn connector(&self, _endpoint: &Endpoint) -> Connector {
        Connector::default()
    }

    /// Fetches a node's name and role.
    fn member(&self, endpoint: &Endpoint) -> impl Future<Output = Result<Member, Failure>> + Send;

    /// Wraps a channel in a connection whose unary calls use the given timeout.
    fn connection(
        &self,
        channel: Channel,
        timeout: Duration,
    ) -> impl Future<Output = Result<Self::Connection, Failure>> + Send;

    /// Grants a lease and returns its id.
    fn grant(&self, ttl: Duration) -> impl Future<Output = Result<i64, Failure>> + Send;

    /// Renews leases as fast as possible, and returns the number of successful renewals.
    fn renew(&self, lease_ids: &[i64]) -> impl Future<Output = Result<usize, Failure>> + Send;

    /// Revokes a lease at the end of a run. An implementation may do nothing if the cluster is discarded afterwards.
    fn revoke(&self, lease_id: i64) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Registers `count` instances, numbered from 0, and returns the revision of the last write.
    fn populate(&self, service: &str, count: usize, lease_id: i64)
    -> impl Future<Output = Result<i64, Failure>> + Send;
}

/// A connection to one node. Its calls are measured and never retried. Clones share the channel.
pub trait Connection: Clone + Send + Sync + 'static {
    /// A request that registers an instance.
    type Registration: Clone + Send;
    /// The response to a registration.
    type RegisterResponse;
    /// A request on a keep-alive stream.
    type Renewal: Send;
    /// The changes in a watch message.
    type Changes: Send;

    /// Builds a request that registers the sample instance. `version`, if set, overrides the instance's version.
    fn registration(&self, service: &str, id: String, version: Option<String>, lease: Lease) -> Self::Registration;

    /// Registers an instance.
    fn register(
        &mut self,
        registration: Self::Registration,
    ) -> impl Future<Output = Result<Self::RegisterResponse, CallError>> + Send;

    /// Extracts the lease id from a response. This may require decoding the instance, so it is separate from `register`
    /// to avoid that cost on every call.
    fn lease_id(response: Self::RegisterResponse) -> Result<i64, CallError>;

    /// Registers several instances in one call.
    fn register_batch(
        &mut self,
        service: &str,
        ids: Range<u64>,
        lease_id: i64,
    ) -> impl Future<Output = Result<(), CallError>> + Send;

    /// Lists a service and returns the number of instances.
    fn list(&mut self, query: &ListQuery) -> impl Future<Output = Result<usize, CallError>> + Send;

    /// Grants a lease and returns its id.
    fn grant(&mut self, ttl: Duration) -> impl Future<Output = Result<i64, CallError>> + Send;

    /// Renews one lease.
    fn renew(&mut self, lease_id: i64) -> impl Future<Output = Result<RenewalCounts, CallError>> + Send;

    /// Builds a request that renews 1 to [`Backend::IDS_PER_RENEWAL_MAX`] leases.
    fn renewal(seq: i64, lease_ids: impl Iterator<Item = i64>) -> Self::Renewal;

    /// Opens a keep-alive stream.
    fn keep_alive(
        &mut self,
        requests: mpsc::Receiver<Self::Renewal>,
    ) -> impl Future<Output = Result<ResponseStream<RenewalCounts>, CallError>> + Send;

    /// Opens `count` watches on an empty service and waits until all have started. The watches share one stream and
    /// have the ids `1..=count`.
    fn watch(
        &mut self,
        service: &str,
        count: usize,
    ) -> impl Future<Output = Result<ResponseStream<WatchMessage<Self::Changes>>, CallError>> + Send;

    /// Parses the [`WriteTag`] in each changed record's `version` field. Yields `None` if a change has no valid tag.
    fn parse_write_tags(changes: &Self::Changes) -> impl Iterator<Item = Option<WriteTag>>;

    /// Opens a watch for the expiry of a service's instances, and waits until it has started.
    fn watch_expiry(
        &mut self,
        service: &str,
    ) -> impl Future<Output = Result<ResponseStream<ExpiryMessage>, Failure>> + Send;
}

/// The responses on a stream.
pub type ResponseStream<T> = BoxStream<'static, Result<T, CallError>>;

/// A reachable cluster member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node's client address.
    pub endpoint: Endpoint,
    /// The node name shown in reports.
    pub name: String,
    /// True if the node considers itself the leader.
    pub is_leader: bool,
}

/// The lease to attach an instance to.
#[derive(Clone, Copy, Debug)]
pub enum Lease {
    /// A new lease with this TTL.
    Dedicated(Duration),
    /// The existing lease with this id.
    Shared(i64),
}

/// The parameters of a List call for one service.
#[derive(Clone, Debug)]
pub struct ListQuery {
    /// The name of the service.
    pub service: String,
    /// The expected number of instances. They must all fit on one page.
    pub instances: usize,
    /// True if the node may respond without a quorum.
    pub stale: bool,
    /// The minimum revision to read at, or 0 for no minimum.
    pub min_revision: i64,
}

/// A renewal response, summarized as the number of leases with each outcome.
#[derive(Clone, Copy, Debug)]
pub struct RenewalCounts {
    /// The sequence number of the request.
    pub seq: i64,
    /// The number of renewed leases.
    pub renewed: u64,
    /// The number of leases that don't exist.
    pub not_found: u64,
    /// The number of renewals that weren't committed in time.
    pub unconfirmed: u64,
}

/// A message on a watch stream.
#[derive(Debug)]
pub struct WatchMessage<T> {
    /// The id of the watch this message belongs to.
    pub watch_id: i64,
    /// The type of the message.
    pub kind: WatchKind,
    /// The changes, or part of a snapshot.
    pub changes: T,
    /// True if more messages follow that must be applied atomically with this one.
    pub more: bool,
}

/// The type of a watch message.
#[derive(Debug)]
pub enum WatchKind {
    /// Changes since the previous message.
    Changes,
    /// The full set of current instances, which replaces the watcher's view.
    Snapshot,
    /// A progress notification, which carries no changes.
    Progress,
    /// The node has canceled the watch.
    Canceled(CallError),
}

/// A watch message in the expiry workload. A snapshot lists the indexes of the instances that still exist. A message
/// with changes lists the index of each expired instance, and `None` for any other kind of change.
pub type ExpiryMessage = WatchMessage<Vec<Option<usize>>>;
