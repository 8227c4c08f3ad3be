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
    model::{KeyRange, Scope, Selector},
    mount::{Adapter, Mounts, etcd::lease_to_etcd},
    wire::{
        etcd::{
            Compare, DeleteRangeRequest, HistoryGap, KeyValue, LeaseGrantRequest, LeaseTimeToLiveRequest,
            LeaseTimeToLiveResponse, PutRequest, RangeRequest, RequestOp, ResponseOp, StatusRequest, TxnRequest,
            TxnResponse,
            compare::{CompareResult, CompareTarget},
            range_request::{SortOrder, SortTarget},
            request_op::Request,
            response_op::Response,
        },
        etcd_errors,
        instance::instance_from_proto,
        v1,
    },
};

/// The distance at which Roster's revisions stay ahead of etcd's. Every copy is then newer than the position of any
/// watch that moves over, so the watch learns the copy's `mod_revision`.
const LEAD: i64 = 500_000_000;
/// A key that no mount can contain.
const STORED_KEY: &[u8] = &[0];
const OTHER_CLUSTER: &str = "another cluster has taken its place";
/// Stands for the namespace if the source chooses it for each instance.
pub(super) const ALL_NAMESPACES: &str = "*";
pub(super) const PAGE_KEYS: usize = 10_000;

#[derive(Clone)]
pub(super) struct Target {
    pub(super) client: Client,
    pub(super) cluster_id: u64,
    pub(super) key_bytes_max: usize,
    /// The nodes' mounts. Only an import from etcd reads them.
    pub(super) mounts: Mounts,
    lead: i64,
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

fn with_presets(request: RangeRequest) -> RangeRequest {
    RangeRequest {
        skip_presets: false,
        ..request
    }
}

impl Target {
    pub(super) async fn open(client: &Client) -> Result<Self, Failure> {
        let response = client.settings().await?;
        let key_bytes_max = response.settings.unwrap_or_default().max_total_key_bytes();
        let read = KeyClient::new(client)
            .range(key_only_request(STORED_KEY))
            .await
            .map_err(explain_denial)?;
        Ok(Self {
            client: client.clone(),
            cluster_id: read.header.unwrap_or_default().cluster_id,
            key_bytes_max: key_bytes_max.try_into().unwrap_or(usize::MAX),
            mounts: Mounts::new(Vec::new()).map_err(Failure::Other)?,
            lead: 0,
        })
    }

    /// Prepares for the writes of an import from etcd.
    pub(super) async fn expect_etcd(&mut self, guards_history: bool) -> Result<(), Failure> {
        let status = self
            .keys()
            .status(StatusRequest { with_mounts: true })
            .await
            .map_err(explain_denial)?;
        self.mounts = Mounts::from_json(&status.mounts).map_err(|reason| {
            Failure::Other(format!(
                "cannot read the nodes' mounts: {reason}; use their version of Roster"
            ))
        })?;
        self.lead = if guards_history { LEAD } else { 0 };
        Ok(())
    }

    pub(super) async fn record_gap(&self, gap: HistoryGap) -> Result<(), Error> {
        self.txn(TxnRequest {
            history_gap: Some(gap),
            ..Default::default()
        })
        .await
        .map(drop)
    }

    /// Returns the oldest key under a prefix, which for a lock is its holder.
    pub(super) async fn oldest(&self, prefix: &[u8]) -> Result<Option<KeyValue>, Error> {
        let request = RangeRequest {
            limit: 1,
            keys_only: true,
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Ascend.into(),
            ..range_request(&KeyRange::with_prefix(prefix))
        };
        Ok(self.keys().range(request).await?.kvs.pop())
    }

    pub(super) async fn instances(&self, selector: v1::Selector) -> Result<Vec<v1::Instance>, Error> {
        let request = v1::ListRequest {
            selector: Some(selector),
            ..Default::default()
        };
        let response = self.client.list_all(request).await?;
        let cluster_id = u64::from_str_radix(&response.header.unwrap_or_default().cluster_id, 16);
        self.check_cluster(cluster_id.unwrap_or(self.cluster_id))?;
        Ok(response.instances)
    }

    pub(super) async fn revision(&self) -> Result<i64, Error> {
        let response = self.keys().range(key_only_request(STORED_KEY)).await?;
        let header = response.header.unwrap_or_default();
        self.check_cluster(header.cluster_id).map(|()| header.revision)
    }

    /// The journal describes one cluster, so the import must not act on a response of another.
    fn check_cluster(&self, cluster_id: u64) -> Result<(), Error> {
        let error = || Error::new("Roster", ErrorKind::Grpc(Code::DataLoss, OTHER_CLUSTER.into()));
        (cluster_id == self.cluster_id).then_some(()).ok_or_else(error)
    }

    /// Returns the lease, or 0, of each instance at a mounted key, including those that the mount hides.
    pub(super) async fn leases_at(&self, key: &[u8]) -> Result<Vec<i64>, Error> {
        let key = String::from_utf8_lossy(key);
        let Ok(mount) = self.mounts.find(Adapter::Etcd, &key) else {
            return Ok(Vec::new());
        };
        let mut selector = all_services(ALL_NAMESPACES);
        if let Some(Selector {
            namespace: Some(namespace),
            scope: Scope::Services(names),
            ..
        }) = mount.selector_below(&key)
        {
            selector = all_services(namespace.as_str());
            selector.scope = names
                .first()
                .map(|name| v1::selector::Scope::ServicePrefix(name.to_string()));
        }
        let instances = self
            .instances(selector)
            .await?
            .into_iter()
            .filter_map(|it| instance_from_proto(it).ok());
        let at_key = instances.filter(|it| mount.path_of(&it.spec).is_some_and(|path| path == key));
        Ok(at_key.map(|it| it.lease_id().map_or(0, lease_to_etcd)).collect())
    }

    /// Raises the cluster's revision above `revision`.
    pub(super) async fn raise_above(&self, revision: i64) -> Result<(), Failure> {
        self.raise_to(revision.saturating_add(1)).await.map_err(explain_denial)
    }

    /// Reads the keys of as many changes as a transaction can have.
    ///
    /// Nodes reject a transaction that mixes mounted and stored keys. Halving a
    /// rejected transaction therefore finds the mounted keys.
    pub(super) async fn read(&self, changes: &[&Change]) -> Result<Vec<Slot>, Error> {
        let request = |change: &Change| with_presets(range_request(&&change.key[..]));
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
        // A transaction only sees the stored keys under a shared mount.
        for (change, slot) in changes.iter().zip(&mut slots) {
            if slot.kv.is_none() && self.mounts.shared_mount(&change.key).is_some() {
                slot.kv = self.keys().range(request(change)).await?.kvs.pop();
                slot.is_mounted = slot.kv.is_some() || change.content.is_none() || change.is_instance_in(&self.mounts);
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
        Pages::latest(self.keys(), with_presets(request))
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
            // With a comparison, a new key under a shared mount would be stored.
            if write.slot.kv.is_none() && self.mounts.shared_mount(&write.change.key).is_some() {
                txn.compare.clear();
            }
            return self.write_mounted(write.change, txn).await;
        }
        txn.min_revision = writes
            .iter()
            .map(|it| it.change.revision)
            .max()
            .unwrap_or(0)
            .saturating_add(self.lead);
        let response = self.txn(txn).await?;
        Ok(response.succeeded.then(|| response.header.unwrap_or_default().revision))
    }

    async fn write_mounted(&self, change: &Change, mut txn: TxnRequest) -> Result<Option<i64>, Error> {
        self.raise_to(change.revision).await?;
        // Read the key back, because a put that doesn't change the record keeps its revision.
        txn.success
            .push(operation(Request::RequestRange(with_presets(key_only_request(
                &change.key,
            )))));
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
            min_revision: min_revision.saturating_add(self.lead),
            ..Default::default()
        })
        .await
        .map(drop)
    }

    async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Error> {
        let response = self.keys().txn_idempotent(txn).await?;
        self.check_cluster(response.header.unwrap_or_default().cluster_id)?;
        Ok(response)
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

pub(super) fn all_services(namespace: &str) -> v1::Selector {
    let all_namespaces = namespace == ALL_NAMESPACES;
    v1::Selector {
        namespace: if all_namespaces { "" } else { namespace }.into(),
        all_namespaces,
        scope: Some(v1::selector::Scope::AllServices(true)),
        ..Default::default()
    }
}

/// Returns true if another cluster has answered than the one that the target was opened for.
pub(super) fn is_other_cluster(failure: &Failure) -> bool {
    matches!(failure, Failure::Call(error) if has_message(error, OTHER_CLUSTER))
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
