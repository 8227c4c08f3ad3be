//! A candidate for a lock or an election. Uses the same key layout as etcd's `concurrency` package.
//!
//! Each candidate creates the key `NAME/LEASE`, attached to its lease. The candidate whose key has the lowest
//! `create_revision` holds the lock. Each waiter watches only its predecessor's key, so releasing the lock wakes only
//! one process.

use std::time::Duration;

use roster_client::{Client, ClockInstant, KeepAlive, KeepAliveEvent};
use tokio::{sync::watch, time::sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    cli::{etcd::etcd_lease_id, failure::Failure},
    key_client::{
        KeyClient,
        requests::{compare_create_revision, key_only_request, one_key, operation, range_request, revision_of},
        watch::{KeyWatch, Update},
    },
    model::KeyRange,
    wire::etcd::{
        DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, TxnRequest,
        event::EventType,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
    },
};

/// The delay before retrying a read that still failed after the client library's own retries.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const KEY_GONE: &str = "its key was deleted, or its lease has ended";

/// The earliest time at which the lease can expire, or the reason why the candidate is no longer in the queue.
type Status = Result<ClockInstant, String>;

pub(super) struct Candidate {
    client: Client,
    queue: KeyRange,
    ttl: Duration,
    pub(super) key: String,
    /// The `create_revision` of the key.
    pub(super) fencing_token: i64,
    status: watch::Receiver<Status>,
    _monitor: AbortOnDropHandle<()>,
}

impl Candidate {
    /// Creates the candidate's key, and starts renewing its lease in the background.
    pub(super) async fn join(
        client: &Client,
        name: &str,
        value: String,
        lease_id: i64,
        ttl: Duration,
    ) -> Result<Self, Failure> {
        let renewals = KeepAlive::start(client.clone(), lease_id, ttl);
        let lease = etcd_lease_id(lease_id);
        let key = format!("{name}/{lease:x}");
        let put = PutRequest {
            key: key.clone().into(),
            value: value.into(),
            lease,
            ..Default::default()
        };
        let fencing_token = create(client, put).await?;
        let (sender, status) = watch::channel(Ok(client.options().clock.now()));
        let monitor = tokio::spawn(monitor(client.clone(), renewals, key.clone(), fencing_token, sender));
        Ok(Self {
            client: client.clone(),
            queue: KeyRange::with_prefix(format!("{name}/").as_bytes()),
            ttl,
            key,
            fencing_token,
            status,
            _monitor: AbortOnDropHandle::new(monitor),
        })
    }

    /// Returns the earliest time at which the lease can expire. Fails if the candidate is no longer in the queue.
    pub(super) fn valid_until(&mut self) -> Result<ClockInstant, Failure> {
        self.status.borrow_and_update().clone().map_err(Failure::LockLost)
    }

    /// Waits until the value returned by [`Candidate::valid_until`] is updated. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        // Ignore a closed channel. The monitor task only exits after reporting that the candidate has left the queue,
        // so the next call to `valid_until` returns that error.
        self.status.changed().await.ok();
    }

    /// Returns the key immediately ahead of this candidate in the queue. The same read also checks the candidate's own
    /// key, and the call fails if that key is gone.
    pub(super) async fn predecessor(&self) -> Result<Option<KeyValue>, Failure> {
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
            _ => Err(Failure::LockLost(KEY_GONE.into())),
        }
    }

    /// Waits until the candidate is first in the queue and its lease has at least half of its TTL remaining. Keeps
    /// retrying while the cluster is unavailable.
    pub(super) async fn wait_for_turn(&mut self) -> Result<(), Failure> {
        let mut status = self.status.clone();
        let loss = async { status.wait_for(Result::is_err).await.map(|_| ()) };
        tokio::select! {
            biased;
            _ = loss => {}
            result = self.wait_until_first() => result?,
        }
        self.valid_until().map(|_| ())
    }

    async fn wait_until_first(&mut self) -> Result<(), Failure> {
        loop {
            match retry(|| self.predecessor()).await? {
                Some(kv) => wait_for_deletion(&self.client, &kv.key, kv.create_revision).await?,
                None if self.valid_until()?.remaining() >= self.ttl / 2 => return Ok(()),
                None => self.changed().await,
            }
        }
    }
}

/// Creates a key, and returns its `create_revision`. A repeated attempt only reads the key, so retries are safe.
async fn create(client: &Client, put: PutRequest) -> Result<i64, Failure> {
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
    revision.ok_or_else(|| Failure::Other("incomplete response: the revision of the key is missing".into()))
}

/// Deletes a candidate's key. No other candidate has the same key, so retries are safe.
pub(super) async fn delete(client: &Client, key: String) -> Result<(), roster_client::Error> {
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
) {
    let publish_renewals = async {
        loop {
            match renewals.next().await {
                Some(KeepAliveEvent::Renewed { valid_until, .. }) => status.send_modify(|it| *it = Ok(valid_until)),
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
            Err(failure) => format!("cannot watch its key: {failure}"),
        },
    };
    status.send_modify(|it| *it = Err(reason));
}

/// Waits until the key that was created at `create_revision` no longer exists.
async fn wait_for_deletion(client: &Client, key: &[u8], create_revision: i64) -> Result<(), Failure> {
    let keys = &one_key(key);
    loop {
        let read = retry(|| async { Ok(KeyClient::new(client).range(key_only_request(key)).await?) }).await?;
        if read.kvs.first().is_none_or(|kv| kv.create_revision != create_revision) {
            return Ok(());
        }
        let start = revision_of(&read).saturating_add(1);
        let mut watch = retry(|| async { Ok(KeyWatch::open(client, keys, start, false).await?) }).await?;
        loop {
            match watch.next().await.map_err(Failure::from) {
                Ok(Update::Events(events)) if events.iter().any(|it| it.r#type() == EventType::Delete) => return Ok(()),
                Ok(Update::Events(_) | Update::Interrupted(_) | Update::Resumed(_)) => {}
                Err(failure @ Failure::Call(_)) => return Err(failure),
                // The watch was canceled or compacted, or the cluster was replaced, so read the key again.
                Ok(Update::Compacted(_)) | Err(_) => break sleep(RETRY_DELAY).await,
            }
        }
    }
}

/// Repeats a read for as long as the cluster is unavailable.
async fn retry<T, F: Future<Output = Result<T, Failure>>>(read: impl Fn() -> F) -> Result<T, Failure> {
    loop {
        match read().await {
            Err(Failure::Call(error)) if !error.is_permanent() => sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}
