//! A lease that is granted, renewed and revoked through etcd's API. The calls are recorded as their equivalents in
//! Roster's own API, so that the lease checkers cover them.
//!
//! The serving node adds its own request id to each call and may retry it. The calls are therefore recorded without a
//! node name, as calls through the client library are. This tells the checkers to allow for hidden retries.

use std::time::Duration;

use rand::Rng as _;
use roster_core::wire::etcd::{self, lease_client::LeaseClient};
use tonic::{Status, transport::Channel};

use super::{
    super::{
        send::{into_message, with_timeout},
        session::Session,
    },
    send::{await_response, classify, revision_of},
    wire::convert_lease_id,
};
use crate::history::{CallResult, RenewOutcome, RenewResult, Reply, Request, RunNanos};

/// The TTL in seconds, which is etcd's unit.
const TTL_S: std::ops::RangeInclusive<u64> = 1..=2;
/// The extra time that a client pauses beyond its lease's TTL, to give another client a chance to take over.
const PAUSE_BEYOND_TTL: std::ops::Range<Duration> = Duration::ZERO..Duration::from_millis(1_500);

/// A lease that has been granted.
pub(super) struct EtcdLease {
    pub(super) id: i64,
    pub(super) ttl_ms: u64,
    /// The time at which the last acknowledged renewal was sent.
    renewed: RunNanos,
}

impl EtcdLease {
    /// Makes one attempt to grant a lease.
    pub(super) async fn grant(session: &mut Session) -> Option<Self> {
        let (id, ttl_s) = (session.next_lease_id(), session.rng.random_range(TTL_S));
        let (ttl_ms, renewed) = (ttl_s * 1_000, session.recorder.now());
        let grant = move |mut client: LeaseClient<Channel>, timeout| async move {
            let (ttl, id) = (ttl_s.cast_signed(), convert_lease_id(id));
            let request = with_timeout(etcd::LeaseGrantRequest { ttl, id }, timeout);
            let response = into_message(client.lease_grant(request)).await?;
            let (lease, ttl_ms) = (convert_lease_id(response.id), response.ttl.cast_unsigned() * 1_000);
            Ok((response.header, Reply::Lease { lease, ttl_ms }))
        };
        call(session, Request::Grant { lease: id, ttl_ms }, grant).await?;
        Some(Self { id, ttl_ms, renewed })
    }

    /// Returns the time until which the lease is guaranteed to exist.
    pub(super) fn valid_until(&self) -> RunNanos {
        self.renewed + self.ttl_ms * 1_000_000
    }

    /// Renews the lease if a third of its TTL has passed. Returns false if the lease may have expired.
    pub(super) async fn keep_alive(&mut self, session: &mut Session) -> bool {
        let (lease, sent) = (self.id, session.recorder.now());
        if sent - self.renewed < self.ttl_ms * 1_000_000 / 3 {
            return true;
        }
        let renew = move |mut client: LeaseClient<Channel>, _| async move {
            let id = convert_lease_id(lease);
            let requests = tokio_stream::once(etcd::LeaseKeepAliveRequest { id });
            let mut responses = into_message(client.lease_keep_alive(requests)).await?;
            let response = responses.message().await?;
            let response = response.ok_or_else(|| Status::unknown("the stream ended without a response"))?;
            let result = RenewResult {
                lease: convert_lease_id(response.id),
                outcome: match response.ttl {
                    0 => RenewOutcome::NotFound,
                    _ => RenewOutcome::Renewed,
                },
                instances: 0,
                stale: None,
            };
            Ok((response.header, Reply::Renewed(vec![result])))
        };
        let (leases, stream) = (vec![lease], true);
        if let Some(Reply::Renewed(results)) = call(session, Request::Renew { leases, stream }, renew).await
            && results[0].outcome == RenewOutcome::Renewed
        {
            self.renewed = sent;
        }
        session.recorder.now() < self.valid_until()
    }

    /// Sleeps for longer than the TTL without renewing the lease, like a process that is suspended or swapped out.
    pub(super) async fn pause_beyond_ttl(&self, session: &mut Session) {
        let beyond = session.rng.random_range(PAUSE_BEYOND_TTL);
        session.sleep(Duration::from_millis(self.ttl_ms) + beyond).await;
    }

    /// Makes one attempt to revoke the lease, unless it may have expired.
    pub(super) async fn revoke(self, session: &mut Session) {
        let id = convert_lease_id(self.id);
        let revoke = move |mut client: LeaseClient<Channel>, timeout| async move {
            let request = with_timeout(etcd::LeaseRevokeRequest { id }, timeout);
            let response = into_message(client.lease_revoke(request)).await?;
            Ok((response.header, Reply::Removed { existed: true }))
        };
        if session.recorder.now() < self.valid_until() {
            call(session, Request::Revoke { lease: self.id }, revoke).await;
        }
    }
}

/// Runs `rpc` once and records it as `request`. Returns the reply if the call succeeded.
async fn call<F>(
    session: &mut Session,
    request: Request,
    rpc: impl FnOnce(LeaseClient<Channel>, Duration) -> F,
) -> Option<Reply>
where
    F: Future<Output = Result<(Option<etcd::ResponseHeader>, Reply), Status>>,
{
    let (client, timeout) = (LeaseClient::new(session.node().1), session.random_timeout());
    let mut call = session.new_call(request);
    let pending = session.begin_attempt(&mut call, None);
    let result = await_response(timeout, rpc(client, timeout)).await;
    pending.end(match &result {
        Ok((header, reply)) => CallResult::Done {
            revision: revision_of(*header),
            term: header.map_or(0, |header| header.raft_term.cast_signed()),
            reply: reply.clone(),
        },
        Err(status) => classify(status),
    });
    session.finish_attempt(result.is_err()).await;
    result.ok().map(|(_, reply)| reply)
}
