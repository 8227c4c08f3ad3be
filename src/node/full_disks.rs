//! Decides which writes a cluster with full disks accepts (docs/design/storage.md).

use std::time::Duration;

use tokio::{sync::Mutex, time::Instant};

use crate::{
    registry::{Command, KeyWrite, State},
    throttle::Throttle,
    wire::command::Write,
};

/// The maximum encoded size of a write that replaces data.
const REPLACEMENT_MAX_BYTES: usize = 16 << 10;
/// Replacements are counted in blocks of this size.
const BLOCK_BYTES: usize = 256;
const BLOCKS_PER_SECOND: u32 = 1_024;

/// The time of the leader's last answer, and whether the disks were full.
#[derive(Default)]
pub(super) struct DiskReport(pub(super) Mutex<Option<(Instant, bool)>>);

/// Admits writes while too few voters have disk space.
pub(super) struct FullDiskGate {
    /// A write that replaces data still takes space in the log, which renewals and removals need.
    blocks: Throttle,
}

impl FullDiskGate {
    pub(super) fn new() -> Self {
        Self {
            blocks: Throttle::with_burst(Duration::from_secs(1), BLOCKS_PER_SECOND),
        }
    }

    /// Returns true if the write may be proposed, and counts it.
    pub(super) fn admit(&self, write: &Write, state: &State) -> bool {
        let (command, bytes) = (&write.request.command, write.encoded.len());
        if !command.adds_data() {
            return true;
        }
        if bytes > REPLACEMENT_MAX_BYTES || state.grows_with(command) {
            return false;
        }
        !carries_data(command) || (0..bytes.div_ceil(BLOCK_BYTES)).all(|_| self.blocks.allow())
    }
}

/// Returns false for a new session and for the release of a lock, which must work however many other writes there are.
fn carries_data(command: &Command) -> bool {
    let has_value = |write: &KeyWrite| match write {
        KeyWrite::Put(put) => put.value.as_ref().is_some_and(|value| !value.is_empty()),
        KeyWrite::Delete(_) | KeyWrite::Nested(_) | KeyWrite::NextRevision => false,
    };
    match command {
        Command::GrantLease { .. } | Command::GrantOwnedLease { .. } => false,
        Command::Txn(txn) => txn.all_writes().any(has_value),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        registry::{Entry, Registry},
        wire::{command::WriteRequest, internal},
    };

    fn put(value: Option<Vec<u8>>) -> Write {
        let put = internal::PutKey {
            key: b"key".into(),
            value,
            lease_id: Some(0),
            ..Default::default()
        };
        let write = Some(internal::key_write::Write::Put(put));
        let txn = internal::Txn {
            success: vec![internal::KeyWrite { write }],
            ..Default::default()
        };
        Write::new(WriteRequest::Txn(txn), || unreachable!("keys need no instance id")).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn replacements_are_limited_but_releases_are_not() {
        let (gate, mut registry) = (FullDiskGate::new(), Registry::new());
        let replacement = put(Some(vec![1; 1_000]));
        assert!(!gate.admit(&replacement, registry.state()));
        registry.apply(&Entry {
            requests: vec![(*replacement.request).clone()],
            ..Default::default()
        });
        let admitted = (0..1_000).filter(|_| gate.admit(&replacement, registry.state()));
        assert_eq!(admitted.count(), 256);
        assert!(gate.admit(&put(None), registry.state()));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(gate.admit(&replacement, registry.state()));
    }
}
