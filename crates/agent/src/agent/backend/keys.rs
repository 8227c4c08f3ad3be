//! Reads and writes stored keys through the nodes' etcd API.

use std::time::Duration;

use futures_util::stream;
use prost::Message as _;
use roster_client::{Client, Token};
use tokio::runtime::Handle;
use tonic::{Request, metadata::MetadataValue, transport::Channel};

use super::{
    key_watch::{KeyWatch, WatchEnded},
    renewal::{Renewal, renew},
};
use crate::{
    agent::{
        error::{Error, Result},
        limits::{
            budgets::KEY_WATCHES,
            memory::{self, Reservation},
        },
    },
    model::{KeyRange, LeaseId},
    mount::etcd::lease_from_etcd,
    wire::{
        etcd::{
            Compare, KeyValue, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
            TxnResponse, WatchCreateRequest, WatchRequest, compare::CompareTarget, kv_client::KvClient,
            lease_client::LeaseClient, request_op, watch_client::WatchClient, watch_request::RequestUnion,
        },
        etcd_errors::mark_definite_errors,
    },
};

/// The size limit for decoding a response. It exceeds the size of any response that a node sends.
const DECODE_MAX_BYTES: usize = 64 << 20;
const PAGE_KEYS: i64 = 2_000;
/// The maximum size of a listing. As JSON, it still fits into a response.
const LISTING_MAX_BYTES: usize = 64 << 20;

/// The stored keys, as far as the token of a client can access them.
#[derive(Clone)]
pub(in crate::agent) struct KeyStore {
    client: Client,
}

/// The keys of some ranges at one revision.
#[derive(Default)]
pub(in crate::agent) struct Listing {
    pub(in crate::agent) kvs: Vec<KeyValue>,
    pub(in crate::agent) revision: i64,
    _reservations: Vec<Reservation>,
}

pub(in crate::agent) fn range_request(range: &KeyRange) -> RangeRequest {
    RangeRequest {
        key: range.start.clone(),
        range_end: range.end.clone(),
        skip_count: true,
        ..Default::default()
    }
}

/// Returns a comparison that holds if `key` last changed at `revision`, or is missing and `revision` is 0.
pub(in crate::agent) fn compare_mod_revision(key: &str, mod_revision: i64) -> Compare {
    Compare {
        key: key.into(),
        target: CompareTarget::Mod.into(),
        mod_revision,
        ..Default::default()
    }
}

pub(in crate::agent) fn put_operation(key: &str, value: impl Into<Vec<u8>>, lease: i64) -> RequestOp {
    let put = PutRequest {
        key: key.into(),
        value: value.into(),
        lease,
        ..Default::default()
    };
    RequestOp {
        request: Some(request_op::Request::RequestPut(put)),
    }
}

fn stub(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(DECODE_MAX_BYTES)
}

impl KeyStore {
    pub(super) fn new(client: Client) -> Self {
        Self { client }
    }

    /// Returns the keys that a caller's token can access.
    pub(in crate::agent) fn with_call_token(&self, token: Token) -> Self {
        Self::new(self.client.with_call_token(token))
    }

    pub(in crate::agent) fn has_call_token(&self) -> bool {
        self.client.has_call_token()
    }

    pub(in crate::agent) fn with_timeout(&self, timeout: Duration) -> Self {
        Self::new(self.client.with_timeout(timeout))
    }

    pub(in crate::agent) fn with_runtime(&self, runtime: Handle) -> Self {
        Self::new(self.client.with_runtime(runtime))
    }

    /// Reads all pages of the requests, for a response to a client.
    pub(in crate::agent) async fn list(&self, requests: Vec<RangeRequest>) -> Result<Listing> {
        let (mut reservations, mut bytes) = (Vec::new(), 0);
        let reserve = |page: &RangeResponse| {
            let page_bytes = page.encoded_len() + size_of_val(page.kvs.as_slice());
            bytes += page_bytes;
            if bytes > LISTING_MAX_BYTES {
                let limit = LISTING_MAX_BYTES >> 20;
                return Err(Error::Invalid(format!(
                    "the keys exceed {limit} MiB: use a longer prefix"
                )));
            }
            let reservation = memory::reserve_response(page_bytes);
            reservations.push(reservation.map_err(|error| Error::Failed(error.to_string()))?);
            Ok(())
        };
        let (kvs, revision) = self.read_pages(requests, reserve).await?;
        Ok(Listing {
            kvs,
            revision,
            _reservations: reservations,
        })
    }

    /// Reads a range of any size. Returns its keys and their revision.
    pub(in crate::agent) async fn load(&self, range: &KeyRange) -> Result<(Vec<KeyValue>, i64)> {
        self.read_pages(vec![range_request(range)], |_| Ok(())).await
    }

    async fn read_pages(
        &self,
        requests: Vec<RangeRequest>,
        mut admit: impl FnMut(&RangeResponse) -> Result<()>,
    ) -> Result<(Vec<KeyValue>, i64)> {
        let (mut kvs, mut revision) = (Vec::new(), 0);
        for mut request in requests {
            loop {
                (request.revision, request.limit) = (revision, PAGE_KEYS);
                let send = |channel, request| mark_definite_errors(async move { stub(channel).range(request).await });
                let (page, _) = self.client.call_idempotent(request.clone(), send).await?;
                if revision == 0 {
                    revision = page.header.unwrap_or_default().revision;
                }
                admit(&page)?;
                let next = page
                    .kvs
                    .last()
                    .filter(|_| page.more)
                    .map(|last| [&last.key[..], &[0]].concat());
                kvs.extend(page.kvs);
                let Some(next) = next else { break };
                request.key = next;
            }
        }
        Ok((kvs, revision))
    }

    /// Reads one key, linearizably.
    pub(in crate::agent) async fn get(&self, key: &KeyRange) -> Result<Option<KeyValue>> {
        Ok(self.list(vec![range_request(key)]).await?.kvs.pop())
    }

    /// Runs a transaction that is safe to repeat.
    pub(in crate::agent) async fn run_idempotent(&self, txn: TxnRequest) -> Result<TxnResponse> {
        let send = |channel, request| mark_definite_errors(async move { stub(channel).txn(request).await });
        Ok(self.client.call_idempotent(txn, send).await?.0)
    }

    /// Runs a transaction at most once, even if it has to be sent again after a failover.
    pub(in crate::agent) async fn run_once(&self, mut txn: TxnRequest) -> Result<TxnResponse> {
        txn.request_id = roster_client::request_id();
        let send = |channel, request| mark_definite_errors(async move { stub(channel).txn(request).await });
        Ok(self.client.call_deduplicated(txn, send).await?)
    }

    /// Grants a lease, whose TTL may exceed a day. A retry may leave an unused lease behind.
    pub(in crate::agent) async fn grant(&self, ttl: Duration) -> Result<LeaseId> {
        let ttl = i64::try_from(ttl.as_millis().div_ceil(1_000)).unwrap_or(i64::MAX);
        let send = |channel, request| {
            mark_definite_errors(async move { LeaseClient::new(channel).lease_grant(request).await })
        };
        let (response, _) = self
            .client
            .call_idempotent(LeaseGrantRequest { ttl, id: 0 }, send)
            .await?;
        lease_from_etcd(response.id).ok_or_else(|| Error::Failed("the cluster granted no lease".into()))
    }

    /// Renews a lease. Returns `None` if it has ended.
    pub(in crate::agent) async fn renew(&self, lease_id: LeaseId) -> Result<Option<Renewal>> {
        renew(&self.client, lease_id).await
    }

    pub(in crate::agent) async fn revoke(&self, lease_id: LeaseId) -> Result<()> {
        Ok(self.client.revoke_lease(lease_id.as_i64()).await.map(drop)?)
    }

    /// Opens a watch that starts at `start_revision`, or after the current revision if that is 0.
    pub(in crate::agent) async fn watch(&self, keys: &KeyRange, start_revision: i64) -> Result<KeyWatch> {
        Ok(KeyWatch::open(&self.client, keys, start_revision, false).await?)
    }

    /// Waits until a key in `ranges` has changed after `revision`, or that revision turns out to be compacted. Returns
    /// `None` if the watch fails.
    pub(in crate::agent) async fn wait_for_change(&self, ranges: &[KeyRange], revision: i64) -> Option<()> {
        let _share = KEY_WATCHES.try_acquire(None, 1).ok()?;
        let create = |range: &KeyRange| WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: range.start.clone(),
                range_end: range.end.clone(),
                start_revision: revision + 1,
                ..Default::default()
            })),
        };
        let send = |channel, mut request: Request<Vec<WatchRequest>>| {
            request.metadata_mut().remove("grpc-timeout");
            // This makes the node end the stream when it loses the quorum.
            request
                .metadata_mut()
                .insert("hasleader", MetadataValue::from_static("true"));
            // The requests must end. Until they do, HTTP/2 keeps the stream open even if its responses are dropped. A
            // node goes on serving the watches after the last request.
            let request = request.map(stream::iter);
            mark_definite_errors(async move { WatchClient::new(channel).watch(request).await })
        };
        // The adapter's runtime has its own connection, so watches can't use up the streams that other calls need.
        let client = self.client.with_runtime(Handle::current());
        let creates: Vec<_> = ranges.iter().map(create).collect();
        let (mut responses, _) = client.call_idempotent(creates, send).await.ok()?;
        loop {
            let response = responses.message().await.ok()??;
            if !response.events.is_empty() || response.compact_revision > 0 {
                return Some(());
            }
            if response.canceled {
                return None;
            }
        }
    }
}

impl From<WatchEnded> for Error {
    fn from(ended: WatchEnded) -> Self {
        match ended {
            WatchEnded::Call(error) => error.into(),
            WatchEnded::Other(reason) => Self::Failed(reason),
        }
    }
}
