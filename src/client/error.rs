//! The client's error as an enum.

use std::{fmt, time::Duration};

use roster_client::ErrorKind;
use tonic::Code;

use crate::wire::{ErrorDetail, Reason, WriteOutcome};

/// A failed call. Each variant corresponds to one [`ErrorKind`].
#[derive(Clone, Debug)]
pub enum Error {
    Refused {
        endpoint: String,
        detail: Box<ErrorDetail>,
    },
    Foreign {
        endpoint: String,
        code: Code,
        message: String,
        outcome: Option<WriteOutcome>,
    },
    Unreachable {
        endpoint: String,
        problem: String,
        outcome: Option<WriteOutcome>,
    },
    Broken {
        endpoint: String,
        problem: String,
        outcome: Option<WriteOutcome>,
    },
    NoAnswer {
        endpoint: String,
        waited: Duration,
        outcome: Option<WriteOutcome>,
    },
    Incomplete {
        endpoint: String,
        missing: &'static str,
    },
    PagesExpired {
        attempts: u32,
    },
}

impl From<roster_client::Error> for Error {
    #[rustfmt::skip] // a table is easiest to read with one row per line
    fn from(error: roster_client::Error) -> Self {
        let outcome = error.outcome();
        let endpoint = error.endpoint;
        match error.kind {
            ErrorKind::Api(detail) => Self::Refused { endpoint, detail: Box::new((*detail).into()) },
            ErrorKind::Grpc(code, message) => Self::Foreign { endpoint, code, message, outcome },
            ErrorKind::Unreachable(problem) => Self::Unreachable { endpoint, problem, outcome },
            ErrorKind::ConnectionLost(problem) => Self::Broken { endpoint, problem, outcome },
            ErrorKind::Timeout(waited) => Self::NoAnswer { endpoint, waited, outcome },
            ErrorKind::Incomplete(missing) => Self::Incomplete { endpoint, missing },
            ErrorKind::PagesExpired(attempts) => Self::PagesExpired { attempts },
        }
    }
}

impl Error {
    pub fn code(&self) -> Code {
        self.to_current().code()
    }

    pub fn reason(&self) -> Option<Reason> {
        self.detail().map(|detail| detail.reason)
    }

    pub fn detail(&self) -> Option<&ErrorDetail> {
        match self {
            Self::Refused { detail, .. } => Some(detail),
            _ => None,
        }
    }

    pub fn outcome(&self) -> Option<WriteOutcome> {
        match self {
            Self::Refused { detail, .. } => detail.outcome,
            Self::Foreign { outcome, .. }
            | Self::Unreachable { outcome, .. }
            | Self::Broken { outcome, .. }
            | Self::NoAnswer { outcome, .. } => *outcome,
            Self::Incomplete { .. } | Self::PagesExpired { .. } => None,
        }
    }

    pub fn endpoint(&self) -> Option<&str> {
        match self {
            Self::Refused { endpoint, .. }
            | Self::Foreign { endpoint, .. }
            | Self::Unreachable { endpoint, .. }
            | Self::Broken { endpoint, .. }
            | Self::NoAnswer { endpoint, .. }
            | Self::Incomplete { endpoint, .. } => Some(endpoint),
            Self::PagesExpired { .. } => None,
        }
    }

    pub fn is_unavailable(&self) -> bool {
        self.to_current().is_unavailable()
    }

    /// Returns an error of the client library with the same code and message.
    fn to_current(&self) -> roster_client::Error {
        let kind = match self.clone() {
            Self::Refused { detail, .. } => ErrorKind::Api(Box::new((*detail).into())),
            Self::Foreign { code, message, .. } => ErrorKind::Grpc(code, message),
            Self::Unreachable { problem, .. } => ErrorKind::Unreachable(problem),
            Self::Broken { problem, .. } => ErrorKind::ConnectionLost(problem),
            Self::NoAnswer { waited, .. } => ErrorKind::Timeout(waited),
            Self::Incomplete { missing, .. } => ErrorKind::Incomplete(missing),
            Self::PagesExpired { attempts } => ErrorKind::PagesExpired(attempts),
        };
        roster_client::Error::new(self.endpoint().unwrap_or_default(), kind)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_current().fmt(f)
    }
}

impl std::error::Error for Error {}
