//! Fuzzes snapshot decoding. An accepted snapshot must yield a state that satisfies every invariant, round-trips, and
//! can apply further entries.

use roster_core::{
    model::{LeaseId, LeaseTime, LogIndex},
    registry::{Command, Entry, Registry, Request, SnapshotItem, State},
    wire::{
        DecodeError,
        log::entry_from_proto,
        snapshot::{ItemReader, write_item},
    },
};

use super::{Verdict, log_record, sample};
use roster_core::registry::invariants::assert_invariants;

pub(crate) fn run(bytes: &[u8]) -> Verdict {
    let state = State::from_items::<DecodeError>(ItemReader::new(bytes));
    if let Ok(state) = &state {
        assert_invariants(state);
        let written = encode_items(state.items());
        let round_tripped =
            State::from_items::<DecodeError>(ItemReader::new(written.as_slice())).expect("an encoded state is valid");
        assert_eq!(encode_items(round_tripped.items()), written);
        apply_more_entries(state.clone());
    }
    Verdict::from_result(&state)
}

/// Applies an entry with one command of each type, and then an empty entry whose timestamp is far enough in the future
/// to expire all leases.
fn apply_more_entries(state: State) {
    let mut registry = Registry::from_state(state);
    let clock = registry.state().clock();
    registry.apply(&entry());
    assert_invariants(registry.state());
    registry.apply(&Entry {
        stamp: LeaseTime(clock.0.saturating_add(1 << 50)),
        ..Entry::default()
    });
    assert_invariants(registry.state());
    // The API encodes revisions as `int64`, so the revision must fit in an `i64`.
    let revision = registry.state().revision();
    assert!(i64::try_from(revision.0).is_ok(), "revision {revision}");
}

fn encode_items(items: impl Iterator<Item = SnapshotItem>) -> Vec<u8> {
    let mut body = Vec::new();
    for item in items {
        write_item(&mut body, &item);
    }
    body
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut registry = sample::empty_registry(roster_core::registry::Settings::default());
    let mut bodies = vec![encode_items(registry.state().items())];
    let mut entry = entry();
    for step in 0..3 {
        entry.stamp = LeaseTime(LogIndex(step + 1).0 * 4_000_000_000);
        // Apply the entry twice: first with only the requests before the RevokeLease, then in full. This yields
        // snapshots both with and without the shared lease.
        let is_revoke = |request: &Request| matches!(request.command, Command::RevokeLease { .. });
        let revoke = entry.requests.iter().position(is_revoke);
        let last = entry.requests.split_off(revoke.expect("the entry revokes a lease"));
        registry.apply(&entry);
        bodies.push(encode_items(registry.state().items()));
        entry.requests.extend(last);
        entry.renewals = vec![LeaseId(step + 1)];
        registry.apply(&entry);
        bodies.push(encode_items(registry.state().items()));
    }
    bodies
}

fn entry() -> Entry {
    entry_from_proto(log_record::entry()).expect("the entry is valid")
}
