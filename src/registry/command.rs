//! Log entries, and the commands that they contain.

use std::collections::{BTreeMap, BTreeSet};

use super::{Format, SettingsChange};
use crate::model::{
    Hold, Incarnation, InstanceKey, InstanceSpec, LeaseId, LeaseTime, RequestId, Revision, Status, Ttl,
};

/// A log entry: a batch of renewals and requests, and the lease time at which the leader proposed it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The reading of the leader's lease clock, taken after the last renewal and command of the entry was collected.
    pub stamp: LeaseTime,
    /// The reading of the leader's wall clock, in Unix milliseconds. For information only.
    pub wall_ms: u64,
    /// The leases to renew, in ascending order and without duplicates.
    pub renewals: Vec<LeaseId>,
    /// The requests, in the order in which they take effect.
    pub requests: Vec<Request>,
}

/// A command with the request id that deduplicates its retries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The id that all attempts of a call share. Only the first attempt takes effect. Without an id, all do.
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

/// A write.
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
    /// Returns whether the command may add data to the registry.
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
    /// The lease, if any, that will hold the instance.
    pub hold: Hold,
    /// The `mod_revision` that the record must have, or 0 if the record must not exist.
    pub expected_mod_revision: Option<Revision>,
}

/// A command that registers many instances, all under the same shared lease or all permanent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchRegister {
    /// The instances, whose keys must differ; at most [`BATCH_MAX`](crate::model::limits::BATCH_MAX).
    pub instances: Vec<InstanceSpec>,
    /// A shared lease, or permanent. [`Hold::Own`] is rejected.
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
    /// The tags to remove, before others are added.
    pub remove_tags: BTreeSet<String>,
    /// The metadata entries to set.
    pub set_metadata: BTreeMap<String, String>,
    /// The metadata keys to remove, before entries are set.
    pub remove_metadata: BTreeSet<String>,
    /// The `mod_revision` that the record must have, if set.
    pub expected_mod_revision: Option<Revision>,
    /// The owner's incarnation. The command is rejected if the record's is greater. 0 skips the check.
    pub incarnation: Incarnation,
}

/// A command that removes an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deregister {
    /// The instance's key.
    pub key: InstanceKey,
    /// The `mod_revision` that the record must have, if set.
    pub expected_mod_revision: Option<Revision>,
    /// The owner's incarnation. The command is rejected if the record's is greater. 0 skips the check.
    pub incarnation: Incarnation,
    /// If set, the instance is removed only if this lease holds it.
    pub lease_id: Option<LeaseId>,
}
