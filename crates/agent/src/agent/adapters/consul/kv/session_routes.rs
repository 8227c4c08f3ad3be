//! Serves `/v1/session/`.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use serde_json::json;

use super::{
    call::{Call, Reply, json},
    keeper::{self, failed_check, renew},
    query::Answer,
    session::{Session, all_sessions, session_key},
};
use crate::{
    agent::error::{Error, Result},
    model::{KeyRange, Role},
    mount::etcd::lease_to_etcd,
    wire::{
        etcd::{PutRequest, RequestOp, TxnRequest, request_op::Request},
        text::truncate,
    },
};

/// The number of sessions whose keys a list looks up at once.
const LOOKUP_CONCURRENCY: usize = 16;

impl Call<'_> {
    pub(super) async fn create_session(&self, body: &[u8]) -> Result<Reply> {
        self.require_write_on_some_key()?;
        let mut session = Session::parse(body, self.node)?;
        self.authorize_checks(&session)?;
        let agent = &self.context.config.name;
        if session.node != self.node && session.node != *agent {
            let node = self.node;
            return Err(Error::Failed(format!(
                "Missing node registration: this agent creates sessions only for the node {node}"
            )));
        }
        if let Some(reason) = failed_check(&self.context.local, &session) {
            return Err(Error::Failed(reason));
        }
        let slot = keeper::reserve(&session)?;
        session.agent = Some(agent.clone());
        session.token = self.access.token_name().map(String::from);
        session.lease = self.store.grant(session.lease_ttl()).await?;
        let put = Request::RequestPut(PutRequest {
            key: session_key(&session.id).start,
            value: serde_json::to_vec(&session).expect("all keys are strings"),
            lease: lease_to_etcd(session.lease),
            ..Default::default()
        });
        let txn = TxnRequest {
            success: vec![RequestOp { request: Some(put) }],
            ..Default::default()
        };
        if let Err(error) = self.store.run_once(txn).await {
            // If this fails as well, the lease expires.
            drop(self.store.revoke(session.lease).await);
            return Err(error);
        }
        let reply = json(StatusCode::OK, &json!({ "ID": session.id }));
        if let Some(slot) = slot {
            self.session_keeper
                .keep(session, self.store.clone(), self.access.clone(), slot);
        }
        Ok(reply)
    }

    pub(super) async fn destroy_session(&self, id: &str) -> Result<Reply> {
        if let Some(session) = self.find_own_session(id).await? {
            self.store.revoke(session.lease).await?;
        }
        Ok(json(StatusCode::OK, &true))
    }

    pub(super) async fn renew_session(&self, id: &str) -> Result<Reply> {
        match self.find_own_session(id).await? {
            Some(session) if renew(&self.store, &session).await? => Ok(sessions_reply(vec![session])),
            _ => Err(Error::NotFound(format!("Session id '{}' not found", truncate(id)))),
        }
    }

    pub(super) async fn read_session(&self, id: &str) -> Result<Reply> {
        self.query_sessions(key_of(id)?, None).await
    }

    pub(super) async fn list_sessions(&self, node: Option<&str>) -> Result<Reply> {
        self.query_sessions(all_sessions(), node).await
    }

    async fn query_sessions(&self, range: KeyRange, node: Option<&str>) -> Result<Reply> {
        let Answer { listing, freshness } = self.query(&[range], &[], false).await?;
        let sessions = listing.kvs.iter().filter_map(Session::from_stored);
        let sessions = sessions.filter(|session| node.is_none_or(|node| session.node.eq_ignore_ascii_case(node)));
        let sessions = Vec::from_iter(sessions);
        let if_visible =
            |session| async { Ok::<_, Error>(self.allows_session(Role::Read, &session).await?.then_some(session)) };
        let visible: Vec<_> = stream::iter(sessions)
            .map(if_visible)
            .buffered(LOOKUP_CONCURRENCY)
            .try_collect()
            .await?;
        Ok(freshness.add_to(sessions_reply(visible.into_iter().flatten().collect())))
    }

    /// Fails if the session exists, and the caller may not use it.
    pub(super) async fn find_own_session(&self, id: &str) -> Result<Option<Session>> {
        self.require_write_on_some_key()?;
        let key = key_of(id)?;
        let stored = self
            .context
            .backend
            .unless_cut_off(self.session_store.get(&key))
            .await??;
        let Some(session) = stored.as_ref().and_then(Session::from_stored) else {
            return Ok(None);
        };
        let is_allowed = self.allows_session(Role::Write, &session).await?;
        self.access
            .require(is_allowed, Role::Write, "the session of another token")?;
        Ok(Some(session))
    }
}

fn key_of(id: &str) -> Result<KeyRange> {
    if id.is_empty() {
        return Err(Error::Invalid("Missing session".into()));
    }
    Ok(session_key(&truncate(id).to_ascii_lowercase()))
}

fn sessions_reply(mut sessions: Vec<Session>) -> Reply {
    for session in &mut sessions {
        (session.agent, session.token) = (None, None);
    }
    json(StatusCode::OK, &sessions)
}
