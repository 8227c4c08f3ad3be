//! Converts Raft's errors to those that a node sends to its peers.

use super::{MembershipError, ProposeError, ReadIndexError};
use crate::{peer::JoinError, wire::internal::forward_failure::Kind as Failure};

impl From<ProposeError> for Failure {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader => Self::NotLeader,
            ProposeError::NoQuorum => Self::NoQuorum,
            ProposeError::Unknown => Self::Unknown,
            ProposeError::ShuttingDown => Self::ShuttingDown,
        }
    }
}

impl From<ReadIndexError> for Failure {
    fn from(error: ReadIndexError) -> Self {
        match error {
            ReadIndexError::NotLeader => Self::NotLeader,
            ReadIndexError::NoQuorum => Self::NoQuorum,
            ReadIndexError::ShuttingDown => Self::ShuttingDown,
        }
    }
}

impl From<MembershipError> for JoinError {
    fn from(error: MembershipError) -> Self {
        match error {
            MembershipError::NameTakenByLearner(_) => Self::Conflict(error.to_string()),
            MembershipError::NameTakenByVoter(_) | MembershipError::TooManyMembers => Self::Rejected(error.to_string()),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}
