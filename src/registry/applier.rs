//! State mutations shared by commands and lease expiry.

use std::sync::Arc;

use super::{
    Change, Command, CommandReply, Outcome, Rejection, RemoveReason, State, due::ExpiryHeap, requests::RequestIndex,
};
use crate::model::{Incarnation, Instance, InstanceKey, LeaseId, Revision};

/// The state while one entry is applied, and the changes that the entry has made so far.
///
/// There is no rollback: a command must finish all checks that can reject it before it changes the state.
#[derive(Debug)]
pub(super) struct Applier<'a> {
    pub(super) state: &'a mut State,
    pub(super) due: &'a mut ExpiryHeap,
    pub(super) index: &'a mut RequestIndex,
    /// The leader's wall clock, in Unix milliseconds. For information only.
    pub(super) wall_ms: u64,
    pub(super) changes: Vec<Change>,
}

impl Applier<'_> {
    pub(super) fn run(&mut self, command: &Command) -> CommandReply {
        let result = match command {
            Command::Register(command) => self.register(command),
            Command::BatchRegister(command) => self.batch_register(command),
            Command::Update(command) => self.update(command),
            Command::Deregister(command) => self.deregister(command),
            Command::GrantLease { lease_id, ttl } => self.grant_lease(*lease_id, *ttl).map(Outcome::Granted),
            Command::RevokeLease { lease_id } => Ok(self.revoke_lease(*lease_id)),
            Command::SetFormat(format) => self.set_format(format),
            Command::ChangeSettings(change) => self.change_settings(change),
        };
        CommandReply {
            revision: self.state.revision,
            result,
        }
    }

    /// Returns the revision that a command creates if it changes something.
    pub(super) fn next_revision(&self) -> Revision {
        self.state.revision.next()
    }

    /// Inserts or replaces a record at its `mod_revision`, and removes the fence at its key. From then on, the record
    /// itself rejects old incarnations.
    pub(super) fn put(&mut self, instance: Instance) -> Arc<Instance> {
        let instance = Arc::new(instance);
        self.state.fences.remove(instance.key());
        let before = self.state.put(&instance);
        self.changes.push(Change {
            revision: instance.mod_revision,
            before,
            after: Some(Arc::clone(&instance)),
            reason: None,
        });
        instance
    }

    /// Removes a record, which must have been detached from its lease, and leaves a fence.
    ///
    /// After a deregistration, the fence rejects incarnations up to the record's or `ended_incarnation`, whichever is
    /// greater. After a lease expires or is revoked, the fence rejects only incarnations below the record's, because
    /// the owner may still be running and register again.
    pub(super) fn remove(&mut self, revision: Revision, key: &InstanceKey, removal: Removal) {
        let Some(before) = self.state.take(key) else {
            return;
        };
        let fence = match removal.ended_incarnation {
            Some(life) => Some(life.max(before.spec.incarnation)).filter(|life| life.0 > 0),
            None => before.spec.incarnation.0.checked_sub(1).map(Incarnation),
        };
        if let Some(incarnation) = fence {
            let (clock, limit) = (self.state.clock, self.state.settings.max_fences);
            self.state.fences.raise(key, incarnation, clock, limit);
        }
        self.changes.push(Change {
            revision,
            before: Some(before),
            after: None,
            reason: Some(removal.reason),
        });
    }

    /// Removes a lease and its instances, in key order and in one revision. Returns the number of instances, or `None`
    /// if the lease doesn't exist.
    pub(super) fn end_lease(&mut self, id: LeaseId, reason: RemoveReason) -> Option<u32> {
        let holding = self.state.leases.remove(id)?;
        let revision = self.next_revision();
        self.state.revision = revision;
        let removal = Removal {
            reason,
            ended_incarnation: None,
        };
        let keys = holding.keys();
        for key in keys {
            self.remove(self.state.revision, &key, removal);
        }
        Some(holding.len())
    }
}

/// The reason for a removal, and the incarnation to fence.
#[derive(Clone, Copy, Debug)]
pub(super) struct Removal {
    pub(super) reason: RemoveReason,
    /// The Deregister's incarnation (0 if unset), or `None` if the lease expired or was revoked.
    pub(super) ended_incarnation: Option<Incarnation>,
}

impl State {
    /// Rejects an incarnation that a later one has superseded. `record` is the current record at the key. Commands that
    /// may omit the incarnation must call this only if they have one.
    pub(super) fn check_fence(
        &self,
        record: Option<&Instance>,
        key: &InstanceKey,
        incarnation: Incarnation,
    ) -> Result<(), Rejection> {
        let refusal = match record {
            Some(record) => Some(record.spec.incarnation).filter(|current| incarnation < *current),
            None => self
                .fences
                .at(key, self.clock)
                .filter(|refused| incarnation <= *refused),
        };
        refusal.map_or(Ok(()), |current| {
            Err(Rejection::Fenced {
                key: key.clone(),
                current,
            })
        })
    }
}

/// Rejects a command if the record's `mod_revision` differs from `expected`. A missing record counts as 0.
pub(super) fn check_revision(
    record: Option<&Instance>,
    key: &InstanceKey,
    expected: Option<Revision>,
) -> Result<(), Rejection> {
    let current = record.map_or(Revision(0), |record| record.mod_revision);
    match expected {
        Some(expected) if expected != current => Err(Rejection::RevisionMismatch {
            key: key.clone(),
            current,
        }),
        Some(_) | None => Ok(()),
    }
}
