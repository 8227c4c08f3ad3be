//! The [`Client`], its options, and the retry loop for unary calls.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use roster_api::{ON_BEHALF_OF_KEY, transport::Connector};
use tokio::{runtime::Handle, time::Instant};
use tonic::{Request, Response, Status, metadata::AsciiMetadataValue, transport::Channel};

use crate::{
    Clock, ClockInstant, Endpoint, Endpoints, Error, Token, names,
    nodes::{Node, Nodes},
    patience::{Event, LATE_AFTER},
    random::random_u64,
    retry::{Backoff, CallKind, RetryState, WRITE_RETRY_TIMEOUT},
};

/// The client's own timer fires this long after an attempt's deadline. The timer is only a fallback, because tonic
/// normally enforces the deadline.
const DEADLINE_GRACE_PERIOD: Duration = Duration::from_millis(50);

/// Client configuration.
#[derive(Clone, Debug)]
pub struct Options {
    /// The timeout for a call, including all its attempts. Unlike `unavailable_timeout` and `unreachable_timeout`, it
    /// counts the wait for the first lookup of a host name.
    pub timeout: Duration,
    /// The time limit for retries while nodes report that they have no leader or no quorum. The default is long enough
    /// for an election, but short enough to report a real outage promptly.
    pub unavailable_timeout: Duration,
    /// The time limit for retries while all nodes are unreachable.
    pub unreachable_timeout: Duration,
    /// The timeout for opening a TCP connection, or one of a custom [`Connector`]. A TLS handshake gets 20 s more, and
    /// continues after its call has moved on.
    pub connect_timeout: Duration,
    /// If true, starts at a random node instead of the first, to balance clients across the cluster.
    pub random_start: bool,
    /// If true, the client also fails over to members that aren't among the configured endpoints. While the client is
    /// in use, it refreshes the member list every 30 s.
    pub discover_members: bool,
    /// The connector used to dial nodes.
    pub connector: Connector,
    /// The token that is sent with each call. Beyond loopback, calls fail unless their endpoint uses TLS or says
    /// `http://`.
    pub token: Option<Token>,
    /// The clock for lease deadlines.
    pub clock: Clock,
    /// The seed for the backoff jitter; random if `None`. For tests that must be reproducible.
    pub jitter_seed: Option<u64>,
    /// The runtime that drives the connections. By default, each connection runs on the runtime of its first call.
    pub runtime: Option<Handle>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(10),
            unavailable_timeout: Duration::from_millis(4_500),
            unreachable_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(1),
            random_start: true,
            discover_members: true,
            connector: Connector::default(),
            token: None,
            clock: Clock::default(),
            jitter_seed: None,
            runtime: None,
        }
    }
}

impl Options {
    fn for_one_node(self) -> Self {
        Self {
            unavailable_timeout: Duration::ZERO,
            unreachable_timeout: Duration::ZERO,
            discover_members: false,
            ..self
        }
    }
}

/// A response, together with its request's send time and whether the request was a retry.
pub(crate) struct TimedResponse<R> {
    pub(crate) response: R,
    /// The node that responded.
    pub(crate) node: Arc<Node>,
    /// The time just before the successful attempt was sent. A lease's TTL counts from this time.
    pub(crate) sent_at: ClockInstant,
    /// True if an earlier attempt may have been applied. In that case, the server may have returned that attempt's
    /// cached result, which could be out of date.
    pub(crate) is_retry: bool,
    /// The time that all attempts have waited for the first lookups of host names.
    pub(crate) lookup_wait: Duration,
}

/// A client for a Roster cluster. Clones are cheap, and share the connections and the current node.
///
/// Calls need a tokio runtime. Dropping a call's future cancels the call; the outcome of a write is then unknown.
///
/// Every write gets a `request_id` unless the caller sets one, so retries are safe. If a write fails,
/// [`Error::outcome`] says whether it may have been applied. `proto/roster/v1/roster.proto` lists the error reasons of
/// each call.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) options: Options,
    pub(crate) namespace: String,
    pub(crate) datacenter: Option<String>,
    pub(crate) registers: bool,
    pub(crate) starts_over_after_move: bool,
    pub(crate) detected_addresses: Arc<Mutex<BTreeSet<IpAddr>>>,
    call_token: Option<Token>,
    on_behalf_of: Option<Arc<AsciiMetadataValue>>,
}

impl Client {
    /// Creates a client, which connects on the first call.
    #[must_use]
    pub fn new(endpoints: Endpoints, options: Options) -> Self {
        let nodes = Arc::new(Nodes::new(endpoints, &options));
        Self {
            nodes,
            options,
            namespace: String::new(),
            datacenter: None,
            registers: true,
            starts_over_after_move: false,
            detected_addresses: Arc::default(),
            call_token: None,
            on_behalf_of: None,
        }
    }

    /// Makes the methods that look up a service by its name, such as [`Client::discover`], read another datacenter.
    /// With `any`, they fail over while no local instance serves. Registrations always stay local.
    #[must_use]
    pub fn with_datacenter(mut self, name: impl Into<String>) -> Self {
        self.datacenter = Some(name.into());
        self
    }

    /// Turns this client's [`Registration`](crate::Registration)s off, for an application's own tests. Their methods
    /// succeed without a cluster, and their state stays `Registering`.
    #[must_use]
    pub fn without_registration(mut self) -> Self {
        self.registers = false;
        self
    }

    /// Makes a registration that is UP go back to STARTING when its address changes.
    #[doc(hidden)]
    #[must_use]
    pub fn with_starting_after_move(mut self, is_enabled: bool) -> Self {
        self.starts_over_after_move = is_enabled;
        self
    }

    /// Sets the namespace for the methods that take the name of a service, such as [`Client::discover`]. A request
    /// message always names its own namespace.
    #[must_use]
    pub fn with_namespace(mut self, namespace: impl Into<String>) -> Self {
        self.namespace = namespace.into();
        self
    }

    /// Returns a client with the same connections and a different timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        let mut client = self.clone();
        client.options.timeout = timeout;
        client
    }

    /// Returns `timeout`, or a longer one while the nodes are slow.
    #[doc(hidden)]
    #[must_use]
    pub fn extend_timeout(&self, timeout: Duration) -> Duration {
        self.nodes.patience().extend(timeout)
    }

    /// Returns a client with its own connections, which run on `runtime`, so that load on other runtimes can't delay
    /// its calls. The new client still shares the discovered members and the current node with this client.
    #[must_use]
    pub fn with_runtime(&self, runtime: Handle) -> Self {
        let mut client = self.clone();
        client.options.runtime = Some(runtime);
        client
    }

    /// Returns a client with the same connections whose unary calls carry another token. The agent uses it to act for
    /// its callers. Watches and renewal streams still carry the token of the options.
    #[doc(hidden)]
    #[must_use]
    pub fn with_call_token(&self, token: Token) -> Self {
        let mut client = self.clone();
        client.call_token = Some(token);
        client
    }

    #[doc(hidden)]
    #[must_use]
    pub fn has_call_token(&self) -> bool {
        self.call_token.is_some()
    }

    /// Returns a client with the same connections whose unary calls name the token of the agent's caller, for the
    /// history. The name grants nothing. Every valid name of a token fits into metadata.
    #[doc(hidden)]
    #[must_use]
    pub fn on_behalf_of(&self, token_name: &str) -> Self {
        let mut client = self.clone();
        client.on_behalf_of = token_name.parse().ok().map(Arc::new);
        client
    }

    /// Creates a client that calls only one node, and fails immediately if that node is unavailable.
    #[must_use]
    pub fn for_node(endpoint: Endpoint, options: Options) -> Self {
        Self::new(endpoint.into(), options.for_one_node())
    }

    /// Returns a client like that of [`Client::for_node`] for each known node, with this client's connections.
    #[doc(hidden)]
    #[must_use]
    pub fn for_each_node(&self) -> Vec<Self> {
        let for_node = |nodes| Self {
            nodes: Arc::new(nodes),
            options: self.options.clone().for_one_node(),
            ..self.clone()
        };
        self.nodes.split().into_iter().map(for_node).collect()
    }

    /// Returns the endpoints of the cluster.
    #[must_use]
    pub fn endpoints(&self) -> &Endpoints {
        &self.nodes.endpoints
    }

    /// Returns the client's options.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Reports that the client has reached the wrong cluster. For a few seconds, it then closes each connection whose
    /// host name has another address.
    #[doc(hidden)]
    pub fn check_addresses(&self) {
        self.nodes.check_addresses(names::CHECK_AFTER_ERROR);
    }

    pub(crate) fn now(&self) -> ClockInstant {
        self.options.clock.now()
    }

    pub(crate) fn backoff(&self, max_delay: Duration) -> Backoff {
        Backoff::new(self.nodes.count(), max_delay, self.options.jitter_seed)
    }

    /// Returns the pause that an overloaded cluster gets before the next attempt.
    pub(crate) fn pause_after(&self, error: &Error) -> Duration {
        const STEPS: u16 = 1_000;
        if !error.is_overloaded() {
            return Duration::ZERO;
        }
        let random = self.options.jitter_seed.unwrap_or_else(random_u64) % u64::from(STEPS);
        self.nodes.patience().pause_max() / STEPS.into() * random.try_into().unwrap_or(0)
    }

    /// Calls an RPC for which `Client` has no method, such as an etcd RPC, and retries it like a read. `send` makes one
    /// attempt, and must be safe to repeat. Also returns the node that responded.
    pub async fn call_idempotent<Q: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        message: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<(R, Endpoint), Error> {
        let TimedResponse { response, node, .. } = self.call(CallKind::Read, message, send).await?;
        Ok((response, node.endpoint.clone()))
    }

    /// Like [`Client::call_idempotent`], for a write without a `request_id`. The write is retried only if all earlier
    /// attempts definitely weren't applied.
    pub async fn call_once<Q: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        message: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<R, Error> {
        Ok(self.call(CallKind::WriteOnce, message, send).await?.response)
    }

    /// Like [`Client::call_idempotent`], for a write that has a `request_id`.
    #[doc(hidden)]
    pub async fn call_deduplicated<Q: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        message: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<R, Error> {
        Ok(self.call(CallKind::Write, message, send).await?.response)
    }

    /// Tries the nodes in turn until one responds or the deadline passes.
    pub(crate) async fn call<Q: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        kind: CallKind,
        message: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<TimedResponse<R>, Error> {
        // A write that is retried after the cluster's deduplication window could be applied twice. That window can
        // elapse while this host is suspended, so use `Options::clock`, which by default keeps running during a
        // suspend.
        let retry_deadline = self.now().after(WRITE_RETRY_TIMEOUT);
        let mut attempts = RetryState::new(kind, &self.options, self.nodes.count(), Instant::now());
        // A hung leader can fail two attempts: one that is forwarded to it, and one that is sent to it.
        let mut first_attempts = [self.nodes.patience(); 2].into_iter();
        loop {
            let node = self.nodes.current();
            let patience = first_attempts.next().unwrap_or_else(|| self.nodes.patience());
            let started_at = Instant::now();
            let sent_at = self.now();
            let attempt = async {
                if self.call_token.is_some() {
                    node.endpoint.check_for_token()?;
                }
                let timeout = attempts.next_timeout(patience, started_at);
                let channel = node.channel(&self.options, timeout.min(patience.timeout())).await?;
                let timeout = attempts.next_timeout(patience, Instant::now());
                let call = send(channel, self.request(&node, message.clone(), timeout));
                node.await_response(timeout + DEADLINE_GRACE_PERIOD, call).await
            };
            let result = attempt.await;
            let lookup_wait = node.lookup_wait_since(started_at);
            let is_late = started_at.elapsed() > LATE_AFTER + lookup_wait;
            attempts.lookup_wait += lookup_wait;
            let error = match result {
                Ok(response) => {
                    self.nodes.record(Event::of_response(is_late));
                    if matches!(kind, CallKind::Write | CallKind::WriteOnce) {
                        self.nodes.record_work();
                    }
                    self.discover_members(&node);
                    return Ok(TimedResponse {
                        response: response.into_inner(),
                        node,
                        sent_at,
                        is_retry: attempts.maybe_applied,
                        lookup_wait: attempts.lookup_wait,
                    });
                }
                Err(error) => error,
            };
            tracing::debug!(%error, "attempt failed");
            self.nodes.record_failure(&error, is_late);
            if error.is_retryable() {
                self.nodes.fail_over(&node.endpoint);
            }
            let delay = attempts.on_failure(error.clone(), self.pause_after(&error), Instant::now())?;
            tokio::time::sleep(delay).await;
            if kind == CallKind::Write && retry_deadline.has_passed() {
                return Err(attempts.final_error(error, Instant::now()));
            }
        }
    }

    fn request<Q>(&self, node: &Node, message: Q, timeout: Duration) -> Request<Q> {
        let mut request = node.request(message);
        request.set_timeout(timeout);
        if let Some(token) = &self.call_token {
            token.add_to(request.metadata_mut());
        }
        if let Some(name) = self.on_behalf_of.as_deref() {
            request.metadata_mut().insert(ON_BEHALF_OF_KEY, name.clone());
        }
        request
    }
}
