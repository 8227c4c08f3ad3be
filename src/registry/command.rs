//! The input and output of the state machine: log entries with their commands, and the resulting replies and changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{Format, Rejection, Settings, SettingsChange};
use crate::model::{
    Hold, Incarnation, Instance, InstanceKey, InstanceSpec, LeaseId, LeaseInfo, LeaseTime, RequestId, Revision, Status,
    Ttl,
};

/// A log entry: a batch of renewals and requests, and the lease time at which the leader proposed it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The lease timestamp. The leader reads its lease clock after collecting the entry's renewals and commands.
    pub stamp: LeaseTime,
    /// The leader's wall-clock time, in Unix milliseconds. For information only.
    pub wall_ms: u64,
    /// The leases to renew, in ascending order and without duplicates.
    pub renewals: Vec<LeaseId>,
    /// The requests, in the order in which they take effect.
    pub requests: Vec<Request>,
}

/// A command with the request id that deduplicates its retries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The id that deduplicates retries. Without an id, every attempt is applied.
    pub id: Option<RequestId>,
    /// A checksum of the command, set if there is an id. Detects the reuse of an id for a different call.
    pub checksum: u32,
    /// The command to run.
    pub command: Command,
}

impl From<Command> for Request {
    fn from(command: Command) -> Self {
        Self {
            id: None,
            checksum: 0,
            command,
        }
    }
}

/// A write to the registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Registers an instance, or replaces its record.
    Register(Register),
    /// Registers many instances atomically, in one revision.
    BatchRegister(BatchRegister),
    /// Changes some fields of an instance.
    Update(Update),
    /// Removes an instance. It isn't an error if the instance doesn't exist.
    Deregister(Deregister),
    /// Creates a shared lease, or renews the existing one if it has the same TTL.
    GrantLease {
        /// The id that the caller chose, or `None` to assign the next id in sequence.
        lease_id: Option<LeaseId>,
        /// The lease's TTL.
        ttl: Ttl,
    },
    /// Revokes a lease and removes its instances. It isn't an error if the lease doesn't exist.
    RevokeLease {
        /// The lease's id.
        lease_id: LeaseId,
    },
    /// Upgrades the cluster's log and snapshot format. Does nothing if a newer format is in use.
    SetFormat(Format),
    /// Changes replicated settings.
    ChangeSettings(SettingsChange),
}

impl Command {
    /// Returns true if the command may add data to the registry.
    #[must_use]
    pub fn adds_data(&self) -> bool {
        match self {
            Self::Register(_) | Self::BatchRegister(_) | Self::Update(_) | Self::GrantLease { .. } => true,
            Self::Deregister(_) | Self::RevokeLease { .. } | Self::SetFormat(_) | Self::ChangeSettings(_) => false,
        }
    }
}

/// A command that registers an instance, or replaces its record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Register {
    /// The fields that the owner sets.
    pub instance: InstanceSpec,
    /// The lease to attach the instance to, if any.
    pub hold: Hold,
    /// The `mod_revision` that the record must have, or 0 if the record must not exist.
    pub expected_mod_revision: Option<Revision>,
}

/// A command that registers many instances, all under the same shared lease or all permanent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchRegister {
    /// The instances, with distinct keys; at most [`BATCH_MAX`](crate::model::limits::BATCH_MAX).
    pub instances: Vec<InstanceSpec>,
    /// The lease to attach the instances to, if any. [`Hold::Own`] is rejected.
    pub hold: Hold,
}

/// A command that changes some fields of an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    /// The instance's key.
    pub key: InstanceKey,
    /// The new status, or `None` to keep the current one.
    pub status: Option<Status>,
    /// The new weight, or `None` to keep the current one.
    pub weight: Option<u32>,
    /// The new version, or `None` to keep the current one.
    pub version: Option<String>,
    /// The tags to add.
    pub add_tags: BTreeSet<String>,
    /// The tags to remove. Removals apply before additions.
    pub remove_tags: BTreeSet<String>,
    /// The metadata entries to set.
    pub set_metadata: BTreeMap<String, String>,
    /// The metadata keys to remove. Removals apply before `set_metadata`.
    pub remove_metadata: BTreeSet<String>,
    /// The `mod_revision` that the record must have, if set.
    pub expected_mod_revision: Option<Revision>,
    /// The owner's incarnation. The command is rejected if the record has a newer incarnation. 0 skips the check.
    pub incarnation: Incarnation,
}

/// A command that removes an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deregister {
    /// The instance's key.
    pub key: InstanceKey,
    /// The `mod_revision` that the record must have, if set.
    pub expected_mod_revision: Option<Revision>,
    /// The owner's incarnation. The command is rejected if the record has a newer incarnation. 0 skips the check.
    pub incarnation: Incarnation,
    /// If set, the instance is removed only if it is attached to this lease.
    pub lease_id: Option<LeaseId>,
}

/// The results of applying one entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Applied {
    /// The results of the entry's renewals, in the same order.
    pub renewals: Vec<RenewalOutcome>,
    /// The replies to the entry's commands, in the same order.
    pub replies: Vec<CommandReply>,
    /// The changes ordered by (revision, key).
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
        /// The record after the command. `None` only on a retry, if the cached record was evicted and the instance no
        /// longer exists.
        instance: Option<Arc<Instance>>,
        /// True if the command changed the record.
        changed: bool,
    },
    /// The outcome of a Deregister.
    Deregistered {
        /// True if the instance was removed. False if it didn't exist or wasn't attached to the given lease.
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
    /// The instance existed and moved to another lease, or between leased and permanent.
    TookOver,
}

/// A change to one record at one revision.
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
    #[must_use]
    pub fn key(&self) -> &InstanceKey {
        self.after
            .as_ref()
            .or(self.before.as_ref())
            .expect("either `before` or `after` is set")
            .key()
    }
}
