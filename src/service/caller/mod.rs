//! Authentication and authorization (ADR 25).
//!
//! [`Api`](super::Api) finds out who is calling, and attaches a [`Caller`] to the request. The services have no other
//! way to reach the node than its `authorize` methods, so a handler without a check doesn't compile.
//!
//! | module | contents |
//! |---|---|
//! | `authenticate` | finding a call's token, and noticing that it has been revoked |
//! | `authorize` | the checks for services, keys, leases and writes |
//! | `audit` | the audit log |

mod audit;
mod authenticate;
mod authorize;

use std::sync::Arc;

use http::Uri;
use parking_lot::Mutex;
use tonic::{Code, Status};

pub(super) use self::authorize::CallError;
use super::connection::{Connection, Origin};
use crate::{
    model::{Grant, Role, Token},
    node::Node,
    wire::{ApiError, Reason, WriteOutcome},
};

/// The caller of one call. Clones share their state.
#[derive(Clone)]
pub(super) struct Caller(Arc<Inner>);

struct Inner {
    node: Node,
    connection: Arc<Connection>,
    identity: Identity,
    method: Uri,
    /// True if the token came in the way of etcd's clients, which recognize errors by their texts.
    is_etcd_client: bool,
    /// True if the call has a value in place of a token, even if that isn't one.
    has_credential: bool,
    record: Mutex<Record>,
}

#[derive(Debug)]
enum Identity {
    /// The admin socket, or a node.
    Trusted,
    /// A caller without a token, and its role when the call arrived.
    Anonymous(Option<Role>),
    Token(Arc<Token>),
    UnknownToken,
}

/// The authorizations that a call has received so far.
#[derive(Default)]
struct Record {
    highest_role: Option<Role>,
    is_revocation_audited: bool,
    /// The description of an administrative call that hasn't been written to the audit log yet.
    admin_action: Option<String>,
}

/// The rejection of a caller. The call has had no effect.
#[derive(Debug)]
pub(super) struct Denied {
    error: Box<ApiError>,
    is_etcd_client: bool,
}

impl Caller {
    pub(super) fn of<T>(request: &tonic::Request<T>) -> Self {
        let caller = request.extensions().get::<Self>();
        caller.expect("`Api` attaches a caller to each request").clone()
    }

    /// Returns the caller of a request that another node has authorized and forwarded.
    pub(super) fn forwarded(node: Node) -> Self {
        Self(Arc::new(Inner {
            node,
            connection: Connection::new(Origin::Node),
            identity: Identity::Trusted,
            method: Uri::default(),
            is_etcd_client: false,
            has_credential: false,
            record: Mutex::default(),
        }))
    }

    pub(super) fn connection(&self) -> &Arc<Connection> {
        &self.0.connection
    }

    pub(super) fn token(&self) -> Option<&Token> {
        match &self.0.identity {
            Identity::Token(token) => Some(token),
            Identity::Trusted | Identity::Anonymous(_) | Identity::UnknownToken => None,
        }
    }

    pub(super) fn grants(&self) -> &[Grant] {
        match &self.0.identity {
            Identity::Trusted => Grant::for_everything(Role::Admin),
            Identity::Anonymous(Some(role)) => Grant::for_everything(*role),
            Identity::Token(token) => &token.grants,
            Identity::Anonymous(None) | Identity::UnknownToken => &[],
        }
    }

    /// Returns a rejection, and writes it to the audit log.
    fn deny(&self, reason: Reason, message: String) -> Denied {
        self.deny_with(ApiError::new(reason, message))
    }

    fn deny_with(&self, error: ApiError) -> Denied {
        self.0.audit_rejection(&error);
        self.deny_without_audit(error)
    }

    fn deny_without_audit(&self, mut error: ApiError) -> Denied {
        error.outcome = Some(WriteOutcome::NotApplied);
        Denied {
            error: error.into(),
            is_etcd_client: self.0.is_etcd_client,
        }
    }
}

impl Denied {
    pub(super) fn into_api_error(self) -> Box<ApiError> {
        self.error
    }
}

impl From<Denied> for Status {
    fn from(Denied { error, is_etcd_client }: Denied) -> Self {
        match error.reason.code() {
            Code::Unauthenticated if is_etcd_client => Self::unauthenticated("etcdserver: invalid auth token"),
            Code::PermissionDenied if is_etcd_client => Self::permission_denied("etcdserver: permission denied"),
            _ => error.into_status(),
        }
    }
}
