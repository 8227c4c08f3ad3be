//! Looks after the sessions that depend on this agent: renews those without a TTL, and ends those whose checks fail.
//!
//! The sessions' keys name their agent, so a restarted agent finds them again. It then uses its own token for them.

use std::{collections::BTreeSet, convert::Infallible, mem, sync::LazyLock, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::Notify,
    time::{sleep, timeout},
};

use super::session::{Session, all_sessions, session_key};
use crate::{
    agent::{
        backend::{
            Access, Backend,
            keys::{KeyStore, range_request},
        },
        consul_model::CheckStatus,
        error::{Error, Result},
        limits::budgets::CONSUL_SESSIONS,
        local::LocalState,
    },
    budget::Share,
    throttle::Throttle,
    wire::{Reason, text::truncate},
};

const RENEW_INTERVAL: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(in crate::agent) struct SessionKeeper {
    added: Mutex<Vec<Kept>>,
    has_added: Notify,
}

struct Kept {
    session: Session,
    store: KeyStore,
    access: Access,
    _slot: Share,
}

/// Reserves room for a session. Returns `None` if the session doesn't depend on the agent.
pub(super) fn reserve(session: &Session) -> Result<Option<Share>> {
    if session.ttl().is_some() && session.local_checks().next().is_none() {
        return Ok(None);
    }
    let full = |_| {
        Error::Failed(format!(
            "this agent already has {} sessions with checks or without a TTL",
            CONSUL_SESSIONS.capacity()
        ))
    };
    CONSUL_SESSIONS.try_acquire(None, 1).map(Some).map_err(full)
}

impl SessionKeeper {
    pub(super) fn keep(&self, session: Session, store: KeyStore, access: Access, slot: Share) {
        self.added.lock().push(Kept {
            session,
            store,
            access,
            _slot: slot,
        });
        self.has_added.notify_one();
    }

    /// Keeps the sessions of the agent `name`, with connections that belong to the current runtime.
    pub(in crate::agent) async fn run(&self, name: &str, backend: &Backend, local: &LocalState) -> Infallible {
        let store = &backend.keys();
        let (mut running, mut leases) = (FuturesUnordered::new(), BTreeSet::new());
        let mut adoption = std::pin::pin!(self.adopt(name, store).fuse());
        loop {
            tokio::select! {
                () = &mut adoption => {}
                Some(lease) = running.next() => drop(leases.remove(&lease)),
                () = self.has_added.notified() => {}
            }
            for mut kept in mem::take(&mut *self.added.lock()) {
                let lease = kept.session.lease;
                kept.store = kept.store.with_runtime(Handle::current());
                if leases.insert(lease) {
                    running.push(kept.run(backend, local).map(move |()| lease));
                }
            }
        }
    }

    /// Keeps the sessions that the agent has created before it restarted.
    async fn adopt(&self, name: &str, store: &KeyStore) {
        let listing = loop {
            match store.list(vec![range_request(&all_sessions())]).await {
                Ok(listing) => break listing,
                Err(error) if error.is_temporary() => sleep(RETRY_INTERVAL).await,
                Err(error) => {
                    tracing::info!(target: "roster::agent::consul", %error, "not resuming earlier Consul sessions");
                    return;
                }
            }
        };
        for session in listing.kvs.iter().filter_map(Session::from_stored) {
            if session.agent.as_deref() == Some(name)
                && let Ok(Some(slot)) = reserve(&session)
            {
                self.keep(session, store.clone(), Access::OF_AGENT, slot);
            }
        }
    }
}

impl Kept {
    /// Returns when the session has ended.
    async fn run(self, backend: &Backend, local: &LocalState) {
        let has_checks = self.session.local_checks().next().is_some();
        let check_failure = async {
            while failed_check(local, &self.session).is_none() {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            // Somebody may have deleted only the key, so revoke the lease in either case.
            () = self.follow(backend) => {}
            () = check_failure, if has_checks => {}
        }
        while let Err(error) = self.store.revoke(self.session.lease).await
            && self.should_retry(&error)
        {
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Renews the session unless it has a TTL, or its creator's token has ended. Returns when its key no longer exists.
    async fn follow(&self, backend: &Backend) {
        let mut renews = self.session.ttl().is_none();
        loop {
            // Without an answer, the last one stands, so that a slow lookup costs no lock.
            if self.session.ttl().is_none()
                && let Ok(Ok(is_valid)) = timeout(LOOKUP_TIMEOUT, self.has_valid_creator(backend)).await
            {
                if renews && !is_valid {
                    tracing::warn!(
                        target: "roster::agent::consul",
                        session = self.session.id,
                        token = self.session.token,
                        "no longer renewing a Consul session, because its token has ended: it will release its locks"
                    );
                }
                renews = is_valid;
            }
            let exists = async {
                let has_lease = !renews || renew(&self.store, &self.session).await?;
                Ok(has_lease && self.store.get(&session_key(&self.session.id)).await?.is_some())
            };
            match exists.await {
                Ok(true) => sleep(RENEW_INTERVAL).await,
                Err(error) if self.should_retry(&error) => sleep(RETRY_INTERVAL).await,
                Ok(false) | Err(_) => return,
            }
        }
    }

    async fn has_valid_creator(&self, backend: &Backend) -> Result<bool> {
        match &self.session.token {
            // After a restart, the agent only knows the token's name.
            Some(name) if !self.access.has_token() => {
                let cutoffs = backend.token_cutoffs([name.clone()].into()).await?;
                Ok(!cutoffs.covers(name, self.session.create_index.unwrap_or_default()))
            }
            _ => backend.is_secret_valid(&self.access).await,
        }
    }

    /// Logs an error. The agent's own token may be replaced in its file, but a caller's stays invalid.
    fn should_retry(&self, error: &Error) -> bool {
        static WARNINGS: LazyLock<Throttle> = LazyLock::new(|| Throttle::new(WARNING_INTERVAL));
        if WARNINGS.allow() {
            tracing::warn!(target: "roster::agent::consul", session = self.session.id, %error, "cannot maintain a session");
        }
        !(error.reason() == Some(Reason::TokenInvalid) && self.store.has_call_token())
    }
}

/// Renews a session's lease. Returns false if it has ended.
pub(super) async fn renew(store: &KeyStore, session: &Session) -> Result<bool> {
    Ok(store.renew(session.lease).await?.is_some())
}

/// Describes a check of the session that is missing or critical.
pub(super) fn failed_check(local: &LocalState, session: &Session) -> Option<String> {
    local.read_host(&session.node, |host| {
        session.local_checks().find_map(|id| {
            let check = host.and_then(|host| host.all_checks().find(|(_, check)| check.spec.id == id));
            match check.map(|(_, check)| check.status().0) {
                None => Some(format!("Missing check '{}' registration", truncate(id))),
                Some(CheckStatus::Critical) => Some(format!("Check '{id}' is in critical state")),
                Some(_) => None,
            }
        })
    })
}
