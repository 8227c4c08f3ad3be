//! The body of a snapshot: the items of the registry, each with a length prefix.
//!
//! ```text
//! item  = length (varint) bytes (a roster.internal.v1.SnapshotItem)
//! body  = item*                                     in the canonical order of `registry::State::items`
//! ```
//!
//! A truncated item is an error. Missing trailing items aren't detected here, because the `storage` module verifies the
//! file's checksum.

use std::{
    io::{self, Read},
    sync::Arc,
};

use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::{
    DecodeError, access,
    decode::{decode_key, decode_strict, decode_ttl, missing_field},
    field::{Path, Validator},
    history,
    instance::{encode_record, instance_from_proto, instance_to_proto, key_to_proto},
    internal,
    reply::{dedup_entry_from_proto, dedup_entry_to_proto},
    rule::{rule_from_proto, rule_to_proto},
    settings::{format_from_proto, format_to_proto, guard_to_proto, prefixes_to_proto, quota_to_proto},
    timeline,
    txn::{stored_key_from_proto, stored_key_to_proto},
    v1,
};
use crate::{
    model::{Incarnation, LeaseId, LeaseOwner, LeaseTime, Process, Revision, limits::TOTAL_KEY_BYTES_MAX_DEFAULT},
    registry::{AccessItem, InvalidSnapshot, Settings, SnapshotItem, State},
};

/// The maximum length of an item. The largest one is a stored key.
pub const ITEM_MAX_BYTES: usize = 2 << 20;

/// A `SnapshotItem` that holds a pre-encoded record, like the responses in [`raw`](super::raw). Unlike the generated
/// type, it can be built without copying each of the record's strings.
#[derive(prost::Message)]
struct RawSnapshotItem {
    #[prost(message, optional, tag = "3")]
    instance: Option<RawInstanceItem>,
}

#[derive(prost::Message)]
struct RawInstanceItem {
    #[prost(bytes = "vec", tag = "1")]
    instance: Vec<u8>,
}

pub fn item_to_proto(item: &SnapshotItem) -> internal::SnapshotItem {
    use internal::snapshot_item::Item;
    let item = match item {
        SnapshotItem::Format(format) => Item::Format(format_to_proto(format)),
        SnapshotItem::Access(item) => access::item_to_proto(item),
        SnapshotItem::State {
            revision,
            clock,
            next_lease_id,
            settings,
        } => Item::State(state_to_proto(*revision, *clock, *next_lease_id, settings)),
        SnapshotItem::Lease {
            lease_id,
            ttl,
            own,
            deadline,
            kept_until,
            restored_at,
        } => Item::Lease(internal::LeaseItem {
            lease_id: lease_id.0,
            ttl_ms: ttl.as_ms(),
            own: *own,
            deadline_ns: deadline.0,
            kept_until_ns: kept_until.map(|time| time.0),
            restored_at_ns: restored_at.map(|time| time.0),
        }),
        SnapshotItem::Instance(instance) => Item::Instance(internal::InstanceItem {
            instance: Some(Box::new(instance_to_proto(instance))),
        }),
        SnapshotItem::Tombstone {
            key,
            incarnation,
            expires_at,
        } => Item::Tombstone(internal::TombstoneItem {
            key: Some(key_to_proto(key)),
            incarnation: incarnation.0,
            until_ns: expires_at.0,
        }),
        SnapshotItem::Drain {
            key,
            process,
            expires_at,
        } => Item::Drain(internal::DrainItem {
            key: Some(key_to_proto(key)),
            until_ns: expires_at.0,
            process: process.as_ref().map(process_to_proto),
        }),
        SnapshotItem::CompactRevision(revision) => Item::CompactRevision(revision.0),
        SnapshotItem::LockDelay { key, until } => Item::LockDelay(internal::LockDelayItem {
            key: key.to_vec(),
            until_ns: until.0,
        }),
        SnapshotItem::Key(stored) => Item::Key(stored_key_to_proto(stored)),
        SnapshotItem::ServiceEvent(event) => Item::ServiceEvent(history::event_to_item(event)),
        SnapshotItem::KeyVersion(version) => Item::KeyVersion(history::version_to_item(version)),
        SnapshotItem::HistoryBounds(bounds) => Item::HistoryBounds(timeline::bounds_to_item(bounds)),
        SnapshotItem::Timeline(entry) => Item::Timeline(Box::new(timeline::entry_to_item(entry))),
        SnapshotItem::Rule(rule) => Item::Rule(Box::new(rule_to_proto(rule))),
        SnapshotItem::Weight {
            key,
            weight,
            expires_at,
        } => Item::Weight(internal::WeightItem {
            key: Some(key_to_proto(key)),
            weight: *weight,
            until_ns: expires_at.0,
        }),
        SnapshotItem::Request(request) => Item::Request(dedup_entry_to_proto(request)),
    };
    internal::SnapshotItem { item: Some(item) }
}

pub fn item_from_proto(item: internal::SnapshotItem) -> Result<SnapshotItem, DecodeError> {
    use internal::snapshot_item::Item;
    let item = match item.item {
        None => return Err(missing_field("item")),
        Some(Item::Format(format)) => SnapshotItem::Format(format_from_proto(format)),
        Some(Item::AnonymousGrants(request)) => SnapshotItem::Access(access::anonymous_grants_from_proto(request)?),
        Some(Item::AnonymousAccess(role)) => SnapshotItem::Access(access::anonymous_item_from_proto(role)?),
        Some(Item::Token(item)) => SnapshotItem::Access(access::token_item_from_proto(item)?),
        Some(Item::TokenCutoff(item)) => SnapshotItem::Access(access::cutoff_item_from_proto(&item)?),
        Some(Item::LeaseOwner(internal::LeaseOwnerItem { lease_id, owner })) => {
            SnapshotItem::Access(AccessItem::LeaseOwner(LeaseId(lease_id), LeaseOwner(owner)))
        }
        Some(Item::State(item)) => state_from_proto(item)?,
        Some(Item::Lease(internal::LeaseItem {
            lease_id,
            ttl_ms,
            own,
            deadline_ns,
            kept_until_ns,
            restored_at_ns,
        })) => SnapshotItem::Lease {
            lease_id: LeaseId(lease_id),
            ttl: decode_ttl("lease.ttl_ms", ttl_ms)?,
            own,
            deadline: LeaseTime(deadline_ns),
            kept_until: kept_until_ns.map(LeaseTime),
            restored_at: restored_at_ns.map(LeaseTime),
        },
        Some(Item::Instance(internal::InstanceItem { instance })) => {
            let instance = instance.ok_or_else(|| missing_field("instance.instance"))?;
            SnapshotItem::Instance(Arc::new(instance_from_proto(*instance)?))
        }
        Some(Item::Tombstone(internal::TombstoneItem {
            key,
            incarnation,
            until_ns,
        })) => SnapshotItem::Tombstone {
            key: decode_key("tombstone.key", key)?,
            incarnation: Incarnation(incarnation),
            expires_at: LeaseTime(until_ns),
        },
        Some(Item::Drain(internal::DrainItem { key, until_ns, process })) => SnapshotItem::Drain {
            key: decode_key("drain.key", key)?,
            process: process.map(process_from_proto).transpose()?,
            expires_at: LeaseTime(until_ns),
        },
        Some(Item::CompactRevision(revision)) => SnapshotItem::CompactRevision(Revision(revision)),
        Some(Item::LockDelay(internal::LockDelayItem { key, until_ns })) => SnapshotItem::LockDelay {
            key: key.into(),
            until: LeaseTime(until_ns),
        },
        Some(Item::Key(item)) => SnapshotItem::Key(stored_key_from_proto(item)),
        Some(Item::ServiceEvent(item)) => SnapshotItem::ServiceEvent(history::event_from_item(item)?),
        Some(Item::KeyVersion(item)) => SnapshotItem::KeyVersion(history::version_from_item(item)?),
        Some(Item::HistoryBounds(item)) => SnapshotItem::HistoryBounds(timeline::bounds_from_item(item)?),
        Some(Item::Timeline(item)) => SnapshotItem::Timeline(timeline::entry_from_item(*item)?),
        Some(Item::Rule(rule)) => SnapshotItem::Rule(rule_from_proto(*rule)?),
        Some(Item::Weight(internal::WeightItem { key, weight, until_ns })) => SnapshotItem::Weight {
            key: decode_key("weight.key", key)?,
            weight,
            expires_at: LeaseTime(until_ns),
        },
        Some(Item::Request(request)) => SnapshotItem::Request(dedup_entry_from_proto(request)?),
    };
    Ok(item)
}

fn process_to_proto(process: &Process) -> internal::ProcessItem {
    internal::ProcessItem {
        host: process.host.to_string(),
        port: process.port.into(),
        application: process.application.to_string(),
        other_ports: process.other_ports.iter().copied().map(u32::from).collect(),
    }
}

fn process_from_proto(item: internal::ProcessItem) -> Result<Process, InvalidSnapshot> {
    let port = |number| u16::try_from(number).map_err(|_| InvalidSnapshot(format!("a drain has the port {number}")));
    Ok(Process {
        host: item.host.into(),
        port: port(item.port)?,
        application: item.application.into(),
        other_ports: item.other_ports.into_iter().map(port).collect::<Result<_, _>>()?,
    })
}

fn state_to_proto(
    revision: Revision,
    clock: LeaseTime,
    next_lease_id: LeaseId,
    settings: &Settings,
) -> internal::StateItem {
    let Settings {
        max_instances,
        max_leases,
        max_instances_per_lease,
        max_tombstones,
        format_max,
        max_remembered_requests,
        max_total_key_bytes,
        namespace_quotas,
        expiry_guards,
        versioned_keys,
    } = settings;
    internal::StateItem {
        revision: revision.0,
        clock_ns: clock.0,
        next_lease_id: next_lease_id.0,
        max_instances: *max_instances,
        max_leases: *max_leases,
        max_instances_per_lease: *max_instances_per_lease,
        max_tombstones: *max_tombstones,
        format_max: *format_max,
        max_remembered_requests: *max_remembered_requests,
        max_total_key_bytes: Some(*max_total_key_bytes).filter(|limit| *limit != TOTAL_KEY_BYTES_MAX_DEFAULT),
        namespace_quotas: namespace_quotas.iter().map(quota_to_proto).collect(),
        expiry_guards: expiry_guards.iter().map(guard_to_proto).collect(),
        versioned_keys: versioned_keys.as_deref().map(prefixes_to_proto),
    }
}

fn state_from_proto(item: internal::StateItem) -> Result<SnapshotItem, DecodeError> {
    let internal::StateItem {
        revision,
        clock_ns,
        next_lease_id,
        max_instances,
        max_leases,
        max_instances_per_lease,
        max_tombstones,
        format_max,
        max_remembered_requests,
        max_total_key_bytes,
        namespace_quotas,
        expiry_guards,
        versioned_keys,
    } = item;
    Ok(SnapshotItem::State {
        revision: Revision(revision),
        clock: LeaseTime(clock_ns),
        next_lease_id: LeaseId(next_lease_id),
        settings: Settings {
            max_instances,
            max_leases,
            max_instances_per_lease,
            max_tombstones,
            format_max,
            max_remembered_requests,
            max_total_key_bytes: max_total_key_bytes.unwrap_or(TOTAL_KEY_BYTES_MAX_DEFAULT),
            ..scoped_settings(namespace_quotas, expiry_guards, versioned_keys)?
        },
    })
}

/// Returns settings with the given lists, and defaults for all other fields.
fn scoped_settings(
    namespace_quotas: Vec<v1::NamespaceQuota>,
    expiry_guards: Vec<v1::ExpiryGuard>,
    versioned_keys: Option<v1::KeyPrefixes>,
) -> Result<Settings, DecodeError> {
    let settings = v1::Settings {
        namespace_quotas,
        expiry_guards,
        versioned_keys,
        ..v1::Settings::default()
    };
    let path = Path::Root.field("state");
    let change = Validator::run_without_api_limits(|validator| Some(validator.settings_change(&path, settings)))?;
    Ok(change.applied_to(&Settings::default()))
}

/// Appends an item with its length prefix to `out`.
pub fn write_item(out: &mut Vec<u8>, item: &SnapshotItem) {
    let result = match item {
        SnapshotItem::Instance(record) => {
            let instance = encode_record(record);
            let instance = Some(RawInstanceItem { instance });
            RawSnapshotItem { instance }.encode_length_delimited(out)
        }
        other => item_to_proto(other).encode_length_delimited(out),
    };
    result.expect("writing to a Vec cannot fail");
}

/// Returns the SHA-256 hash of a state's snapshot items. Equal states have equal hashes.
pub fn state_hash(state: &State) -> [u8; 32] {
    let (mut hasher, mut bytes) = (Sha256::new(), Vec::new());
    for item in state.items() {
        bytes.clear();
        write_item(&mut bytes, &item);
        hasher.update(&bytes);
    }
    hasher.finalize().into()
}

/// Reads the items of a snapshot's body. Stops after the first error.
#[derive(Debug)]
pub struct ItemReader<R> {
    body: R,
    buffer: Vec<u8>,
    done: bool,
}

impl<R: Read> ItemReader<R> {
    /// Reads items from `body`, which should be buffered because length prefixes are read byte by byte.
    pub fn new(body: R) -> Self {
        Self {
            body,
            buffer: Vec::new(),
            done: false,
        }
    }

    /// Skips up to `count` items without decoding them.
    pub fn skip_items(&mut self, count: usize) -> Result<(), DecodeError> {
        (0..count).try_for_each(|_| self.read_bytes().map(drop))
    }

    fn read_item(&mut self) -> Result<Option<SnapshotItem>, DecodeError> {
        self.read_bytes()?
            .map(|bytes| item_from_proto(decode_strict(bytes)?))
            .transpose()
    }

    /// Reads the next encoded item. Returns `None` at the end of the body.
    fn read_bytes(&mut self) -> Result<Option<&[u8]>, DecodeError> {
        let Some(length) = self.read_length()? else {
            return Ok(None);
        };
        let valid_length = usize::try_from(length).ok().filter(|&length| length <= ITEM_MAX_BYTES);
        let length = valid_length.ok_or_else(|| item_too_long_error(length))?;
        self.buffer.resize(length, 0);
        self.body.read_exact(&mut self.buffer)?;
        Ok(Some(&self.buffer))
    }

    /// Reads the next length prefix. Returns `None` at the end of the body.
    fn read_length(&mut self) -> Result<Option<u64>, DecodeError> {
        let mut length = 0_u64;
        for shift in (0..64).step_by(7) {
            let mut byte = [0];
            match self.body.read_exact(&mut byte) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && shift == 0 => return Ok(None),
                Err(error) => return Err(error.into()),
            }
            let [byte] = byte;
            length |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(Some(length));
            }
        }
        Err(item_too_long_error(u64::MAX))
    }
}

fn item_too_long_error(claimed: u64) -> DecodeError {
    let limit = ITEM_MAX_BYTES;
    DecodeError::ItemTooLong { claimed, limit }
}

impl<R: Read> Iterator for ItemReader<R> {
    type Item = Result<SnapshotItem, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.done {
            return None;
        }
        let item = self.read_item().transpose();
        self.done = !matches!(item, Some(Ok(_)));
        item
    }
}
