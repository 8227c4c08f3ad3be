//! A candidate for a lock or an election. Uses the same key layout as etcd's `concurrency` package.
//!
//! Each candidate creates the key `NAME/LEASE`, attached to its lease. The candidate whose key has the lowest
//! `create_revision` holds the lock. Each waiter watches only its predecessor's key, so releasing the lock wakes only
//! one process.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use roster_api::{
    error::WriteOutcome,
    etcd::{
        CHOSEN_LEASE_BIT,
        rpc::{
            DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, TxnRequest,
            event::EventType,
            range_request::{SortOrder, SortTarget},
            request_op::Request,
            response_op::Response,
        },
    },
    time::duration_to_proto,
    v1,
};
use tokio::{sync::watch, time::sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{
    KeyClient,
    requests::{Prefix, compare_create_revision, key_only_request, operation, range_request, revision_of},
    watch::{KeyWatch, Update, WatchEnded},
};
use crate::{Client, ClockInstant, Error, ErrorKind, KeepAlive, KeepAliveEvent, KeyError, random::random_u64};

/// The delay before retrying a read that still failed after the client library's own retries.
const RETRY_DELAY: Duration = Duration::from_millis(200);
pub(crate) const KEY_GONE: &str = "its key was deleted, or its lease has ended";
pub const NOT_RENEWED: &str = "its lease could not be renewed in time";

/// The earliest time at which the lease can expire, or the reason why the candidate is no longer in the queue.
type Status = Result<ClockInstant, String>;

#[derive(Debug)]
pub struct Candidate {
    client: Client,
    queue: Prefix,
    ttl: Duration,
    pub key: String,
    /// The `create_revision` of the key.
    pub fencing_token: i64,
    pub(crate) status: watch::Receiver<Status>,
    is_holder: Arc<AtomicBool>,
    _monitor: AbortOnDropHandle<()>,
}

impl Candidate {
    /// Creates the candidate's key, and starts renewing its lease in the background.
    pub async fn join(
        client: &Client,
        name: &str,
        value: Vec<u8>,
        lease_id: i64,
        ttl: Duration,
    ) -> Result<Self, KeyError> {
        let renewals = KeepAlive::start(client.clone(), lease_id, ttl);
        let lease = lease_id ^ CHOSEN_LEASE_BIT;
        let key = format!("{name}/{lease:x}");
        let put = PutRequest {
            key: key.clone().into(),
            value,
            lease,
            ..Default::default()
        };
        let fencing_token = create(client, put).await?;
        let (sender, status) = watch::channel(Ok(client.options().clock.now()));
        let is_holder = Arc::default();
        let monitor = tokio::spawn(monitor(
            client.clone(),
            renewals,
            key.clone(),
            fencing_token,
            sender,
            Arc::clone(&is_holder),
        ));
        Ok(Self {
            client: client.clone(),
            queue: queue(name),
            ttl,
            key,
            fencing_token,
            status,
            is_holder,
            _monitor: AbortOnDropHandle::new(monitor),
        })
    }

    /// Returns the earliest time at which the lease can expire. Fails if the candidate is no longer in the queue.
    pub fn valid_until(&mut self) -> Result<ClockInstant, KeyError> {
        self.status.borrow_and_update().clone().map_err(KeyError::LockLost)
    }

    /// Waits until the value returned by [`Candidate::valid_until`] is updated. Cancel-safe.
    pub async fn changed(&mut self) {
        // Ignore a closed channel. The monitor task only exits after reporting that the candidate has left the queue,
        // so the next call to `valid_until` returns that error.
        self.status.changed().await.ok();
    }

    /// Returns the key immediately ahead of this candidate in the queue. The same read also checks the candidate's own
    /// key, and the call fails if that key is gone.
    pub async fn predecessor(&self) -> Result<Option<KeyValue>, KeyError> {
        let request = RangeRequest {
            max_create_revision: self.fencing_token,
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Descend.into(),
            limit: 2,
            keys_only: true,
            ..range_request(&self.queue)
        };
        let mut kvs = KeyClient::new(&self.client).range(request).await?.kvs.into_iter();
        match kvs.next() {
            Some(own) if own.key == self.key.as_bytes() && own.create_revision == self.fencing_token => Ok(kvs.next()),
            _ => Err(KeyError::LockLost(KEY_GONE.into())),
        }
    }

    /// Waits until the candidate is first in the queue and its lease has at least half of its TTL remaining. Keeps
    /// retrying while the cluster is unavailable.
    pub async fn wait_for_turn(&mut self) -> Result<(), KeyError> {
        let mut status = self.status.clone();
        let loss = async { status.wait_for(Result::is_err).await.map(|_| ()) };
        tokio::select! {
            biased;
            _ = loss => {}
            result = self.wait_until_first() => result?,
        }
        self.is_holder.store(true, Ordering::Relaxed);
        self.valid_until().map(|_| ())
    }

    async fn wait_until_first(&mut self) -> Result<(), KeyError> {
        loop {
            match retry(|| self.predecessor()).await? {
                Some(kv) => wait_for_deletion(&self.client, &kv.key, kv.create_revision).await?,
                None if self.valid_until()?.remaining() >= self.ttl / 2 => return Ok(()),
                None => self.changed().await,
            }
        }
    }
}

/// Returns the keys of all candidates for `name`.
pub(crate) fn queue(name: &str) -> Prefix {
    Prefix(format!("{name}/").into())
}

/// Returns the value that identifies this process: `HOST:PID`.
#[must_use]
pub fn default_value() -> String {
    format!(
        "{}:{}",
        rustix::system::uname().nodename().to_string_lossy(),
        std::process::id()
    )
}

/// Grants a lease, and returns its id.
pub async fn grant_lease(client: &Client, ttl: Duration) -> Result<i64, Error> {
    // Use a random id instead of a server-assigned id. If this cluster is replaced by an empty one, the new cluster
    // assigns the same ids again, so a server-assigned id could end up referring to another client's lease.
    let lease_id = CHOSEN_LEASE_BIT | (random_u64() >> 2).cast_signed().max(1);
    let request = v1::GrantLeaseRequest {
        lease_id,
        ttl: Some(duration_to_proto(ttl)),
        ..Default::default()
    };
    match client.grant_lease(request).await {
        Ok(_) => Ok(lease_id),
        // An unused lease just expires, so the outcome of a failed grant doesn't matter to the caller.
        Err(error) => Err(error.with_outcome(WriteOutcome::NotApplied)),
    }
}

/// Creates a key, and returns its `create_revision`. A repeated attempt only reads the key, so retries are safe.
async fn create(client: &Client, put: PutRequest) -> Result<i64, KeyError> {
    let request = TxnRequest {
        compare: vec![compare_create_revision(&put.key, 0)],
        failure: vec![operation(Request::RequestRange(key_only_request(&put.key)))],
        success: vec![operation(Request::RequestPut(put))],
        ..Default::default()
    };
    let mut response = KeyClient::new(client).txn_idempotent(request).await?;
    let revision = match response.responses.pop().and_then(|op| op.response) {
        Some(Response::ResponseRange(read)) => read.kvs.first().map(|kv| kv.create_revision),
        _ => response.header.map(|header| header.revision),
    };
    revision.ok_or_else(|| {
        client
            .nodes
            .current()
            .error(ErrorKind::Incomplete("the revision of the key"))
            .into()
    })
}

/// Revokes a candidate's lease. Also deletes a holder's key, in case a write has detached it from the lease. No other
/// candidate has the same key, so retries are safe.
pub async fn leave(client: &Client, lease_id: i64, held_key: Option<String>) -> Result<(), Error> {
    client.revoke_lease(lease_id).await?;
    let Some(key) = held_key else { return Ok(()) };
    let request = DeleteRangeRequest {
        key: key.into(),
        ..Default::default()
    };
    KeyClient::new(client).delete_idempotent(request).await.map(drop)
}

/// Updates `status` after each lease renewal. When the lease or the key is lost, sets `status` to an error and returns.
async fn monitor(
    client: Client,
    mut renewals: KeepAlive,
    key: String,
    fencing_token: i64,
    status: watch::Sender<Status>,
    is_holder: Arc<AtomicBool>,
) {
    // A waiter outlasts an outage. A holder has stopped its work by the deadline, so it must not keep the lock.
    let extend = |status: &mut Status, valid_until| {
        let is_late = is_holder.load(Ordering::Relaxed) && status.as_ref().is_ok_and(|it| it.has_passed());
        if !is_late {
            *status = Ok(valid_until);
        }
        !is_late
    };
    let publish_renewals = async {
        loop {
            match renewals.next().await {
                Some(KeepAliveEvent::Renewed { valid_until, .. }) => {
                    if !status.send_if_modified(|it| extend(it, valid_until)) {
                        return NOT_RENEWED.into();
                    }
                }
                Some(KeepAliveEvent::NodeFailed(_) | KeepAliveEvent::Overdue) => {}
                Some(KeepAliveEvent::Rejected(error)) => return format!("cannot renew its lease: {error}"),
                Some(KeepAliveEvent::Gone) | None => return KEY_GONE.into(),
            }
        }
    };
    let reason = tokio::select! {
        reason = publish_renewals => reason,
        result = wait_for_deletion(&client, key.as_bytes(), fencing_token) => match result {
            Ok(()) => KEY_GONE.into(),
            Err(error) => format!("cannot watch its key: {error}"),
        },
    };
    status.send_modify(|it| *it = Err(reason));
}

/// Waits until the key that was created at `create_revision` no longer exists.
async fn wait_for_deletion(client: &Client, key: &[u8], create_revision: i64) -> Result<(), KeyError> {
    loop {
        let read = retry(|| async { Ok(KeyClient::new(client).range(key_only_request(key)).await?) }).await?;
        if read.kvs.first().is_none_or(|kv| kv.create_revision != create_revision) {
            return Ok(());
        }
        let start = revision_of(&read).saturating_add(1);
        let mut watch = retry(|| async { Ok(KeyWatch::open(client, &key, start, false).await?) }).await?;
        loop {
            match watch.next().await {
                Ok(Update::Events(events)) if events.iter().any(|it| it.r#type() == EventType::Delete) => return Ok(()),
                Ok(Update::Events(_) | Update::Interrupted(_) | Update::Resumed(_)) => {}
                Err(WatchEnded::Call(error)) => return Err(error.into()),
                // The watch was canceled or compacted, or the cluster was replaced, so read the key again.
                Ok(Update::Compacted(_)) | Err(WatchEnded::Other(_)) => break sleep(RETRY_DELAY).await,
            }
        }
    }
}

/// Repeats a read for as long as the cluster is unavailable.
async fn retry<T, F: Future<Output = Result<T, KeyError>>>(read: impl Fn() -> F) -> Result<T, KeyError> {
    loop {
        match read().await {
            Err(KeyError::Call(error)) if !error.is_permanent() => sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}
