//! Authentication and authorization (docs/design/access.md).
//!
//! [`Api`](super::Api) identifies the client, and attaches a [`Caller`] to the request. Handlers can only reach the
//! node through the `Caller`'s `authorize` methods, so a handler that skips authorization doesn't compile.
//!
//! | module | contents |
//! |---|---|
//! | `authenticate` | looking up a call's token, and detecting revoked tokens |
//! | `authorize` | the checks for services, keys, leases and writes |
//! | `audit` | the audit log |
//! | `author` | the author of a write, for the history |
//! | `format_gate` | refusing writes while the data is in an old log format |

mod audit;
mod authenticate;
mod author;
mod authorize;
mod format_gate;
mod lists;
mod ranges;

pub(super) use self::lists::Readable;

use std::sync::Arc;

use http::{HeaderValue, Uri};
use parking_lot::Mutex;
use tonic::{Code, Status};

use super::{
    call_kind::is_etcd_path,
    limits::{
        Limits,
        connection::{Connection, Origin},
        shares::Share,
    },
};
use crate::{
    model::{Grant, Role, Token},
    node::Node,
    wire::{ApiError, Reason, WriteOutcome},
};

pub(super) use self::authorize::CallError;
pub(crate) use self::{authenticate::ACCESS_CHOICE_STEP, format_gate::require_writable_format};

/// The identity and connection of the client that made an RPC. Each RPC has its own `Caller`, whose clones share the
/// same state.
#[derive(Clone)]
pub(super) struct Caller(Arc<Inner>);

struct Inner {
    node: Node,
    connection: Arc<Connection>,
    identity: Identity,
    method: Uri,
    /// True if the token was sent in etcd's `token` metadata key. This matters because etcd clients identify errors by
    /// the message text.
    is_etcd_client: bool,
    /// True if the call has an `Authorization` header, even if that header contains no Roster token.
    has_credential: bool,
    on_behalf_of: Option<HeaderValue>,
    record: Mutex<AuditState>,
}

#[derive(Debug)]
enum Identity {
    /// A caller on the admin socket, or a cluster node.
    Trusted,
    /// A caller without a token, and its role when the call arrived.
    Anonymous(Option<Role>),
    /// A caller without a token, on a cluster that gives those grants instead of a role.
    Guest(Arc<[Grant]>),
    Token(Arc<Token>),
    UnknownToken,
    /// A caller without a token, whose certificate has a name that no token has.
    UnknownCertificate,
}

/// The authorization and audit state of a call, including the highest role that it has been authorized for so far.
#[derive(Default)]
struct AuditState {
    highest_role: Option<Role>,
    is_revocation_audited: bool,
    /// The description of an administrative call that hasn't been written to the audit log yet.
    admin_action: Option<String>,
}

/// An error indicating that the caller was denied access. The call had no effect.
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

    /// Creates a trusted caller for a request that another node has already authorized and forwarded.
    pub(super) fn forwarded(node: Node) -> Self {
        Self(Arc::new(Inner {
            node,
            connection: Connection::new(Origin::Node),
            identity: Identity::Trusted,
            method: Uri::default(),
            is_etcd_client: false,
            has_credential: false,
            on_behalf_of: None,
            record: Mutex::default(),
        }))
    }

    pub(super) fn connection(&self) -> &Arc<Connection> {
        &self.0.connection
    }

    pub(super) fn limits(&self) -> &'static Limits {
        self.0.connection.limits
    }

    /// Counts a watch towards the share of the caller's token.
    pub(super) fn reserve_watch(&self) -> Result<Share, Box<ApiError>> {
        self.limits().streams.reserve_watch(self.holder(), self.watch_limit())
    }

    pub(super) fn watch_limit(&self) -> usize {
        self.0.node.hub().watch_limit()
    }

    pub(super) fn token(&self) -> Option<&Token> {
        match &self.0.identity {
            Identity::Token(token) => Some(token),
            Identity::Trusted
            | Identity::Anonymous(_)
            | Identity::Guest(_)
            | Identity::UnknownToken
            | Identity::UnknownCertificate => None,
        }
    }

    pub(super) fn grants(&self) -> &[Grant] {
        match &self.0.identity {
            Identity::Trusted => Grant::for_everything(Role::Admin),
            Identity::Anonymous(Some(role)) => Grant::for_everything(*role),
            Identity::Guest(grants) => grants,
            Identity::Token(token) => &token.grants,
            Identity::Anonymous(None) | Identity::UnknownToken | Identity::UnknownCertificate => &[],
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
        // A client with an unknown certificate gets Roster's error. After etcd's, it would retry to no end.
        let is_certified_etcd_client = error.reason.code() == Code::PermissionDenied
            && self.0.connection.certificate_name().is_some()
            && !self.0.has_credential
            && is_etcd_path(self.0.method.path());
        Denied {
            error: error.into(),
            is_etcd_client: self.0.is_etcd_client || is_certified_etcd_client,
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
