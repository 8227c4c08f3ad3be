//! Reads and writes stored keys, within the agent's limits.

use std::{io, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use prost::Message as _;
use roster_client::{Client, Token};
use sha2::{Digest as _, Sha256};
use tokio::runtime::Handle;

use super::{
    key_watches::{KeyWatches, TokenHash},
    renewal::{Renewal, renew},
};
pub(in crate::agent) use crate::key_client::{
    requests::{compare_mod_revision, put_operation},
    watch::Update,
};
use crate::{
    agent::{
        error::{Error, Result},
        limits::memory::{self, Reservation},
    },
    key_client::{
        KeyClient, Pages, requests,
        watch::{KeyWatch, WatchEnded},
    },
    model::{KeyRange, LeaseId},
    mount::etcd::{lease_from_etcd, lease_to_etcd},
    wire::etcd::{
        KeyValue, LeaseGrantRequest, LeaseTimeToLiveRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
    },
};

const PAGE_KEYS: usize = 2_000;
/// The maximum size of a listing. As JSON, it still fits into a response.
const LISTING_MAX_BYTES: usize = 64 << 20;

/// The stored keys, as far as the token of a client can access them.
#[derive(Clone)]
pub(in crate::agent) struct KeyStore {
    client: Client,
    token: TokenHash,
    watches: Arc<KeyWatches>,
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
        skip_count: true,
        ..requests::range_request(range)
    }
}

impl KeyStore {
    pub(super) fn new(client: Client, watches: Arc<KeyWatches>) -> Self {
        Self {
            client,
            token: None,
            watches,
        }
    }

    fn with_client(&self, client: Client) -> Self {
        Self {
            client,
            token: self.token,
            watches: Arc::clone(&self.watches),
        }
    }

    fn keys(&self) -> KeyClient<'_> {
        KeyClient::new(&self.client)
    }

    /// Returns the keys that a caller's token can access.
    pub(in crate::agent) fn with_call_token(&self, secret: &str) -> io::Result<Self> {
        Ok(Self {
            token: Some(Sha256::digest(secret).into()),
            ..self.with_client(self.client.with_call_token(Token::new(secret)?))
        })
    }

    /// Makes the history name the token `author` next to the agent's.
    pub(in crate::agent) fn on_behalf_of(&self, author: Option<&str>) -> Self {
        self.with_client(author.map_or_else(|| self.client.clone(), |name| self.client.on_behalf_of(name)))
    }

    pub(in crate::agent) fn has_call_token(&self) -> bool {
        self.client.has_call_token()
    }

    pub(in crate::agent) fn with_timeout(&self, timeout: Duration) -> Self {
        self.with_client(self.client.with_timeout(timeout))
    }

    pub(in crate::agent) fn with_runtime(&self, runtime: Handle) -> Self {
        self.with_client(self.client.with_runtime(runtime))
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
        for request in requests {
            let mut pages = Pages::at_one_revision(self.keys(), RangeRequest { revision, ..request });
            while let Some(page) = pages.next(PAGE_KEYS).await? {
                admit(&page)?;
                kvs.extend(page.kvs);
            }
            revision = pages.revision();
        }
        Ok((kvs, revision))
    }

    /// Reads one key, linearizably.
    pub(in crate::agent) async fn get(&self, key: &KeyRange) -> Result<Option<KeyValue>> {
        Ok(self.list(vec![range_request(key)]).await?.kvs.pop())
    }

    /// Runs a transaction that is safe to repeat.
    pub(in crate::agent) async fn run_idempotent(&self, txn: TxnRequest) -> Result<TxnResponse> {
        Ok(self.keys().txn_idempotent(txn).await?)
    }

    /// Runs a transaction at most once, even if it has to be sent again after a failover.
    pub(in crate::agent) async fn run_once(&self, txn: TxnRequest) -> Result<TxnResponse> {
        Ok(self.keys().txn_deduplicated(txn).await?)
    }

    /// Grants a lease, whose TTL may exceed a day. A retry may leave an unused lease behind.
    pub(in crate::agent) async fn grant(&self, ttl: Duration) -> Result<LeaseId> {
        let ttl = i64::try_from(ttl.as_millis().div_ceil(1_000)).unwrap_or(i64::MAX);
        let response = self.keys().grant(LeaseGrantRequest { ttl, id: 0 }).await?;
        lease_from_etcd(response.id).ok_or_else(|| Error::Failed("the cluster granted no lease".into()))
    }

    /// Renews a lease. Returns `None` if it has ended.
    pub(in crate::agent) async fn renew(&self, lease_id: LeaseId) -> Result<Option<Renewal>> {
        renew(&self.client, lease_id).await
    }

    /// Returns the keys that a lease holds.
    pub(in crate::agent) async fn keys_of_lease(&self, lease_id: LeaseId) -> Result<Vec<Vec<u8>>> {
        let request = LeaseTimeToLiveRequest {
            id: lease_to_etcd(lease_id),
            keys: true,
        };
        Ok(self.keys().time_to_live(request).await?.keys)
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
        let wait = |range| self.watches.wait(&self.client, self.token, range, revision);
        let mut changes: FuturesUnordered<_> = ranges.iter().map(wait).collect();
        changes.next().await?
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
