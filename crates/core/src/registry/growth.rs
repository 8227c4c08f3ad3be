//! Estimates whether a command would make the state larger. A leader uses this while the disks are full
//! (docs/design/storage.md).
//!
//! `apply` doesn't depend on the estimate, so it can change without a new log format.

use super::{Command, KeyWrite, State, Txn};
use crate::model::{InstanceSpec, StoredKey};

/// A record that grows by no more than this counts as unchanged. Heartbeats often carry a timestamp or a status.
const RECORD_SLACK_BYTES: usize = 64;

impl State {
    /// Returns true if the command may add instances, keys or bytes to this state.
    ///
    /// A lease with a chosen id doesn't count: it either exists and is renewed, or is the session of a client.
    pub fn grows_with(&self, command: &Command) -> bool {
        match command {
            Command::Register(register) => self.grows_with_record(&register.instance),
            Command::BatchRegister(batch) => batch.instances.iter().any(|spec| self.grows_with_record(spec)),
            Command::Update(update) => self
                .instance(&update.key)
                .is_some_and(|before| self.grows_with_record(&update.applied_to(&before.spec))),
            Command::GrantLease { lease_id, .. } | Command::GrantOwnedLease { lease_id, .. } => lease_id.is_none(),
            // A key that shrinks in several steps must not make up for one that grows.
            Command::Txn(txn) if txn.all_writes().any(KeyWrite::ends_step) => {
                txn.all_writes().any(|write| self.write_growth(write) > 0)
            }
            Command::Txn(txn) => self.key_growth(txn) > 0,
            Command::Zookeeper(command) => command.added_bytes(Some(self.keys())) > 0,
            _ => command.adds_data(),
        }
    }

    fn grows_with_record(&self, spec: &InstanceSpec) -> bool {
        self.instance(&spec.key)
            .is_none_or(|before| spec.encoded_bytes() > before.spec.encoded_bytes() + RECORD_SLACK_BYTES)
    }

    /// Returns the bytes that the puts of the worse branch add. As for `max_total_key_bytes`, deletes don't count.
    fn key_growth(&self, txn: &Txn) -> i64 {
        let of_branch = |writes: &[KeyWrite]| writes.iter().map(|write| self.write_growth(write)).sum::<i64>();
        of_branch(&txn.success).max(of_branch(&txn.failure))
    }

    fn write_growth(&self, write: &KeyWrite) -> i64 {
        let put = match write {
            KeyWrite::Put(put) => put,
            KeyWrite::Delete(_) | KeyWrite::NextRevision => return 0,
            KeyWrite::Nested(txn) => return self.key_growth(txn),
        };
        let Some(value) = &put.value else { return 0 };
        let before = self.keys().get(&put.key).map_or(0, |stored| stored.size_bytes());
        let after = StoredKey::size_of(&put.key, value.len()) as u64;
        after.cast_signed() - before.cast_signed()
    }
}
