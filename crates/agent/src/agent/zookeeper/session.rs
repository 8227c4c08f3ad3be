//! ZooKeeper sessions. Each session is backed by a shared lease whose id is a hash of the session's random password.
//! Any agent can therefore verify the password and resume the session, and the agents don't need a shared secret.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{fence::Fence, reply::encode_connect_response, store::NodeStore, wire::Connect};
use crate::{
    agent::{
        backend::{Backend, RenewalResult, lease_id_for},
        error::Error,
    },
    model::{LeaseId, Ttl},
    throttle::Throttle,
};

const TIMEOUT_MIN_MS: u64 = 4_000;
const TIMEOUT_MAX_MS: u64 = 40_000;
const RESUME_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Tracks the current connection of each session. When a client reconnects to this agent, its old connection is closed,
/// so that a delayed request on it can't undo a newer request.
#[derive(Default)]
pub(in crate::agent) struct Sessions(Mutex<BTreeMap<LeaseId, CancellationToken>>);

/// A guard that marks a connection as the current connection of a session. Dropping the guard removes the session from
/// `Sessions`, unless a newer connection has claimed the session.
pub(super) struct Claim<'a> {
    sessions: &'a Sessions,
    lease_id: LeaseId,
    token: CancellationToken,
}

impl Sessions {
    /// Claims a session for the calling connection, and cancels the previous connection's claim, if any.
    pub(super) fn claim(&self, lease_id: LeaseId) -> Claim<'_> {
        let token = CancellationToken::new();
        if let Some(previous) = self.0.lock().insert(lease_id, token.clone()) {
            previous.cancel();
        }
        Claim {
            sessions: self,
            lease_id,
            token,
        }
    }
}

impl Claim<'_> {
    pub(super) async fn cancelled(&self) {
        self.token.cancelled().await;
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut sessions = self.sessions.0.lock();
        if !self.token.is_cancelled() {
            sessions.remove(&self.lease_id);
        }
    }
}

pub(super) struct Session {
    pub(super) lease_id: LeaseId,
    pub(super) timeout: Duration,
    password: Bytes,
    /// True if the session has, or may have, ephemeral nodes.
    has_ephemeral_nodes: AtomicBool,
    activity: Notify,
    /// The time at which the last confirmed renewal was sent.
    renewed_at: watch::Sender<Instant>,
    /// `None` if the agent stores no nodes.
    pub(super) fence: Option<Fence>,
}

impl Session {
    /// Creates or resumes a session. Returns `None` if the session to resume has expired.
    pub(super) async fn open(
        backend: &Backend,
        store: Option<&NodeStore>,
        request: Connect,
    ) -> io::Result<Option<Self>> {
        let started_at = Instant::now();
        let is_new = request.session_id == 0;
        let password = if is_new {
            rand::random::<[u8; 16]>().to_vec().into()
        } else {
            request.password
        };
        let lease_id = lease_id_for(&[b"zookeeper ", &password[..]].concat());
        let (timeout, has_ephemeral_nodes) = if is_new {
            let timeout_ms = u64::try_from(request.timeout_ms)
                .unwrap_or(0)
                .clamp(TIMEOUT_MIN_MS, TIMEOUT_MAX_MS);
            let ttl = Ttl::from_ms(timeout_ms).expect("the limits are valid TTLs");
            let granted = backend.grant(lease_id, ttl).await;
            granted.inspect_err(log_if_not_allowed).map_err(io::Error::other)?;
            (ttl.as_duration(), false)
        } else if lease_id.as_i64() != request.session_id {
            return Ok(None);
        } else {
            match backend.renew(lease_id, RESUME_TIMEOUT).await {
                RenewalResult::Renewed { ttl, has_instances } => (ttl, has_instances || store.is_some()),
                RenewalResult::NotFound => return Ok(None),
                RenewalResult::Unconfirmed => return Err(io::Error::other("cannot renew the session")),
            }
        };
        let mut fence = None;
        if let Some(store) = store {
            let raised = Fence::raise(backend, store, lease_id, is_new).await;
            fence = raised.inspect_err(log_missing_fence).map_err(io::Error::other)?;
            if fence.is_none() {
                return backend.revoke(lease_id).await.map(|()| None).map_err(io::Error::other);
            }
        }
        // The client must not see an older state than it saw through its previous agent.
        if !backend
            .view
            .snapshot()
            .is_ok_and(|snapshot| snapshot.revision.as_i64() >= request.last_zxid)
        {
            backend.view.sync().await.map_err(io::Error::other)?;
        }
        Ok(Some(Self {
            lease_id,
            timeout,
            password,
            has_ephemeral_nodes: has_ephemeral_nodes.into(),
            activity: Notify::new(),
            renewed_at: watch::Sender::new(started_at),
            fence,
        }))
    }

    pub(super) fn encode_connect_response(&self) -> Vec<u8> {
        let timeout_ms = self.timeout.as_millis().try_into().unwrap_or(i32::MAX);
        encode_connect_response(timeout_ms, self.lease_id.as_i64(), &self.password)
    }

    pub(super) fn track_ephemeral_node(&self) {
        self.has_ephemeral_nodes.store(true, Ordering::Relaxed);
    }

    /// Returns true if the agent may send a message. A client trusts its locks for two thirds of the timeout after any
    /// message, so the lease must last that long.
    pub(super) fn may_send(&self) -> bool {
        let may_hold_locks = self.fence.is_some() && self.has_ephemeral_nodes.load(Ordering::Relaxed);
        !may_hold_locks || self.renewed_at.borrow().elapsed() < self.timeout / 3
    }

    pub(super) async fn wait_until_may_send(&self) {
        let mut renewals = self.renewed_at.subscribe();
        while !self.may_send() {
            self.record_activity();
            renewals.changed().await.expect("`self` holds the sender");
        }
    }

    /// Notes that the client is alive.
    pub(super) fn record_activity(&self) {
        self.activity.notify_one();
    }

    /// Keeps the session alive during a request, because the agent doesn't read the client's pings until it has
    /// responded.
    pub(super) async fn renew_during_request(&self) -> Infallible {
        loop {
            sleep(self.timeout / 4).await;
            self.record_activity();
        }
    }

    /// Renews the lease whenever there is activity on the session. Returns an error once the connection must be closed.
    pub(super) async fn keep_alive(&self, backend: &Backend) -> io::Error {
        loop {
            self.activity.notified().await;
            // Only the client can create its ephemeral nodes again, and it only does so in a new session.
            if backend.view.snapshot().is_ok_and(|view| match &self.fence {
                Some(fence) => !fence.is_of_cluster(&view.cluster_id),
                None => view.rolled_back_leases.contains(&self.lease_id),
            }) {
                return match backend.revoke(self.lease_id).await {
                    Ok(()) => io::Error::other("a restore has changed the session's nodes"),
                    Err(error) => io::Error::other(error),
                };
            }
            let deadline = Instant::now() + self.timeout / 3;
            loop {
                let sent_at = Instant::now();
                match backend.renew(self.lease_id, self.timeout / 6).await {
                    RenewalResult::Renewed { .. } => {
                        self.renewed_at.send_replace(sent_at);
                        break;
                    }
                    RenewalResult::NotFound => return io::Error::other("the session has expired"),
                    RenewalResult::Unconfirmed if Instant::now() < deadline => sleep(RETRY_DELAY).await,
                    // Disconnect while the client still has time to resume the session on another agent and keep its
                    // ephemeral nodes.
                    RenewalResult::Unconfirmed if self.has_ephemeral_nodes.load(Ordering::Relaxed) => {
                        return io::Error::other("cannot renew the session");
                    }
                    // The session has no ephemeral nodes to lose, so the client can stay connected and read the last
                    // known state.
                    RenewalResult::Unconfirmed => break,
                }
            }
            sleep(self.timeout / 8).await;
        }
    }
}

/// Logs why a session can't be created, because the client only sees its connection close.
fn log_if_not_allowed(error: &Error) {
    static LOG: Throttle = Throttle::new(Duration::from_secs(10));
    if error.is_not_allowed() && LOG.allow() {
        tracing::warn!(
            target: "roster::agent::zookeeper::session",
            reason = %error,
            "rejecting a ZooKeeper session: the agent's token lacks write access"
        );
    }
}

fn log_missing_fence(error: &Error) {
    static LOG: Throttle = Throttle::new(Duration::from_secs(10));
    if LOG.allow() {
        tracing::warn!(
            target: "roster::agent::zookeeper::session",
            reason = %error,
            "rejecting a ZooKeeper session: cannot store its key under /zookeeper/"
        );
    }
}
