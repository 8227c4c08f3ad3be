//! Reads keys, changes and leases through etcd's gRPC API.
//!
//! Roster's client library doesn't fit here: etcd closes connections that ping as often as it does.

mod copies;
mod history;

use std::{error::Error as _, time::Duration};

use futures_util::{
    FutureExt as _, StreamExt as _,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use roster_api::tls::ALPN_HTTP2;
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code, Request, Response, Status, Streaming,
    metadata::AsciiMetadataValue,
    transport::{Channel, Endpoint},
};

use self::copies::import_of_lease;
use super::{
    Change, Changes, Content, Identity, Lease, Snapshot, Source,
    connection::{Connections, Protocol, connection_failure},
    secret::{Login, variable},
    tls::TlsVariables,
};
use crate::{
    cli::failure::Failure,
    key_client::requests::{key_only_request, range_request, revision_of},
    model::KeyRange,
    wire::{
        etcd::{
            AuthenticateRequest, GapRange, KeyOrigin, KeyValue, LeaseLeasesRequest, LeaseTimeToLiveRequest,
            RangeRequest, RangeResponse, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
            auth_client::AuthClient, event::EventType, kv_client::KvClient, lease_client::LeaseClient,
            watch_client::WatchClient, watch_request::RequestUnion,
        },
        etcd_errors,
    },
};

/// Twice the shortest interval that etcd allows by default.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// The largest message that etcd sends.
const MESSAGE_MAX_BYTES: usize = 2 << 30;
/// The size that a page or a group of events should have.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS_MIN: i64 = 16;
const PAGE_KEYS_MAX: i64 = 4_096;
/// The idle time after which a watch asks for the revision. Old versions of etcd answer even while past events are
/// outstanding, which they send every 100 ms.
const IDLE_TIME: Duration = Duration::from_secs(1);
const AUTH_NOT_ENABLED: &str = "etcdserver: authentication is not enabled";
/// The errors of new and of old versions for a JWT from before a change of users or roles.
const AUTH_OUTDATED: [&str; 2] = [
    "etcdserver: revision of auth store is old",
    "auth: revision in header is old",
];
const USER_MISSING: &str = "etcdserver: user name is empty";

pub(in crate::cli::import) struct Etcd {
    connections: Connections,
    /// The channel to each server.
    channels: Vec<Channel>,
    login: Option<Login>,
    token: Mutex<Option<AsciiMetadataValue>>,
    keys: KeyRange,
}

impl Etcd {
    pub(in crate::cli::import) const PROTOCOL: Protocol = Protocol {
        name: "etcd",
        default_port: 2379,
        alpn: ALPN_HTTP2,
        tls_variables: TlsVariables {
            ca: &["ETCDCTL_CACERT"],
            certificate: &["ETCDCTL_CERT"],
            key: &["ETCDCTL_KEY"],
            server_name: &[],
        },
        prefers_tls: || {
            variable("ETCDCTL_CACERT")
                .or_else(|| variable("ETCDCTL_CERT"))
                .is_some()
        },
    };

    pub(in crate::cli::import) fn new(connections: Connections, login: Option<Login>, prefix: &[u8]) -> Self {
        let channels = connections.urls.iter().map(|url| {
            let endpoint = Endpoint::from(url.clone()).http2_keep_alive_interval(PING_INTERVAL);
            connections
                .connector
                .channel(&endpoint.keep_alive_timeout(PING_INTERVAL))
        });
        Self {
            channels: channels.collect(),
            connections,
            login,
            token: Mutex::default(),
            keys: KeyRange::with_prefix(prefix),
        }
    }

    async fn call<Q: Clone, R, F>(&self, message: Q, send: impl Fn(Channel, Request<Q>) -> F) -> Result<R, Failure>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let result = self.call_to("read", message, send).await;
        result.map_err(|failure| self.connections.excuse(failure))
    }

    async fn call_to<Q: Clone, R, F>(
        &self,
        verb: &str,
        message: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<R, Failure>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let (message, send) = (&message, &send);
        let attempt = |server: usize| async move {
            let channel = &self.channels[server];
            let mut request = Request::new(message.clone());
            let metadata = request.metadata_mut();
            metadata.insert("hasleader", AsciiMetadataValue::from_static("true"));
            if let Some(token) = self.token(channel).await? {
                metadata.insert("token", token);
            }
            match send(channel.clone(), request).await {
                Ok(response) => Ok(response.into_inner()),
                Err(status) if self.login.is_some() && needs_new_token(&status) => {
                    *self.token.lock() = None;
                    Err(Failure::Unavailable(status.message().into()))
                }
                Err(status) => Err(to_failure(&status)),
            }
        };
        self.connections.call_to(verb, attempt).await
    }

    async fn token(&self, channel: &Channel) -> Result<Option<AsciiMetadataValue>, Failure> {
        let cached = self.token.lock().clone();
        let (Some(login), None) = (&self.login, &cached) else {
            return Ok(cached);
        };
        let request = AuthenticateRequest {
            name: login.user.clone(),
            password: login.password.current(),
        };
        let token = match AuthClient::new(channel.clone()).authenticate(request).await {
            Ok(response) => response.into_inner().token.parse().ok(),
            Err(status) if status.message() == AUTH_NOT_ENABLED => None,
            Err(status) => return Err(to_failure(&status)),
        };
        self.token.lock().clone_from(&token);
        Ok(token)
    }

    async fn open_watch(&self, revision: i64) -> Result<Watch, Failure> {
        // This replaces an expired token, for which etcd would cancel the watch.
        self.revision().await?;
        let create = WatchCreateRequest {
            key: self.keys.start.clone(),
            range_end: self.keys.end.clone(),
            // Start one revision early. Old versions of etcd omit the deletions of a revision that was just compacted.
            start_revision: revision,
            ..Default::default()
        };
        self.call(create, Watch::open).await
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Failure> {
        let send = |channel, request| async move {
            let mut stub = KvClient::new(channel).max_decoding_message_size(MESSAGE_MAX_BYTES);
            stub.range(request).await
        };
        self.call(request, send).await
    }
}

#[tonic::async_trait]
impl Source for Etcd {
    fn connections(&self) -> &Connections {
        &self.connections
    }

    fn has_credentials(&self) -> bool {
        self.login.is_some() || self.connections.has_certificate
    }

    async fn identify(&self) -> Result<Identity, Failure> {
        let response = self.range(key_only_request(&self.keys.start)).await?;
        let id = response.header.unwrap_or_default().cluster_id;
        Ok(Identity {
            name: format!("etcd {id:x}"),
            urls: self.connections.sorted_urls(),
            etcd_cluster_id: Some(id),
        })
    }

    async fn revision(&self) -> Result<i64, Failure> {
        Ok(revision_of(&self.range(key_only_request(&self.keys.start)).await?))
    }

    async fn snapshot(&self, max_bytes: usize) -> Result<Snapshot, Failure> {
        let mut snapshot = Snapshot::default();
        let mut request = range_request(&self.keys);
        request.limit = PAGE_KEYS_MIN;
        loop {
            let page = self.range(request.clone()).await?;
            if request.revision == 0 {
                snapshot.revision = revision_of(&page);
                request.revision = snapshot.revision;
            }
            let next_key = page.kvs.last().map(|kv| [&kv.key[..], &[0]].concat());
            let bytes_before = snapshot.size_bytes;
            for kv in page.kvs {
                match import_of_lease(kv.lease) {
                    Some(id) => drop(snapshot.copies.insert(String::from_utf8_lossy(&kv.key).into(), id)),
                    None => snapshot.push(to_change(EventType::Put, kv), max_bytes)?,
                }
            }
            match next_key {
                Some(key) if page.more => request.key = key,
                _ => return Ok(snapshot),
            }
            let is_small = snapshot.size_bytes - bytes_before < PAGE_BYTES;
            let limit = if is_small { request.limit * 2 } else { request.limit / 2 };
            request.limit = limit.clamp(PAGE_KEYS_MIN, PAGE_KEYS_MAX);
        }
    }

    fn has_history(&self) -> bool {
        true
    }

    async fn watch(&self, revision: i64) -> Result<BoxStream<'static, Result<Changes, Failure>>, Failure> {
        let next = |mut watch: Watch| async move { Ok(watch.next().await?.map(|changes| (changes, watch))) };
        Ok(stream::try_unfold(self.open_watch(revision).await?, next).boxed())
    }

    async fn lost_history(&self, revision: i64) -> Result<Vec<GapRange>, Failure> {
        self.read_lost_history(revision).await
    }

    async fn lease_ids(&self) -> Result<Vec<i64>, Failure> {
        if self.keys != KeyRange::with_prefix(b"") {
            return Ok(Vec::new());
        }
        let send = |channel, request| async move {
            let mut stub = LeaseClient::new(channel).max_decoding_message_size(MESSAGE_MAX_BYTES);
            stub.lease_leases(request).await
        };
        let response = self.call(LeaseLeasesRequest {}, send).await?;
        Ok(response
            .leases
            .iter()
            .map(|lease| lease.id)
            .filter(|id| import_of_lease(*id).is_none())
            .collect())
    }

    async fn lease(&self, id: i64) -> Result<Option<Lease>, Failure> {
        let send = |channel, request| async move { LeaseClient::new(channel).lease_time_to_live(request).await };
        let lease = self.call(LeaseTimeToLiveRequest { id, keys: false }, send).await?;
        Ok((lease.granted_ttl > 0).then(|| Lease {
            ttl: Duration::from_secs(lease.granted_ttl.unsigned_abs()),
            remaining: Duration::from_secs(lease.ttl.clamp(0, lease.granted_ttl).unsigned_abs()),
        }))
    }
}

struct Watch {
    requests: mpsc::Sender<RequestUnion>,
    responses: Streaming<WatchResponse>,
    start_revision: i64,
    /// The revision that the watch has reached, or that etcd has compacted.
    revision: i64,
}

impl Watch {
    async fn open(channel: Channel, create: Request<WatchCreateRequest>) -> Result<Response<Self>, Status> {
        let (metadata, extensions, create) = create.into_parts();
        let revision = create.start_revision;
        let (requests, queue) = mpsc::channel(1);
        requests
            .try_send(RequestUnion::CreateRequest(create))
            .expect("the queue is empty");
        let messages = ReceiverStream::new(queue).map(|it| WatchRequest {
            request_union: Some(it),
        });
        let mut stub = WatchClient::new(channel).max_decoding_message_size(MESSAGE_MAX_BYTES);
        let response = stub.watch(Request::from_parts(metadata, extensions, messages)).await?;
        Ok(response.map(|responses| Self {
            requests,
            responses,
            start_revision: revision,
            revision,
        }))
    }

    /// Returns the changes that have arrived, or `None` if they are compacted. Waits for at most [`IDLE_TIME`].
    async fn next(&mut self) -> Result<Option<Changes>, Failure> {
        let mut ready = timeout(IDLE_TIME, self.responses.message()).await.ok();
        if ready.is_none() {
            // If the queue is full, it already holds such a request.
            self.requests
                .try_send(RequestUnion::ProgressRequest(WatchProgressRequest {}))
                .ok();
        }
        let ended = |reason: &str| Failure::Unavailable(format!("the watch of etcd has ended: {reason}"));
        let mut changes = Vec::new();
        let mut bytes = 0;
        while let Some(message) = ready.take() {
            let response = message.map_err(|status| ended(status.message()))?;
            let response = response.ok_or_else(|| ended("the stream is closed"))?;
            if response.compact_revision > 0 {
                self.revision = response.compact_revision;
                return Ok(None);
            }
            if response.canceled {
                return Err(ended(&response.cancel_reason));
            }
            if response.events.is_empty() && !response.created {
                self.revision = self.revision.max(response.header.unwrap_or_default().revision);
            }
            for event in response.events {
                let change = to_change(event.r#type(), event.kv.unwrap_or_default());
                if change.revision > self.start_revision {
                    self.revision = change.revision;
                    bytes += change.size_bytes();
                    changes.extend(change.lease().and_then(import_of_lease).is_none().then_some(change));
                }
            }
            if bytes < PAGE_BYTES {
                ready = self.responses.message().now_or_never();
            }
        }
        let revision = self.revision;
        Ok(Some(Changes { revision, changes }))
    }
}

fn to_change(kind: EventType, kv: KeyValue) -> Change {
    let content = Content {
        value: kv.value,
        lease: kv.lease,
        origin: Some(KeyOrigin {
            create_revision: kv.create_revision,
            version: kv.version,
        }),
        attributes: None,
    };
    Change {
        key: kv.key,
        revision: kv.mod_revision,
        content: (kind == EventType::Put).then_some(content),
    }
}

fn needs_new_token(status: &Status) -> bool {
    status.code() == Code::Unauthenticated
        || AUTH_OUTDATED.contains(&status.message())
        || status.message() == USER_MISSING
}

fn to_failure(status: &Status) -> Failure {
    let message = status.message();
    match status.code() {
        // Only errors of the connection have a source.
        _ if status.source().is_some() => connection_failure(status),
        _ if [etcd_errors::COMPACTED, etcd_errors::TOO_MANY_REQUESTS].contains(&message) => {
            Failure::Unavailable(message.into())
        }
        _ if message == USER_MISSING => Failure::Other(format!("{message}; pass --source-user")),
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => {
            Failure::Unavailable(message.into())
        }
        Code::PermissionDenied => Failure::Other(format!("{message}; check --source-user and --prefix")),
        Code::Unimplemented => Failure::Other("the server doesn't have version 3 of etcd's API".into()),
        _ => Failure::Other(message.into()),
    }
}
