//! The calls that an import makes to Roster's etcd API.
//!
//! Every write is conditional on the revisions that were read, so it is safe to repeat.

use roster_api::error::Reason;
use roster_client::{Client, Error, ErrorKind};
use tonic::Code;

use super::source::Change;
use crate::{
    cli::failure::Failure,
    key_client::{
        KeyClient, Pages,
        requests::{key_only_request, operation, range_request},
    },
    model::KeyRange,
    wire::{
        etcd::{
            CompactionRequest, Compare, DeleteRangeRequest, KeyValue, LeaseGrantRequest, LeaseTimeToLiveRequest,
            LeaseTimeToLiveResponse, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse,
            compare::{CompareResult, CompareTarget},
            request_op::Request,
            response_op::Response,
        },
        etcd_errors,
    },
};

/// The first format whose nodes know `min_revision`, `origin` and `attributes`. Older nodes would ignore them.
const FORMAT_MIN: u32 = 2;
/// A key that no mount can contain.
const STORED_KEY: &[u8] = &[0];
pub(super) const PAGE_KEYS: usize = 10_000;

#[derive(Clone)]
pub(super) struct Target {
    pub(super) client: Client,
    pub(super) cluster_id: u64,
    pub(super) key_bytes_max: usize,
}

/// The state of a key in Roster.
pub(super) struct Slot {
    pub(super) kv: Option<KeyValue>,
    pub(super) is_mounted: bool,
}

/// A change, and the state that it replaces.
pub(super) struct Write<'a> {
    pub(super) change: &'a Change,
    pub(super) slot: Slot,
}

impl Target {
    pub(super) async fn open(client: &Client) -> Result<Self, Failure> {
        let response = client.settings().await?;
        if response.format < FORMAT_MIN {
            return Err(Failure::Other(format!(
                "an import needs log format {FORMAT_MIN}, but the cluster has format {}: upgrade all nodes, check \
                 format-max in `roster cluster settings`, and wait a minute",
                response.format
            )));
        }
        let key_bytes_max = response.settings.unwrap_or_default().max_total_key_bytes();
        let read = KeyClient::new(client)
            .range(key_only_request(STORED_KEY))
            .await
            .map_err(explain_denial)?;
        Ok(Self {
            client: client.clone(),
            cluster_id: read.header.unwrap_or_default().cluster_id,
            key_bytes_max: key_bytes_max.try_into().unwrap_or(usize::MAX),
        })
    }

    /// Raises the cluster's revision above `revision`.
    pub(super) async fn raise_above(&self, revision: i64) -> Result<(), Failure> {
        self.raise_to(revision.saturating_add(1)).await.map_err(explain_denial)
    }

    /// Makes watches fail as compacted if they start at `revision` or earlier.
    pub(super) async fn compact_through(&self, revision: i64) -> Result<(), Error> {
        let request = CompactionRequest {
            revision: revision.saturating_add(1),
        };
        match self.keys().compact(request).await {
            Err(error) if !has_message(&error, etcd_errors::COMPACTED) => Err(error),
            _ => Ok(()),
        }
    }

    /// Reads the keys of as many changes as a transaction can have.
    ///
    /// Nodes don't publish their mounts, but they reject a transaction that mixes mounted and stored keys. Halving a
    /// rejected transaction therefore finds the mounted keys.
    pub(super) async fn read(&self, changes: &[&Change]) -> Result<Vec<Slot>, Error> {
        let request = |change: &Change| range_request(&&change.key[..]);
        let mut slots = Vec::new();
        let mut parts = vec![changes];
        while let Some(part) = parts.pop().filter(|part| !part.is_empty()) {
            let txn = TxnRequest {
                compare: vec![compare_revision(STORED_KEY, CompareResult::Less, i64::MAX)],
                success: part
                    .iter()
                    .map(|it| operation(Request::RequestRange(request(it))))
                    .collect(),
                ..Default::default()
            };
            match (self.txn(txn).await, part) {
                (Ok(response), _) => slots.extend(response.responses.into_iter().map(|response| Slot {
                    kv: found_key(response),
                    is_mounted: false,
                })),
                (Err(error), [change]) if error.code() == Code::InvalidArgument => slots.push(Slot {
                    kv: self.keys().range(request(change)).await?.kvs.pop(),
                    is_mounted: true,
                }),
                (Err(error), [_, _, ..]) if is_rejection(&error) => {
                    let (first, second) = part.split_at(part.len() / 2);
                    parts.extend([second, first]);
                }
                (Err(error), _) => return Err(error),
            }
        }
        Ok(slots)
    }

    /// Returns the pages of a range, without the values.
    pub(super) fn list(&self, keys: &KeyRange) -> Pages<'_> {
        let request = RangeRequest {
            keys_only: true,
            skip_count: true,
            ..range_request(keys)
        };
        Pages::latest(self.keys(), request)
    }

    /// Writes stored keys, or one mounted key, above their revisions at the source. Returns their new `mod_revision`,
    /// or `None` if one of them has changed since it was read.
    pub(super) async fn write(&self, writes: &[Write<'_>]) -> Result<Option<i64>, Error> {
        let mut txn = TxnRequest {
            compare: writes.iter().map(Write::condition).collect(),
            success: writes.iter().map(Write::operation).collect(),
            ..Default::default()
        };
        if let [write] = writes
            && write.slot.is_mounted
        {
            return self.write_mounted(write.change, txn).await;
        }
        txn.min_revision = writes.iter().map(|it| it.change.revision).max().unwrap_or(0);
        let response = self.txn(txn).await?;
        Ok(response.succeeded.then(|| response.header.unwrap_or_default().revision))
    }

    async fn write_mounted(&self, change: &Change, mut txn: TxnRequest) -> Result<Option<i64>, Error> {
        self.raise_to(change.revision).await?;
        // Read the key back, because a put that doesn't change the record keeps its revision.
        txn.success
            .push(operation(Request::RequestRange(key_only_request(&change.key))));
        let mut response = match self.txn(txn.clone()).await {
            // A mount that takes the instance's id from the value allows no comparison.
            Err(error) if error.code() == Code::FailedPrecondition => {
                txn.compare.clear();
                self.txn(txn).await?
            }
            result => result?,
        };
        let written = response.responses.pop().and_then(found_key).unwrap_or_default();
        Ok(response.succeeded.then_some(written.mod_revision))
    }

    pub(super) async fn lease(&self, id: i64) -> Result<Option<LeaseTimeToLiveResponse>, Error> {
        let lease = self
            .keys()
            .time_to_live(LeaseTimeToLiveRequest { id, keys: false })
            .await?;
        Ok((lease.granted_ttl > 0).then_some(lease))
    }

    /// Grants a lease, unless it exists.
    pub(super) async fn grant(&self, id: i64, ttl: i64) -> Result<(), Error> {
        match self.keys().grant(LeaseGrantRequest { ttl, id }).await {
            Err(error) if error.code() != Code::FailedPrecondition => Err(error),
            _ => Ok(()),
        }
    }

    async fn raise_to(&self, min_revision: i64) -> Result<(), Error> {
        self.txn(TxnRequest {
            min_revision,
            ..Default::default()
        })
        .await
        .map(drop)
    }

    async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Error> {
        self.keys().txn_idempotent(txn).await
    }

    fn keys(&self) -> KeyClient<'_> {
        KeyClient::new(&self.client)
    }
}

impl Write<'_> {
    fn condition(&self) -> Compare {
        let revision = self.slot.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        compare_revision(&self.change.key, CompareResult::Equal, revision)
    }

    fn operation(&self) -> RequestOp {
        let key = self.change.key.clone();
        operation(match self.change.content.clone() {
            Some(content) => Request::RequestPut(PutRequest {
                key,
                value: content.value.into(),
                lease: content.lease,
                origin: content.origin.filter(|_| !self.slot.is_mounted),
                attributes: content.attributes,
                ..Default::default()
            }),
            None => Request::RequestDeleteRange(DeleteRangeRequest {
                key,
                ..Default::default()
            }),
        })
    }
}

/// Returns true if Roster refuses this request, but may accept those for other keys or instances.
pub(super) fn is_rejection(error: &Error) -> bool {
    match error.code() {
        Code::InvalidArgument | Code::NotFound | Code::FailedPrecondition | Code::Unimplemented => true,
        Code::ResourceExhausted => {
            !matches!(error.reason(), Some(Reason::Overloaded | Reason::DiskFull))
                && !has_message(error, etcd_errors::NO_SPACE)
        }
        _ => false,
    }
}

/// Returns the reason for a rejection, without the node's address.
pub(super) fn rejection_reason(error: &Error) -> String {
    match &error.kind {
        ErrorKind::Grpc(_, message) => message.clone(),
        _ => error.to_string(),
    }
}

fn has_message(error: &Error, expected: &str) -> bool {
    matches!(&error.kind, ErrorKind::Grpc(_, message) if message == expected)
}

fn explain_denial(error: Error) -> Failure {
    if error.code() != Code::PermissionDenied {
        return error.into();
    }
    Failure::Other(format!(
        "{error}; an import needs an admin token: pass it with --token-file or ROSTER_TOKEN"
    ))
}

fn compare_revision(key: &[u8], result: CompareResult, mod_revision: i64) -> Compare {
    Compare {
        result: result.into(),
        target: CompareTarget::Mod.into(),
        key: key.into(),
        mod_revision,
        ..Default::default()
    }
}

fn found_key(operation: ResponseOp) -> Option<KeyValue> {
    match operation.response? {
        Response::ResponseRange(mut range) => range.kvs.pop(),
        _ => None,
    }
}
