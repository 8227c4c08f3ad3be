//! ZooKeeper sessions. Each session is backed by a shared lease whose id is a hash of the session's random password.
//! Any agent can therefore verify the password and resume the session, and the agents don't need a shared secret.
//!
//! A client trusts its locks for two thirds of the timeout after any message. So the agent only sends one while the
//! last confirmed renewal covers that time. The lease's TTL exceeds the timeout, to allow for slow commits
//! (docs/design/agent.md).

use std::{
    collections::BTreeMap,
    io,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::{fence::Fence, reply::encode_connect_response, store::NodeStore, wire::Connect};
use crate::{
    agent::{
        backend::{Backend, lease_id_for, renewal::Renewal},
        error::Error,
    },
    model::{LeaseId, Ttl},
    throttle::Throttle,
};

pub(super) const TIMEOUT_MIN_MS: u64 = 4_000;
pub(super) const TIMEOUT_MAX_MS: u64 = 40_000;
/// The time by which a lease outlasts its session's timeout. ZooKeeper rounds a session's end up by as much.
const GRACE_MS: u64 = 2_000;
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks the current connection of each session. When a client reconnects to this agent, its old connection is closed,
/// so that a delayed request on it can't undo a newer request.
#[derive(Default)]
pub(super) struct Sessions(Mutex<BTreeMap<LeaseId, CancellationToken>>);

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

impl Connect {
    /// Gives a new session its password. Returns `None` if that of another is wrong.
    pub(super) fn with_valid_password(mut self) -> Option<Self> {
        if self.is_new() {
            self.password = rand::random::<[u8; 16]>().to_vec().into();
        }
        (self.is_new() || self.lease_id().as_i64() == self.session_id).then_some(self)
    }

    pub(super) fn is_new(&self) -> bool {
        self.session_id == 0
    }

    pub(super) fn lease_id(&self) -> LeaseId {
        lease_id_for(&[b"zookeeper ", &self.password[..]].concat())
    }

    pub(super) fn new_ttl(&self) -> Ttl {
        let timeout_ms = u64::try_from(self.timeout_ms).unwrap_or(0);
        Ttl::from_ms(timeout_ms.clamp(TIMEOUT_MIN_MS, TIMEOUT_MAX_MS) + GRACE_MS).expect("the limits are valid TTLs")
    }
}

pub(super) struct Session {
    pub(super) lease_id: LeaseId,
    pub(super) timeout: Duration,
    /// The lease's TTL. Sessions of earlier releases have no grace period.
    ttl: Duration,
    password: Bytes,
    /// True if the session has, or may have, ephemeral nodes.
    has_ephemeral_nodes: AtomicBool,
    /// True on a closed agent until the client has presented a token.
    pub(super) is_provisional: bool,
    /// True once the client has asked to close the session.
    is_closing: AtomicBool,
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
        request: &Connect,
    ) -> io::Result<Option<Self>> {
        let mut renewed_at = Instant::now();
        let (is_new, lease_id) = (request.is_new(), request.lease_id());
        let raise_fence = async {
            let Some(store) = store else { return Ok(None) };
            let raised = Fence::raise(backend, store, lease_id, is_new).await;
            raised.inspect_err(log_missing_fence).map_err(io::Error::other)
        };
        let (ttl, has_ephemeral_nodes, fence) = if is_new {
            let ttl = request.new_ttl();
            let granted = grant(backend, store, lease_id, ttl).await;
            let fence = granted.inspect_err(log_if_not_allowed).map_err(io::Error::other)?;
            // With slow commits, most of the lease would be gone by the client's first request.
            let is_slow = store.is_some() && renewed_at.elapsed() > timeout_of(ttl.as_duration()) / 8;
            let renewal = async {
                if is_slow && let Ok(Some(renewal)) = backend.renew(lease_id, RESUME_TIMEOUT).await {
                    renewed_at = renewal.sent_at;
                }
            };
            let fence = async { if fence.is_some() { Ok(fence) } else { raise_fence.await } };
            let (fence, ()) = tokio::join!(fence, renewal);
            (ttl.as_duration(), false, fence?)
        } else {
            // Both wait for a commit, and the client has little time left.
            let (Some(renewal), fence) = tokio::try_join!(renew_to_resume(backend, lease_id), raise_fence)? else {
                return Ok(None);
            };
            (renewal.ttl, renewal.has_instances || store.is_some(), fence)
        };
        if store.is_some() && fence.is_none() {
            return backend.revoke(lease_id).await.map(|()| None).map_err(io::Error::other);
        }
        let session = Self::without_lease(backend, request, ttl, renewed_at).await?;
        Ok(Some(Self {
            has_ephemeral_nodes: has_ephemeral_nodes.into(),
            is_provisional: false,
            fence,
            ..session
        }))
    }

    /// Returns a provisional session, whose lease this connection neither grants nor renews.
    pub(super) async fn without_lease(
        backend: &Backend,
        request: &Connect,
        ttl: Duration,
        renewed_at: Instant,
    ) -> io::Result<Self> {
        // The client must not see an older state than it saw through its previous agent.
        if !backend
            .snapshot()
            .is_ok_and(|snapshot| snapshot.revision.as_i64() >= request.last_zxid)
        {
            backend.sync().await.map_err(io::Error::other)?;
        }
        Ok(Self {
            lease_id: request.lease_id(),
            timeout: timeout_of(ttl),
            ttl,
            password: request.password.clone(),
            has_ephemeral_nodes: (!request.is_new()).into(),
            is_provisional: true,
            is_closing: false.into(),
            activity: Notify::new(),
            renewed_at: watch::Sender::new(renewed_at),
            fence: None,
        })
    }

    pub(super) fn encode_connect_response(&self, has_read_only_flag: bool) -> Vec<u8> {
        let timeout_ms = self.timeout.as_millis().try_into().unwrap_or(i32::MAX);
        encode_connect_response(timeout_ms, self.lease_id.as_i64(), &self.password, has_read_only_flag)
    }

    pub(super) fn track_ephemeral_node(&self) {
        self.has_ephemeral_nodes.store(true, Ordering::Relaxed);
    }

    fn has_ephemeral_nodes(&self) -> bool {
        self.has_ephemeral_nodes.load(Ordering::Relaxed)
    }

    /// Returns true if the lease lasts for another two thirds of the timeout.
    fn is_fresh(&self) -> bool {
        self.renewed_at.borrow().elapsed() + self.timeout * 2 / 3 < self.ttl
    }

    async fn wait_until_fresh(&self) {
        let mut renewals = self.renewed_at.subscribe();
        while !self.is_fresh() {
            self.record_activity();
            renewals.changed().await.expect("`self` holds the sender");
        }
    }

    /// Returns true if the agent may send a message.
    pub(super) fn may_send(&self) -> bool {
        let may_hold_locks = (self.fence.is_some() || self.is_provisional) && self.has_ephemeral_nodes();
        !may_hold_locks || self.is_fresh()
    }

    pub(super) async fn wait_until_may_send(&self) {
        if !self.may_send() {
            self.wait_until_fresh().await;
        }
    }

    /// Notes that the client is alive.
    pub(super) fn record_activity(&self) {
        self.activity.notify_one();
    }

    /// Notes that the lease is about to be revoked. A renewal for an earlier request may still follow.
    pub(super) fn begin_close(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    /// Keeps the session alive during a request, because the agent doesn't read the client's pings until it has
    /// responded. Returns when the client should get the response to a ping instead.
    pub(super) async fn wait_for_heartbeat(&self) {
        sleep(self.timeout / 4).await;
        self.record_activity();
        self.wait_until_fresh().await;
    }

    /// Renews the lease whenever there is activity on the session. Returns an error once the connection must be closed.
    ///
    /// Renewals overlap, because one may take longer than the interval between two pings.
    pub(super) async fn keep_alive(&self, backend: &Backend) -> io::Error {
        let mut renewals = FuturesUnordered::new();
        // The grant, or the renewal that has resumed the session, counts as the first one.
        let mut next_renewal_at = *self.renewed_at.borrow() + self.timeout / 8;
        let mut unconfirmed_since = None;
        loop {
            let activity = async {
                sleep_until(next_renewal_at).await;
                self.activity.notified().await;
            };
            // A session without ephemeral nodes has none to lose, so its client can keep reading the last known state.
            let close_at = unconfirmed_since
                .filter(|_| self.has_ephemeral_nodes())
                .map(|since| self.close_at(since));
            tokio::select! {
                () = activity => {
                    if self.is_rolled_back(backend) {
                        return match backend.revoke(self.lease_id).await {
                            Ok(()) => io::Error::other("a restore has changed the session's nodes"),
                            Err(error) => io::Error::other(error),
                        };
                    }
                    unconfirmed_since.get_or_insert_with(Instant::now);
                    next_renewal_at = Instant::now() + self.timeout / 8;
                    renewals.push(backend.renew(self.lease_id, self.timeout * 2 / 3));
                }
                Some(result) = renewals.next() => match result {
                    Ok(Some(renewal)) => {
                        self.renewed_at.send_modify(|at| *at = renewal.sent_at.max(*at));
                        unconfirmed_since = None;
                    }
                    // The connection ends once the client has its response.
                    Ok(None) if self.is_closing.load(Ordering::Relaxed) => return std::future::pending().await,
                    Ok(None) => return io::Error::other("the session has expired"),
                    Err(_) if self.has_ephemeral_nodes() => self.record_activity(),
                    Err(_) => unconfirmed_since = None,
                },
                () = sleep_until(close_at.unwrap_or(next_renewal_at)), if close_at.is_some() => {
                    return io::Error::other("cannot renew the session");
                }
            }
        }
    }

    /// Returns the time at which the agent gives up, so that the client has a third of the timeout left to resume the
    /// session on another agent. If the client was late itself, the renewal still gets a third.
    fn close_at(&self, unconfirmed_since: Instant) -> Instant {
        let third = self.timeout / 3;
        let valid_until = *self.renewed_at.borrow() + self.ttl;
        (unconfirmed_since + third).clamp(valid_until - third, valid_until)
    }

    /// Only the client can create its ephemeral nodes again after a restore, and it only does so in a new session.
    fn is_rolled_back(&self, backend: &Backend) -> bool {
        backend.snapshot().is_ok_and(|view| match &self.fence {
            Some(fence) => !fence.is_of_cluster(&view.cluster_id),
            None => view.rolled_back_leases.contains(&self.lease_id),
        })
    }
}

/// Grants the lease of a new session. Returns its fence too, unless the cluster is too full or too old for that.
async fn grant(
    backend: &Backend,
    store: Option<&NodeStore>,
    lease_id: LeaseId,
    ttl: Ttl,
) -> Result<Option<Fence>, Error> {
    if let Some(store) = store {
        match Fence::with_new_lease(backend, store, lease_id, ttl).await {
            Err(error) if error.is_full() || !error.is_temporary() => {}
            result => return result.map(Some),
        }
    }
    backend.grant(lease_id, ttl).await.map(|()| None)
}

fn timeout_of(ttl: Duration) -> Duration {
    let timeout = ttl.saturating_sub(Duration::from_millis(GRACE_MS));
    timeout.max(Duration::from_millis(TIMEOUT_MIN_MS)).min(ttl)
}

/// Fails early if the agent is cut off, so that the client tries another one.
pub(super) async fn renew_to_resume(backend: &Backend, lease_id: LeaseId) -> io::Result<Option<Renewal>> {
    let renewal = backend.renew(lease_id, RESUME_TIMEOUT);
    let result = backend.unless_cut_off(renewal).await;
    result.and_then(|renewal| renewal).map_err(io::Error::other)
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
