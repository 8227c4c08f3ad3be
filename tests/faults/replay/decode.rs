//! Decodes the log entries in a history, and converts commands back to client requests.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use roster_core::{
    model::{
        Incarnation, InstanceId, InstanceKey, InstanceSpec, LeaseId, LeaseMode, LeaseTime, Namespace, RequestId,
        Revision, ServiceName, Status, Tags, Text, Ttl,
    },
    registry::{self, BatchRegister, Command, Deregister, Entry, Register, Update},
    wire::{internal, log::entry_from_proto},
};

use super::decode_txn::txn_to_command;
use crate::history::{self, MARK_KEY, Mark, Request};

/// Decodes an entry from either its protobuf or its hand-written form.
///
/// # Errors
/// The entry is malformed.
pub fn decode_entry(entry: &history::Entry) -> Result<Entry, String> {
    if let Some(encoded) = &entry.encoded {
        let bytes = from_hex(encoded).ok_or("invalid hex")?;
        let entry = internal::Entry::decode(bytes.as_slice()).map_err(|error| error.to_string())?;
        return entry_from_proto(entry).map_err(|error| error.to_string());
    }
    let mut renewals: Vec<LeaseId> = entry.renewals.iter().map(|id| LeaseId(id.unsigned_abs())).collect();
    renewals.sort_unstable();
    renewals.dedup();
    let ids = entry
        .request_ids
        .iter()
        .map(|id| (!id.is_empty()).then(|| RequestId::from_text(id)));
    let requests = entry.commands.iter().zip(ids.chain(std::iter::repeat(None)));
    let requests = requests.map(|(request, id)| {
        let with_id = |command: Command| registry::Request {
            id: id.map(|id| command.scoped_id(id)),
            ..command.into()
        };
        request_to_command(request).map(with_id)
    });
    let txns = entry
        .txns
        .iter()
        .map(|txn| Ok(Command::Txn(txn_to_command(txn)).into()));
    Ok(Entry {
        stamp: LeaseTime(entry.stamp_ns),
        wall_ms: 0,
        renewals,
        requests: requests.chain(txns).collect::<Result<_, _>>()?,
    })
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    if !text.is_ascii() || !text.len().is_multiple_of(2) {
        return None;
    }
    let bytes = (0..text.len()).step_by(2);
    bytes.map(|at| u8::from_str_radix(&text[at..at + 2], 16).ok()).collect()
}

/// Converts a request from a hand-written history to a command, filling in defaults for the missing fields.
pub(super) fn request_to_command(request: &Request) -> Result<Command, String> {
    Ok(match request {
        Request::Register {
            key,
            incarnation,
            hold,
            mark,
            expected,
        } => Command::Register(Register {
            instance: instance_spec(key, *incarnation, mark)?,
            lease_mode: lease_mode_to_model(*hold)?,
            expected_mod_revision: expected.map(to_revision),
        }),
        Request::BatchRegister {
            keys,
            incarnation,
            hold,
            mark,
        } => Command::BatchRegister(BatchRegister {
            instances: keys
                .iter()
                .map(|key| instance_spec(key, *incarnation, mark))
                .collect::<Result<_, _>>()?,
            lease_mode: lease_mode_to_model(*hold)?,
        }),
        Request::Update {
            key,
            incarnation,
            mark,
            expected,
        } => Command::Update(Update {
            key: parse_key(key)?,
            status: None,
            weight: None,
            version: None,
            add_tags: BTreeSet::new(),
            remove_tags: BTreeSet::new(),
            set_metadata: metadata_with_mark(mark),
            remove_metadata: BTreeSet::new(),
            expected_mod_revision: expected.map(to_revision),
            incarnation: Incarnation(incarnation.unsigned_abs()),
        }),
        Request::Deregister {
            key,
            incarnation,
            expected,
        } => Command::Deregister(Deregister {
            key: parse_key(key)?,
            expected_mod_revision: expected.map(to_revision),
            incarnation: Incarnation(incarnation.unsigned_abs()),
            lease_id: None,
            failure: None,
        }),
        Request::Grant { lease, ttl_ms } => Command::GrantLease {
            lease_id: Some(LeaseId(lease.unsigned_abs())),
            ttl: parse_ttl(*ttl_ms)?,
        },
        Request::Revoke { lease } => Command::RevokeLease {
            lease_id: LeaseId(lease.unsigned_abs()),
        },
        Request::Renew { .. } | Request::Get { .. } | Request::List { .. } | Request::Overview { .. } => {
            return Err("invalid command: reads and renewals can't appear as commands in the log".into());
        }
    })
}

fn to_revision(revision: i64) -> Revision {
    Revision(revision.unsigned_abs())
}

fn metadata_with_mark(mark: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(MARK_KEY.to_owned(), mark.to_owned())])
}

fn parse_ttl(ms: u64) -> Result<Ttl, String> {
    Ttl::from_ms(ms).map_err(|error| error.to_string())
}

fn lease_mode_to_model(hold: history::LeaseMode) -> Result<LeaseMode, String> {
    Ok(match hold {
        history::LeaseMode::Own { ttl_ms } => LeaseMode::Dedicated {
            ttl: parse_ttl(ttl_ms)?,
        },
        history::LeaseMode::Lease(lease) => LeaseMode::Shared {
            lease_id: LeaseId(lease.unsigned_abs()),
        },
        history::LeaseMode::Permanent => LeaseMode::Permanent,
    })
}

fn instance_spec(key: &str, incarnation: i64, mark: &str) -> Result<InstanceSpec, String> {
    Ok(InstanceSpec {
        key: parse_key(key)?,
        address: Default::default(),
        ports: Box::default(),
        weight: 100,
        region: Default::default(),
        zone: Default::default(),
        version: Default::default(),
        tags: Tags::default(),
        metadata: metadata_with_mark(mark).into_iter().collect(),
        status: Status::Up,
        incarnation: Incarnation(incarnation.unsigned_abs()),
        annotations: Default::default(),
    })
}

pub(super) fn parse_key(text: &str) -> Result<InstanceKey, String> {
    let parts: Vec<&str> = text.splitn(3, '/').collect();
    let [namespace, service, id] = parts[..] else {
        return Err(format!("invalid key {text:?}: expected namespace/service/id"));
    };
    let describe_error = |error: roster_core::model::NameError| format!("{text:?}: {error}");
    Ok(InstanceKey::new(
        Namespace::parse(namespace).map_err(describe_error)?,
        ServiceName::parse(service).map_err(describe_error)?,
        InstanceId::parse(id).map_err(describe_error)?,
    ))
}

/// Converts a command back to the client's request. Returns `None` for transactions on keys, and for the commands
/// that test clients never send.
#[must_use]
pub fn command_to_request(command: &Command) -> Option<Request> {
    let mark = |spec: &InstanceSpec| -> Mark { spec.metadata.get(MARK_KEY).map(Text::to_string).unwrap_or_default() };
    let expected = |revision: Option<Revision>| revision.map(Revision::as_i64);
    Some(match command {
        Command::Register(register) => Request::Register {
            key: register.instance.key.to_string(),
            incarnation: register.instance.incarnation.as_i64(),
            hold: lease_mode_from_model(register.lease_mode),
            mark: mark(&register.instance),
            expected: expected(register.expected_mod_revision),
        },
        Command::BatchRegister(batch) => Request::BatchRegister {
            keys: batch.instances.iter().map(|spec| spec.key.to_string()).collect(),
            incarnation: batch.instances.first().map_or(0, |spec| spec.incarnation.as_i64()),
            hold: lease_mode_from_model(batch.lease_mode),
            mark: batch.instances.first().map(mark).unwrap_or_default(),
        },
        Command::Update(update) => Request::Update {
            key: update.key.to_string(),
            incarnation: update.incarnation.as_i64(),
            mark: update.set_metadata.get(MARK_KEY).cloned().unwrap_or_default(),
            expected: expected(update.expected_mod_revision),
        },
        Command::Deregister(deregister) => Request::Deregister {
            key: deregister.key.to_string(),
            incarnation: deregister.incarnation.as_i64(),
            expected: expected(deregister.expected_mod_revision),
        },
        Command::GrantLease { lease_id, ttl } => Request::Grant {
            lease: lease_id.map_or(0, LeaseId::as_i64),
            ttl_ms: ttl.as_ms(),
        },
        Command::RevokeLease { lease_id } => Request::Revoke {
            lease: lease_id.as_i64(),
        },
        Command::SetFormat(_)
        | Command::ChangeSettings(_)
        | Command::BatchDeregister(_)
        | Command::Txn(_)
        | Command::Zookeeper(_)
        | Command::Compact(_)
        | Command::EraseKeyVersions(_)
        | Command::ChangeAccess(_)
        | Command::GrantOwnedLease { .. }
        | Command::Drain(_)
        | Command::SetRule { .. }
        | Command::ClearRule { .. }
        | Command::Dismiss(_)
        | Command::AnnounceMemberChange(_)
        | Command::Undrain(_) => {
            return None;
        }
    })
}

fn lease_mode_from_model(hold: LeaseMode) -> history::LeaseMode {
    match hold {
        LeaseMode::Dedicated { ttl } => history::LeaseMode::Own { ttl_ms: ttl.as_ms() },
        LeaseMode::Shared { lease_id } => history::LeaseMode::Lease(lease_id.as_i64()),
        LeaseMode::Permanent => history::LeaseMode::Permanent,
    }
}
