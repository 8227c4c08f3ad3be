//! Decides who has an id that two agents both want (docs/design/agent.md).

use super::LocalService;
use crate::{agent::consul_model::Entry, model::InstanceSpec};

/// A service's claim to the record that has its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// The service may write the record.
    Holds,
    /// The service may write the record with a higher incarnation than this one.
    Exceeds(i64),
    /// The record stands for another live program, or another agent keeps it. The service returns once it is gone.
    Waits,
    /// The service has been registered again through another agent.
    Lost,
}

impl LocalService {
    pub(super) fn claim(&self, entry: Entry<'_>, is_from_twin: bool) -> Claim {
        let spec = &entry.instance.spec;
        let theirs = spec.incarnation.as_i64();
        let is_later = theirs > self.incarnation;
        if !is_from_twin && !is_later {
            Claim::Holds
        } else if !is_from_twin && !self.is_configured && !self.is_from_file {
            Claim::Lost
        } else if !entry.is_expired() && (is_later || !self.is_at(spec)) {
            Claim::Waits
        } else if theirs >= self.incarnation {
            Claim::Exceeds(theirs)
        } else {
            Claim::Holds
        }
    }

    /// Returns true if the record has the service's address and port. Nothing else tells a restarted agent from a
    /// clone, whose copy of the data directory has the same incarnation.
    fn is_at(&self, spec: &InstanceSpec) -> bool {
        let port = self.definition.ports().first().map(|port| port.number);
        spec.address == self.definition.address.as_str() && spec.ports.first().map(|it| it.number.into()) == port
    }
}
