//! Errors from calls to other nodes.

use tonic::{Code, Status};

/// The reason why a call to another node failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PeerError {
    /// The request was not sent, because the other node is unreachable or rejects calls from this one. It had no
    /// effect.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request was not sent, because too many others are waiting or in progress. It had no effect.
    #[error("not sent: too many pending requests to the peer")]
    Full,
    /// The connection broke after the request was sent. Its outcome is unknown.
    #[error("connection broke before the response arrived")]
    Broken,
    /// The request was sent, but the response didn't arrive in time. Its outcome is unknown.
    #[error("timed out waiting for the response")]
    TimedOut,
    /// The other node returned an error.
    #[error("the other node returned an error: {0}")]
    Remote(Status),
}

impl PeerError {
    /// Classifies the status of a unary call, which comes from the transport or from the other node.
    pub(super) fn from_status(status: Status) -> Self {
        match status.code() {
            // tonic returns this code if it can't connect. Roster's nodes return it only if the request had no effect.
            Code::Unavailable => Self::NotSent(status.message().to_owned()),
            Code::DeadlineExceeded => Self::TimedOut,
            Code::Unknown | Code::Cancelled | Code::Internal => Self::Broken,
            _ => Self::Remote(status),
        }
    }
}
