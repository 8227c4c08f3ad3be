//! Starts the sessions of a closed agent, whose clients only send their token after the handshake
//! (docs/design/access.md).
//!
//! A new session gets no lease until then. A resumed one has to be renewed first, because its client trusts its locks
//! as soon as the handshake is answered. Such renewals are limited, so that a revoked token can't keep a session alive.

use std::{collections::BTreeMap, io, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    fence::Fence,
    session::{Session, renew_to_resume},
    store::NodeStore,
    wire::Connect,
};
use crate::{
    agent::{backend::Backend, error::Result},
    model::LeaseId,
    throttle::Throttle,
    wire::{Reason, v1},
};

/// The number of times in a row that a session is renewed for a client that then presents no valid token.
const ADVANCES_MAX: u32 = 3;
/// The time for which these renewals are remembered.
const RETENTION: Duration = Duration::from_secs(24 * 3_600);
const REMEMBERED_MAX: usize = 16_384;

/// The number of renewals that each session has had since its last `addauth`, and the time of the first.
#[derive(Default)]
pub(super) struct Advances(Mutex<BTreeMap<LeaseId, (u32, Instant)>>);

impl Advances {
    /// Returns a provisional session, or `None` if the one to resume has expired.
    pub(super) async fn open(
        &self,
        backend: &Backend,
        store: Option<&NodeStore>,
        request: &Connect,
    ) -> io::Result<Option<Session>> {
        // The session may read at once. Without a quorum, it is better refused now than reported as expired later.
        let caught_up = backend.unless_cut_off(catch_up(backend, store)).await;
        caught_up.flatten().map_err(io::Error::other)?;
        if request.is_new() {
            let ttl = request.new_ttl().as_duration();
            return Session::without_lease(backend, request, ttl, Instant::now())
                .await
                .map(Some);
        }
        let lease_id = request.lease_id();
        if self.are_used_up(lease_id) {
            return require_expired(backend, lease_id).await.map(|()| None);
        }
        let Some(renewal) = renew_to_resume(backend, lease_id).await? else {
            return Ok(None);
        };
        self.count(lease_id);
        if let Some(store) = store
            && !Fence::exists(backend, store, lease_id)
                .await
                .map_err(io::Error::other)?
        {
            return backend.revoke(lease_id).await.map(|()| None).map_err(io::Error::other);
        }
        Session::without_lease(backend, request, renewal.ttl, renewal.sent_at)
            .await
            .map(Some)
    }

    /// Notes that the session's client has presented a valid token.
    pub(super) fn settle(&self, lease_id: LeaseId) {
        self.0.lock().remove(&lease_id);
    }

    fn are_used_up(&self, lease_id: LeaseId) -> bool {
        let advances = self.0.lock().get(&lease_id).copied();
        advances.is_some_and(|(count, first)| count >= ADVANCES_MAX && first.elapsed() < RETENTION)
    }

    fn count(&self, lease_id: LeaseId) {
        let mut sessions = self.0.lock();
        sessions.retain(|_, (_, first)| first.elapsed() < RETENTION);
        if sessions.len() >= REMEMBERED_MAX
            && let Some((&oldest, _)) = sessions.iter().min_by_key(|(_, (_, first))| *first)
        {
            sessions.remove(&oldest);
        }
        sessions.entry(lease_id).or_insert((0, Instant::now())).0 += 1;
    }
}

async fn catch_up(backend: &Backend, store: Option<&NodeStore>) -> Result<()> {
    backend.sync().await?;
    if let Some(store) = store {
        store.sync().await?;
    }
    Ok(())
}

async fn require_expired(backend: &Backend, lease_id: LeaseId) -> io::Result<()> {
    static LOG: Throttle = Throttle::new(Duration::from_secs(10));
    const REFUSAL: &str = "not resuming a ZooKeeper session: its last connections presented no valid token";
    let request = v1::GetLeaseRequest {
        lease_id: lease_id.as_i64(),
        page_size: 1,
        ..Default::default()
    };
    match backend.lease(request).await {
        Err(error) if error.reason() == Some(Reason::LeaseNotFound) => Ok(()),
        _ => {
            if LOG.allow() {
                tracing::warn!(target: "roster::agent::zookeeper::session", %lease_id, "{REFUSAL}");
            }
            Err(io::Error::other(REFUSAL))
        }
    }
}
