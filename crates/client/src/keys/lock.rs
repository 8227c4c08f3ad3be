//! Locks and elections. They exclude those of `roster lock`, `roster elect` and etcd's clients.

use std::time::Duration;

use roster_api::etcd::rpc::{
    RangeRequest,
    range_request::{SortOrder, SortTarget},
};
use tokio::{
    runtime::Handle,
    time::{Instant, timeout},
};

use super::{Condition, KeyError, Keys};
use crate::{
    Client, DEFAULT_TTL, Error, ErrorKind,
    key_client::{
        candidate::{self, Candidate},
        requests::range_request,
    },
};

/// The runtime's timers stop while the host is suspended, so a wait for a lease's deadline reads the clock this often.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The holder of a lock, or the winner of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The value from [`Keys::election`], or `HOST:PID` for a lock.
    pub value: Vec<u8>,
    /// Its [`Lock::fencing_token`].
    pub fencing_token: i64,
}

impl Keys {
    /// Prepares to take the lock `name`.
    pub fn lock(&self, name: &str) -> LockRequest {
        self.election(name, candidate::default_value())
    }

    /// Prepares to run in an election, which is a lock whose `value` others read with [`Keys::leader`].
    pub fn election(&self, name: &str, value: impl Into<Vec<u8>>) -> LockRequest {
        LockRequest {
            client: self.client.clone(),
            name: name.into(),
            value: value.into(),
            ttl: DEFAULT_TTL,
        }
    }

    /// Reads who leads an election or holds a lock.
    pub async fn leader(&self, name: &str) -> Result<Option<Leader>, KeyError> {
        let request = RangeRequest {
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Ascend.into(),
            limit: 1,
            ..range_request(&candidate::queue(nonempty(name)?))
        };
        let first = self.calls().range(request).await?.kvs.pop();
        Ok(first.map(|kv| Leader {
            value: kv.value.to_vec(),
            fencing_token: kv.create_revision,
        }))
    }
}

fn nonempty(name: &str) -> Result<&str, KeyError> {
    if name.is_empty() {
        Err(KeyError::EmptyName)
    } else {
        Ok(name)
    }
}

/// A lock that hasn't been acquired yet. Waiters are served in order, and a cancelled wait leaves the queue.
#[derive(Clone, Debug)]
#[must_use = "call `acquire` to take the lock"]
pub struct LockRequest {
    client: Client,
    name: String,
    value: Vec<u8>,
    ttl: Duration,
}

impl LockRequest {
    /// Sets the time after which the next waiter takes over if this process fails: 1 s to 24 h, 15 s by default.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Waits for the lock. It fails if the cluster is unavailable at the start, but outlasts later outages.
    pub async fn acquire(self) -> Result<Lock, KeyError> {
        let (mut lock, _) = self.join().await?;
        lock.candidate.wait_for_turn().await?;
        Ok(lock)
    }

    /// Like [`LockRequest::acquire`], but returns `None` if another holder still has the lock after `wait`, which may
    /// be zero. The calls to join and to leave the queue have the client's timeout.
    pub async fn try_acquire(self, wait: Duration) -> Result<Option<Lock>, KeyError> {
        let (client, started_at) = (self.client.clone(), Instant::now());
        let (mut lock, is_first) = self.join().await?;
        let limit = if is_first {
            client.options.timeout
        } else {
            wait.saturating_sub(started_at.elapsed())
        };
        match timeout(limit, lock.candidate.wait_for_turn()).await {
            Ok(result) => result.map(|()| Some(lock)),
            Err(_) if is_first => Err(client.nodes.current().error(ErrorKind::Timeout(limit)).into()),
            Err(_) => Ok(lock.release().await.map(|()| None)?),
        }
    }

    /// Joins the queue. Also returns true if nobody is ahead.
    async fn join(self) -> Result<(Lock, bool), KeyError> {
        let name = nonempty(&self.name)?;
        let id = candidate::grant_lease(&self.client, self.ttl).await?;
        let lease = Lease {
            client: self.client.clone(),
            runtime: Handle::current(),
            id,
            is_revoked: false,
        };
        let candidate = Candidate::join(&self.client, name, self.value, id, self.ttl).await?;
        let predecessor = candidate.predecessor().await?;
        if let Some(kv) = predecessor.as_ref().filter(|kv| kv.lease == 0) {
            tracing::warn!(name, key = %kv.key.escape_ascii(), "a key without a lease blocks the lock: delete it");
        }
        Ok((Lock { candidate, lease }, predecessor.is_none()))
    }
}

/// A lock, or the leadership of an election. Dropping it releases it in the background.
///
/// A process can lose a lock at any moment, for example while it is paused. Only the fencing token protects a write.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    candidate: Candidate,
    lease: Lease,
}

impl Lock {
    /// Returns a number that is greater than those of all earlier holders.
    #[must_use]
    pub fn fencing_token(&self) -> i64 {
        self.candidate.fencing_token
    }

    /// Returns the condition for a write that must fail if this lock is lost.
    #[must_use]
    pub fn fence(&self) -> Condition {
        Condition {
            revision: None,
            lock: Some((self.candidate.key.clone(), self.fencing_token())),
        }
    }

    /// Returns false before the lease can expire, and as soon as the client sees that someone has removed the lock.
    /// A lost lock stays lost. Does no I/O.
    #[must_use]
    pub fn is_held(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// Waits until [`Lock::is_held`] is false. Stop the work then, and drop the lock.
    pub async fn lost(&self) {
        let mut status = self.candidate.status.clone();
        while self.is_held() {
            // The loop's condition covers both a timeout and a change.
            let _ = timeout(self.remaining().min(CLOCK_POLL_INTERVAL), status.changed()).await;
        }
    }

    /// Releases the lock. If that fails, the lock is free when its lease expires.
    pub async fn release(self) -> Result<(), Error> {
        let Self { candidate, mut lease } = self;
        let key = candidate.key.clone();
        drop(candidate);
        candidate::leave(&lease.client, lease.id, Some(key)).await?;
        lease.disarm();
        Ok(())
    }

    fn remaining(&self) -> Duration {
        self.candidate
            .status
            .borrow()
            .as_ref()
            .map_or(Duration::ZERO, |valid_until| valid_until.remaining())
    }
}

/// Revokes a lease when it is dropped.
#[derive(Debug)]
struct Lease {
    client: Client,
    runtime: Handle,
    id: i64,
    is_revoked: bool,
}

impl Lease {
    fn disarm(&mut self) {
        self.is_revoked = true;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if !self.is_revoked {
            let (client, id) = (self.client.clone(), self.id);
            // If this fails, the lease expires.
            self.runtime.spawn(async move { client.revoke_lease(id).await });
        }
    }
}
