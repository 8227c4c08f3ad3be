//! The errors of the agent. Each adapter translates those of a request to its own protocol.

use std::{io, net::SocketAddr, path::PathBuf};

use tonic::Code;

use super::{anonymous::Level, protocol::Protocol};
use crate::wire::{Reason, WriteOutcome, etcd_errors};

pub(super) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    TooLarge(String),
    /// A failure that isn't blamed on the request.
    #[error("{0}")]
    Failed(String),
    #[error("{0}")]
    Forbidden(String),
    #[error("this agent requires a token")]
    NoToken,
    #[error("the token is unknown, has expired or has been revoked")]
    UnknownToken,
    /// The caller lacks a grant.
    #[error("{0}")]
    NoGrant(String),
    #[error("not imported: {0}")]
    NotImported(String),
    #[error("the agent has not loaded the registry yet: check that it can reach a cluster with a quorum")]
    NotLoaded,
    #[error("the agent's copy of the registry is stale: check that the agent can reach a cluster with a quorum")]
    Outdated,
    #[error("the agent has lost contact with the cluster: check that it can reach a cluster with a quorum")]
    CutOff,
    #[error("timed out waiting for the agent to catch up with the cluster; a write may have been applied")]
    Behind,
    #[error("timed out waiting for earlier writes: check that the agent can reach a cluster with a quorum")]
    Busy,
    #[error("the instance was modified concurrently; try again")]
    Conflict,
    #[error("cannot save the registrations: {0}")]
    Save(#[from] std::io::Error),
    #[error("the agent is stopping: {0}")]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Call(Box<roster_client::Error>),
}

impl From<roster_client::Error> for Error {
    fn from(error: roster_client::Error) -> Self {
        Self::Call(Box::new(error))
    }
}

impl Error {
    /// Returns the error for a caller that lacks a token. It is temporary while the level isn't known.
    pub(super) fn without_token(level: Level) -> Self {
        match level {
            Level::Known(_) => Self::NoToken,
            Level::Unknown => Self::NotLoaded,
            Level::Undecided => Self::Failed(
                "nobody has chosen what callers without a token may do: send a token, or run `roster auth anonymous`"
                    .into(),
            ),
        }
    }

    pub(super) fn reason(&self) -> Option<Reason> {
        match self {
            Self::Call(error) => error.reason(),
            _ => None,
        }
    }

    /// Returns true if the agent's or the caller's token, or an import, doesn't permit the request.
    pub(super) fn is_not_allowed(&self) -> bool {
        matches!(
            self,
            Self::Forbidden(_) | Self::NotImported(_) | Self::NoToken | Self::UnknownToken | Self::NoGrant(_)
        ) || self.reason() == Some(Reason::NotAllowed)
    }

    /// Returns true if a record or a lease has changed since the write has read it.
    pub(super) fn is_conflict(&self) -> bool {
        matches!(self, Self::Conflict)
            || matches!(self.reason(), Some(Reason::RevisionMismatch | Reason::LeaseNotFound))
    }

    /// Returns true if the failed write was definitely not applied.
    pub(super) fn is_not_applied(&self) -> bool {
        matches!(self, Self::Call(error) if error.outcome() == Some(WriteOutcome::NotApplied))
    }

    /// Returns true if a write was rejected for lack of disk space, of key quota, or of the token's share.
    pub(super) fn is_full(&self) -> bool {
        match (self, self.reason()) {
            (_, Some(Reason::DiskFull | Reason::ShareExceeded)) => self.is_not_applied(),
            // etcd's errors have no reason.
            (Self::Call(error), None) => error.to_string().contains(etcd_errors::NO_SPACE),
            _ => false,
        }
    }

    /// Returns true if a write was rejected because its lease, its namespace or the cluster holds too much.
    pub(super) fn has_too_many_instances(&self) -> bool {
        match (self, self.reason()) {
            (Self::Call(error), None) => {
                error.code() == Code::ResourceExhausted && error.to_string().contains("too many instances")
            }
            (_, reason) => reason == Some(Reason::TooManyInstances),
        }
    }

    /// Returns true if the same request may succeed later.
    pub(super) fn is_temporary(&self) -> bool {
        match self {
            Self::Invalid(_) | Self::TooLarge(_) | Self::NotFound(_) => false,
            Self::Call(error) => error.code() != Code::InvalidArgument && !self.is_not_allowed(),
            _ => !self.is_not_allowed(),
        }
    }

    /// If the error is `FENCED`, returns an incarnation that the registry will accept. Incarnations are generated from
    /// the current time, so even a new incarnation can be fenced if the record's previous owner had a clock that ran
    /// ahead of this host's.
    pub(super) fn next_incarnation(&self) -> Option<i64> {
        let Self::Call(error) = self else { return None };
        error.detail()?.fencing_incarnation()?.checked_add(1)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on --{} {address}: {error}", protocol.name())]
    Listen {
        protocol: Protocol,
        address: SocketAddr,
        #[source]
        error: io::Error,
    },
    #[error("--data-dir {}: {error}", path.display())]
    DataDir {
        path: PathBuf,
        #[source]
        error: io::Error,
    },
    #[error("{0}")]
    InvalidService(String),
    /// The agent would give its callers more than Consul did, or less than they need.
    #[error("{0}")]
    Access(String),
    #[error("cannot start the agent's threads: {0}")]
    Threads(#[source] io::Error),
    #[error("--client-tls: {0}")]
    ClientTls(#[source] crate::tls::TlsError),
    #[error("--check-tls: {0}")]
    CheckTls(#[source] crate::tls::TlsError),
}
