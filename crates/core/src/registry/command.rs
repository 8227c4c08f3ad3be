//! The input and output of the state machine: log entries with their commands, and the resulting replies and changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{AccessChange, Format, KeyChange, Rejection, Settings, SettingsChange, Txn, ZookeeperCommand};
use crate::model::{
    Author, Incarnation, Instance, InstanceKey, InstanceSpec, LeaseId, LeaseInfo, LeaseMode, LeaseOwner, LeaseTime,
    NodeId, RequestId, Revision, RuleSpec, RuleTarget, ServiceKey, Status, Text, Ttl, zookeeper::NodeResult,
};

/// A log entry: a batch of renewals and requests, and the time at which the leader proposed it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The time on the leader's lease clock (the clock that advances [`LeaseTime`]), read after the entry's renewals
    /// and commands were collected.
    pub stamp: LeaseTime,
    /// The leader's wall-clock time, in Unix milliseconds. Only used for the timestamps in records.
    pub wall_ms: u64,
    /// The leases to renew, in ascending order and without duplicates.
    pub renewals: Vec<LeaseId>,
    /// The requests, in the order in which they are applied.
    pub requests: Vec<Request>,
}

/// A command with the request id that deduplicates its retries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The id that deduplicates retries. Without an id, every attempt is applied.
    pub id: Option<RequestId>,
    /// The checksum of the command, or 0 if `id` is unset. Used to detect that a client reused an id for a different
    /// command.
    pub checksum: u32,
    pub command: Command,
    pub author: Author,
}

impl Command {
    /// Returns the id under which this command is deduplicated. The id is scoped to the command's target, so that a
    /// caller can't occupy the request ids of writes that it isn't authorized to make. The scope normally excludes the
    /// caller's token, which may be rotated between two attempts. `GrantOwnedLease` is the exception, because the new
    /// lease belongs to that token.
    pub fn scoped_id(&self, id: RequestId) -> RequestId {
        let of_service = |key: &InstanceKey| id.scoped_to(&["service", key.namespace.as_str(), key.service.as_str()]);
        let of_batch = |key: Option<&InstanceKey>| key.map_or_else(|| id.scoped_to(&["empty"]), of_service);
        let of_rule = |RuleTarget { namespace, service, .. }: &RuleTarget| {
            let namespace = namespace.as_ref().map_or("", |it| it.as_str());
            id.scoped_to(&["service", namespace, service.as_ref().map_or("", |it| it.as_str())])
        };
        match self {
            Self::SetRule { spec, .. } => of_rule(&spec.target),
            Self::ClearRule { target, .. } => of_rule(target),
            Self::Register(register) => of_service(&register.instance.key),
            Self::Update(Update { key, .. })
            | Self::Deregister(Deregister { key, .. })
            | Self::Drain(key)
            | Self::Undrain(key) => of_service(key),
            Self::Dismiss((namespace, service)) => id.scoped_to(&["service", namespace.as_str(), service.as_str()]),
            Self::BatchRegister(batch) => of_batch(batch.instances.first().map(|spec| &spec.key)),
            Self::BatchDeregister(batch) => of_batch(batch.first().map(|it| &it.key)),
            Self::GrantOwnedLease { owner, .. } => id.scoped_to(&["owner", &owner.0.to_string()]),
            Self::RevokeLease { lease_id } => id.scoped_to(&["lease", &lease_id.to_string()]),
            Self::EraseKeyVersions(key) => id.scoped_to(&["key", &String::from_utf8_lossy(key)]),
            // Only agents give transactions an id, which is random.
            Self::Txn(_) => id.scoped_to(&["keys"]),
            Self::Zookeeper(_) => id.scoped_to(&["zookeeper"]),
            // These commands don't need a scoped request id, because they require at least cluster-wide write access.
            Self::Compact(_)
            | Self::GrantLease { .. }
            | Self::SetFormat(_)
            | Self::ChangeSettings(_)
            | Self::ChangeAccess(_)
            | Self::AnnounceMemberChange(_) => id,
        }
    }
}

impl From<Command> for Request {
    fn from(command: Command) -> Self {
        Self {
            id: None,
            checksum: 0,
            command,
            author: Author::default(),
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
    /// Removes instances in one revision. An instance that is missing or fails a precondition is skipped, unless its
    /// `Deregister` sets `expected_mod_revision`, in which case the whole command is rejected.
    BatchDeregister(Vec<Deregister>),
    /// Creates a shared lease. If a lease with the same id and TTL already exists, renews it instead.
    GrantLease {
        /// The id that the caller chose, or `None` to assign the next id in sequence.
        lease_id: Option<LeaseId>,
        ttl: Ttl,
    },
    /// Revokes a lease and removes its instances and keys. It isn't an error if the lease doesn't exist.
    RevokeLease { lease_id: LeaseId },
    /// Upgrades the cluster's log and snapshot format. Does nothing if a newer format is in use.
    SetFormat(Format),
    /// Changes replicated settings.
    ChangeSettings(SettingsChange),
    /// Runs a transaction on stored keys: evaluates the comparisons, then applies either the `success` or the `failure`
    /// writes.
    Txn(Txn),
    /// Starts a ZooKeeper session, or writes ZooKeeper's stored nodes. Needs format 5.
    Zookeeper(ZookeeperCommand),
    /// Creates or revokes a token, or sets the role of anonymous callers.
    ChangeAccess(AccessChange),
    /// Like [`Command::GrantLease`], but also records the caller's token as the lease's owner.
    GrantOwnedLease {
        lease_id: Option<LeaseId>,
        ttl: Ttl,
        owner: LeaseOwner,
    },
    /// Makes an instance DRAINING, regardless of the status that its owner sets.
    Drain(InstanceKey),
    /// Ends a drain.
    Undrain(InstanceKey),
    /// Creates or replaces a rule. Has the outcome [`Outcome::DrainChanged`], and no effect before format 5.
    SetRule {
        spec: RuleSpec,
        force: bool,
        expected: Option<Revision>,
    },
    /// Removes a rule. It isn't an error if there is none.
    ClearRule {
        target: RuleTarget,
        expected: Option<Revision>,
    },
    /// Hides the revisions before this one from etcd's API. Creates no revision.
    Compact(Revision),
    /// Drops all versions of a key but the current one. Creates no revision, and has the outcome [`Outcome::Compacted`].
    EraseKeyVersions(Vec<u8>),
    /// Stops reporting a service as lost. It isn't an error if the service isn't lost.
    Dismiss(ServiceKey),
    /// Names the author of the promotion or removal of these members that is about to follow. Creates no revision, and
    /// has the outcome [`Outcome::AccessChanged`].
    AnnounceMemberChange(Vec<NodeId>),
}

impl Command {
    pub fn adds_data(&self) -> bool {
        match self {
            Self::Register(_)
            | Self::BatchRegister(_)
            | Self::Update(_)
            | Self::GrantLease { .. }
            | Self::GrantOwnedLease { .. } => true,
            Self::Txn(txn) => txn.has_put(),
            Self::Zookeeper(command) => command.adds_data(),
            Self::Deregister(_)
            | Self::BatchDeregister(_)
            | Self::RevokeLease { .. }
            | Self::ChangeAccess(_)
            | Self::Drain(_)
            | Self::Undrain(_)
            | Self::SetRule { .. }
            | Self::ClearRule { .. }
            | Self::Dismiss(_)
            | Self::AnnounceMemberChange(_)
            | Self::Compact(_)
            | Self::EraseKeyVersions(_)
            | Self::SetFormat(_)
            | Self::ChangeSettings(_) => false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Register {
    pub instance: InstanceSpec,
    pub lease_mode: LeaseMode,
    /// The `mod_revision` that the record must have, or 0 if the record must not exist.
    pub expected_mod_revision: Option<Revision>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchRegister {
    /// The instances to register. Their keys must be distinct, and a batch may contain at most
    /// [`BATCH_SIZE_MAX`](crate::model::limits::BATCH_SIZE_MAX) instances.
    pub instances: Vec<InstanceSpec>,
    /// The lease mode of all instances in the batch. [`LeaseMode::Dedicated`] isn't allowed.
    pub lease_mode: LeaseMode,
}

/// A partial update. Fields that are `None` stay unchanged. Tags and metadata are removed before new ones are added.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    pub key: InstanceKey,
    pub status: Option<Status>,
    pub weight: Option<u32>,
    pub version: Option<String>,
    pub add_tags: BTreeSet<String>,
    pub remove_tags: BTreeSet<String>,
    pub set_metadata: BTreeMap<String, String>,
    pub remove_metadata: BTreeSet<String>,
    pub expected_mod_revision: Option<Revision>,
    /// The owner's incarnation. The command is rejected if the record has a newer incarnation. 0 skips the check.
    pub incarnation: Incarnation,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deregister {
    pub key: InstanceKey,
    pub expected_mod_revision: Option<Revision>,
    /// The owner's incarnation. The command is rejected if the record has a newer incarnation. 0 skips the check.
    pub incarnation: Incarnation,
    /// If set, the instance is removed only if it is attached to this lease.
    pub lease_id: Option<LeaseId>,
    pub failure: Option<Failure>,
}

/// The reason for the removal of an instance that nobody has asked to stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Never empty.
    pub cause: Text,
    /// True if the history records the removal as an expiry.
    pub is_overdue: bool,
}

/// The results of applying one entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ApplyResult {
    /// The results of the entry's renewals, in the same order.
    pub renewals: Vec<RenewalOutcome>,
    /// The replies to the entry's commands, in the same order.
    pub replies: Vec<CommandReply>,
    /// The changes ordered by (revision, key).
    pub changes: Vec<Change>,
    /// The changes to stored keys, in the order in which they were made.
    pub key_changes: Vec<KeyChange>,
    /// The registry's revision after the entry.
    pub revision: Revision,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalOutcome {
    Renewed {
        /// The lease's TTL, counted from the timestamp of the log entry that contains the renewal.
        ttl: Ttl,
        /// The number of instances attached to the lease.
        instances: u32,
    },
    /// The lease doesn't exist; it may have expired or been revoked.
    NotFound,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandReply {
    /// The registry's revision after the command, whether it succeeded or was rejected.
    pub revision: Revision,
    pub result: Result<Outcome, Rejection>,
}

/// The effect of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Registered {
        /// The record after the command.
        instance: Arc<Instance>,
        effect: RegisterEffect,
    },
    BatchRegistered {
        changed: bool,
    },
    Updated {
        /// The updated record. For a retried request, this is `None` if the deduplication table has dropped its copy of
        /// the record and the instance has since been removed.
        instance: Option<Arc<Instance>>,
        changed: bool,
    },
    Deregistered {
        /// True if the instance was removed. False if it didn't exist or wasn't attached to the given lease.
        existed: bool,
    },
    Granted(LeaseInfo),
    Revoked {
        existed: bool,
        /// The number of instances that were removed with the lease.
        removed: u32,
    },
    FormatSet {
        /// The format version that is active after the command.
        format: u32,
    },
    /// The complete settings after the change. Boxed, because they are much larger than other outcomes.
    SettingsChanged(Box<Settings>),
    /// The outcome of a Drain, an Undrain or a change of a rule.
    DrainChanged {
        changed: bool,
    },
    Txn {
        /// True if all comparisons held.
        succeeded: bool,
        /// The number of keys deleted by each write in the executed branch.
        deleted: Vec<u32>,
        /// See [`TxnPath::nested`](super::TxnPath::nested).
        nested: Vec<bool>,
    },
    Zookeeper {
        changed: bool,
        /// The results of the operations that ran. For a retry, none if the deduplication table has dropped them.
        results: Vec<NodeResult>,
    },
    Compacted {
        /// False if the revision was already compacted.
        changed: bool,
    },
    Dismissed {
        changed: bool,
    },
    AccessChanged {
        changed: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterEffect {
    Created,
    Changed,
    /// The record was already identical, so the command only renewed the lease.
    Unchanged,
    /// The instance already existed, and was moved to another lease, attached to a lease, or made permanent.
    TookOver,
}

/// A change to one record at one revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub revision: Revision,
    /// The record before the change, or `None` if it didn't exist.
    pub before: Option<Arc<Instance>>,
    /// The record after the change, or `None` if it was removed.
    pub after: Option<Arc<Instance>>,
    /// The reason for a removal, or `None` if the record wasn't removed or the change is coalesced.
    pub reason: Option<RemoveReason>,
    /// The leader's wall-clock time of the change in Unix milliseconds, or 0 if the change is coalesced.
    pub wall_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemoveReason {
    Deregistered,
    Expired,
    Revoked,
}

impl Change {
    pub fn key(&self) -> &InstanceKey {
        self.after
            .as_ref()
            .or(self.before.as_ref())
            .expect("either `before` or `after` is set")
            .key()
    }
}
