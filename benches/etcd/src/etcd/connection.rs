//! Implements the benchmark's RPCs against an etcd node.

use std::{ops::Range, time::Duration};

use etcd_client::{Client, GetOptions, PutOptions, WatchResponse};
use futures_util::TryStreamExt as _;
use roster_bench::{
    Failure,
    backend::{Connection, ExpiryMessage, Lease, ListQuery, RenewalCounts, ResponseStream, WatchMessage},
    measure::{CallError, WriteTag},
};
use tokio::sync::{Mutex, mpsc};
use tonic::transport::Channel;

use super::{
    error::{client_error, with_timeout},
    keepalive::{self, Renewal},
    keys,
    plain_keys::PlainKeyWriter,
    watch,
};

/// A connection to an etcd node. Renewals use the gRPC channel directly, and all other calls use the `etcd-client`
/// crate.
#[derive(Clone)]
pub(super) struct EtcdConnection {
    pub(super) client: Client,
    channel: Channel,
    timeout: Duration,
    renewals: RenewalStream,
    plain_keys: Option<PlainKeyWriter>,
}

/// A keep-alive stream that renews one lease at a time. The stream is opened on first use and reused until it fails.
/// Each clone opens its own stream. The mutex is never locked; it exists only to make the type `Sync`.
#[derive(Default)]
struct RenewalStream(Mutex<Option<(mpsc::Sender<Renewal>, ResponseStream<RenewalCounts>)>>);

impl Clone for RenewalStream {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl EtcdConnection {
    pub(super) async fn new(
        channel: Channel,
        timeout: Duration,
        plain_keys: Option<PlainKeyWriter>,
    ) -> Result<Self, Failure> {
        let client = Client::from_channel(etcd_client::Channel::Tonic(channel.clone()), None).await;
        Ok(Self {
            client: client.map_err(|error| client_error(error).into_failure("connect"))?,
            channel,
            timeout,
            renewals: RenewalStream::default(),
            plain_keys,
        })
    }

    async fn renew_on_stream(&mut self, id: i64) -> Result<RenewalCounts, CallError> {
        let renewal = Renewal { seq: 0, id };
        let closed_error = || CallError::new("ENDED", "the stream is closed");
        let (requests, mut responses) = if let Some((requests, responses)) = self.renewals.0.get_mut().take() {
            requests.try_send(renewal).map_err(|_| closed_error())?;
            (requests, responses)
        } else {
            // Queue the request before opening the stream. etcd doesn't send response headers until it has received a
            // request, so opening the stream first would hang.
            let (requests, queue) = mpsc::channel(1);
            requests.try_send(renewal).map_err(|_| closed_error())?;
            (requests, self.keep_alive(queue).await?)
        };
        let response = responses.try_next().await?.ok_or_else(closed_error)?;
        *self.renewals.0.get_mut() = Some((requests, responses));
        Ok(response)
    }
}

impl Connection for EtcdConnection {
    type Registration = (String, String, Lease);
    type RegisterResponse = i64;
    type Renewal = Renewal;
    type Changes = WatchResponse;

    fn registration(&self, service: &str, id: String, version: Option<String>, lease: Lease) -> Self::Registration {
        let value = keys::encode_value(version.as_deref().unwrap_or("1.2.3"));
        (keys::instance_key(service, id), value, lease)
    }

    async fn register(&mut self, (key, value, lease): Self::Registration) -> Result<i64, CallError> {
        if let Some(plain_keys) = &mut self.plain_keys {
            plain_keys.write(&mut self.client, self.timeout, key, value).await?;
            return Ok(0);
        }
        let lease_id = match lease {
            Lease::Dedicated(ttl) => self.grant(ttl).await?,
            Lease::Shared(lease_id) => lease_id,
        };
        let options = PutOptions::new().with_lease(lease_id);
        with_timeout(self.timeout, self.client.put(key, value, Some(options))).await?;
        Ok(lease_id)
    }

    fn lease_id(response: i64) -> Result<i64, CallError> {
        Ok(response)
    }

    async fn register_batch(&mut self, _: &str, _: Range<u64>, _: i64) -> Result<(), CallError> {
        Err(CallError::new(
            "UNIMPLEMENTED",
            "batch registration is not implemented for etcd",
        ))
    }

    async fn list(&mut self, query: &ListQuery) -> Result<usize, CallError> {
        let (key, mut options) = match self.plain_keys {
            Some(_) => (keys::instance_key(&query.service, 0), GetOptions::new()),
            None => (keys::service_prefix(&query.service), GetOptions::new().with_prefix()),
        };
        // etcd has no equivalent of `min_revision`. If the query sets one, fall back to a linearizable read, which sees
        // all acknowledged writes.
        if query.stale && query.min_revision == 0 {
            options = options.with_serializable();
        }
        let get = self.client.get(key, Some(options));
        Ok(with_timeout(self.timeout, get).await?.kvs().len())
    }

    async fn grant(&mut self, ttl: Duration) -> Result<i64, CallError> {
        // etcd's TTLs are whole seconds. Round up, so that leases don't expire early.
        let ttl_s = i64::try_from(ttl.as_millis().div_ceil(1_000)).unwrap_or(i64::MAX);
        let response = with_timeout(self.timeout, self.client.lease_grant(ttl_s, None)).await?;
        Ok(response.id())
    }

    async fn renew(&mut self, lease_id: i64) -> Result<RenewalCounts, CallError> {
        let response = tokio::time::timeout(self.timeout, self.renew_on_stream(lease_id)).await;
        response.map_err(|_| CallError::new("NO_ANSWER", "the call timed out"))?
    }

    fn renewal(seq: i64, mut lease_ids: impl Iterator<Item = i64>) -> Renewal {
        let id = lease_ids.next().expect("a renewal has at least one lease");
        Renewal { seq, id }
    }

    async fn keep_alive(
        &mut self,
        requests: mpsc::Receiver<Renewal>,
    ) -> Result<ResponseStream<RenewalCounts>, CallError> {
        keepalive::open(self.channel.clone(), requests).await
    }

    async fn watch(
        &mut self,
        service: &str,
        count: usize,
    ) -> Result<ResponseStream<WatchMessage<WatchResponse>>, CallError> {
        watch::open(&mut self.client, service, count, |response| response).await
    }

    fn parse_write_tags(changes: &WatchResponse) -> impl Iterator<Item = Option<WriteTag>> {
        changes.events().iter().map(watch::parse_write_tag)
    }

    async fn watch_expiry(&mut self, service: &str) -> Result<ResponseStream<ExpiryMessage>, Failure> {
        let deleted_indexes =
            |response: WatchResponse| response.events().iter().map(watch::deleted_instance_index).collect();
        let result = watch::open(&mut self.client, service, 1, deleted_indexes).await;
        result.map_err(|error| error.into_failure("watch"))
    }
}
