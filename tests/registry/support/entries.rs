//! Generates arbitrary entries over a small set of keys and leases, so that commands often collide.

use std::collections::{BTreeMap, BTreeSet};

use proptest::{prelude::*, sample::select};
use roster_core::{
    model::{
        Author, Incarnation, InstanceKey, InstanceSpec, KeyAttributes, KeyRange, LeaseId, LeaseMode, LeaseTime,
        LockHolder, Port, RequestId, Revision, RuleKind, RuleSpec, RuleTarget, Status, Ttl,
    },
    registry::{
        BatchRegister, Command, Compare, CompareTarget, Deregister, Entry, ExpiryGuard, Failure, Format, KeyWrite,
        PutKey, Register, Registry, Relation, Request, Settings, SettingsChange, SnapshotItem, State, Txn, Update,
    },
};

use super::{
    key,
    naive::{make_retries_identical, without_duplicate_keys},
    spec, ttl_ms,
};

const KEYS: [&str; 8] = [
    "a/api/1", "a/api/2", "a/web/1", "a/web/2", "a/web/3", "b/api/1", "b/api/2", "b/web/1",
];
const DAY_MS: i64 = 24 * 60 * 60 * 1_000;

fn any_key() -> impl Strategy<Value = InstanceKey> {
    select(KEYS.to_vec()).prop_map(key)
}

fn any_ttl() -> impl Strategy<Value = Ttl> {
    select(vec![1_000_u64, 2_000, 3_500]).prop_map(ttl_ms)
}

fn any_lease() -> impl Strategy<Value = LeaseId> {
    prop_oneof![
        8 => (1_u64..30).prop_map(LeaseId),
        3 => (0_u64..3).prop_map(|n| LeaseId(LeaseId::FIRST_CALLER_CHOSEN.0 + n)),
        1 => select(vec![0_u64, 1 << 61, 1 << 63, u64::MAX]).prop_map(LeaseId),
    ]
}

fn any_lease_mode() -> impl Strategy<Value = LeaseMode> {
    prop_oneof![
        4 => any_ttl().prop_map(|ttl| LeaseMode::Dedicated { ttl }),
        3 => any_lease().prop_map(|lease_id| LeaseMode::Shared { lease_id }),
        1 => Just(LeaseMode::Permanent),
    ]
}

fn any_incarnation() -> impl Strategy<Value = Incarnation> {
    prop_oneof![3 => Just(0_u64), 4 => 1_u64..5].prop_map(Incarnation)
}

fn any_status() -> impl Strategy<Value = Status> {
    select(vec![
        Status::Up,
        Status::Up,
        Status::Starting,
        Status::Draining,
        Status::Down,
    ])
}

fn any_expected_revision() -> impl Strategy<Value = Option<Revision>> {
    prop_oneof![6 => Just(None), 1 => (0_u64..12).prop_map(|n| Some(Revision(n)))]
}

fn any_spec() -> impl Strategy<Value = InstanceSpec> {
    let fields = (
        any_key(),
        any_incarnation(),
        any_status(),
        0_u32..2,
        ["a|b", "a|b", "a|b"],
    );
    fields.prop_map(
        |(key, incarnation, status, weight, [address, zone, version])| InstanceSpec {
            incarnation,
            status,
            weight,
            address: address.into(),
            ports: (zone == "a")
                .then(|| Port {
                    name: "".into(),
                    number: 80,
                    protocol: "".into(),
                    address: "".into(),
                })
                .into_iter()
                .collect(),
            zone: zone.into(),
            version: version.into(),
            ..spec(key)
        },
    )
}

fn any_rule() -> impl Strategy<Value = RuleSpec> {
    use RuleKind::{Address, Split, Version, Zone};
    let fields = (
        any_key(),
        select(vec![Address, Zone, Version, Split, Split]),
        0..3,
        "a|b",
        select(vec![0, 5, 100]),
    );
    fields.prop_map(|(key, kind, scope, value, share)| {
        let scope = if kind >= Version { 2 } else { scope };
        let shares = [("a".into(), share), ("b".into(), 100 - share)];
        RuleSpec {
            target: RuleTarget {
                namespace: (scope > 0).then(|| key.namespace.clone()),
                service: (scope > 1).then(|| key.service.clone()),
                kind,
                value: if kind == Split { "".into() } else { value.into() },
            },
            shares: shares.into_iter().filter(|_| kind == Split).collect(),
            reason: "".into(),
        }
    })
}

fn any_prefixed_string_set(prefix: char) -> impl Strategy<Value = BTreeSet<String>> {
    prop_oneof![
        6 => prop::collection::btree_set((0..4_u32).prop_map(move |n| format!("{prefix}{n}")), 0..3),
        1 => Just((0..60).map(|n| format!("{prefix}{n}")).collect()),
    ]
}

fn any_update() -> impl Strategy<Value = Command> {
    let tags = (any_prefixed_string_set('t'), any_prefixed_string_set('t'));
    let metadata = (
        any_prefixed_string_set('m'),
        any_prefixed_string_set('m'),
        prop_oneof![9 => Just(1_usize), 1 => Just(4_000)],
    );
    let fields = (prop::option::of(any_status()), prop::option::of(0_u32..3));
    (
        any_key(),
        fields,
        tags,
        metadata,
        any_expected_revision(),
        any_incarnation(),
    )
        .prop_map(
            |(key, (status, weight), (add_tags, remove_tags), (set, remove_metadata, bytes), expected, incarnation)| {
                let set_metadata: BTreeMap<_, _> = set.into_iter().map(|k| (k, "v".repeat(bytes))).collect();
                Command::Update(Update {
                    key,
                    status,
                    weight,
                    version: None,
                    add_tags,
                    remove_tags,
                    set_metadata,
                    remove_metadata,
                    expected_mod_revision: expected,
                    incarnation,
                })
            },
        )
}

fn any_deregister() -> impl Strategy<Value = Deregister> {
    let lease = prop::option::of(any_lease());
    (any_key(), any_expected_revision(), any_incarnation(), lease).prop_map(|(key, expected, incarnation, lease_id)| {
        Deregister {
            key,
            expected_mod_revision: expected,
            incarnation,
            lease_id: lease_id.filter(|id| id.0 % 3 == 0),
            failure: None,
        }
    })
}

fn any_failure() -> impl Strategy<Value = Command> {
    (any_deregister(), "[xy]", any::<bool>()).prop_map(|(command, cause, is_overdue)| {
        let cause = cause.into();
        let failure = Some(Failure { cause, is_overdue });
        Command::Deregister(Deregister { failure, ..command })
    })
}

fn any_attributes() -> impl Strategy<Value = KeyAttributes> {
    let holder = (select(vec![0, 1_500]), any::<bool>()).prop_map(|(delay_ms, keeps_key)| LockHolder {
        session: "s".into(),
        delay_ms,
        keeps_key,
    });
    (0..2_u64, 0..2_u64, prop::option::weighted(0.8, holder)).prop_map(|(flags, lock_index, holder)| KeyAttributes {
        flags,
        lock_index,
        holder,
    })
}

/// Generates a transaction whose branches may start with a nested one.
fn any_txn() -> impl Strategy<Value = Txn> {
    any_flat_txn().prop_recursive(2, 4, 2, |inner| {
        (any_flat_txn(), inner, any::<bool>()).prop_map(|(mut txn, nested, on_success)| {
            let branch = if on_success { &mut txn.success } else { &mut txn.failure };
            branch.insert(0, KeyWrite::Nested(nested));
            *branch = without_duplicate_keys(branch.clone());
            txn
        })
    })
}

fn any_flat_txn() -> impl Strategy<Value = Txn> {
    use prop::{collection::vec, option, sample::select};
    let range = || ("[a-d]", "[\0a-e]?").prop_map(|(start, end)| KeyRange::new(start.as_bytes(), end.as_bytes()));
    let value = || "[xy]{0,2}".prop_map(String::into_bytes);
    let lease = || option::of(any_lease().prop_map(|id| LeaseId(id.0.max(1))));
    let target = prop_oneof![
        (0..3_u64).prop_map(CompareTarget::Version),
        (0..9_u64).prop_map(|number| CompareTarget::CreateRevision(Revision(number))),
        (0..9_u64).prop_map(|number| CompareTarget::ModRevision(Revision(number))),
        value().prop_map(CompareTarget::Value),
        lease().prop_map(CompareTarget::Lease),
        any::<bool>().prop_map(CompareTarget::LockDelayed),
    ];
    let relation = select(vec![
        Relation::Equal,
        Relation::NotEqual,
        Relation::Greater,
        Relation::Less,
    ]);
    let compare = (range(), relation, target).prop_map(|(range, relation, target)| Compare {
        range,
        relation,
        target,
    });
    let branch = || {
        let put = (
            "[a-d]",
            option::weighted(0.9, value()),
            option::weighted(0.9, lease()),
            option::of(any_attributes()),
        );
        let put = put.prop_map(|(key, value, lease_id, attributes)| {
            KeyWrite::Put(PutKey {
                key: key.as_bytes().into(),
                value: value.map(Into::into),
                lease_id,
                attributes,
                origin: None,
            })
        });
        let write = prop_oneof![6 => put, 2 => range().prop_map(KeyWrite::Delete), 1 => Just(KeyWrite::NextRevision)];
        vec(write, 0..5).prop_map(without_duplicate_keys)
    };
    (vec(compare, 0..3), branch(), branch()).prop_map(|(compares, success, failure)| Txn {
        compares,
        success,
        failure,
        min_revision: Default::default(),
    })
}

/// Generates any command.
pub fn any_command() -> impl Strategy<Value = Command> {
    let register =
        (any_spec(), any_lease_mode(), any_expected_revision()).prop_map(|(instance, lease_mode, expected)| {
            Command::Register(Register {
                instance,
                lease_mode,
                expected_mod_revision: expected,
            })
        });
    let batch = (prop::collection::vec(any_spec(), 0..4), any_lease_mode())
        .prop_map(|(instances, lease_mode)| Command::BatchRegister(BatchRegister { instances, lease_mode }));
    let grant =
        (prop::option::of(any_lease()), any_ttl()).prop_map(|(lease_id, ttl)| Command::GrantLease { lease_id, ttl });
    let revoke = any_lease().prop_map(|lease_id| Command::RevokeLease { lease_id });
    let format = select(vec![0_u32, 1, 2, 3, 3, 4, 4, 5, 5]).prop_map(|number| {
        let version = format!("0.{number}.0");
        Command::SetFormat(Format { number, version })
    });
    prop_oneof![
        16 => register, 6 => batch, 6 => any_update(), 6 => grant, 2 => revoke,
        4 => any_deregister().prop_map(Command::Deregister),
        3 => any_failure(),
        2 => prop::collection::vec(any_deregister(), 0..3).prop_map(Command::BatchDeregister),
        12 => any_txn().prop_map(Command::Txn),
        1 => any_settings_command(),
        2 => any_scoped_settings().prop_map(Command::ChangeSettings),
        3 => any_key().prop_map(Command::Drain),
        1 => any_key().prop_map(Command::Undrain),
        5 => (any_rule(), any::<bool>()).prop_map(|(spec, force)| Command::SetRule { spec, force, expected: None }),
        2 => any_rule().prop_map(|rule| Command::ClearRule { target: rule.target, expected: None }),
        2 => any_key().prop_map(|key| Command::Dismiss(key.service_key())),
        2 => any_versioned_keys(),
        4 => format,
        1 => (0..9_u64).prop_map(|number| Command::Compact(Revision(number))),
    ]
}

fn any_versioned_keys() -> impl Strategy<Value = Command> {
    prop::collection::btree_set("[a-c]?", 0..3).prop_map(|prefixes| {
        Command::ChangeSettings(SettingsChange {
            versioned_keys: Some(prefixes.into_iter().map(Into::into).collect()),
            ..SettingsChange::default()
        })
    })
}

fn any_settings_command() -> impl Strategy<Value = Command> {
    let limit = || prop::option::of(1..8_u64);
    let limits = (limit(), limit(), limit(), limit(), limit());
    let key_bytes = prop::option::of(1..1_500_u64);
    (limits, prop::option::of(0..4_u32), key_bytes).prop_map(|(limits, format_max, max_total_key_bytes)| {
        let (max_instances, max_leases, max_instances_per_lease, max_tombstones, max_remembered_requests) = limits;
        Command::ChangeSettings(SettingsChange {
            max_instances,
            max_leases,
            max_instances_per_lease,
            max_tombstones,
            format_max,
            max_remembered_requests,
            max_total_key_bytes,
            ..SettingsChange::default()
        })
    })
}

/// Generates changes to quotas and expiry guards.
fn any_scoped_settings() -> impl Strategy<Value = SettingsChange> {
    use prop::{collection::btree_map, option};
    let namespace = any_key().prop_map(|key| key.namespace.clone());
    let scope = (any_key(), any::<bool>())
        .prop_map(|(key, is_service)| (key.namespace.clone(), is_service.then(|| key.service.clone())));
    let guard = (select(vec![1, 50, 70, 100]), any_ttl())
        .prop_map(|(max_percent, keep_for)| ExpiryGuard { max_percent, keep_for });
    let quotas = btree_map(namespace, option::of(1..5_u64), 0..2);
    (quotas, btree_map(scope, option::of(guard), 0..3)).prop_map(|(namespace_quotas, expiry_guards)| SettingsChange {
        namespace_quotas,
        expiry_guards,
        ..SettingsChange::default()
    })
}

/// Generates a request. Ids come from a small pool to exercise deduplication.
fn any_request() -> impl Strategy<Value = Request> {
    let id = prop::option::of((0_u8..4).prop_map(|number| RequestId([number; 16])));
    let name = || prop::option::of(select(vec!["ops", "team"]).prop_map(|name| name.parse().unwrap()));
    let author = (name(), name()).prop_map(|(token, on_behalf_of)| Author { token, on_behalf_of });
    (id, 0_u32..3, any_command(), author).prop_map(|(id, checksum, command, author)| Request {
        id,
        checksum,
        command,
        author,
    })
}

/// Generates fewer than `max_len` entries. Their timestamps, which drive lease expiry, usually advance, sometimes go
/// backwards, and occasionally jump ahead by a day.
pub fn any_entries(max_len: usize) -> impl Strategy<Value = Vec<Entry>> {
    let advance = prop_oneof![
        10 => (0_i64..1_500).boxed(),
        2 => (-2_000_i64..0).boxed(),
        1 => Just(DAY_MS).boxed(),
    ];
    let renewals = prop::collection::btree_set(any_lease(), 0..6);
    let requests = prop::collection::vec(any_request(), 0..5);
    prop::collection::vec((advance, renewals, requests), 1..max_len).prop_map(|parts| {
        let mut now_ms = 0_u64;
        let entry = |(advance, renewals, requests): (i64, BTreeSet<LeaseId>, Vec<Request>)| {
            now_ms = now_ms.saturating_add_signed(advance);
            Entry {
                stamp: LeaseTime(now_ms * 1_000_000),
                wall_ms: now_ms + 7,
                renewals: renewals.into_iter().collect(),
                requests,
            }
        };
        let mut entries: Vec<Entry> = parts.into_iter().map(entry).collect();
        make_retries_identical(&mut entries);
        entries
    })
}

/// Returns settings whose limits are low enough for the generated entries to reach them.
pub fn low_limits() -> Settings {
    Settings {
        max_instances: 6,
        max_leases: 5,
        max_instances_per_lease: 2,
        max_tombstones: 3,
        format_max: 0,
        max_remembered_requests: 2,
        max_total_key_bytes: 774,
        ..Settings::default()
    }
}

/// Adds an easily triggered expiry guard to `settings` for every namespace in `KEYS`.
pub fn with_guards(mut settings: Settings) -> Settings {
    for name in KEYS {
        let guard = ExpiryGuard {
            max_percent: 1,
            keep_for: ttl_ms(3_500),
        };
        settings
            .expiry_guards
            .insert((key(name).namespace.clone(), None), guard);
    }
    settings
}

/// Returns an empty registry with the given settings.
pub fn empty_registry(settings: Settings) -> Registry {
    let item = SnapshotItem::State {
        revision: Revision(0),
        clock: LeaseTime(0),
        next_lease_id: LeaseId(1),
        settings,
    };
    let state = State::from_items([Ok::<_, roster_core::registry::InvalidSnapshot>(item)].into_iter());
    Registry::from_state(state.expect("an empty state is valid"))
}
