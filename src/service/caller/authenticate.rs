//! Looks up a call's token in the replicated state, and detects when the token is revoked. A call without a token
//! uses the one that its connection's client certificate names.
//!
//! A node with stale state could reject a new token or accept a revoked one. The node therefore catches up before it
//! rejects an unknown token. If the node is far behind, it also catches up before it accepts a write. A token is
//! checked again before each write and renewal, and when a read completes. A stream's token is also checked whenever
//! the access rules change, and when it expires by this node's clock.

use std::{sync::Arc, time::Duration};

use http::{HeaderMap, header::AUTHORIZATION, request::Parts};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::{Caller, Denied, Identity, Inner};
use crate::{
    model::{Role, SecretHash, Token},
    node::{CALL_TIMEOUT, Node, NodeError, usage::User},
    registry::AccessRules,
    service::{
        call::bearer_token,
        call_kind::Method,
        limits::connection::{Connection, Origin},
    },
    wire::{ApiError, Reason, request::ReadOptions, text::truncate},
};

/// The metadata key in which etcd's clients send their token.
const ETCD_TOKEN_KEY: &str = "token";
/// The message of a node while it [awaits a choice](Node::awaits_access_choice).
pub(crate) const ACCESS_CHOICE_STEP: &str = "nobody has chosen what callers without a token may do: on a node, run \
    `roster auth token create NAME --admin --data-dir DIR` and `roster auth anonymous none --data-dir DIR`, or start \
    the nodes with --insecure to let everybody do everything";
/// The maximum age at which this node's copy of the access rules may still be used to authorize a write.
const RULES_MAX_AGE: Duration = Duration::from_secs(5);
/// The bounds on the time between two checks of a stream whose token expires. Timers don't follow the wall clock.
const EXPIRY_CHECK_DELAY_MIN: Duration = Duration::from_millis(100);
const EXPIRY_CHECK_DELAY_MAX: Duration = Duration::from_secs(60);

/// The secret that a call has presented.
#[derive(Clone, Copy)]
struct Credential {
    hash: SecretHash,
    is_from_etcd_client: bool,
}

impl Credential {
    /// Reads the secret from the metadata. Ignores an unknown secret without Roster's prefix, because it may be meant
    /// for a proxy, or for an etcd cluster that the client used before.
    fn find(headers: &HeaderMap, rules: &AccessRules) -> Option<Self> {
        let recognize = |secret: &[u8], is_from_etcd_client| {
            let hash = SecretHash::of(secret);
            let is_token = secret.starts_with(Token::SECRET_PREFIX.as_bytes()) || rules.token(&hash).is_some();
            is_token.then_some(Self {
                hash,
                is_from_etcd_client,
            })
        };
        let bearer = headers.get(AUTHORIZATION).and_then(bearer_token);
        let own = bearer.and_then(|secret| recognize(secret, false));
        own.or_else(|| recognize(headers.get(ETCD_TOKEN_KEY)?.as_bytes(), true))
    }
}

impl Caller {
    /// Identifies a request's caller using this node's copy of the access rules, which may be stale.
    pub(in crate::service) fn identify(node: &Node, connection: &Arc<Connection>, head: &Parts) -> Self {
        let view = node.hub().view();
        let rules = view.state.access();
        let credential = Credential::find(&head.headers, rules);
        let is_current = |token: &&Arc<Token>| !node.is_token_expired(token);
        let identity = match (connection.origin, credential) {
            (Origin::AdminSocket | Origin::Node, _) => Identity::Trusted,
            (Origin::Client(_), None) if let Some(name) = connection.certificate_name() => {
                let token = rules.token_named(name).filter(is_current).cloned();
                token.map_or(Identity::UnknownCertificate, Identity::Token)
            }
            (Origin::Client(_), None) if !rules.anonymous_grants().is_empty() => {
                Identity::Guest(Arc::clone(rules.anonymous_grants()))
            }
            (Origin::Client(_), None) => Identity::Anonymous(node.anonymous_role(rules)),
            (Origin::Client(_), Some(Credential { hash, .. })) => {
                let token = rules.token(&hash).filter(is_current).cloned();
                token.map_or(Identity::UnknownToken, Identity::Token)
            }
        };
        let caller = Self(Arc::new(Inner {
            node: node.clone(),
            connection: Arc::clone(connection),
            identity,
            method: head.uri.clone(),
            is_etcd_client: credential.is_some_and(|it| it.is_from_etcd_client),
            has_credential: head.headers.contains_key(AUTHORIZATION),
            on_behalf_of: head.headers.get(&super::author::ON_BEHALF_OF).cloned(),
            record: Mutex::default(),
        }));
        if let Some(user) = caller.user().filter(|_| !caller.0.is_question_of_agent()) {
            node.usage().record_call(user);
        }
        caller
    }

    /// Returns false if the caller's token is unknown, or if the cluster requires a token and the caller has none.
    pub(in crate::service) fn is_known(&self) -> bool {
        !matches!(
            self.0.identity,
            Identity::Anonymous(None) | Identity::UnknownToken | Identity::UnknownCertificate
        )
    }

    /// Returns true if this node's copy of the access rules is recent enough that the node may send requests to its
    /// peers on the caller's behalf.
    pub(in crate::service) fn has_recent_rules(&self) -> bool {
        // A node that has just joined or restarted may not know yet that tokens are required.
        let is_recent = |age| age <= RULES_MAX_AGE || self.is_cluster_unsecured();
        matches!(self.0.identity, Identity::Trusted) || self.0.node.age().is_some_and(is_recent)
    }

    /// Returns true if the cluster has neither TLS nor tokens, as far as this node knows.
    pub(in crate::service) fn is_cluster_unsecured(&self) -> bool {
        let node = &self.0.node;
        node.hub().view().state.access().is_disabled() && !node.peers().uses_tls()
    }

    /// Catches up with the leader if this node's access rules may be too stale for the call, or if the call would read
    /// a registry that was never loaded. Then identifies the caller again. Fails if the node can't catch up.
    pub(in crate::service) async fn catch_up(
        self,
        method: &Method,
        head: &Parts,
        deadline: impl FnOnce() -> Instant,
    ) -> Result<Self, NodeError> {
        let node = &self.0.node;
        let has_secret = || self.0.has_credential || head.headers.contains_key(ETCD_TOKEN_KEY);
        let must_catch_up = match self.0.identity {
            _ if !node.is_loaded() && method.reads_registry => true,
            Identity::Trusted => false,
            Identity::UnknownToken | Identity::UnknownCertificate => true,
            // The call is about to be rejected, but its secret may be that of a new token without Roster's prefix.
            Identity::Anonymous(None) | Identity::Guest(_) if has_secret() => true,
            Identity::Anonymous(Some(Role::Read)) if !method.kind.is_read() && has_secret() => true,
            Identity::Anonymous(_) | Identity::Guest(_) | Identity::Token(_) => {
                method.kind.is_write() && !self.has_recent_rules()
            }
        };
        if !must_catch_up {
            return Ok(self);
        }
        Box::pin(node.read(ReadOptions::default(), deadline())).await?;
        Ok(Self::identify(node, &self.0.connection, head))
    }

    /// Rejects the caller if its token is unknown, if a required token is missing, or if it has no permissions.
    pub(in crate::service) fn authenticate(&self) -> Result<(), Denied> {
        let node = &self.0.node;
        let message = match self.0.identity {
            // Unlike a refusal, this error makes the clients of a rolling upgrade move to another node.
            Identity::Anonymous(None) if node.awaits_access_choice(node.hub().view().state.access()) => {
                return Err(self.deny_without_audit(ApiError::new(Reason::NotReady, ACCESS_CHOICE_STEP)));
            }
            Identity::Anonymous(None) if self.0.has_credential => {
                "this cluster requires a token, and the one that was sent is unknown and doesn't start with roster_"
            }
            Identity::Anonymous(None) => "this cluster requires a token",
            Identity::UnknownToken => "the token is unknown, has expired, or has been revoked",
            Identity::UnknownCertificate => {
                let name = truncate(self.0.connection.certificate_name().unwrap_or_default());
                &format!("the client certificate stands for the token {name:?}, which is unknown, revoked or expired")
            }
            Identity::Trusted | Identity::Anonymous(_) | Identity::Guest(_) | Identity::Token(_) => {
                return self.authorize_any(Role::Read).map(drop);
            }
        };
        Err(self.deny(Reason::TokenInvalid, message.into()))
    }

    /// Checks an etcd client's password. In later calls, the client uses this password as its auth token.
    pub(in crate::service) async fn log_in(&self, password: &str) -> Result<Result<&Node, Status>, NodeError> {
        let (node, hash) = (&self.0.node, SecretHash::of(password.as_bytes()));
        let is_accepted = |rules: &AccessRules| match rules.token(&hash) {
            Some(token) => !node.is_token_expired(token),
            None if password.starts_with(Token::SECRET_PREFIX) => false,
            None => node.anonymous_role(rules).is_some() || !rules.anonymous_grants().is_empty(),
        };
        if !is_accepted(node.state().access()) {
            let (state, _) = node.read(ReadOptions::default(), Instant::now() + CALL_TIMEOUT).await?;
            if !is_accepted(state.access()) {
                self.deny(Reason::TokenInvalid, "the password is not a token".into());
                let message = "etcdserver: authentication failed, invalid user ID or password";
                return Ok(Err(Status::invalid_argument(message)));
            }
        }
        Ok(Ok(node))
    }

    fn is_valid_under(&self, rules: &AccessRules) -> bool {
        match &self.0.identity {
            Identity::Trusted => true,
            Identity::Anonymous(_) => self.0.node.anonymous_role(rules) >= self.0.record.lock().highest_role,
            Identity::Guest(grants) => {
                let is_kept = |grant| rules.anonymous_grants().contains(grant);
                self.0.node.anonymous_role(rules).is_some() || grants.iter().all(is_kept)
            }
            Identity::Token(token) => rules
                .token(&token.secret_hash)
                .filter(|it| !self.0.node.is_token_expired(it))
                .is_some_and(|it| {
                    Arc::ptr_eq(it, token) || (it.grants == token.grants && it.expires_at_ms() == token.expires_at_ms())
                }),
            Identity::UnknownToken | Identity::UnknownCertificate => false,
        }
    }

    /// Fails if the caller has lost its permissions since the call arrived.
    pub(in crate::service) fn check_not_revoked(&self) -> Result<(), Denied> {
        if self.is_valid_under(self.0.node.hub().view().state.access()) {
            return Ok(());
        }
        Err(self.deny_as_revoked())
    }

    /// Waits until the caller's access is revoked. The caller's stream is counted as open for as long as this future is
    /// pending.
    pub(in crate::service) async fn revoked(self) -> Denied {
        let _open = OpenStream::new(&self);
        match self.token().filter(|token| token.valid_for_ms.is_some()) {
            // The box keeps the timer out of the memory of all other streams.
            Some(token) => Box::pin(self.wait_for_revocation_or_expiry(token)).await,
            None => self.wait_for_revocation().await,
        }
        self.deny_as_revoked()
    }

    async fn wait_for_revocation(&self) {
        let hub = self.0.node.hub();
        hub.wait_for_access(|rules| !self.is_valid_under(rules)).await;
    }

    /// Needs a timer, because a node that is cut off never hears that the leader has revoked an expired token.
    async fn wait_for_revocation_or_expiry(&self, token: &Token) {
        loop {
            let left = self.0.node.token_time_left(token).unwrap_or_default();
            let delay = left.clamp(EXPIRY_CHECK_DELAY_MIN, EXPIRY_CHECK_DELAY_MAX);
            if timeout(delay, self.wait_for_revocation()).await.is_ok() {
                return;
            }
        }
    }

    fn deny_as_revoked(&self) -> Denied {
        let message = match self.token() {
            Some(token) if self.0.node.is_token_expired(token) => format!("token {} has expired", token.name),
            // Clients repeat such a call, which is then judged by the new grants.
            Some(token)
                if self
                    .0
                    .node
                    .state()
                    .access()
                    .token(&token.secret_hash)
                    .is_some_and(|it| it.created_at_ms == token.created_at_ms) =>
            {
                let message = format!("the grants of token {} have changed: call again", token.name);
                return self.deny_without_audit(ApiError::new(Reason::NotReady, message));
            }
            Some(token) => format!("token {} has been revoked", token.name),
            None => "this cluster now requires a token for this call".into(),
        };
        // A stream's task and its response body may both notice the revocation. Write it to the audit log only once.
        if std::mem::replace(&mut self.0.record.lock().is_revocation_audited, true) {
            return self.deny_without_audit(ApiError::new(Reason::TokenInvalid, message));
        }
        self.deny(Reason::TokenInvalid, message)
    }

    fn user(&self) -> Option<User> {
        match (&self.0.identity, self.0.connection.origin) {
            (Identity::Token(token), _) => Some(User::Token(token.name.clone())),
            (Identity::Anonymous(_) | Identity::Guest(_), Origin::Client(address)) => Some(User::Anonymous(address)),
            _ => None,
        }
    }
}

/// A guard that counts a stream as open in the node's usage statistics until the guard is dropped.
struct OpenStream<'a>(&'a Caller);

impl<'a> OpenStream<'a> {
    fn new(caller: &'a Caller) -> Self {
        let stream = Self(caller);
        stream.record(1);
        stream
    }

    fn record(&self, change: i32) {
        if let Some(user) = self.0.user() {
            self.0.0.node.usage().record_stream(&user, change);
        }
    }
}

impl Drop for OpenStream<'_> {
    fn drop(&mut self) {
        self.record(-1);
    }
}
