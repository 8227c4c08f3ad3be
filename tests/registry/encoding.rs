//! Round-trip property tests for the encodings. Invalid input is covered by `tests/fuzz`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};

use proptest::{collection, option, prelude::*, sample::select};
use prost::Message as _;
use roster_core::{
    model::{
        ClusterId, Incarnation, Instance, InstanceId, InstanceKey, InstanceSpec, LeaseId, LeaseInfo, LeaseTime,
        LogIndex, Marks, Match, MatchField, MatchOp, Member, Namespace, NodeId, NodeName, Port, Process, RequestId,
        Revision, RuleKind, Scope, Selector, ServiceName, Status, StoredKey, Ttl,
    },
    registry::{
        CachedOutcome, Command, CommandReply, DedupEntry, ExpiryGuard, Format, InvalidFieldReason, Outcome,
        RegisterEffect, Rejection, RenewalOutcome, Settings, SettingsChange, SnapshotItem,
    },
    wire::{
        ApiError, DecodeError, Reason, WriteOutcome,
        command::{Write, WriteRequest},
        instance, lease, log, member,
        page_token::PageToken,
        raw, reply, request, selector, snapshot, v1,
    },
};

fn name() -> impl Strategy<Value = String> {
    "[a-zA-Z0-9]([a-zA-Z0-9._-]{0,12}[a-zA-Z0-9])?"
}

fn key() -> impl Strategy<Value = InstanceKey> {
    (name(), name(), name()).prop_map(|(namespace, service, id)| {
        InstanceKey::new(
            Namespace::parse(&namespace).expect("valid name"),
            ServiceName::parse(&service).expect("valid name"),
            InstanceId::parse(&id).expect("valid name"),
        )
    })
}

fn text() -> impl Strategy<Value = String> {
    "[a-zäß -~]{0,12}"
}

fn word() -> impl Strategy<Value = String> {
    "[a-zäß!-~]{1,12}"
}

fn non_negative_int64() -> impl Strategy<Value = u64> {
    prop_oneof![0..1_000_u64, 0..=i64::MAX.unsigned_abs()]
}

fn lease_id() -> impl Strategy<Value = LeaseId> {
    non_negative_int64().prop_map(|id| LeaseId(id.max(1)))
}

fn ttl() -> impl Strategy<Value = Ttl> {
    (1_000..=86_400_000_u64).prop_map(|ms| Ttl::from_ms(ms).expect("valid TTL"))
}

fn address() -> impl Strategy<Value = String> {
    select(vec!["127.0.0.1", "::1", "node-1.example.org", "db_1"]).prop_map(str::to_owned)
}

fn port() -> impl Strategy<Value = Port> {
    let address = prop_oneof![Just(String::new()), address()];
    (text(), 1..=u16::MAX, text(), address).prop_map(|(name, number, protocol, address)| Port {
        name: name.into(),
        number,
        protocol: protocol.into(),
        address: address.into(),
    })
}

fn status() -> impl Strategy<Value = Status> {
    select(vec![Status::Starting, Status::Up, Status::Draining, Status::Down])
}

fn tags() -> impl Strategy<Value = BTreeSet<String>> {
    collection::btree_set(word(), 0..5)
}

fn metadata() -> impl Strategy<Value = BTreeMap<String, String>> {
    collection::btree_map(word(), text(), 0..5)
}

prop_compose! {
    fn spec()(
        key in key(),
        address in address(),
        ports in collection::vec(port(), 0..4),
        weight in 0..=65_535_u32,
        (region, zone, version) in (text(), text(), text()),
        tags in tags(),
        metadata in metadata(),
        status in status(),
        incarnation in non_negative_int64(),
    ) -> InstanceSpec {
        let incarnation = Incarnation(incarnation);
        InstanceSpec {
            key, address: address.into(), ports: ports.into(), weight, region: region.into(), zone: zone.into(),
            version: version.into(), tags: tags.into_iter().collect(), metadata: metadata.into_iter().collect(),
            status, incarnation,
 annotations: Default::default(),
}
    }
}

prop_compose! {
    fn record()(
        spec in spec(),
        lease in option::of((lease_id(), ttl())),
        (drained, kept) in any::<(bool, bool)>(),
        rule in option::of(select(vec![RuleKind::Address, RuleKind::Zone, RuleKind::Version, RuleKind::Split])),
        (share, owner_weight) in (0..=100_u8, option::of(0..=65_535_u32)),
        create_revision in non_negative_int64(),
        mod_revision in non_negative_int64(),
        registered_at_ms in 0..1_u64 << 45,
        updated_at_ms in 0..1_u64 << 45,
    ) -> Arc<Instance> {
        Arc::new(Instance {
            spec,
            lease,
            marks: Marks { drained, kept, rule: rule.filter(|_| drained), share, owner_weight },
            create_revision: Revision(create_revision),
            mod_revision: Revision(mod_revision),
            registered_at_ms,
            updated_at_ms,
            encoded: OnceLock::new(),
        })
    }
}

fn format() -> impl Strategy<Value = Format> {
    (any::<u32>(), text()).prop_map(|(number, version)| Format { number, version })
}

fn settings_change() -> impl Strategy<Value = SettingsChange> {
    let limit = || option::of(non_negative_int64().prop_map(|limit| limit.max(1)));
    let limits = (limit(), limit(), limit(), limit(), limit());
    let quotas = collection::btree_map(key().prop_map(|key| key.namespace.clone()), limit(), 0..3);
    let scope = (key(), any::<bool>())
        .prop_map(|(key, is_service)| (key.namespace.clone(), is_service.then(|| key.service.clone())));
    let guard = (1..=100_u32, ttl()).prop_map(|(max_percent, keep_for)| ExpiryGuard { max_percent, keep_for });
    let scoped = (quotas, collection::btree_map(scope, option::of(guard), 0..3));
    (limits, option::of(any::<u32>()), limit(), scoped).prop_map(|(limits, format_max, max_total_key_bytes, scoped)| {
        let (namespace_quotas, expiry_guards) = scoped;
        let (max_instances, max_leases, max_instances_per_lease, max_tombstones, max_remembered_requests) = limits;
        SettingsChange {
            max_instances,
            max_leases,
            max_instances_per_lease,
            max_tombstones,
            format_max,
            max_remembered_requests,
            max_total_key_bytes,
            namespace_quotas,
            expiry_guards,
            versioned_keys: None,
        }
    })
}

fn settings() -> impl Strategy<Value = Settings> {
    // Box this strategy. Otherwise, strategies built from it overflow the stack in unoptimised builds.
    settings_change()
        .prop_map(|change| change.applied_to(&Settings::default()))
        .boxed()
}

/// Generates a Register write and the `InstanceSpec` it should decode to.
fn register() -> impl Strategy<Value = (Write, InstanceSpec)> {
    (record(), text()).prop_map(|(record, request_id)| {
        let request = WriteRequest::Register(v1::RegisterRequest {
            instance: Some(instance::instance_to_proto(&record)),
            request_id,
            ..Default::default()
        });
        (
            Write::new(request, || unreachable!("the instance has an id")).unwrap(),
            record.spec.clone(),
        )
    })
}

fn stored_key() -> impl Strategy<Value = Arc<StoredKey>> {
    let fields = (any::<[Vec<u8>; 2]>(), option::of(lease_id()), any::<[u64; 3]>());
    fields.prop_map(|([key, value], lease_id, [create_revision, mod_revision, version])| {
        Arc::new(StoredKey {
            key: key.into(),
            value: value.into(),
            lease_id,
            create_revision: Revision(create_revision),
            mod_revision: Revision(mod_revision),
            version,
            attributes: None,
        })
    })
}

fn snapshot_item() -> impl Strategy<Value = SnapshotItem> {
    prop_oneof![
        format().prop_map(SnapshotItem::Format),
        (any::<u64>(), any::<u64>(), any::<u64>(), settings()).prop_map(|(revision, clock, next, settings)| {
            SnapshotItem::State {
                revision: Revision(revision),
                clock: LeaseTime(clock),
                next_lease_id: LeaseId(next),
                settings,
            }
        }),
        (lease_id(), ttl(), any::<(bool, u64, Option<u64>)>()).prop_map(|(lease_id, ttl, (own, deadline, until))| {
            SnapshotItem::Lease {
                lease_id,
                ttl,
                own,
                deadline: LeaseTime(deadline),
                kept_until: until.map(LeaseTime),
                restored_at: until.map(|time| LeaseTime(time / 2)),
            }
        }),
        (register(), any::<u64>().prop_map(LeaseTime)).prop_map(|((_, spec), expires_at)| SnapshotItem::Drain {
            process: Process::of(&spec),
            key: spec.key,
            expires_at
        }),
        record().prop_map(SnapshotItem::Instance),
        stored_key().prop_map(SnapshotItem::Key),
        (key(), any::<u64>(), any::<u64>()).prop_map(|(key, incarnation, until)| SnapshotItem::Tombstone {
            key,
            incarnation: Incarnation(incarnation),
            expires_at: LeaseTime(until),
        }),
        (
            any::<[u8; 16]>(),
            any::<u32>(),
            any::<u64>(),
            any::<u64>(),
            cached_outcome()
        )
            .prop_map(|(id, checksum, applied_at, revision, outcome)| {
                SnapshotItem::Request(DedupEntry {
                    id: RequestId(id),
                    checksum,
                    applied_at: LeaseTime(applied_at),
                    revision: Revision(revision),
                    outcome,
                })
            }),
    ]
}

fn rejection() -> impl Strategy<Value = Rejection> {
    prop_oneof![
        key().prop_map(Rejection::InstanceNotFound),
        lease_id().prop_map(Rejection::LeaseNotFound),
        (lease_id(), ttl()).prop_map(|(lease_id, ttl)| Rejection::LeaseExists { lease_id, ttl }),
        (key(), any::<u64>()).prop_map(|(key, current)| {
            Rejection::RevisionMismatch {
                key,
                current: Revision(current),
            }
        }),
        (key(), any::<u64>()).prop_map(|(key, current)| Rejection::Fenced {
            key,
            current: Incarnation(current)
        }),
        (option::of(lease_id()), any::<u64>())
            .prop_map(|(lease_id, limit)| Rejection::TooManyInstances { lease_id, limit }),
        (key(), any::<u64>()).prop_map(|(key, limit)| Rejection::NamespaceFull {
            namespace: key.namespace.clone(),
            limit
        }),
        any::<u64>().prop_map(|limit| Rejection::TooManyLeases { limit }),
        (text(), invalid_field_reason()).prop_map(|(path, reason)| Rejection::InvalidField { path, reason }),
    ]
}

fn invalid_field_reason() -> impl Strategy<Value = InvalidFieldReason> {
    prop_oneof![
        select(vec![
            InvalidFieldReason::RequestIdReused,
            InvalidFieldReason::LeaseIdReserved,
            InvalidFieldReason::BatchWithOwnLease,
            InvalidFieldReason::DuplicateKey,
            InvalidFieldReason::KeyNotFound,
            InvalidFieldReason::KeyLocked,
            InvalidFieldReason::TooManyKeysExamined,
            InvalidFieldReason::EntryBusy,
        ]),
        lease_id().prop_map(InvalidFieldReason::LeaseNotShared),
        any::<u64>().prop_map(InvalidFieldReason::TooManyTags),
        any::<u64>().prop_map(InvalidFieldReason::TooManyMetadataEntries),
        any::<u64>().prop_map(InvalidFieldReason::RecordTooLarge),
        any::<u64>().prop_map(InvalidFieldReason::BelowCurrentUsage),
        any::<u64>().prop_map(InvalidFieldReason::AboveFormatMax),
        any::<u64>().prop_map(InvalidFieldReason::BelowFormatInUse),
        any::<u64>().prop_map(InvalidFieldReason::KeyQuotaExceeded),
        any::<u64>().prop_map(InvalidFieldReason::TooManyScopes),
        any::<u64>().prop_map(InvalidFieldReason::RecordQuotaExceeded),
    ]
}

fn register_effect() -> impl Strategy<Value = RegisterEffect> {
    select(vec![
        RegisterEffect::Created,
        RegisterEffect::Changed,
        RegisterEffect::Unchanged,
        RegisterEffect::TookOver,
    ])
}

fn outcome() -> impl Strategy<Value = Outcome> {
    prop_oneof![
        (record(), register_effect()).prop_map(|(instance, effect)| Outcome::Registered { instance, effect }),
        any::<bool>().prop_map(|changed| Outcome::BatchRegistered { changed }),
        (option::of(record()), any::<bool>()).prop_map(|(instance, changed)| Outcome::Updated { instance, changed }),
        any::<bool>().prop_map(|existed| Outcome::Deregistered { existed }),
        (lease_id(), ttl(), any::<u32>(), any::<u32>(), any::<bool>()).prop_map(
            |(lease_id, ttl, remaining_ms, instances, own)| {
                let remaining = Duration::from_millis(remaining_ms.into());
                Outcome::Granted(LeaseInfo {
                    lease_id,
                    ttl,
                    remaining,
                    instances,
                    own,
                })
            }
        ),
        (any::<bool>(), any::<u32>()).prop_map(|(existed, removed)| Outcome::Revoked { existed, removed }),
        any::<u32>().prop_map(|format| Outcome::FormatSet { format }),
        settings().prop_map(|settings| Outcome::SettingsChanged(settings.into())),
        any::<bool>().prop_map(|changed| Outcome::AccessChanged { changed }),
        any::<bool>().prop_map(|changed| Outcome::DrainChanged { changed }),
        any::<bool>().prop_map(|changed| Outcome::Dismissed { changed }),
        any::<(bool, Vec<u32>, Vec<bool>)>().prop_map(|(succeeded, deleted, nested)| Outcome::Txn {
            succeeded,
            deleted,
            nested
        }),
        any::<bool>().prop_map(|changed| Outcome::Compacted { changed }),
    ]
}

fn cached_outcome() -> impl Strategy<Value = CachedOutcome> {
    prop_oneof![
        (record(), register_effect()).prop_map(|(instance, effect)| CachedOutcome::Registered {
            effect,
            lease: instance.lease,
            drained: instance.marks.drained,
            rule: instance.marks.rule,
            share: instance.marks.share,
            operator_weight: instance.marks.owner_weight.map(|_| instance.spec.weight),
            owner_weight: instance.marks.owner_weight,
            create_revision: instance.create_revision,
            mod_revision: instance.mod_revision,
            registered_at_ms: instance.registered_at_ms,
            updated_at_ms: instance.updated_at_ms,
        }),
        (option::of(record()), any::<bool>())
            .prop_map(|(instance, changed)| CachedOutcome::Updated { instance, changed }),
        outcome().prop_map(|outcome| CachedOutcome::Other(Ok(outcome))),
        rejection().prop_map(|rejection| CachedOutcome::Other(Err(rejection))),
    ]
}

fn any_reply() -> impl Strategy<Value = CommandReply> {
    let result = prop_oneof![outcome().prop_map(Ok), rejection().prop_map(Err)];
    (any::<u64>(), result).prop_map(|(revision, result)| CommandReply {
        revision: Revision(revision),
        result,
    })
}

fn any_selector() -> impl Strategy<Value = Selector> {
    let scope = prop_oneof![
        collection::btree_set(
            name().prop_map(|name| ServiceName::parse(&name).expect("valid name")),
            1..4
        )
        .prop_map(Scope::Services),
        "[a-z.]{1,5}".prop_map(Scope::Prefix),
        Just(Scope::All),
    ];
    let values = || collection::btree_set(text(), 1..4);
    let op = prop_oneof![
        values().prop_map(MatchOp::In),
        values().prop_map(MatchOp::NotIn),
        Just(MatchOp::Exists)
    ];
    let field = prop_oneof![
        select(vec![
            MatchField::Zone,
            MatchField::Region,
            MatchField::Version,
            MatchField::Tag,
            MatchField::Port
        ]),
        word().prop_map(MatchField::Metadata),
    ];
    let names = collection::btree_set(status().prop_map(|status| status.name().to_owned()), 1..3);
    let condition = prop_oneof![
        (field, op).prop_map(|(field, op)| Match { field, op }),
        names.prop_map(|names| Match {
            field: MatchField::Status,
            op: MatchOp::NotIn(names)
        }),
    ];
    let namespace = option::of(name().prop_map(|name| Namespace::parse(&name).expect("valid name")));
    (namespace, scope, any::<bool>(), collection::vec(condition, 0..4)).prop_map(
        |(namespace, scope, serving, matches)| Selector {
            namespace,
            scope,
            serving,
            matches,
        },
    )
}

fn any_error() -> impl Strategy<Value = ApiError> {
    let pair = || (text(), text());
    let outcome = option::of(select(vec![WriteOutcome::NotApplied, WriteOutcome::Unknown]));
    let metadata = collection::btree_map("x-[a-z]{1,5}", text(), 0..3);
    (
        select(Reason::ALL),
        text(),
        outcome,
        option::of(text()),
        option::of(any::<u64>()),
        metadata,
        collection::vec(pair(), 0..4),
        option::of(any::<u32>().prop_map(|ms| Duration::from_millis(ms.into()))),
        option::of(pair()),
        option::of(pair()),
    )
        .prop_map(
            |(reason, message, outcome, leader, revision, metadata, violations, retry_after, quota, resource)| {
                ApiError {
                    reason,
                    message,
                    outcome,
                    leader,
                    revision,
                    metadata,
                    violations,
                    retry_after,
                    quota,
                    resource,
                }
            },
        )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn entries_round_trip(
        stamp: u64, wall_ms: u64, renewals in collection::btree_set(lease_id(), 0..20),
        writes in collection::vec(register().prop_map(|(write, _)| write), 0..4),
    ) {
        let proposal = log::Proposal::new(LeaseTime(stamp), wall_ms, renewals.into_iter().collect(), writes);
        prop_assert_eq!(log::entry_from_proto(proposal.message).unwrap(), proposal.entry);
    }

    /// A node must reject a command with an unknown field. If it ignored the field, its state would diverge from newer
    /// nodes that apply it.
    #[test]
    fn unknown_fields_are_rejected((write, _) in register(), tag in 100..1_000_u32) {
        let mut bytes = write.encoded.to_vec();
        prost::encoding::uint32::encode(tag, &1, &mut bytes);
        prop_assert!(matches!(Write::decode(bytes.into()), Err(DecodeError::NewerVersion)));
    }

    #[test]
    fn snapshot_items_round_trip(items in collection::vec(snapshot_item(), 0..6), encode_first: bool) {
        let mut body = Vec::new();
        for item in &items {
            if let (SnapshotItem::Instance(record), true) = (item, encode_first) {
                let _kept = instance::encoded(record);
            }
            snapshot::write_item(&mut body, item);
        }
        let read: Result<Vec<_>, _> = snapshot::ItemReader::new(body.as_slice()).collect();
        prop_assert_eq!(read.unwrap(), items);
    }

    #[test]
    fn snapshot_item_encoding_matches_protobuf(item in snapshot_item()) {
        let mut framed = Vec::new();
        snapshot::write_item(&mut framed, &item);
        prop_assert_eq!(framed, snapshot::item_to_proto(&item).encode_length_delimited_to_vec());
    }

    #[test]
    fn truncated_snapshot_ends_with_an_error(items in collection::vec(snapshot_item(), 1..4), at: prop::sample::Index) {
        let (mut body, mut ends) = (Vec::new(), vec![0]);
        for item in &items {
            snapshot::write_item(&mut body, item);
            ends.push(body.len());
        }
        let cut = at.index(body.len());
        let read: Vec<_> = snapshot::ItemReader::new(&body[..cut]).collect();
        let complete_items = ends.iter().rposition(|&end| end <= cut).unwrap();
        prop_assert!(read.iter().take(complete_items).all(Result::is_ok));
        prop_assert_eq!(read.get(complete_items).is_some_and(Result::is_err), !ends.contains(&cut));
    }

    #[test]
    fn replies_round_trip(reply in any_reply(), index: u64) {
        let sent = reply::reply_to_proto(LogIndex(index), &reply);
        prop_assert_eq!(reply::reply_from_proto(sent).unwrap(), (LogIndex(index), reply));
    }

    #[test]
    fn renewals_round_trip(results in collection::vec(option::of((ttl(), any::<u32>())), 0..9), revision: u64) {
        let renewal = |result: Option<(Ttl, u32)>| {
            result.map_or(RenewalOutcome::NotFound, |(ttl, instances)| RenewalOutcome::Renewed { ttl, instances })
        };
        let renewals: Vec<_> = results.into_iter().map(renewal).collect();
        let sent = lease::renewals_to_proto(&renewals, Revision(revision));
        prop_assert_eq!(lease::renewals_from_proto(&sent).unwrap(), (renewals, Revision(revision)));
    }

    #[test]
    fn instances_round_trip(record in record()) {
        let bytes = instance::encoded(&record);
        let read = instance::instance_from_proto(v1::Instance::decode(bytes).unwrap()).unwrap();
        prop_assert_eq!(&read, &*record);
    }

    #[test]
    fn instance_specs_round_trip((write, spec) in register()) {
        prop_assert!(matches!(write.request.command, Command::Register(register) if register.instance == spec));
    }

    #[test]
    fn selectors_round_trip(expected in any_selector()) {
        let sent = v1::ListRequest { selector: Some(selector::selector_to_proto(&expected)), ..Default::default() };
        prop_assert_eq!(request::list(sent).unwrap().0, expected);
    }

    #[test]
    fn members_round_trip(name in name(), peer in word(), client in word()) {
        let name = NodeName::parse(&name).unwrap();
        let input = Member { node_id: NodeId(1), name, peer_address: peer, client_address: client, voter: true };
        let info = member::member_to_node_info(&input);
        prop_assert_eq!(member::initial_members_from_proto(vec![info]).unwrap(), [input]);
    }

    #[test]
    fn arbitrary_page_tokens_round_trip(key in key(), node: u64, pin_id: u64, revision: u64, request: u32) {
        let token = PageToken {
            cluster_id: ClusterId::new(u64::from(request) + 1).unwrap(), node_id: NodeId(node), pin_id, revision: Revision(revision), request_hash: request, after: key,
        };
        prop_assert_eq!(PageToken::decode(&token.encode()).unwrap(), token);
    }

    #[test]
    fn errors_round_trip(detail in any_error()) {
        prop_assert_eq!(ApiError::from_status(&detail.clone().into_status()), Some(detail.clone()));
        prop_assert_eq!(ApiError::from_proto(&detail.clone().into_proto()), Some(detail));
    }

    /// Pre-encoded responses must be byte-for-byte identical to the regular protobuf encoding.
    #[test]
    fn raw_responses_match_protobuf_encoding(
        records in collection::vec(record(), 0..4),
        token in text(),
        header: bool,
        code: i32,
    ) {
        let header = header.then(|| v1::Header { node: "n1".into(), term: 3, ..Default::default() });
        let position = Some(v1::Position { cluster_id: token.clone(), revision: 9 });
        let raw_response = raw::ListResponse {
            header: header.as_ref().map(|header| header.encode_to_vec().into()).unwrap_or_default(),
            instances: records.iter().map(|record| instance::encoded(record)).collect(),
            next_page_token: token.clone(),
            datacenter: "west".into(),
            position: position.as_ref().map(|position| position.encode_to_vec().into()).unwrap_or_default(), restricted: false,
};
        let message = v1::ListResponse {
            header: header.clone(),
            instances: records.iter().map(|record| instance::instance_to_proto(record)).collect(),
            next_page_token: token,
            datacenter: "west".into(),
            position: position.clone(), restricted: false,
};
        prop_assert_eq!(raw_response.encode_to_vec(), message.encode_to_vec());
        let change = |record: &Arc<Instance>| v1::Change {
            kind: 1,
            instance: Some(instance::instance_to_proto(record)),
            removed: Some(instance::key_to_proto(record.key())),
            reason: 4,
            revision: 7,
        };
        let status = Some(tonic_types::pb::Status { code, message: "m".into(), details: Vec::new() });
        let message = v1::WatchResponse {
            watch_id: 5,
            header: header.clone(),
            kind: 2,
            changes: records.iter().map(change).collect(),
            position,
            more: true,
            reset: Some(v1::Reset { reason: 2 }),
            datacenter: "west".into(),
            status,
            ..Default::default()
        };
        let raw_response = raw::WatchResponse::decode(message.encode_to_vec().as_slice()).unwrap();
        prop_assert_eq!(raw_response.encode_to_vec(), message.encode_to_vec());
        let sent = raw::SharedWatchResponse {
            shared: raw::WatchResponse { changes: raw_response.changes, ..Default::default() }.encode_to_vec().into(),
            per_watcher: raw::WatchResponse { changes: Vec::new(), ..raw_response },
        };
        prop_assert_eq!(sent.encoded_len(), message.encoded_len());
        prop_assert_eq!(v1::WatchResponse::decode(sent.encode_to_vec().as_slice()).unwrap(), message);
        for record in &records {
            let put = |revision| v1::Change {
                kind: v1::change::Kind::Put.into(),
                instance: Some(instance::instance_to_proto(record)),
                revision,
                ..Default::default()
            };
            let own = record.mod_revision.as_i64();
            prop_assert_eq!(instance::encoded_put(record), put(own).encode_to_vec());
            prop_assert_eq!(instance::encoded_put_at(record, Revision(7)), put(7).encode_to_vec());
            let reason = v1::change::Reason::Expired;
            let removal = v1::Change {
                kind: v1::change::Kind::Remove.into(),
                removed: Some(instance::key_to_proto(record.key())),
                reason: reason.into(),
                revision: 7,
                ..Default::default()
            };
            prop_assert_eq!(instance::encoded_removal(record.key(), reason, Revision(7)), removal.encode_to_vec());
        }
        for record in &records {
            let instance = Some(instance::instance_to_proto(record));
            let renew_after = Some(prost_types::Duration { seconds: 5, nanos: 0 });
            let put = v1::RegisterResponse { header: header.clone(), instance: instance.clone(), outcome: 2, renew_after };
            let raw_response = raw::RegisterResponse::decode(put.encode_to_vec().as_slice()).unwrap();
            prop_assert_eq!(raw_response.encode_to_vec(), put.encode_to_vec());
            let updated = v1::UpdateResponse { header: header.clone(), instance: instance.clone(), changed: true };
            let raw_response = raw::UpdateResponse::decode(updated.encode_to_vec().as_slice()).unwrap();
            prop_assert_eq!(raw_response.encode_to_vec(), updated.encode_to_vec());
            let got = v1::GetResponse { header: header.clone(), instance };
            let raw_response = raw::GetResponse::decode(got.encode_to_vec().as_slice()).unwrap();
            prop_assert_eq!(raw_response.encode_to_vec(), got.encode_to_vec());
        }
        let result = v1::RenewResult { lease_id: 7, outcome: 1, ttl: Some(prost_types::Duration { seconds: 5, nanos: 0 }), instances: 3 };
        let renewed = v1::RenewResponse {
            header,
            seq: code.into(),
            results: vec![result; records.len()],
            renew_after: Some(prost_types::Duration { seconds: 1, nanos: 7 }),
        };
        let raw_response = raw::RenewResponse::decode(renewed.encode_to_vec().as_slice()).unwrap();
        prop_assert_eq!(raw_response.encode_to_vec(), renewed.encode_to_vec());
    }
}
