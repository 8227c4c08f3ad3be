//! Replays the golden logs and snapshots of all releases in `tests/golden/v*`. The current code must reach the same
//! state at every index, or the nodes of a mixed-version cluster would diverge.
//!
//! ```text
//! log.bin        entries, each prefixed with its length (u32, little-endian)
//! snapshot.bin   a snapshot file of the state in the middle of that log
//! hashes.txt     one line per entry: its index and the hash of the resulting state
//! ```
//!
//! The test also regenerates the current version's files and compares them with the checked-in copies. If they differ,
//! the contents of the log or the behaviour of `apply` has changed, so [`FORMAT`] must be increased. `UPDATE_GOLDEN=1`
//! writes the files of a new version. Never change the files of a released version.

mod fifth_format;
mod fourth_format;
mod second_format;
mod third_format;

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    io::{Read as _, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use openraft::{EntryPayload, entry::RaftEntry as _};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, Value};
use sha2::{Digest as _, Sha256};

use super::{
    codec,
    fatal::FatalErrorSlot,
    snapshot,
    types::{LogEntry, Membership, NodeAddress, SharedEntry, SnapshotMeta, StoredMembership, log_id},
};
use crate::{
    model::{Grant, LeaseId, LeaseTime, Role},
    registry::{Format, Registry, State, invariants::assert_invariants},
    storage::{DataDir, SnapshotStore},
    wire::{
        FORMAT, INTERNAL_DESCRIPTOR_SET,
        access::new_token,
        command::{Write, WriteRequest},
        internal,
        log::Proposal,
        snapshot::{item_to_proto, write_item},
        time::duration_to_proto,
        txn::range_to_proto,
        v1::{self, batch_register_request::Hold as BatchHold, instance::Status, register_request::Hold},
    },
};

/// Fields that no node writes to its log or snapshots.
const UNUSED_FIELDS: [&str; 10] = [
    // The next two fields are only set in backups.
    "roster.internal.v1.SnapshotMeta.cluster_id",
    "roster.internal.v1.SnapshotMeta.version",
    "roster.internal.v1.CommandReply.log_index",
    "roster.internal.v1.Granted.own",
    // Snapshots store the following fields in a more compact form.
    "roster.internal.v1.CommandReply.registered",
    "roster.internal.v1.CommandReply.updated",
    "roster.internal.v1.Registered.instance",
    "roster.internal.v1.Registered.outcome",
    "roster.internal.v1.Updated.instance",
    "roster.internal.v1.Updated.changed",
];

/// The golden files of one release.
struct GoldenFiles {
    log: Vec<u8>,
    snapshot: Vec<u8>,
    hashes: String,
}

impl GoldenFiles {
    fn load(dir: &Path) -> Self {
        let read = |name: &str| fs::read(dir.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
        Self {
            log: read("log.bin"),
            snapshot: read("snapshot.bin"),
            hashes: String::from_utf8(read("hashes.txt")).unwrap(),
        }
    }

    fn save(&self, dir: &Path) {
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("log.bin"), &self.log).unwrap();
        fs::write(dir.join("snapshot.bin"), &self.snapshot).unwrap();
        fs::write(dir.join("hashes.txt"), &self.hashes).unwrap();
    }

    /// Generates the golden files for the current version.
    fn generate() -> Self {
        let entries = entries();
        let middle = entries.len() / 2;
        let mut log = Vec::new();
        let mut registry = Registry::new();
        let mut hashes = String::new();
        let mut snapshot = Vec::new();
        for (position, entry) in entries.iter().enumerate() {
            let bytes = codec::entry_to_bytes(entry);
            log.extend(u32::try_from(bytes.len()).unwrap().to_le_bytes());
            log.extend(bytes);
            apply(&mut registry, entry);
            hashes += &hash_line(entry, registry.state());
            if position == middle {
                let meta = SnapshotMeta {
                    last_log_id: Some(entry.log_id),
                    last_membership: StoredMembership::new(Some(entries[0].log_id), membership()),
                };
                snapshot = snapshot_bytes(&meta, registry.state());
            }
        }
        Self { log, snapshot, hashes }
    }

    /// Returns the log's encoded entries.
    fn entries(&self) -> Vec<Bytes> {
        let (mut rest, mut entries) = (self.log.as_slice(), Vec::new());
        while let Some((length, tail)) = rest.split_first_chunk() {
            let (entry, tail) = tail.split_at(u32::from_le_bytes(*length) as usize);
            entries.push(Bytes::copy_from_slice(entry));
            rest = tail;
        }
        entries
    }

    /// Replays the whole log, then loads the snapshot and replays the entries that follow it.
    fn replay(&self) {
        let entries = codec::entries_from_bytes(self.entries()).unwrap();
        assert_eq!(replay_and_hash(Registry::new(), &entries), self.hashes);

        let directory = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(&DataDir::open(directory.path()).unwrap()).unwrap();
        let mut file = store.receive(1, self.snapshot.len() as u64).unwrap();
        file.write_all(&self.snapshot).unwrap();
        let (meta, state) = snapshot::read(&file.verify_and_sync().unwrap(), &FatalErrorSlot::default()).unwrap();
        let rest: Vec<LogEntry> = entries
            .into_iter()
            .skip_while(|entry| Some(entry.log_id) <= meta.last_log_id)
            .collect();
        assert!(!rest.is_empty());
        let hashes = replay_and_hash(Registry::from_state(state), &rest);
        assert!(self.hashes.ends_with(&hashes), "{hashes}");
    }
}

fn apply(registry: &mut Registry, entry: &LogEntry) {
    match &entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Normal(entry) => drop(registry.apply(entry.entry())),
        // Only the last configuration differs from the first.
        EntryPayload::Membership(after) => {
            registry.record_members(&codec::members_of(&membership()), &codec::members_of(after));
        }
    }
    assert_invariants(registry.state());
}

fn replay_and_hash(mut registry: Registry, entries: &[LogEntry]) -> String {
    let apply_and_hash = |entry: &LogEntry| {
        apply(&mut registry, entry);
        hash_line(entry, registry.state())
    };
    entries.iter().map(apply_and_hash).collect()
}

fn hash_line(entry: &LogEntry, state: &State) -> String {
    let mut items = Vec::new();
    for item in state.items() {
        write_item(&mut items, &item);
    }
    let hash = hex::encode(Sha256::digest(items));
    format!("{} {hash}\n", entry.log_id.index())
}

fn snapshot_bytes(meta: &SnapshotMeta, state: &State) -> Vec<u8> {
    let directory = tempfile::tempdir().unwrap();
    let store = SnapshotStore::open(&DataDir::open(directory.path()).unwrap()).unwrap();
    let mut bytes = Vec::new();
    let file = snapshot::write(&store, meta, state).unwrap();
    file.file_reader().read_to_end(&mut bytes).unwrap();
    bytes
}

fn membership() -> Membership {
    let address = |name: &str| NodeAddress {
        node_id: 0,
        name: name.into(),
        peer_address: format!("{name}:7500"),
        client_address: format!("{name}:7400"),
    };
    let nodes = [(1, address("n1")), (2, address("n2")), (3, address("n3"))];
    Membership::new(vec![[1, 2, 3].into()], BTreeMap::from(nodes)).unwrap()
}

fn key(id: &str) -> Option<v1::InstanceKey> {
    Some(v1::InstanceKey {
        namespace: "prod".into(),
        service: "web".into(),
        id: id.into(),
    })
}

fn ttl(ms: u64) -> Option<prost_types::Duration> {
    Some(duration_to_proto(Duration::from_millis(ms)))
}

/// Returns an instance with every client-settable field set.
fn instance(id: &str, incarnation: i64) -> v1::Instance {
    v1::Instance {
        key: key(id),
        address: "10.0.0.7".into(),
        ports: vec![v1::Port {
            name: "http".into(),
            number: 8080,
            protocol: "tcp".into(),
            address: "10.0.0.8".into(),
        }],
        weight: Some(7),
        region: "eu".into(),
        zone: "eu-1".into(),
        version: "1.2".into(),
        tags: vec!["blue".into()],
        metadata: [("team".into(), "x".into())].into(),
        status: Status::Starting.into(),
        incarnation,
        ..v1::Instance::default()
    }
}

fn register(id: &str, incarnation: i64, hold: Hold) -> WriteRequest {
    WriteRequest::Register(v1::RegisterRequest {
        instance: Some(instance(id, incarnation)),
        hold: Some(hold),
        ..Default::default()
    })
}

/// Returns a register request that relies on all defaults.
fn minimal_register() -> WriteRequest {
    let key = key("minimal").map(|key| v1::InstanceKey {
        namespace: String::new(),
        ..key
    });
    let address = "10.0.0.7".into();
    WriteRequest::Register(v1::RegisterRequest {
        instance: Some(v1::Instance {
            key,
            address,
            ..Default::default()
        }),
        ..Default::default()
    })
}

fn deregister(id: &str, expected_mod_revision: Option<i64>, lease: Option<i64>) -> WriteRequest {
    WriteRequest::Deregister(v1::DeregisterRequest {
        key: key(id),
        expected_mod_revision,
        incarnation: 9,
        lease_id: lease.unwrap_or_default(),
        ..Default::default()
    })
}

fn update(id: &str) -> WriteRequest {
    WriteRequest::Update(v1::UpdateRequest {
        key: key(id),
        status: Status::Draining.into(),
        weight: Some(0),
        version: Some("1.3".into()),
        add_tags: vec!["green".into()],
        remove_tags: vec!["blue".into()],
        set_metadata: [("k".into(), "v".into())].into(),
        remove_metadata: vec!["team".into()],
        expected_mod_revision: Some(4),
        incarnation: 5,
        ..Default::default()
    })
}

fn batch(hold: BatchHold) -> WriteRequest {
    WriteRequest::BatchRegister(v1::BatchRegisterRequest {
        instances: vec![instance("b", 0), instance("c", 3)],
        hold: Some(hold),
        ..Default::default()
    })
}

fn grant(lease_id: Option<i64>, ms: u64) -> WriteRequest {
    WriteRequest::GrantLease(v1::GrantLeaseRequest {
        lease_id: lease_id.unwrap_or_default(),
        ttl: ttl(ms),
        ..Default::default()
    })
}

fn batch_deregister(ids: [&str; 2]) -> WriteRequest {
    let request = |id| v1::DeregisterRequest {
        key: key(id),
        ..Default::default()
    };
    WriteRequest::BatchDeregister(internal::BatchDeregister {
        instances: ids.map(request).into(),
    })
}

/// Returns a transaction with every kind of comparison. If the key `lock` is missing, the comparisons fail and the
/// failure branch creates the key.
fn txn(lease_id: i64) -> WriteRequest {
    use internal::{
        Relation,
        compare::Target,
        key_write::Write::{Delete, Put},
    };
    let range = |start: &str, end: &str| range_to_proto(start.into(), end.into());
    let put = |key: &str, value: Option<&str>, lease_id| {
        let (key, value) = (key.into(), value.map(Vec::from));
        Put(internal::PutKey {
            key,
            value,
            lease_id,
            attributes: None,
            origin: None,
        })
    };
    let compares = [
        (Relation::Greater, Target::Version(0)),
        (Relation::NotEqual, Target::CreateRevision(0)),
        (Relation::Less, Target::ModRevision(99)),
        (Relation::Equal, Target::Value(b"holder".into())),
        (Relation::Equal, Target::LeaseId(lease_id.unsigned_abs())),
    ];
    let compares = compares.map(|(relation, target)| internal::Compare {
        range: Some(range("lock", "")),
        relation: relation.into(),
        target: Some(target),
    });
    let success = [
        put("lock", None, None),
        Delete(range("a", "c")),
        Delete(range("x", "\0")),
    ];
    let failure = [
        put("lock", Some("holder"), Some(lease_id.unsigned_abs())),
        put("b", Some(""), Some(0)),
    ];
    let to_write = |write| internal::KeyWrite { write: Some(write) };
    WriteRequest::Txn(internal::Txn {
        compares: compares.into(),
        success: success.map(to_write).into(),
        failure: failure.map(to_write).into(),
        ..Default::default()
    })
}

fn change_settings() -> WriteRequest {
    let settings = Some(v1::Settings {
        max_instances: Some(5),
        max_leases: Some(4),
        max_instances_per_lease: Some(2),
        max_tombstones: Some(50),
        format_max: Some(Format::FIRST),
        max_remembered_requests: Some(60),
        max_total_key_bytes: Some(1 << 20),
        ..Default::default()
    });
    WriteRequest::ChangeSettings(v1::ChangeSettingsRequest {
        settings,
        ..Default::default()
    })
}

fn set_quota_and_guard() -> WriteRequest {
    let settings = Some(v1::Settings {
        max_instances: Some(50),
        namespace_quotas: vec![v1::NamespaceQuota {
            namespace: "prod".into(),
            max_instances: 5,
        }],
        expiry_guards: vec![v1::ExpiryGuard {
            namespace: "prod".into(),
            service: "web".into(),
            max_percent: 10,
            keep_for: ttl(20_000),
        }],
        ..Default::default()
    });
    WriteRequest::ChangeSettings(v1::ChangeSettingsRequest {
        settings,
        ..Default::default()
    })
}

/// Returns batches of writes that cover every command, outcome and rejection. Each batch is paired with the reading of
/// the replicated clock, in seconds.
#[rustfmt::skip] // one entry per line is easier to read
fn batches() -> Vec<(u64, Vec<WriteRequest>)> {
    let lease = Hold::OwnLease(v1::OwnLease { ttl: ttl(2_500) });
    let (shared, permanent) = (Hold::LeaseId, Hold::Permanent(true));
    let chosen_id = LeaseId::FIRST_CALLER_CHOSEN.as_i64() + 5;
    let revoke = || WriteRequest::RevokeLease(v1::RevokeLeaseRequest { lease_id: 1, ..Default::default() });
    let set_format = WriteRequest::SetFormat(internal::SetFormat { format: Format::FIRST, version: String::new() });
    let register_if_revision = |revision| WriteRequest::Register(v1::RegisterRequest {
        instance: Some(instance("a", 5)),
        hold: Some(lease),
        expected_mod_revision: Some(revision),
        ..Default::default()
    });
    let drain = |id| WriteRequest::Drain(v1::DrainRequest { key: key(id), ..Default::default() });
    let undrain = |id| WriteRequest::Undrain(v1::UndrainRequest { key: key(id), ..Default::default() });
    vec![
        (1, vec![grant(None, 60_000), grant(Some(chosen_id), 30_000), grant(Some(chosen_id), 30_000)]),
        (1, vec![register("gone", 8, lease), register("a", 5, lease), register("a", 5, lease)]),
        (2, vec![update("a"), batch(BatchHold::LeaseId(1)), batch(BatchHold::LeaseId(1))]),
        (2, vec![register("d", 1, permanent), register("d", 1, shared(chosen_id))]),
        (3, vec![deregister("gone", None, Some(2)), deregister("gone", None, None), grant(Some(chosen_id), 30_000)]),
        (3, vec![txn(77), txn(chosen_id), txn(chosen_id)]),
        // Rejections.
        (3, vec![update("nobody"), register_if_revision(99), register("a", 4, lease), register("x", 0, shared(77))]),
        (3, vec![grant(Some(chosen_id), 40_000), register("x", 0, shared(3))]),
        (4, vec![change_settings(), set_format, register("x", 0, shared(1))]),
        (4, vec![register("e", 0, lease), register("f", 0, lease), grant(None, 5_000), register("g", 0, permanent)]),
        // The instances' dedicated leases expire.
        (9, vec![revoke(), revoke()]),
        (9, vec![register_if_revision(0), deregister("d", Some(99), None)]),
        (80, vec![register("a", 6, permanent), batch(BatchHold::Permanent(true)), minimal_register()]),
        (80, vec![batch_deregister(["b", "nobody"])]),
        (81, vec![set_quota_and_guard(), drain("a"), drain("c"), register("a", 7, lease), register("h", 0, lease)]),
        (81, vec![register("i", 0, lease), register("j", 0, permanent), register("k", 0, permanent)]),
        // The expiry guard keeps the overdue dedicated leases alive. One lease is then renewed, and the others expire
        // once `keep_for` has elapsed.
        (85, vec![deregister("c", None, None), undrain("a")]),
        (86, vec![register("h", 0, lease)]),
        (110, vec![]),
        (120, access_changes()),
        (121, second_format::writes()),
        (123, vec![]),
        (124, third_format::writes()),
        (126, third_format::expiries()),
        (127, third_format::recorded_writes()),
        (130, third_format::ends_of_losses()),
        (131, fourth_format::writes()),
        (134, vec![]),
        (135, fifth_format::writes()),
        (136, vec![fifth_format::anonymous_grants()]),
    ]
}

fn access_changes() -> Vec<WriteRequest> {
    let token = |name: &str, grants: &[Grant]| {
        let (_, request) = new_token(name.parse().unwrap(), grants.into(), [7; 32]);
        WriteRequest::CreateToken(request)
    };
    vec![
        token("ops", &[Grant::Admin]),
        token("team", Grant::for_everything(Role::Write)),
        token("team", &[]),
        token("gone", &[]),
        WriteRequest::RevokeToken(v1::RevokeTokenRequest {
            name: "gone".into(),
            ..Default::default()
        }),
        WriteRequest::SetAnonymousAccess(v1::SetAnonymousAccessRequest {
            role: v1::grant::Role::Read.into(),
            ..Default::default()
        }),
        WriteRequest::GrantOwnedLease(internal::GrantOwnedLease {
            grant: Some(v1::GrantLeaseRequest {
                ttl: Some(prost_types::Duration { seconds: 5, nanos: 0 }),
                ..Default::default()
            }),
            owner: 7,
        }),
    ]
}

fn entries() -> Vec<LogEntry> {
    let mut payloads = vec![EntryPayload::Membership(membership()), EntryPayload::Blank];
    let mut request_number = 0_u8;
    for (seconds, commands) in batches() {
        if seconds == 134 {
            payloads.push(EntryPayload::Membership(fourth_format::membership()));
        }
        let writes = commands.into_iter().map(|request| {
            request_number += 1;
            let command = internal::Command {
                request: Some(request),
                request_id: vec![request_number; 16].into(),
                request_checksum: 7,
                author: (seconds > 126).then(third_format::author),
            };
            Write::decode(command.encode_to_vec().into()).unwrap()
        });
        let (stamp, wall_ms) = (LeaseTime(seconds * 1_000_000_000), 1_750_000_000_123 + seconds * 1_000);
        let renewals = vec![LeaseId(1), LeaseId(LeaseId::FIRST_CALLER_CHOSEN.0 + 5)];
        let proposal = Proposal::new(stamp, wall_ms, renewals, writes.collect());
        payloads.push(EntryPayload::Normal(SharedEntry::new(proposal)));
    }
    (0..)
        .zip(payloads)
        .map(|(index, payload)| LogEntry::new(log_id(3, index), payload))
        .collect()
}

/// Adds the names of all fields that are set in `message` to `used`, recursively.
fn collect_used_fields(message: &DynamicMessage, used: &mut BTreeSet<String>) {
    for (field, value) in message.fields() {
        used.insert(field.full_name().to_owned());
        let values = match value {
            Value::List(values) => values.as_slice(),
            value => std::slice::from_ref(value),
        };
        for value in values {
            if let Value::Message(inner) = value {
                collect_used_fields(inner, used);
            }
        }
    }
}

/// Adds the names of all fields that `message` declares to `declared`, recursively.
fn collect_declared_fields(message: &MessageDescriptor, declared: &mut BTreeSet<String>) {
    for field in message.fields() {
        let is_new = declared.insert(field.full_name().to_owned());
        if let Kind::Message(inner) = field.kind()
            && is_new
            && !field.is_map()
        {
            collect_declared_fields(&inner, declared);
        }
    }
}

#[test]
fn golden_logs_replay_to_same_states() {
    let golden = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden");
    let current_dir = golden.join(concat!("v", env!("CARGO_PKG_VERSION")));
    let actual = GoldenFiles::generate();
    if env::var("UPDATE_GOLDEN").is_ok() {
        actual.save(&current_dir);
    }
    let expected = GoldenFiles::load(&current_dir);
    assert!(
        expected.log == actual.log && expected.snapshot == actual.snapshot && expected.hashes == actual.hashes,
        "golden files differ: the encoding or the state machine has changed; bump wire::FORMAT (currently {FORMAT})"
    );
    let mut versions = 0;
    for dir in fs::read_dir(golden).unwrap() {
        let dir = dir.unwrap();
        if dir.file_name().to_string_lossy().starts_with('v') {
            GoldenFiles::load(&dir.path()).replay();
            versions += 1;
        }
    }
    assert!(versions > 0);
}

#[test]
fn golden_files_cover_every_field() {
    let pool = DescriptorPool::decode(INTERNAL_DESCRIPTOR_SET).unwrap();
    let message = |name: &str| pool.get_message_by_name(&format!("roster.internal.v1.{name}")).unwrap();
    let (mut used, mut declared) = (BTreeSet::new(), BTreeSet::new());
    for name in ["LogRecord", "Command", "SnapshotItem", "SnapshotMeta"] {
        collect_declared_fields(&message(name), &mut declared);
    }
    let mut collect_fields = |name: &str, bytes: &[u8]| {
        collect_used_fields(&DynamicMessage::decode(message(name), bytes).unwrap(), &mut used);
    };
    let mut registry = Registry::new();
    for entry in entries() {
        let bytes = codec::entry_to_bytes(&entry);
        collect_fields("LogRecord", &bytes);
        if let Some(internal::log_record::Payload::Entry(entry)) = internal::LogRecord::decode(bytes).unwrap().payload {
            entry
                .commands
                .iter()
                .for_each(|command| collect_fields("Command", command));
        }
        apply(&mut registry, &entry);
        for item in registry.state().items() {
            collect_fields("SnapshotItem", &item_to_proto(&item).encode_to_vec());
        }
        let meta = SnapshotMeta {
            last_log_id: Some(entry.log_id),
            last_membership: StoredMembership::new(Some(entry.log_id), membership()),
        };
        collect_fields("SnapshotMeta", &codec::meta_to_proto(&meta).encode_to_vec());
    }
    let missing: Vec<_> = declared
        .difference(&used)
        .filter(|field| !UNUSED_FIELDS.contains(&field.as_str()))
        // The log stores a hash of the request id, not the `request_id` field itself.
        .filter(|field| !field.ends_with("Request.request_id") && !field.ends_with("Txn.request_id"))
        .collect();
    assert!(missing.is_empty(), "add these fields to `batches`: {missing:#?}");
}
