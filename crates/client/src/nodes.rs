//! Per-node connections and round-robin failover.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use roster_api::{BACKGROUND_KEY, CLUSTER_ID_KEY, address_check::AddressCheck, error::Reason, resolver};
use tokio::{
    runtime::{self, Handle},
    time::Instant,
};
use tonic::{Request, Status, metadata::AsciiMetadataValue, transport::Channel};

use crate::{
    Endpoint, Endpoints, Error, ErrorKind, Options, Token,
    connection::{Connection, Dialer},
    known_cluster::KnownCluster,
    lock, names,
    patience::{Event, LATE_AFTER, Patience, PatienceTracker},
    random::random_u64,
    renewal_stream::{RenewalStream, Urgency},
    watch_stream::WatchStream,
};

/// The interval at which a client looks for new members.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);
/// The time that a client waits before discovering members, measured from its creation or from a failover. Short-lived
/// clients exit during this delay, so they make no discovery calls.
const DISCOVERY_DELAY: Duration = Duration::from_secs(1);

/// The time for which a sign that the cluster works makes a slow read count as busy.
const WORK_MEMORY: Duration = Duration::from_secs(60);

type RenewalStreamKey = (Option<runtime::Id>, Urgency);

/// A node of the cluster and the connection to it.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) endpoint: Endpoint,
    /// For a discovered node, the id of the cluster that it was discovered in.
    cluster_id: Option<AsciiMetadataValue>,
    token: Option<Token>,
    /// Set if the node's address comes from DNS.
    address_check: Option<AddressCheck>,
    first_lookup: names::FirstLookup,
    known_cluster: Arc<KnownCluster>,
    /// One connection for each value of [`Options::runtime`].
    connections: Mutex<Vec<(Option<runtime::Id>, Connection)>>,
    /// The shared renewal streams of each channel, which are open while a lease uses them.
    renewal_streams: Mutex<Vec<(RenewalStreamKey, Weak<RenewalStream>)>>,
    /// The stream that the discoveries of each runtime share. A runtime that stands still would block the others.
    watch_streams: Mutex<Vec<(runtime::Id, Weak<WatchStream>)>>,
}

impl Node {
    pub(crate) fn new(
        endpoint: Endpoint,
        cluster_id: Option<AsciiMetadataValue>,
        known_cluster: Arc<KnownCluster>,
        options: &Options,
    ) -> Arc<Self> {
        let uses_dns = endpoint.connector(&options.connector).uses_dns() && resolver::is_name(endpoint.host());
        Arc::new(Self {
            address_check: uses_dns.then(AddressCheck::default),
            first_lookup: names::FirstLookup::default(),
            known_cluster,
            endpoint,
            cluster_id,
            token: options.token.clone(),
            connections: Mutex::default(),
            renewal_streams: Mutex::default(),
            watch_streams: Mutex::default(),
        })
    }

    /// Returns the channel to the node, and connects if necessary. The attempt to connect continues after `timeout`.
    /// There is no channel if it would expose the client's token.
    pub(crate) async fn channel(&self, options: &Options, timeout: Duration) -> Result<Channel, Error> {
        if self.token.is_some() {
            self.endpoint.check_for_token()?;
        }
        let Ok(result) = tokio::time::timeout(timeout, self.connect(options)?).await else {
            let mut error = self.error(ErrorKind::Timeout(timeout));
            error.is_unsent = true;
            return Err(error);
        };
        result.map_err(|cause| self.error(ErrorKind::Unreachable(cause)))
    }

    fn connect(&self, options: &Options) -> Result<impl Future<Output = Result<Channel, String>> + use<>, Error> {
        let runtime_id = options.runtime.as_ref().map(Handle::id);
        let mut connections = lock(&self.connections);
        connections.retain(|(_, connection)| !connection.has_ended());
        if let Some((_, connection)) = connections.iter().find(|(id, _)| *id == runtime_id) {
            return Ok(connection.channel());
        }
        let dialer = Dialer {
            connector: self.endpoint.connector(&options.connector),
            address_check: self.address_check.clone(),
            first_lookup: self.first_lookup.clone(),
            connect_timeout: options.connect_timeout,
        };
        let transport = self.endpoint.transport(Duration::MAX);
        let transport = transport.map_err(|error| self.error(ErrorKind::Unreachable(error.to_string())))?;
        let connection = dialer.start(transport, &options.runtime.clone().unwrap_or_else(Handle::current));
        let channel = connection.channel();
        connections.push((runtime_id, connection));
        Ok(channel)
    }

    /// Returns the time for which an attempt that started at `since` has waited for the node's first address.
    pub(crate) fn lookup_wait_since(&self, since: Instant) -> Duration {
        match self.address_check {
            Some(_) => self.first_lookup.wait_since(since),
            None => Duration::ZERO,
        }
    }

    /// Returns the renewal stream that the client's leases share.
    pub(crate) fn shared_renewal_stream(
        &self,
        channel: Channel,
        options: &Options,
        urgency: Urgency,
    ) -> Arc<RenewalStream> {
        let key = (options.runtime.as_ref().map(Handle::id), urgency);
        let mut streams = lock(&self.renewal_streams);
        let current = streams.iter().find(|(other, _)| *other == key);
        if let Some(stream) = current.and_then(|(_, stream)| stream.upgrade())
            && stream.try_share()
        {
            return stream;
        }
        let stream = self.new_renewal_stream(channel, options, urgency);
        streams.retain(|(other, _)| *other != key);
        streams.push((key, Arc::downgrade(&stream)));
        stream
    }

    pub(crate) fn new_renewal_stream(
        &self,
        channel: Channel,
        options: &Options,
        urgency: Urgency,
    ) -> Arc<RenewalStream> {
        let _entered = options.runtime.as_ref().map(Handle::enter);
        let mut request = self.request(());
        if urgency == Urgency::Background {
            request
                .metadata_mut()
                .insert(BACKGROUND_KEY, AsciiMetadataValue::from_static("true"));
        }
        Arc::new(RenewalStream::spawn(channel, request))
    }

    /// Returns the stream on which a discovery starts its watch.
    pub(crate) fn shared_watch_stream(&self, channel: Channel, options: &Options) -> Arc<WatchStream> {
        let runtime_id = Handle::current().id();
        let mut streams = lock(&self.watch_streams);
        let current = streams.iter().find(|(id, _)| *id == runtime_id);
        if let Some(stream) = current
            .and_then(|(_, stream)| stream.upgrade())
            .filter(|it| it.has_room())
        {
            return stream;
        }
        let stream = WatchStream::spawn(channel, self.request(()), options.clock);
        streams.retain(|(id, other)| *id != runtime_id && other.strong_count() > 0);
        streams.push((runtime_id, Arc::downgrade(&stream)));
        stream
    }

    /// Builds a request for this node. A request to a discovered node carries the cluster id, so that it is rejected if
    /// the address now belongs to an unrelated cluster.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(cluster_id) = self.expected_cluster() {
            request.metadata_mut().insert(CLUSTER_ID_KEY, cluster_id);
        }
        if let Some(token) = &self.token {
            token.add_to(request.metadata_mut());
        }
        request
    }

    fn expected_cluster(&self) -> Option<AsciiMetadataValue> {
        if self.cluster_id.is_none() && self.address_check.is_some() {
            return self.known_cluster.expected_at(self.endpoint.host());
        }
        self.cluster_id.clone()
    }

    pub(crate) fn error(&self, kind: ErrorKind) -> Error {
        let mut error = Error::new(&self.endpoint, kind);
        if let Some(token) = self
            .token
            .as_ref()
            .filter(|_| error.reason() == Some(Reason::TokenInvalid))
        {
            error.token_replacement = token.on_rejection();
        }
        if error.reason() == Some(Reason::NotReady) {
            self.known_cluster.on_refusal();
        }
        if names::suggests_wrong_host(&error) {
            self.check_address(names::CHECK_AFTER_ERROR);
        }
        error
    }

    fn check_address(&self, duration: Duration) {
        if let Some(check) = &self.address_check {
            check.run_for(duration);
        }
    }

    /// Awaits a call to this node, with a timeout.
    pub(crate) async fn await_response<T>(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Error> {
        let started_at = Instant::now();
        match tokio::time::timeout(timeout, call).await {
            Ok(result) => result.map_err(|status| self.error(ErrorKind::from_status(&status, started_at.elapsed()))),
            Err(_) => Err(self.error(ErrorKind::Timeout(timeout))),
        }
    }
}

/// The nodes that a client can connect to, and the one that it currently uses. Shared by all clones of the client.
#[derive(Debug)]
pub(crate) struct Nodes {
    pub(crate) endpoints: Endpoints,
    pub(crate) known_cluster: Arc<KnownCluster>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The configured endpoints, followed by the discovered members.
    nodes: Vec<Arc<Node>>,
    current: usize,
    discover_at: Instant,
    /// The end of the period in which the client may be connected to the wrong cluster.
    in_doubt_until: Option<Instant>,
    patience: PatienceTracker,
    /// The time of the last write, renewal or `OVERLOADED`. Each shows that the cluster works, however slowly.
    worked_at: Option<Instant>,
    /// True for a result of [`Nodes::split`], which leaves the connections to the list that it came from.
    is_split: bool,
}

impl State {
    /// Selects the next node, and drops its connection if a new one is more promising.
    fn move_on(&mut self, now: Instant) {
        // The failure has usually doubled the patience already.
        let wait = LATE_AFTER.max(self.patience.patience(now).timeout() / 8 * 3);
        for (_, connection) in lock(&self.nodes[self.current].connections).iter() {
            connection.on_failure(wait);
        }
        self.current = (self.current + 1) % self.nodes.len();
        // A single endpoint may be a load balancer, behind which only a new connection leads to another node.
        let is_stuck = self.patience.take_increase() && self.nodes.len() == 1;
        lock(&self.nodes[self.current].connections).retain(|(_, connection)| connection.is_trusted() && !is_stuck);
    }
}

impl Nodes {
    /// Creates the node list. The initial node is the first endpoint, or a random one if `random_start` is true.
    pub(crate) fn new(endpoints: Endpoints, options: &Options) -> Self {
        let known_cluster = Arc::default();
        let node = |endpoint: &Endpoint| Node::new(endpoint.clone(), None, Arc::clone(&known_cluster), options);
        let nodes: Vec<_> = endpoints.as_slice().iter().map(node).collect();
        let first = if options.random_start {
            random_u64() % nodes.len() as u64
        } else {
            0
        };
        let state = Mutex::new(State {
            nodes,
            current: usize::try_from(first).unwrap_or(0),
            discover_at: Instant::now() + DISCOVERY_DELAY,
            in_doubt_until: None,
            patience: PatienceTracker::default(),
            worked_at: None,
            is_split: false,
        });
        let nodes = Self {
            endpoints,
            known_cluster,
            state,
        };
        nodes.prefetch_names();
        nodes
    }

    /// Returns a list for each node, which has only that node. With no other node to try, a call waits its whole timeout.
    pub(crate) fn split(&self) -> Vec<Self> {
        let state = self.state();
        let alone = |node: &Arc<Node>| Self {
            endpoints: node.endpoint.clone().into(),
            known_cluster: Arc::clone(&self.known_cluster),
            state: Mutex::new(State {
                nodes: vec![Arc::clone(node)],
                current: 0,
                patience: PatienceTracker::at_max(Instant::now()),
                is_split: true,
                ..*state
            }),
        };
        state.nodes.iter().map(alone).collect()
    }

    /// Looks up all host names in the background, so that a failover doesn't depend on DNS.
    pub(crate) fn prefetch_names(&self) {
        for node in self.state().nodes.iter().filter(|node| node.address_check.is_some()) {
            resolver::prefetch(node.endpoint.host());
        }
    }

    /// Makes the connections follow their host names for `duration`. Until then, the client only uses its configured
    /// nodes, because the members of the wrong cluster would keep it there.
    pub(crate) fn check_addresses(&self, duration: Duration) {
        let mut state = self.state();
        let configured = self.endpoints.as_slice().len();
        if state
            .nodes
            .iter()
            .take(configured)
            .all(|node| node.address_check.is_none())
        {
            return;
        }
        for node in &state.nodes {
            node.check_address(duration);
        }
        state.nodes.truncate(configured);
        if state.current >= configured {
            state.current = 0;
        }
        state.in_doubt_until = state.in_doubt_until.max(Some(Instant::now() + duration));
    }

    /// Notes the cluster of a response. An unrelated one has either replaced the client's cluster, or taken over an
    /// address that DNS still returns.
    pub(crate) fn observe_cluster(&self, cluster_id: &str) {
        if self.known_cluster.on_response(cluster_id) {
            self.check_addresses(names::CHECK_AFTER_OTHER_CLUSTER);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn count(&self) -> usize {
        self.state().nodes.len()
    }

    /// Returns the node for the next call.
    pub(crate) fn current(&self) -> Arc<Node> {
        let state = self.state();
        Arc::clone(&state.nodes[state.current])
    }

    pub(crate) fn patience(&self) -> Patience {
        self.state().patience.patience(Instant::now())
    }

    pub(crate) fn record(&self, event: Event) {
        self.state().patience.record(event, Instant::now());
    }

    pub(crate) fn record_failure(&self, error: &Error, is_late: bool) {
        if let Some(event) = Event::of_failure(error, is_late) {
            self.record(event);
        }
        if error.is_overloaded() {
            self.record_work();
        }
    }

    pub(crate) fn record_work(&self) {
        self.state().worked_at = Some(Instant::now());
    }

    pub(crate) fn has_just_worked(&self) -> bool {
        self.state().worked_at.is_some_and(|at| at.elapsed() < WORK_MEMORY)
    }

    /// Selects the node after `failed`, unless a concurrent call has already failed over.
    pub(crate) fn fail_over(&self, failed: &Endpoint) {
        let (mut state, now) = (self.state(), Instant::now());
        if state.nodes[state.current].endpoint == *failed && !state.is_split {
            state.move_on(now);
            // Unless the node is just slow, it may have been replaced by a new member.
            if state.patience.patience(now) == Patience::MIN {
                state.discover_at = state.discover_at.min(now + DISCOVERY_DELAY);
            }
            tracing::debug!(from = %failed, "failing over to the next node");
        }
    }

    /// Returns true if member discovery is due, in which case the caller must run the discovery.
    pub(crate) fn claim_discovery(&self) -> bool {
        let (mut state, now) = (self.state(), Instant::now());
        let is_due = state.discover_at <= now;
        if is_due {
            state.discover_at = now + DISCOVERY_INTERVAL;
        }
        is_due
    }

    pub(crate) fn contains(&self, endpoint: &Endpoint) -> bool {
        self.state().nodes.iter().any(|node| node.endpoint == *endpoint)
    }

    /// Appends a discovered member.
    pub(crate) fn add(&self, node: Arc<Node>) {
        let mut state = self.state();
        let is_in_doubt = state.in_doubt_until.is_some_and(|until| Instant::now() < until);
        if !is_in_doubt && state.nodes.iter().all(|other| other.endpoint != node.endpoint) {
            state.nodes.push(node);
        }
    }

    /// Forgets the discovered nodes that aren't among the `members` of the given cluster.
    pub(crate) fn retain(&self, cluster_id: &AsciiMetadataValue, members: &[Endpoint]) {
        let mut state = self.state();
        let current = Arc::clone(&state.nodes[state.current]);
        state.nodes.retain(|node| match &node.cluster_id {
            Some(id) => id == cluster_id && members.contains(&node.endpoint),
            None => true,
        });
        let position = state.nodes.iter().position(|node| Arc::ptr_eq(node, &current));
        state.current = position.unwrap_or(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_nodes() -> Nodes {
        let options = Options {
            random_start: false,
            ..Options::default()
        };
        Nodes::new("n1,n2,n3".parse().expect("valid endpoints"), &options)
    }

    #[test]
    fn failover_is_round_robin() {
        let nodes = three_nodes();
        let mut hosts = Vec::new();
        for _ in 0..4 {
            let node = nodes.current();
            hosts.push(node.endpoint.host().to_owned());
            nodes.fail_over(&node.endpoint);
        }
        assert_eq!(hosts, ["n1", "n2", "n3", "n1"]);
    }

    #[test]
    fn concurrent_failures_cause_only_one_failover() {
        let nodes = three_nodes();
        let node = nodes.current();
        nodes.fail_over(&node.endpoint);
        nodes.fail_over(&node.endpoint);
        assert_eq!(nodes.current().endpoint.host(), "n2");
    }
}
