//! Answers a retried request with the outcome of its first attempt.

use super::Applier;
use crate::{
    model::LeaseMode,
    registry::{
        BatchRegister, Command, CommandReply, InvalidFieldReason, Outcome, Register, Rejection, Request,
        requests::DedupEntry,
    },
};

impl Applier<'_> {
    /// Returns the original reply if `request` is a retry, or `None` if it is a first attempt.
    pub(super) fn cached_reply(&mut self, request: &Request) -> Option<CommandReply> {
        let first = self.dedup_index.find(&self.state.requests, request.id?)?;
        let Some(reply) = first.reply(request, self.state) else {
            return Some(CommandReply {
                revision: self.state.revision,
                result: Err(Rejection::invalid_field(
                    "request_id",
                    InvalidFieldReason::RequestIdReused,
                )),
            });
        };
        self.renew_on_retry(&request.command, &reply);
        Some(reply)
    }

    /// Caches the reply for retries, if the request has an id.
    pub(super) fn cache_reply(&mut self, request: &Request, reply: &CommandReply) {
        let Some(id) = request.id else { return };
        let requests = &mut self.state.requests;
        let seq = requests.first_seq + requests.len() as u64;
        self.dedup_index.0.insert(id, seq);
        requests.push(DedupEntry::new(id, request.checksum, self.state.clock, reply));
    }

    /// Renews the lease of a retried command, if the lease still exists. The client measures the TTL from the time it
    /// sent the retry, so without this renewal the lease would expire earlier than the client expects.
    fn renew_on_retry(&mut self, command: &Command, first: &CommandReply) {
        let named = match command {
            Command::Register(Register { lease_mode, .. })
            | Command::BatchRegister(BatchRegister { lease_mode, .. }) => match *lease_mode {
                LeaseMode::Shared { lease_id } => Some(lease_id),
                LeaseMode::Dedicated { .. } | LeaseMode::Permanent => None,
            },
            Command::GrantLease { lease_id, .. } | Command::GrantOwnedLease { lease_id, .. } => *lease_id,
            _ => None,
        };
        let lease_id = match &first.result {
            Ok(Outcome::Registered { instance, .. }) => instance.lease_id(),
            Ok(Outcome::Granted(lease)) => Some(lease.lease_id),
            Ok(Outcome::BatchRegistered { .. }) => named,
            _ => None,
        };
        // Another client may have reused a caller-chosen lease id since the first attempt. Renew such a lease only if
        // the retried request specifies the lease id, because only then has the caller's access to the lease been
        // checked.
        let lease_id = lease_id.filter(|id| !id.is_caller_chosen() || named == Some(*id));
        self.state.leases.renew(lease_id.as_slice(), self.state.clock);
        self.stop_keeping(lease_id.as_slice());
    }
}
