//! The results of applying an entry: replies for the callers, and changes for the watchers.

use std::sync::Arc;

use super::{Rejection, Settings};
use crate::model::{Instance, InstanceKey, LeaseInfo, Revision, Ttl};

/// The results of applying one entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Applied {
    /// The results of the entry's renewals, in the same order.
    pub renewals: Vec<RenewalOutcome>,
    /// The replies to the entry's commands, in the same order.
    pub replies: Vec<CommandReply>,
    /// The changes in the order of (revision, key).
    pub changes: Vec<Change>,
    /// The registry's revision after the entry.
    pub revision: Revision,
}

/// The result of one renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalOutcome {
    /// The lease exists and was renewed.
    Renewed {
        /// The lease's TTL, which counts from the entry's lease time.
        ttl: Ttl,
        /// The number of instances that the lease still has.
        instances: u32,
    },
    /// The lease doesn't exist; it may have expired or been revoked.
    NotFound,
}

/// The reply to one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandReply {
    /// The registry's revision after the command, whether it succeeded or was rejected.
    pub revision: Revision,
    /// The command's effect, or the reason why it had none.
    pub result: Result<Outcome, Rejection>,
}

/// The effect of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The outcome of a Register.
    Registered {
        /// The record after the command.
        instance: Arc<Instance>,
        /// The effect on the previous record, if there was one.
        effect: RegisterEffect,
    },
    /// The outcome of a BatchRegister.
    BatchRegistered {
        /// True if the command changed any record.
        changed: bool,
    },
    /// The outcome of an Update.
    Updated {
        /// The record after the command. `None` only for a retry whose first result was dropped to save memory and
        /// whose instance no longer exists.
        instance: Option<Arc<Instance>>,
        /// True if the command changed the record.
        changed: bool,
    },
    /// The outcome of a Deregister.
    Deregistered {
        /// True if the instance existed, and was held by the lease that the command named, if any.
        existed: bool,
    },
    /// The outcome of a GrantLease.
    Granted(LeaseInfo),
    /// The outcome of a RevokeLease.
    Revoked {
        /// True if the lease existed.
        existed: bool,
        /// The number of instances that were removed with the lease.
        removed: u32,
    },
    /// The outcome of a SetFormat.
    FormatSet {
        /// The number of the format in use.
        format: u32,
    },
    /// The outcome of a ChangeSettings, with the resulting settings.
    SettingsChanged(Settings),
}

/// The effect of a Register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterEffect {
    /// The instance didn't exist before.
    Created,
    /// The instance existed, and its record has changed.
    Changed,
    /// The instance existed with the same record. Only its lease was renewed.
    Unchanged,
    /// The instance existed under another lease, or permanently, and this Register took it over.
    TookOver,
}

/// The change of one record at one revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The revision of the change.
    pub revision: Revision,
    /// The record before the change, or `None` if it didn't exist.
    pub before: Option<Arc<Instance>>,
    /// The record after the change, or `None` if it was removed.
    pub after: Option<Arc<Instance>>,
    /// The reason for a removal, or `None` if the record wasn't removed or the change is coalesced.
    pub reason: Option<RemoveReason>,
}

/// The reason why a record was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemoveReason {
    /// A client deregistered the instance.
    Deregistered,
    /// The lease expired because it wasn't renewed.
    Expired,
    /// A client revoked the lease.
    Revoked,
}

impl Change {
    /// Returns the record's key.
    ///
    /// # Panics
    /// Never panics, because each change has a record before or after it.
    #[must_use]
    pub fn key(&self) -> &InstanceKey {
        self.after
            .as_ref()
            .or(self.before.as_ref())
            .expect("a change has a record before or after it")
            .key()
    }
}
