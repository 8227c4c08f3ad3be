//! Replays the committed log to establish the ground truth that client observations are checked against.
//!
//! [`merge`] merges the nodes' logs into one, and [`decode`] decodes its entries. [`replayer`] applies them to the real
//! registry, to a simple reference implementation (the *naive model*) and to separate models of leases and keys,
//! all of which must agree. The result is a sequence of [`Event`]s, plus the history of every record ([`Records`]),
//! lease ([`Leases`]) and key ([`Keys`]). Finally, [`matching`] pairs the commands in the log with client calls.

mod decode;
mod decode_txn;
mod dedup;
mod keys;
mod lease_model;
mod leases;
mod matching;
mod merge;
#[path = "../../registry/support/naive.rs"]
#[allow(
    clippy::unwrap_used,
    clippy::expect_used,
    dead_code,
    unreachable_pub,
    reason = "the model is test code, which may panic"
)]
mod naive;
mod records;
mod replayer;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc};

use roster_core::{
    model::{ClusterId, RequestId},
    registry::{CommandReply, Rejection, RemoveReason, RenewalOutcome},
};

use crate::history::{
    History, Key, NodeHash, Request,
    keys::{KeyRejection, Txn},
};

#[cfg(test)]
pub use decode::decode_entry;
pub use keys::Keys;
pub use leases::{Lease, LeaseEnd, Leases};
pub use matching::{Attempt, Matches, WriteGroup, WriteIdentity};
#[cfg(test)]
pub(crate) use naive::NaiveModel;
pub use records::{ExpectedRecord, Records, Version, is_same_record, matches, service_of};

/// A position in the sequence of events: 0 = before the first event, n = just after the n-th event.
pub type Position = usize;

/// One effect of a log entry: its batch of renewals, a lease expiry, or a command.
#[derive(Clone, Debug)]
pub struct Event {
    /// The log index.
    pub index: u64,
    /// The term of the log entry.
    pub term: u64,
    /// The time at which the entry was applied, in nanoseconds on the replicated lease clock.
    pub clock_ns: u64,
    /// The registry's revision after this event.
    pub revision: i64,
    /// The registry's revision after the whole log entry. This is the revision that renewal responses report.
    pub entry_revision: i64,
    /// The kind of event.
    pub kind: EventKind,
    /// The changes to instance records, all at `revision`.
    pub changes: Vec<RecordChange>,
}

/// The kind of an event.
#[derive(Clone, Debug)]
pub enum EventKind {
    /// The renewals of one log entry, each with its lease id.
    Renewals(Vec<(i64, RenewalOutcome)>),
    /// The expiry of a lease.
    Expired(i64),
    /// A transaction on keys.
    Txn {
        txn: Box<Txn>,
        /// The result according to the key-value reference model: `Ok` says whether all comparisons succeeded, and
        /// `Err` says why the transaction was rejected.
        result: Result<bool, KeyRejection>,
    },
    /// A removal of several instances, caused by deleting their mounted keys through the etcd API. Test clients never
    /// send this command.
    BatchDeregister,
    /// The leader's upgrade of the log format.
    SetFormat,
    /// Any other command.
    Command {
        /// The client request that produced the command.
        request: Box<Request>,
        /// A digest of the fields that the command sets (see `request_digest`).
        request_digest: u64,
        /// The reply for the caller.
        reply: Box<CommandReply>,
        /// The call's request id.
        request_id: Option<RequestId>,
        /// The position of the original command, if this is a retry that should be deduplicated.
        duplicate_of: Option<Position>,
    },
}

/// A change to one record.
#[derive(Clone, Debug)]
pub struct RecordChange {
    /// The record's key.
    pub key: Key,
    /// The record before the change.
    pub before: Option<Arc<ExpectedRecord>>,
    /// The record after the change.
    pub after: Option<Arc<ExpectedRecord>>,
    /// The reason why the record was removed, if it was.
    pub reason: Option<RemoveReason>,
}

/// An inconsistency within the log itself.
#[derive(Clone, Debug)]
pub struct LogViolation {
    /// The name of the violated invariant.
    pub checker: &'static str,
    /// A description of the inconsistency and where in the log it occurs.
    pub description: String,
}

/// The result of replaying the log.
#[derive(Debug, Default)]
pub struct LogReplay {
    /// All events, in order.
    pub events: Vec<Event>,
    /// The versions of every record.
    pub records: Records,
    /// The history of every lease.
    pub leases: Leases,
    /// The history of every key.
    pub keys: Keys,
    /// The expected content hash, in hex, for every log index at which a node reported a hash.
    pub hashes: BTreeMap<u64, String>,
    /// True if no entries are missing from the start or the middle of the log.
    pub is_complete: bool,
    /// The number of log entries.
    pub log_entries: usize,
    /// The first log index of each term, as (index, term) in ascending order.
    pub terms: Vec<(u64, u64)>,
    /// The revision before the first event.
    first_revision: i64,
    /// Indexed by revision: the first position at which the registry has reached that revision.
    first_positions: Vec<Position>,
    /// Notes about checks that couldn't be completed.
    pub notes: Vec<String>,
    /// Inconsistencies within the log.
    pub violations: Vec<LogViolation>,
}

/// The limits of the replay.
#[derive(Clone, Copy, Debug)]
pub struct ReplayOptions {
    /// Limits the work of the naive reference model, which scans every record for each command. After this many scanned
    /// records, the replay continues without the model and says so in the report.
    pub max_naive_steps: u64,
}

impl Default for ReplayOptions {
    fn default() -> Self {
        Self {
            max_naive_steps: 200_000_000,
        }
    }
}

impl LogReplay {
    /// Merges and replays the node logs in a history.
    #[must_use]
    pub fn new(history: &History, options: ReplayOptions) -> Self {
        let mut replay = Self::default();
        let (log, is_complete) = merge::merge_logs(&history.logs, &mut replay.violations);
        replay.is_complete = is_complete;
        let hash_indexes = history
            .hashes
            .iter()
            .map(|hash: &NodeHash| hash.applied_index)
            .collect();
        let cluster_id = history
            .hashes
            .iter()
            .find_map(|hash| ClusterId::parse(hash.cluster_id.as_ref()?));
        replayer::replay_log(
            &log,
            cluster_id,
            history.founders.as_ref(),
            &hash_indexes,
            options,
            &mut replay,
        );
        replay
    }

    /// Returns the last revision.
    #[must_use]
    pub fn last_revision(&self) -> i64 {
        self.events.last().map_or(self.first_revision, |event| event.revision)
    }

    /// Returns the last position.
    #[must_use]
    pub fn end(&self) -> Position {
        self.events.len()
    }

    /// Returns the first position at which the registry has reached `revision`, or `None` if `revision` is invalid or
    /// was never reached.
    #[must_use]
    pub fn first_position_at(&self, revision: i64) -> Option<Position> {
        let at = usize::try_from(revision).ok()?;
        self.first_positions.get(at).copied()
    }

    /// Returns the last position whose revision is at most `revision`.
    #[must_use]
    pub fn last_position_at(&self, revision: i64) -> Position {
        let next = self.first_position_at(revision.saturating_add(1).max(0));
        next.map_or(self.end(), |next| next.saturating_sub(1))
    }

    /// Returns the revision at a position.
    #[must_use]
    pub fn revision_at(&self, position: Position) -> i64 {
        let before = position.checked_sub(1).and_then(|at| self.events.get(at));
        before.map_or(self.first_revision, |event| event.revision)
    }

    /// Returns the event at `position`, counting from 1.
    ///
    /// # Panics
    /// At position 0, which is before the first event.
    #[must_use]
    pub fn event(&self, position: Position) -> &Event {
        &self.events[position - 1]
    }

    /// Returns the event that created a revision, with its position.
    #[must_use]
    pub fn event_for_revision(&self, revision: i64) -> Option<(Position, &Event)> {
        let position = self.first_position_at(revision)?;
        (position > 0 && self.event(position).revision == revision).then(|| (position, self.event(position)))
    }

    fn push(&mut self, event: Event) {
        if self.first_positions.is_empty() {
            self.first_positions.push(0);
        }
        self.events.push(event);
        let (position, revision) = (self.end(), self.last_revision());
        while i64::try_from(self.first_positions.len()).is_ok_and(|next| next <= revision) {
            self.first_positions.push(position);
        }
    }

    fn add_violation(&mut self, checker: &'static str, description: String) {
        self.violations.push(LogViolation { checker, description });
    }
}

/// Returns the API's reason code for a rejection.
#[must_use]
pub fn rejection_name(rejection: &Rejection) -> &'static str {
    match rejection {
        Rejection::InstanceNotFound(_) => "INSTANCE_NOT_FOUND",
        Rejection::LeaseNotFound(_) => "LEASE_NOT_FOUND",
        Rejection::LeaseExists { .. } => "LEASE_EXISTS",
        Rejection::RevisionMismatch { .. } => "REVISION_MISMATCH",
        Rejection::Fenced { .. } => "FENCED",
        Rejection::TooManyInstances { .. } | Rejection::NamespaceFull { .. } => "TOO_MANY_INSTANCES",
        Rejection::TooManyLeases { .. } => "TOO_MANY_LEASES",
        Rejection::InvalidField { .. } | Rejection::NeedsForce(_) => "INVALID_FIELD",
    }
}

/// Returns the API's name for a removal reason.
#[must_use]
pub fn reason_name(reason: RemoveReason) -> &'static str {
    match reason {
        RemoveReason::Deregistered => "DEREGISTERED",
        RemoveReason::Expired => "EXPIRED",
        RemoveReason::Revoked => "REVOKED",
    }
}
