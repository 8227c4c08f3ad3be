//! A fake node: a real gRPC server whose responses are controlled by the test. It does not run Raft.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::Stream;
use prost::Message;
use roster_core::wire::{
    error::{ApiError, Reason, WriteOutcome},
    raw,
    server_stubs::{
        cluster_server::{Cluster, ClusterServer},
        leases_server::{Leases, LeasesServer},
        registry_server::{Registry as RegistryService, RegistryServer},
    },
    v1::{self, renew_result::Outcome, watch_request::Start, watch_response::Kind},
};
use tokio::{net::TcpListener, runtime::Runtime, sync::mpsc};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming, transport::Server};

use crate::client::{
    loopback::free_address,
    registry::{CLUSTER_ID, Registry, invalid_field, matches_selector, rejection},
};

/// The behaviour of a node. A test can change it at any time.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Mode {
    /// Serves all calls.
    Serving,
    /// Rejects all calls with this reason.
    Rejecting(Reason, Option<WriteOutcome>),
    /// Applies writes, but reports that their outcome is unknown.
    UnknownOutcome,
    /// Never responds.
    Unresponsive,
    /// Answers renewals with UNCONFIRMED.
    Unconfirmed,
}

/// The behaviour of a node's watches.
#[derive(Clone, Debug, Default)]
pub(crate) struct WatchScript {
    /// Sends each change in a separate message.
    pub(crate) split_changes: bool,
    /// Breaks the stream after this many messages.
    pub(crate) break_after: Option<usize>,
    /// Cancels the watch with the given reason after this many messages.
    pub(crate) cancel_after: Option<(usize, Reason)>,
    /// Sends no PROGRESS messages.
    pub(crate) suppress_progress: bool,
}

#[derive(Clone)]
struct NodeService {
    name: String,
    registry: Registry,
    mode: Arc<Mutex<Mode>>,
    watch_script: Arc<Mutex<WatchScript>>,
    calls: Arc<Mutex<Vec<Call>>>,
    request_ids: Arc<Mutex<Vec<String>>>,
    register_responses: Arc<Mutex<BTreeMap<String, v1::RegisterResponse>>>,
    page_size: Arc<AtomicUsize>,
    expire_pages: Arc<AtomicUsize>,
    members: Arc<Mutex<Vec<v1::Member>>>,
}

/// A call that the node has received.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) method: &'static str,
    pub(crate) grpc_timeout: Option<String>,
}

/// A running node. Dropping it stops it abruptly, as if it had been killed.
pub(crate) struct Node {
    pub(crate) address: SocketAddr,
    service: NodeService,
    runtime: Option<Runtime>,
}

/// Converts a message to the equivalent server-side type, which has the same wire format but stores records as encoded
/// bytes.
fn to_server_type<T: Message + Default>(message: &impl Message) -> T {
    T::decode(message.encode_to_vec().as_slice()).expect("both types have the same wire format")
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Node {
    /// Starts a node. Its address stays the same across restarts.
    pub(crate) fn start(name: &str, registry: &Registry) -> Self {
        let service = NodeService {
            name: name.into(),
            registry: registry.clone(),
            mode: Arc::new(Mutex::new(Mode::Serving)),
            watch_script: Arc::default(),
            calls: Arc::default(),
            request_ids: Arc::default(),
            register_responses: Arc::default(),
            page_size: Arc::new(AtomicUsize::new(500)),
            expire_pages: Arc::default(),
            members: Arc::default(),
        };
        let mut node = Self {
            address: free_address(),
            service,
            runtime: None,
        };
        node.serve();
        node
    }

    /// Starts or restarts the server on the node's address.
    pub(crate) fn serve(&mut self) {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("the runtime starts");
        let std_listener = bind_with_retry(self.address);
        self.address = std_listener.local_addr().expect("the listener is bound");
        let service = self.service.clone();
        runtime.spawn(async move {
            let listener = TcpListener::from_std(std_listener).expect("the listener can be configured");
            let (health, health_service) = tonic_health::server::health_reporter();
            health
                .set_service_status("", tonic_health::ServingStatus::Serving)
                .await;
            health
                .set_service_status("roster.v1.Registry", tonic_health::ServingStatus::NotServing)
                .await;
            Server::builder()
                .add_service(health_service)
                .add_service(RegistryServer::new(service.clone()))
                .add_service(LeasesServer::new(service.clone()))
                .add_service(ClusterServer::new(service))
                .serve_with_incoming(TcpListenerStream::new(listener))
                .await
                .expect("the server runs until it is stopped");
        });
        self.runtime = Some(runtime);
    }

    /// Stops the node like `kill -9`: its connections are reset without notice.
    pub(crate) fn stop(&mut self) {
        let Some(runtime) = self.runtime.take() else { return };
        // Shut down on another thread, because tokio does not allow blocking in an async context.
        let thread = std::thread::spawn(move || runtime.shutdown_timeout(Duration::from_secs(5)));
        thread.join().expect("the runtime stops");
    }

    pub(crate) fn set_mode(&self, mode: Mode) {
        *lock(&self.service.mode) = mode;
    }

    pub(crate) fn set_watch_script(&self, script: WatchScript) {
        *lock(&self.service.watch_script) = script;
    }

    pub(crate) fn set_members(&self, members: Vec<v1::Member>) {
        *lock(&self.service.members) = members;
    }

    pub(crate) fn set_page_size(&self, size: usize) {
        self.service.page_size.store(size, Ordering::SeqCst);
    }

    /// Makes the next `count` requests with a page token fail with PAGE_EXPIRED.
    pub(crate) fn expire_pages(&self, count: usize) {
        self.service.expire_pages.store(count, Ordering::SeqCst);
    }

    pub(crate) fn call_count(&self, method: &str) -> usize {
        let calls = lock(&self.service.calls);
        calls.iter().filter(|call| call.method == method).count()
    }

    /// Returns the `request_id` of each Register and Update, in arrival order.
    pub(crate) fn request_ids(&self) -> Vec<String> {
        lock(&self.service.request_ids).clone()
    }

    pub(crate) fn last_call(&self) -> Option<Call> {
        lock(&self.service.calls).last().cloned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Binds to an address, retrying in case the port hasn't been released yet.
fn bind_with_retry(address: SocketAddr) -> std::net::TcpListener {
    let started_at = std::time::Instant::now();
    loop {
        match std::net::TcpListener::bind(address) {
            Ok(listener) => {
                listener.set_nonblocking(true).expect("the listener can be configured");
                return listener;
            }
            Err(error) => assert!(started_at.elapsed() < Duration::from_secs(10), "{address}: {error}"),
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

impl NodeService {
    /// Records the call, then fails or hangs if the node's [`Mode`] requires it.
    async fn begin_call<T>(&self, method: &'static str, request: &Request<T>) -> Result<(), Status> {
        let grpc_timeout = request
            .metadata()
            .get("grpc-timeout")
            .and_then(|value| value.to_str().ok())
            .map(str::to_owned);
        lock(&self.calls).push(Call { method, grpc_timeout });
        let mode = lock(&self.mode).clone();
        match mode {
            Mode::Serving | Mode::UnknownOutcome | Mode::Unconfirmed => Ok(()),
            Mode::Rejecting(reason, outcome) => Err(ApiError {
                outcome,
                ..ApiError::new(reason, "injected error")
            }
            .into_status()),
            Mode::Unresponsive => std::future::pending().await,
        }
    }

    /// Returns the response to a write, or an error if the mode is `UnknownOutcome`.
    fn finish_write<T>(&self, response: T) -> Result<Response<T>, Status> {
        if *lock(&self.mode) == Mode::UnknownOutcome {
            return Err(ApiError {
                outcome: Some(WriteOutcome::Unknown),
                ..ApiError::new(Reason::LeaderChanged, "the leader has changed")
            }
            .into_status());
        }
        Ok(Response::new(response))
    }

    fn header(&self) -> Option<v1::Header> {
        Some(v1::Header {
            node: self.name.clone(),
            ..self.registry.header()
        })
    }

    fn renewal_outcome(&self) -> Outcome {
        if *lock(&self.mode) == Mode::Unconfirmed {
            Outcome::Unconfirmed
        } else {
            Outcome::Renewed
        }
    }

    fn paginate<T: Clone>(&self, items: &[T], token: &str) -> Result<(Vec<T>, String), Status> {
        let start = if token.is_empty() {
            0
        } else {
            let remaining = self.expire_pages.load(Ordering::SeqCst);
            if remaining > 0 {
                self.expire_pages.store(remaining - 1, Ordering::SeqCst);
                return Err(rejection(Reason::PageExpired, "the page has expired"));
            }
            token
                .parse::<usize>()
                .map_err(|_| invalid_field("page_token", "invalid page token"))?
        };
        let end = items.len().min(start + self.page_size.load(Ordering::SeqCst));
        let next = if end < items.len() {
            end.to_string()
        } else {
            String::new()
        };
        Ok((items[start.min(end)..end].to_vec(), next))
    }
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl RegistryService for NodeService {
    async fn register(&self, request: Request<v1::RegisterRequest>) -> Result<Response<raw::RegisterResponse>, Status> {
        self.begin_call("register", &request).await?;
        let id = request.get_ref().request_id.clone();
        lock(&self.request_ids).push(id.clone());
        // Deduplicate retries by returning the original response.
        let cached = lock(&self.register_responses).get(&id).cloned();
        let response = match cached {
            Some(response) => response,
            None => self.registry.register(request.into_inner())?,
        };
        lock(&self.register_responses).insert(id, response.clone());
        self.finish_write(to_server_type(&response))
    }

    async fn batch_register(
        &self,
        request: Request<v1::BatchRegisterRequest>,
    ) -> Result<Response<v1::BatchRegisterResponse>, Status> {
        self.begin_call("batch_register", &request).await?;
        self.finish_write(v1::BatchRegisterResponse::default())
    }

    async fn update(&self, request: Request<v1::UpdateRequest>) -> Result<Response<raw::UpdateResponse>, Status> {
        self.begin_call("update", &request).await?;
        lock(&self.request_ids).push(request.get_ref().request_id.clone());
        let response = self.registry.update(request.into_inner())?;
        self.finish_write(to_server_type(&response))
    }

    async fn deregister(
        &self,
        request: Request<v1::DeregisterRequest>,
    ) -> Result<Response<v1::DeregisterResponse>, Status> {
        self.begin_call("deregister", &request).await?;
        let response = self.registry.deregister(request.get_ref())?;
        self.finish_write(response)
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<raw::GetResponse>, Status> {
        self.begin_call("get", &request).await?;
        let key = request.into_inner().key.unwrap_or_default();
        let instance = self.registry.instance(&key.service, &key.id);
        let instance = instance.ok_or_else(|| rejection(Reason::InstanceNotFound, "instance not found"))?;
        Ok(Response::new(to_server_type(&v1::GetResponse {
            header: self.header(),
            instance: Some(instance),
        })))
    }

    async fn list(&self, request: Request<v1::ListRequest>) -> Result<Response<raw::ListResponse>, Status> {
        self.begin_call("list", &request).await?;
        let request = request.into_inner();
        let selected = self.registry.matching_instances(&request.selector.unwrap_or_default());
        let (instances, next_page_token) = self.paginate(&selected, &request.page_token)?;
        Ok(Response::new(to_server_type(&v1::ListResponse {
            header: self.header(),
            instances,
            next_page_token,
            position: Some(self.registry.position()),
            ..Default::default()
        })))
    }

    async fn list_services(
        &self,
        request: Request<v1::ListServicesRequest>,
    ) -> Result<Response<v1::ListServicesResponse>, Status> {
        self.begin_call("list_services", &request).await?;
        let up = i32::try_from(self.registry.state().instances.len()).unwrap_or(i32::MAX);
        Ok(Response::new(v1::ListServicesResponse {
            header: self.header(),
            services: vec![v1::ServiceSummary {
                namespace: "default".into(),
                service: "web".into(),
                up,
                ..Default::default()
            }],
            next_page_token: String::new(),
            restricted: false,
        }))
    }

    async fn list_namespaces(
        &self,
        request: Request<v1::ListNamespacesRequest>,
    ) -> Result<Response<v1::ListNamespacesResponse>, Status> {
        self.begin_call("list_namespaces", &request).await?;
        Ok(Response::new(v1::ListNamespacesResponse {
            header: self.header(),
            namespaces: vec![v1::NamespaceSummary {
                namespace: "default".into(),
                services: 1,
                instances: 2,
            }],
            next_page_token: String::new(),
            restricted: false,
        }))
    }

    type WatchStream = ResponseStream<raw::SharedWatchResponse>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        self.begin_call("watch", &request).await?;
        let request = request.into_inner();
        let (tx, rx) = mpsc::channel(16);
        tokio::spawn(self.clone().send_watch_responses(request, tx));
        Ok(Response::new(Box::pin(ReceiverStream::new(rx))))
    }

    type WatchServicesStream = ResponseStream<v1::WatchServicesResponse>;

    async fn watch_services(
        &self,
        _: Request<v1::WatchServicesRequest>,
    ) -> Result<Response<Self::WatchServicesStream>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn explain_instance(
        &self,
        _: Request<v1::ExplainInstanceRequest>,
    ) -> Result<Response<v1::ExplainInstanceResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn drain(&self, _: Request<v1::DrainRequest>) -> Result<Response<v1::DrainResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn undrain(&self, _: Request<v1::UndrainRequest>) -> Result<Response<v1::UndrainResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn list_drains(&self, _: Request<v1::ListDrainsRequest>) -> Result<Response<v1::ListDrainsResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn set_rule(&self, _: Request<v1::SetRuleRequest>) -> Result<Response<v1::SetRuleResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn clear_rule(&self, _: Request<v1::ClearRuleRequest>) -> Result<Response<v1::ClearRuleResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn list_rules(&self, _: Request<v1::ListRulesRequest>) -> Result<Response<v1::ListRulesResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn count_watchers(
        &self,
        _: Request<v1::CountWatchersRequest>,
    ) -> Result<Response<v1::CountWatchersResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    type WatchManyStream = ResponseStream<raw::SharedWatchResponse>;

    async fn watch_many(
        &self,
        _: Request<Streaming<v1::WatchManyRequest>>,
    ) -> Result<Response<Self::WatchManyStream>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }
}

impl NodeService {
    async fn send_watch_responses(
        self,
        request: v1::WatchRequest,
        tx: mpsc::Sender<Result<raw::SharedWatchResponse, Status>>,
    ) {
        let selector = request.selector.clone().unwrap_or_default();
        let interval = request
            .progress_interval
            .and_then(roster_core::wire::time::duration_from_proto);
        let interval = interval.unwrap_or(Duration::from_secs(2));
        let mut revisions = self.registry.subscribe();
        let mut sent_count = 0;
        let mut pending = self.initial_watch_messages(&request, &selector);
        let mut position = pending
            .last()
            .and_then(|last| last.position.clone())
            .unwrap_or_default();
        loop {
            for message in pending.drain(..) {
                let script = lock(&self.watch_script).clone();
                if let Some((count, reason)) = script.cancel_after
                    && sent_count >= count
                {
                    tx.send(Err(ApiError::new(reason, "injected error").into_status()))
                        .await
                        .ok();
                    return;
                }
                if script.break_after.is_some_and(|count| sent_count >= count) {
                    tx.send(Err(Status::unavailable("injected stream failure"))).await.ok();
                    return;
                }
                if tx.send(Ok(to_server_type(&message))).await.is_err() {
                    return;
                }
                sent_count += 1;
            }
            let result = tokio::time::timeout(interval, revisions.changed()).await;
            let script = lock(&self.watch_script).clone();
            pending = self.step_after(position.revision, &selector, script.split_changes);
            if let Some(last) = pending.last() {
                position = last.position.clone().unwrap_or_default();
            } else if result.is_err() && !script.suppress_progress {
                pending = vec![v1::WatchResponse {
                    header: self.header(),
                    kind: Kind::Progress.into(),
                    position: Some(position.clone()),
                    ..Default::default()
                }];
            }
            if result.is_err() && tx.is_closed() {
                return;
            }
        }
    }

    fn initial_watch_messages(&self, request: &v1::WatchRequest, selector: &v1::Selector) -> Vec<v1::WatchResponse> {
        let split_changes = lock(&self.watch_script).split_changes;
        let reset = match &request.start {
            Some(Start::After(after)) => {
                let compacted_revision = self.registry.state().compacted_revision;
                if after.cluster_id != CLUSTER_ID {
                    Some(v1::reset::Reason::OtherCluster)
                } else if after.revision < compacted_revision {
                    Some(v1::reset::Reason::Compacted)
                } else {
                    let mut step = self.step_after(after.revision, selector, split_changes);
                    if step.is_empty() {
                        step = self.build_step(Kind::Progress, Vec::new(), split_changes);
                    }
                    return step;
                }
            }
            _ => None,
        };
        let puts = self
            .registry
            .matching_instances(selector)
            .into_iter()
            .map(|instance| v1::Change {
                kind: v1::change::Kind::Put.into(),
                revision: instance.mod_revision,
                instance: Some(instance),
                ..Default::default()
            });
        let mut step = self.build_step(Kind::Snapshot, puts.collect(), split_changes);
        if let (Some(first), Some(reason)) = (step.first_mut(), reset) {
            first.reset = Some(v1::Reset { reason: reason.into() });
        }
        step
    }

    fn step_after(&self, after: i64, selector: &v1::Selector, split_changes: bool) -> Vec<v1::WatchResponse> {
        let changes: Vec<v1::Change> = {
            let state = self.registry.state();
            let newer_changes = state.history.iter().filter(|change| change.revision > after);
            newer_changes
                .filter(|change| match (&change.instance, &change.removed) {
                    (Some(instance), _) => matches_selector(selector, instance),
                    (None, Some(_)) => true,
                    (None, None) => false,
                })
                .cloned()
                .collect()
        };
        if changes.is_empty() {
            return Vec::new();
        }
        self.build_step(Kind::Changes, changes, split_changes)
    }

    fn build_step(&self, kind: Kind, changes: Vec<v1::Change>, split_changes: bool) -> Vec<v1::WatchResponse> {
        let position = v1::Position {
            cluster_id: CLUSTER_ID.into(),
            revision: self.registry.state().revision,
        };
        let groups: Vec<Vec<v1::Change>> = if split_changes && !changes.is_empty() {
            changes.into_iter().map(|change| vec![change]).collect()
        } else {
            vec![changes]
        };
        let count = groups.len();
        let messages = groups.into_iter().enumerate().map(|(index, changes)| {
            let last = index + 1 == count;
            v1::WatchResponse {
                header: self.header(),
                kind: kind.into(),
                changes,
                position: last.then(|| position.clone()),
                more: !last,
                ..Default::default()
            }
        });
        messages.collect()
    }
}

#[tonic::async_trait]
impl Leases for NodeService {
    async fn grant_lease(
        &self,
        request: Request<v1::GrantLeaseRequest>,
    ) -> Result<Response<v1::GrantLeaseResponse>, Status> {
        self.begin_call("grant_lease", &request).await?;
        let lease = self.registry.grant(request.get_ref());
        self.finish_write(v1::GrantLeaseResponse {
            header: self.header(),
            lease: Some(lease),
            renew_after: None,
        })
    }

    async fn revoke_lease(
        &self,
        request: Request<v1::RevokeLeaseRequest>,
    ) -> Result<Response<v1::RevokeLeaseResponse>, Status> {
        self.begin_call("revoke_lease", &request).await?;
        let (existed, removed) = self.registry.revoke(request.get_ref().lease_id);
        self.finish_write(v1::RevokeLeaseResponse {
            header: self.header(),
            existed,
            removed,
        })
    }

    async fn get_lease(&self, request: Request<v1::GetLeaseRequest>) -> Result<Response<v1::GetLeaseResponse>, Status> {
        self.begin_call("get_lease", &request).await?;
        let lease_id = request.get_ref().lease_id;
        let state = self.registry.state();
        let Some(lease) = state.leases.get(&lease_id).copied() else {
            return Err(rejection(Reason::LeaseNotFound, "lease not found"));
        };
        let records = state
            .instances
            .values()
            .filter(|instance| instance.lease_id == lease_id);
        let instances: Vec<_> = records.filter_map(|instance| instance.key.clone()).collect();
        drop(state);
        Ok(Response::new(v1::GetLeaseResponse {
            header: self.header(),
            lease: Some(lease),
            instances,
            next_page_token: String::new(),
        }))
    }

    async fn list_leases(
        &self,
        request: Request<v1::ListLeasesRequest>,
    ) -> Result<Response<v1::ListLeasesResponse>, Status> {
        self.begin_call("list_leases", &request).await?;
        let leases = self.registry.state().leases.values().copied().collect();
        Ok(Response::new(v1::ListLeasesResponse {
            header: self.header(),
            leases,
            next_page_token: String::new(),
        }))
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> Result<Response<raw::RenewResponse>, Status> {
        self.begin_call("renew", &request).await?;
        let response = self.registry.renew(request.get_ref(), self.renewal_outcome());
        Ok(Response::new(to_server_type(&response)))
    }

    type KeepAliveStream = ResponseStream<raw::RenewResponse>;

    async fn keep_alive(
        &self,
        request: Request<Streaming<v1::RenewRequest>>,
    ) -> Result<Response<Self::KeepAliveStream>, Status> {
        self.begin_call("keep_alive", &request).await?;
        let mut requests = request.into_inner();
        let (tx, rx) = mpsc::channel(4);
        let node = self.clone();
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                lock(&node.calls).push(Call {
                    method: "renewal",
                    grpc_timeout: None,
                });
                let mode = lock(&node.mode).clone();
                let response = match mode {
                    Mode::Unresponsive => continue,
                    Mode::Rejecting(reason, _) => Err(rejection(reason, "injected error")),
                    _ => Ok(to_server_type(&node.registry.renew(&request, node.renewal_outcome()))),
                };
                if tx.send(response).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(rx))))
    }
}

#[tonic::async_trait]
impl Cluster for NodeService {
    type SaveSnapshotStream = futures_util::stream::Empty<Result<v1::SaveSnapshotResponse, Status>>;

    async fn get_node_status(
        &self,
        request: Request<v1::GetNodeStatusRequest>,
    ) -> Result<Response<v1::GetNodeStatusResponse>, Status> {
        self.begin_call("get_node_status", &request).await?;
        Ok(Response::new(v1::GetNodeStatusResponse {
            header: self.header(),
            version: "0.1.0".into(),
            role: if self.name == "n1" { "leader" } else { "follower" }.into(),
            leader: "n1".into(),
            lease_clock_running: true,
            ..Default::default()
        }))
    }

    async fn get_cluster_status(
        &self,
        _: Request<v1::GetClusterStatusRequest>,
    ) -> Result<Response<v1::GetClusterStatusResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn list_members(
        &self,
        request: Request<v1::ListMembersRequest>,
    ) -> Result<Response<v1::ListMembersResponse>, Status> {
        self.begin_call("list_members", &request).await?;
        Ok(Response::new(v1::ListMembersResponse {
            header: self.header(),
            members: lock(&self.members).clone(),
            ..Default::default()
        }))
    }

    async fn promote_members(
        &self,
        _: Request<v1::PromoteMembersRequest>,
    ) -> Result<Response<v1::ListMembersResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn remove_member(
        &self,
        _: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::ListMembersResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn transfer_leadership(
        &self,
        _: Request<v1::TransferLeadershipRequest>,
    ) -> Result<Response<v1::TransferLeadershipResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn save_snapshot(
        &self,
        _: Request<v1::SaveSnapshotRequest>,
    ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn confirm_snapshot(
        &self,
        _: Request<v1::ConfirmSnapshotRequest>,
    ) -> Result<Response<v1::ConfirmSnapshotResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn get_settings(
        &self,
        _: Request<v1::GetSettingsRequest>,
    ) -> Result<Response<v1::GetSettingsResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn change_settings(
        &self,
        _: Request<v1::ChangeSettingsRequest>,
    ) -> Result<Response<v1::ChangeSettingsResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake node"))
    }

    async fn get_state_hash(
        &self,
        request: Request<v1::GetStateHashRequest>,
    ) -> Result<Response<v1::GetStateHashResponse>, Status> {
        self.begin_call("get_state_hash", &request).await?;
        Ok(Response::new(v1::GetStateHashResponse::default()))
    }
}
