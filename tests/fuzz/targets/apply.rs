//! Fuzzes the state machine with arbitrary entries. After each entry, all invariants must hold and the emitted changes
//! must match the state. A second replica, restored from a snapshot halfway through, must return the same results.
//! Generated entries (as opposed to decoded ones) are also checked against a naive reference model.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use roster_core::{
    model::{
        Incarnation, InstanceKey, InstanceSpec, KeyAttributes, KeyRange, LeaseId, LeaseMode, LeaseTime, LockHolder,
        RequestId, Revision, Status, Ttl,
    },
    registry::{
        ApplyResult, BatchRegister, Change, Command, Compare, CompareTarget, Deregister, Entry, ExpiryGuard,
        InvalidFieldReason, InvalidSnapshot, KeyWrite, PutKey, Register, Registry, Rejection, Relation, Request,
        Settings, SettingsChange, SnapshotItem, State, Txn, Update,
    },
    wire::{internal, log},
};

use super::{Verdict, input::FuzzInput, sample};
use roster_core::registry::invariants::assert_invariants;

#[path = "../../registry/support/naive.rs"]
#[allow(
    dead_code,
    unreachable_pub,
    clippy::unwrap_used,
    reason = "shared with the state machine's own tests"
)]
mod naive;

use naive::{NaiveModel, make_retries_identical, without_duplicate_keys};

/// The maximum number of entries per input, to keep each run fast.
const ENTRIES_MAX: usize = 24;
/// The upper bound on generated lease timestamps. The naive model doesn't handle overflow.
const TIMESTAMP_MAX: u64 = 1 << 60;

/// Runs the target. If the first byte is even, the input drives an entry generator. If it is odd, the input is decoded
/// as Protobuf entries. The second byte selects between default and low limits.
pub(crate) fn run(bytes: &[u8]) -> Verdict {
    let mut input = FuzzInput::new(bytes);
    let use_generator = input.next_u8().is_multiple_of(2);
    let settings = if input.next_u8().is_multiple_of(2) {
        Settings::default()
    } else {
        sample::low_limits()
    };
    let entries = if use_generator {
        generate_entries(input)
    } else {
        decode_entries(input.rest())
    };
    let mut replicas = Replicas::new(settings, use_generator);
    for (index, entry) in entries.iter().enumerate() {
        replicas.apply(entry, index * 2 == entries.len());
    }
    if entries.is_empty() {
        Verdict::Rejected
    } else {
        Verdict::Accepted
    }
}

struct Replicas {
    first: Registry,
    second: Registry,
    naive: Option<NaiveModel>,
    view: BTreeMap<InstanceKey, std::sync::Arc<roster_core::model::Instance>>,
}

impl Replicas {
    fn new(settings: Settings, with_naive: bool) -> Self {
        Self {
            first: sample::empty_registry(settings.clone()),
            second: sample::empty_registry(settings.clone()),
            naive: with_naive.then(|| NaiveModel::new(settings)),
            view: BTreeMap::new(),
        }
    }

    fn apply(&mut self, entry: &Entry, restore_before: bool) {
        if restore_before {
            self.second = Registry::from_state(restore_from_snapshot(self.second.state()));
        }
        let applied = self.first.apply(entry);
        assert_invariants(self.first.state());
        assert_eq!(applied.replies.len(), entry.requests.len());
        assert_eq!(applied.renewals.len(), entry.renewals.len());
        assert_eq!(applied.revision, self.first.state().revision());
        self.replay(&applied.changes);
        assert_eq!(self.second.apply(entry), applied);
        assert_eq!(snapshot_items(self.first.state()), snapshot_items(self.second.state()));
        assert_eq!(self.first.next_deadline(), self.second.next_deadline());
        if let Some(naive) = &mut self.naive {
            assert_eq!(normalize_rejections(applied), naive.apply(entry));
        }
    }

    fn replay(&mut self, changes: &[Change]) {
        for change in changes {
            assert_eq!(
                self.view.get(change.key()),
                change.before.as_ref(),
                "`before` must be the previous record"
            );
            match &change.after {
                Some(after) => self.view.insert(change.key().clone(), after.clone()),
                None => self.view.remove(change.key()),
            };
        }
        assert_eq!(self.view.len(), self.first.state().instance_count());
    }
}

fn snapshot_items(state: &State) -> Vec<SnapshotItem> {
    state.items().collect()
}

fn restore_from_snapshot(state: &State) -> State {
    let items = snapshot_items(state).into_iter().map(Ok::<_, InvalidSnapshot>);
    State::from_items(items).expect("snapshot of a valid state")
}

/// Replaces the details of every `InvalidField` rejection with a fixed value, because the naive model doesn't predict
/// them.
fn normalize_rejections(mut applied: ApplyResult) -> ApplyResult {
    for reply in &mut applied.replies {
        if let Err(Rejection::InvalidField { reason, .. }) = &mut reply.result {
            *reason = InvalidFieldReason::DuplicateKey;
        }
    }
    applied
}

/// Decodes a sequence of Protobuf entries, each with a two-byte length prefix. Invalid entries are skipped.
fn decode_entries(mut bytes: &[u8]) -> Vec<Entry> {
    let mut entries = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk::<2>()
        && entries.len() < ENTRIES_MAX
    {
        let (message, rest) = rest.split_at(usize::from(u16::from_le_bytes(*length)).min(rest.len()));
        bytes = rest;
        let result = internal::Entry::decode(message).ok().map(log::entry_from_proto);
        entries.extend(result.and_then(Result::ok));
    }
    entries
}

pub(super) fn generate_entries(mut input: FuzzInput<'_>) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut now_ms = 0_u64;
    while !input.is_empty() && entries.len() < ENTRIES_MAX {
        now_ms = match input.next_u8() {
            step @ 0..200 => now_ms + u64::from(step) * 20,
            step @ 200..240 => now_ms.saturating_sub(u64::from(step) * 10),
            240..252 => now_ms + 24 * 60 * 60 * 1_000,
            _ => input.next_u64() % (TIMESTAMP_MAX / 1_000_000),
        };
        now_ms = now_ms.min(TIMESTAMP_MAX / 1_000_000);
        let renewals: BTreeSet<LeaseId> = (0..input.next_below(6)).map(|_| lease_id(&mut input)).collect();
        let requests = (0..input.next_below(6)).map(|_| generate_request(&mut input)).collect();
        entries.push(Entry {
            stamp: LeaseTime(now_ms * 1_000_000),
            wall_ms: now_ms + 7,
            renewals: renewals.into_iter().collect(),
            requests,
        });
    }
    make_retries_identical(&mut entries);
    entries
}

fn key(input: &mut FuzzInput<'_>) -> InstanceKey {
    let (service, id) = input.one_of(&[
        ("api", "1"),
        ("api", "2"),
        ("web", "1"),
        ("web", "2"),
        ("web", "3"),
        ("x", "1"),
    ]);
    sample::key(service, id)
}

fn ttl(input: &mut FuzzInput<'_>) -> Ttl {
    Ttl::from_ms(input.one_of(&[1_000, 2_000, 3_500, 86_400_000])).expect("valid TTL")
}

fn lease_id(input: &mut FuzzInput<'_>) -> LeaseId {
    LeaseId(match input.next_u8() {
        id @ 0..200 => u64::from(id % 32),
        id @ 200..250 => LeaseId::FIRST_CALLER_CHOSEN.0 + u64::from(id % 4),
        _ => input.next_u64(),
    })
}

fn incarnation(input: &mut FuzzInput<'_>) -> Incarnation {
    Incarnation(match input.next_u8() {
        byte @ 0..250 => u64::from(byte % 5),
        _ => input.next_u64() >> 1,
    })
}

fn expected_revision(input: &mut FuzzInput<'_>) -> Option<Revision> {
    input
        .with_probability(40)
        .then(|| Revision(u64::from(input.next_below(16))))
}

fn generate_spec(input: &mut FuzzInput<'_>) -> InstanceSpec {
    let key = key(input);
    InstanceSpec {
        incarnation: incarnation(input),
        status: input.one_of(&[Status::Up, Status::Starting, Status::Draining, Status::Down]),
        weight: u32::from(input.next_below(2)),
        ..sample::spec(key.service.as_str(), key.id.as_str())
    }
}

fn generate_strings(input: &mut FuzzInput<'_>) -> BTreeSet<String> {
    let count = input.next_below(4);
    (0..count).map(|_| format!("w{}", input.next_below(80))).collect()
}

/// Generates a request. Half of the requests get an id from a pool of four, to exercise deduplication.
fn generate_request(input: &mut FuzzInput<'_>) -> Request {
    let id = match input.next_below(8) {
        number @ 0..4 => Some(RequestId([number; 16])),
        _ => None,
    };
    Request {
        id,
        checksum: u32::from(input.next_below(2)),
        ..generate_command(input).into()
    }
}

fn generate_command(input: &mut FuzzInput<'_>) -> Command {
    match input.next_below(26) {
        0..6 => Command::Register(Register {
            instance: generate_spec(input),
            lease_mode: match input.next_below(8) {
                0..4 => LeaseMode::Dedicated { ttl: ttl(input) },
                4..7 => LeaseMode::Shared {
                    lease_id: lease_id(input),
                },
                _ => LeaseMode::Permanent,
            },
            expected_mod_revision: expected_revision(input),
        }),
        6..8 => Command::BatchRegister(BatchRegister {
            instances: (0..input.next_below(5)).map(|_| generate_spec(input)).collect(),
            lease_mode: match input.next_below(4) {
                0 => LeaseMode::Permanent,
                1 => LeaseMode::Dedicated { ttl: ttl(input) },
                _ => LeaseMode::Shared {
                    lease_id: lease_id(input),
                },
            },
        }),
        8..11 => Command::Update(generate_update(input)),
        11..13 => Command::Deregister(generate_deregister(input)),
        13..15 => Command::GrantLease {
            lease_id: input.with_probability(128).then(|| lease_id(input)),
            ttl: ttl(input),
        },
        15 => Command::RevokeLease {
            lease_id: lease_id(input),
        },
        16 => Command::BatchDeregister((0..input.next_below(4)).map(|_| generate_deregister(input)).collect()),
        22 => Command::Drain(key(input)),
        23 => Command::Undrain(key(input)),
        24.. => Command::ChangeSettings(generate_scoped_settings(input)),
        17..22 => Command::Txn(Txn {
            compares: (0..input.next_below(3)).map(|_| generate_compare(input)).collect(),
            success: generate_branch(input),
            failure: generate_branch(input),
            min_revision: Default::default(),
        }),
    }
}

/// Generates a settings change that sets or clears one namespace quota and one expiry guard.
fn generate_scoped_settings(input: &mut FuzzInput<'_>) -> SettingsChange {
    let (namespace, service) = key(input).service_key();
    let quota = input.with_probability(60).then(|| u64::from(input.next_below(6)) + 1);
    let service = input.with_probability(60).then_some(service);
    let guard = input.with_probability(200).then(|| ExpiryGuard {
        max_percent: input.one_of(&[1, 50, 100]),
        keep_for: ttl(input),
    });
    SettingsChange {
        namespace_quotas: [(namespace.clone(), quota)].into(),
        expiry_guards: [((namespace, service), guard)].into(),
        ..SettingsChange::default()
    }
}

fn generate_deregister(input: &mut FuzzInput<'_>) -> Deregister {
    Deregister {
        key: key(input),
        expected_mod_revision: expected_revision(input),
        incarnation: incarnation(input),
        lease_id: input.with_probability(60).then(|| lease_id(input)),
        failure: None,
    }
}

fn short_bytes(input: &mut FuzzInput<'_>) -> &'static [u8] {
    input.one_of(&["a", "b", "bb", "c", "", "\0"]).as_bytes()
}

fn key_lease(input: &mut FuzzInput<'_>) -> Option<LeaseId> {
    Some(lease_id(input)).filter(|id| id.0 % 3 > 0)
}

fn generate_compare(input: &mut FuzzInput<'_>) -> Compare {
    let number = u64::from(input.next_below(8));
    Compare {
        range: KeyRange::new(short_bytes(input), short_bytes(input)),
        relation: input.one_of(&[Relation::Equal, Relation::NotEqual, Relation::Greater, Relation::Less]),
        target: match input.next_below(5) {
            0 => CompareTarget::Version(number),
            1 => CompareTarget::CreateRevision(Revision(number)),
            2 => CompareTarget::ModRevision(Revision(number)),
            3 => CompareTarget::Value(short_bytes(input).into()),
            _ => CompareTarget::Lease(key_lease(input)),
        },
    }
}

fn generate_branch(input: &mut FuzzInput<'_>) -> Vec<KeyWrite> {
    let writes = (0..input.next_below(4)).map(|_| match input.next_below(4) {
        0 => KeyWrite::Delete(KeyRange::new(short_bytes(input), short_bytes(input))),
        _ => KeyWrite::Put(PutKey {
            key: short_bytes(input).into(),
            value: input.with_probability(220).then(|| short_bytes(input).into()),
            lease_id: input.with_probability(220).then(|| key_lease(input)),
            attributes: input.with_probability(100).then(|| KeyAttributes {
                flags: input.next_below(2).into(),
                lock_index: 0,
                holder: Some(LockHolder {
                    session: "s".into(),
                    delay_ms: input.one_of(&[0, 1_500]),
                    keeps_key: input.with_probability(128),
                }),
            }),
            origin: None,
        }),
    });
    without_duplicate_keys(writes.collect())
}

fn generate_update(input: &mut FuzzInput<'_>) -> Update {
    Update {
        key: key(input),
        status: input.with_probability(128).then_some(Status::Down),
        weight: input.with_probability(128).then(|| u32::from(input.next_below(3))),
        version: input.with_probability(64).then(|| "v".to_owned()),
        add_tags: generate_strings(input),
        remove_tags: generate_strings(input),
        set_metadata: generate_strings(input)
            .into_iter()
            .map(|word| (word.clone(), word))
            .collect(),
        remove_metadata: generate_strings(input),
        expected_mod_revision: expected_revision(input),
        incarnation: incarnation(input),
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut encoded_seed = vec![1, 0];
    let mut entry = super::log_record::entry();
    for _ in 0..3 {
        let message = entry.encode_to_vec();
        encoded_seed.extend(u16::try_from(message.len()).expect("entry below 64 KiB").to_le_bytes());
        encoded_seed.extend(message);
        entry.stamp_ns += 9_000_000_000;
        entry.commands.pop();
    }
    // The generator accepts any input, so a few hundred pseudorandom bytes make a valid seed.
    let generated_seed = |seed: u8| {
        let choices = (0..400_u32).map(|index| (index.wrapping_mul(2_654_435_761) >> 13).to_le_bytes()[0] ^ seed);
        [0, seed].into_iter().chain(choices).collect()
    };
    vec![
        encoded_seed,
        generated_seed(0),
        generated_seed(1),
        generated_seed(86),
        generated_seed(171),
    ]
}
