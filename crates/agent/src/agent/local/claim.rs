//! Decides who has an id that two agents both want (docs/design/agent.md).

use super::LocalService;
use crate::{agent::consul_model::Entry, model::InstanceSpec};

/// The state of a duplicate: an agent that has this agent's name and another address. It is either a clone, or this
/// agent before a restart, which only the expiry of its node's record reveals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Duplicate {
    Alive,
    Gone,
    /// The node has no record.
    Unknown,
}

/// A service's claim to the record that has its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// The service may write the record.
    Holds,
    /// The service needs a higher incarnation than this one.
    Exceeds(i64),
    /// The record has the service's address. The agent renews it, but leaves the writes to the duplicate.
    Shares,
    /// The record stands for another live program. The service returns once it is gone.
    Waits,
    /// The service has been registered again through another agent.
    Lost,
}

impl LocalService {
    /// `writer` is the duplicate that has written the entry, if one has.
    pub(super) fn claim(&self, entry: Entry<'_>, writer: Option<Duplicate>) -> Claim {
        let theirs = entry.instance.spec.incarnation.as_i64();
        let (is_later, is_equal) = (theirs > self.incarnation, theirs == self.incarnation);
        match writer {
            None if !is_later => Claim::Holds,
            None if !self.is_configured && !self.is_from_file => Claim::Lost,
            _ if entry.is_expired() && (is_later || is_equal) => Claim::Exceeds(theirs),
            _ if entry.is_expired() => Claim::Holds,
            _ if is_later => Claim::Waits,
            Some(Duplicate::Alive) if self.is_at(&entry.instance.spec) => Claim::Shares,
            Some(Duplicate::Gone) if self.is_at(&entry.instance.spec) => Claim::Holds,
            // A copy of the data directory has the same incarnation, so the duplicate's removal would fence this one.
            _ if is_equal => Claim::Exceeds(theirs),
            _ if self.is_at(&entry.instance.spec) => Claim::Holds,
            _ => Claim::Waits,
        }
    }

    fn is_at(&self, spec: &InstanceSpec) -> bool {
        let port = self.definition.ports().first().map(|port| port.number);
        spec.address == self.definition.address.as_str() && spec.ports.first().map(|it| it.number.into()) == port
    }
}
