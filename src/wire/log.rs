//! Log records: `roster.internal.v1.LogRecord`, `Entry` and `Command`.
//!
//! ```text
//! LogRecord { term, leader_id, index, payload }     payload = Blank | Entry | Membership
//! Entry     { stamp_ns, wall_ms, renewal_deltas, commands }
//! ```
//!
//! Decoding checks names, ranges, the order of renewals and the size of batches, but not the limits of single records
//! (see [`super::instance`]).

use bytes::Bytes;
use prost::Message as _;

use super::{
    DecodeError, decode_known,
    deltas::ids_to_deltas,
    field::{Fields, Path},
    instance::{Bounds, key_to_proto, spec_to_proto, status_to_proto},
    internal,
    settings::change_to_proto,
    v1,
    writer::Writer,
};
use crate::{
    model::{
        Hold, Incarnation, InstanceSpec, LeaseId, LeaseTime, LogIndex, NodeId, RequestId, Revision, Term, Ttl,
        limits::BATCH_MAX,
    },
    registry::{BatchRegister, Command, Deregister, Entry, Format, Register, Request, Update},
};

/// The maximum size of a Register without its record: the hold, the expected revision and the length prefixes.
const REGISTER_BYTES: usize = 71;
/// The field number of `Command.request_id`.
const REQUEST_ID_TAG: u32 = 15;
/// The field number of `Command.request_checksum`.
const REQUEST_CHECKSUM_TAG: u32 = 14;
/// The estimated size of an entry's log record without renewals and commands.
const ENTRY_BYTES: usize = 64;
/// The space for the tag and the length prefix of a command.
const FIELD_BYTES: usize = 5;

/// A record of the Raft log.
#[derive(Clone, Debug, PartialEq)]
pub struct LogRecord {
    /// The term in which the record was created.
    pub term: Term,
    /// The leader of that term.
    pub leader_id: NodeId,
    /// The index of the record in the log.
    pub index: LogIndex,
    /// The content of the record.
    pub payload: LogPayload,
}

/// The content of a log record.
#[derive(Clone, Debug, PartialEq)]
pub enum LogPayload {
    /// The first record of a term.
    Blank,
    /// An entry, which the registry applies.
    Entry(Entry),
    /// The configuration of the cluster from this record on. `raft` decodes it.
    Membership(internal::Membership),
}

/// Encodes a record.
#[must_use]
pub fn encode_record(record: &LogRecord) -> Bytes {
    record_to_proto(record).encode_to_vec().into()
}

/// Decodes a record.
///
/// # Errors
/// The bytes are malformed, or the record violates the rules of the model.
pub fn decode_record(bytes: &[u8]) -> Result<LogRecord, DecodeError> {
    record_from_proto(decode_known(bytes)?)
}

/// Converts a record to a message.
#[must_use]
pub fn record_to_proto(record: &LogRecord) -> internal::LogRecord {
    use internal::log_record::Payload;
    let payload = match &record.payload {
        LogPayload::Blank => Payload::Blank(internal::Blank {}),
        LogPayload::Entry(entry) => Payload::Entry(entry_to_proto(entry)),
        LogPayload::Membership(membership) => Payload::Membership(membership.clone()),
    };
    internal::LogRecord {
        term: record.term.0,
        leader_id: record.leader_id.0,
        index: record.index.0,
        payload: Some(payload),
    }
}

/// Reads a record from a message.
///
/// # Errors
/// The record violates the rules of the model.
pub fn record_from_proto(record: internal::LogRecord) -> Result<LogRecord, DecodeError> {
    use internal::log_record::Payload;
    let internal::LogRecord {
        term,
        leader_id,
        index,
        payload,
    } = record;
    let payload = match payload {
        Some(Payload::Blank(internal::Blank {})) => LogPayload::Blank,
        Some(Payload::Entry(entry)) => LogPayload::Entry(entry_from_proto(entry)?),
        Some(Payload::Membership(membership)) => LogPayload::Membership(membership),
        None => return Err(unset("payload")),
    };
    Ok(LogRecord {
        term: Term(term),
        leader_id: NodeId(leader_id),
        index: LogIndex(index),
        payload,
    })
}

pub(super) fn unset(field: &str) -> DecodeError {
    super::FieldErrors::one(
        &Path::Root.field(field),
        "is missing, or has a type that this version does not know",
    )
    .into()
}

/// Converts an entry to a message. Its renewals must be ascending and unique.
#[must_use]
pub fn entry_to_proto(entry: &Entry) -> internal::Entry {
    let Entry {
        stamp,
        wall_ms,
        renewals,
        requests,
    } = entry;
    internal::Entry {
        stamp_ns: stamp.0,
        wall_ms: *wall_ms,
        renewal_deltas: ids_to_deltas(renewals),
        commands: requests.iter().map(request_to_proto).collect(),
    }
}

/// Reads an entry from a message.
///
/// # Errors
/// The entry violates the rules of the model.
pub fn entry_from_proto(entry: internal::Entry) -> Result<Entry, DecodeError> {
    let internal::Entry {
        stamp_ns,
        wall_ms,
        renewal_deltas,
        commands,
    } = entry;
    let entry = Fields::check(|fields| {
        let renewals = fields.lease_ids(&Path::Root.field("renewal_deltas"), &renewal_deltas);
        let count = commands.len();
        let mut requests = Vec::with_capacity(count);
        for (index, command) in commands.into_iter().enumerate() {
            requests.extend(fields.request(&Path::Root.field("commands").item(index), command));
        }
        let requests = (requests.len() == count).then_some(requests);
        Some(Entry {
            stamp: LeaseTime(stamp_ns),
            wall_ms,
            renewals: renewals?,
            requests: requests?,
        })
    })?;
    Ok(entry)
}

/// Converts a request to a message.
#[must_use]
pub fn request_to_proto(request: &Request) -> internal::Command {
    use internal::command::Command as Proto;
    let Request { id, checksum, command } = request;
    let sent = match command {
        Command::Register(Register {
            instance,
            hold,
            expected_mod_revision,
        }) => Proto::Register(internal::Register {
            instance: Some(spec_to_proto(instance)),
            hold: Some(hold_to_proto(*hold)),
            expected_mod_revision: expected_mod_revision.map(|revision| revision.0),
        }),
        Command::BatchRegister(BatchRegister { instances, hold }) => Proto::BatchRegister(internal::BatchRegister {
            instances: instances.iter().map(spec_to_proto).collect(),
            hold: Some(hold_to_proto(*hold)),
        }),
        Command::Update(update) => Proto::Update(update_to_proto(update)),
        Command::Deregister(Deregister {
            key,
            expected_mod_revision,
            incarnation,
            lease_id,
        }) => Proto::Deregister(internal::Deregister {
            key: Some(key_to_proto(key)),
            expected_mod_revision: expected_mod_revision.map(|revision| revision.0),
            incarnation: incarnation.0,
            lease_id: lease_id.map_or(0, |id| id.0),
        }),
        Command::GrantLease { lease_id, ttl } => Proto::GrantLease(internal::GrantLease {
            lease_id: lease_id.map_or(0, |id| id.0),
            ttl_ms: ttl.as_ms(),
        }),
        Command::RevokeLease { lease_id } => Proto::RevokeLease(internal::RevokeLease { lease_id: lease_id.0 }),
        Command::SetFormat(format) => Proto::SetFormat(format_to_proto(format)),
        Command::ChangeSettings(change) => Proto::ChangeSettings(change_to_proto(change)),
    };
    internal::Command {
        command: Some(sent),
        request_id: request_id_to_proto(*id),
        request_checksum: *checksum,
    }
}

pub(super) fn format_to_proto(format: &Format) -> internal::SetFormat {
    let Format { number, version } = format;
    internal::SetFormat {
        format: *number,
        version: version.clone(),
    }
}

pub(super) fn format_from_proto(format: internal::SetFormat) -> Format {
    let internal::SetFormat { format, version } = format;
    Format {
        number: format,
        version,
    }
}

pub(super) fn request_id_to_proto(id: Option<RequestId>) -> Bytes {
    id.map_or_else(Bytes::new, |RequestId(bytes)| Bytes::copy_from_slice(&bytes))
}

/// Encodes a request, as the log and forwarded calls contain it.
#[must_use]
pub fn request_to_bytes(request: &Request) -> Bytes {
    let mut writer = match &request.command {
        Command::Register(register) => {
            let mut writer = Writer::with_capacity(REGISTER_BYTES + register.instance.encoded_bytes());
            writer.message(1, |message| message.register(register));
            writer
        }
        Command::BatchRegister(batch) => {
            let specs = batch.instances.iter().map(InstanceSpec::encoded_bytes);
            let mut writer = Writer::with_capacity(specs.map(|bytes| bytes + REGISTER_BYTES).sum());
            writer.message(2, |message| message.batch_register(batch));
            writer
        }
        _ => return request_to_proto(request).encode_to_vec().into(),
    };
    writer.fixed32(REQUEST_CHECKSUM_TAG, request.checksum);
    if let Some(RequestId(bytes)) = &request.id {
        writer.block(REQUEST_ID_TAG, bytes);
    }
    writer.into_bytes()
}

/// Decodes a request.
///
/// # Errors
/// The bytes are malformed, or the request violates the rules of the model.
pub fn request_from_bytes(bytes: &[u8]) -> Result<Request, DecodeError> {
    request_from_proto(decode_known(bytes)?)
}

/// Encodes the log record of an entry whose commands are already encoded.
#[must_use]
pub fn entry_record(term: Term, index: LogIndex, entry: &Entry, commands: &[Bytes]) -> Bytes {
    let Entry {
        stamp,
        wall_ms,
        renewals,
        requests: _,
    } = entry;
    let bytes: usize = commands.iter().map(|command| command.len() + FIELD_BYTES).sum();
    let mut writer = Writer::with_capacity(ENTRY_BYTES + bytes + renewals.len());
    writer.number(1, term.0);
    writer.number(3, index.0);
    writer.message(5, |message| {
        message.number(1, stamp.0);
        message.number(2, *wall_ms);
        message.packed(3, ids_to_deltas(renewals).into_iter());
        for command in commands {
            message.block(4, command);
        }
    });
    writer.into_bytes()
}

/// Reads a request from a message.
///
/// # Errors
/// The request violates the rules of the model.
pub fn request_from_proto(command: internal::Command) -> Result<Request, DecodeError> {
    Ok(Fields::check(|fields| fields.request(&Path::Root, command))?)
}

fn hold_to_proto(hold: Hold) -> internal::Hold {
    use internal::hold::Hold as Proto;
    let hold = match hold {
        Hold::Own { ttl } => Proto::OwnTtlMs(ttl.as_ms()),
        Hold::Shared { lease_id } => Proto::LeaseId(lease_id.0),
        Hold::Permanent => Proto::Permanent(true),
    };
    internal::Hold { hold: Some(hold) }
}

fn update_to_proto(update: &Update) -> internal::Update {
    let Update {
        key,
        status,
        weight,
        version,
        add_tags,
        remove_tags,
        set_metadata,
        remove_metadata,
        expected_mod_revision,
        incarnation,
    } = update;
    internal::Update {
        key: Some(key_to_proto(key)),
        status: status.map_or(v1::instance::Status::Unspecified, status_to_proto).into(),
        weight: *weight,
        version: version.clone(),
        add_tags: add_tags.iter().cloned().collect(),
        remove_tags: remove_tags.iter().cloned().collect(),
        set_metadata: set_metadata.clone(),
        remove_metadata: remove_metadata.iter().cloned().collect(),
        expected_mod_revision: expected_mod_revision.map(|revision| revision.0),
        incarnation: incarnation.0,
    }
}

impl Fields {
    fn request(&mut self, path: &Path<'_>, request: internal::Command) -> Option<Request> {
        let internal::Command {
            command,
            request_id,
            request_checksum,
        } = request;
        let id = self.request_id(&path.field("request_id"), &request_id);
        let command = self.command(path, command);
        Some(Request {
            id: id?,
            checksum: request_checksum,
            command: command?,
        })
    }

    /// Checks a request id, which has 16 bytes or none.
    pub(super) fn request_id(&mut self, path: &Path<'_>, bytes: &[u8]) -> Option<Option<RequestId>> {
        match bytes.try_into() {
            Ok(bytes) => Some(Some(RequestId(bytes))),
            Err(_) if bytes.is_empty() => Some(None),
            Err(_) => self.reject(path, format_args!("has {} bytes; expected 16", bytes.len())),
        }
    }

    fn command(&mut self, path: &Path<'_>, command: Option<internal::command::Command>) -> Option<Command> {
        use internal::command::Command as Proto;
        match self.required(path, command)? {
            Proto::Register(internal::Register {
                instance,
                hold,
                expected_mod_revision,
            }) => {
                let path = path.field("register");
                let instance = self.written_spec(&path.field("instance"), instance);
                let hold = self.hold(&path.field("hold"), hold);
                Some(Command::Register(Register {
                    instance: instance?,
                    hold: hold?,
                    expected_mod_revision: expected_mod_revision.map(Revision),
                }))
            }
            Proto::BatchRegister(batch) => self
                .batch(&path.field("batch_register"), batch)
                .map(Command::BatchRegister),
            Proto::Update(update) => self.update(&path.field("update"), update).map(Command::Update),
            Proto::Deregister(internal::Deregister {
                key,
                expected_mod_revision,
                incarnation,
                lease_id,
            }) => {
                let key = self.key(&path.field("deregister").field("key"), key);
                Some(Command::Deregister(Deregister {
                    key: key?,
                    expected_mod_revision: expected_mod_revision.map(Revision),
                    incarnation: Incarnation(incarnation),
                    lease_id: some_lease(lease_id),
                }))
            }
            Proto::GrantLease(internal::GrantLease { lease_id, ttl_ms }) => {
                let ttl = self.accept(&path.field("grant_lease").field("ttl_ms"), Ttl::from_ms(ttl_ms));
                Some(Command::GrantLease {
                    lease_id: some_lease(lease_id),
                    ttl: ttl?,
                })
            }
            Proto::RevokeLease(internal::RevokeLease { lease_id }) => Some(Command::RevokeLease {
                lease_id: LeaseId(lease_id),
            }),
            Proto::SetFormat(format) => Some(Command::SetFormat(format_from_proto(format))),
            Proto::ChangeSettings(change) => self
                .settings_change(&path.field("change_settings"), change)
                .map(Command::ChangeSettings),
        }
    }

    fn batch(&mut self, path: &Path<'_>, batch: internal::BatchRegister) -> Option<BatchRegister> {
        let internal::BatchRegister { instances: sent, hold } = batch;
        let instances_path = path.field("instances");
        let count = sent.len();
        self.at_most(&instances_path, count, BATCH_MAX)?;
        let mut instances = Vec::with_capacity(count);
        for (index, instance) in sent.into_iter().enumerate() {
            instances.extend(self.written_spec(&instances_path.item(index), Some(instance)));
        }
        let hold = match self.hold(&path.field("hold"), hold) {
            Some(Hold::Own { .. }) => self.reject(&path.field("hold"), "must be shared or permanent in a batch"),
            hold => hold,
        };
        let instances = (instances.len() == count).then_some(instances);
        Some(BatchRegister {
            instances: instances?,
            hold: hold?,
        })
    }

    fn update(&mut self, path: &Path<'_>, update: internal::Update) -> Option<Update> {
        let internal::Update {
            key,
            status,
            weight,
            version,
            add_tags,
            remove_tags,
            set_metadata,
            remove_metadata,
            expected_mod_revision,
            incarnation,
        } = update;
        let key = self.key(&path.field("key"), key);
        let status = self.status(&path.field("status"), status);
        let weight = match weight {
            None => Some(None),
            Some(weight) => self.weight(&path.field("weight"), weight).map(Some),
        };
        Some(Update {
            key: key?,
            status: status?,
            weight: weight?,
            version,
            add_tags: add_tags.into_iter().collect(),
            remove_tags: remove_tags.into_iter().collect(),
            set_metadata,
            remove_metadata: remove_metadata.into_iter().collect(),
            expected_mod_revision: expected_mod_revision.map(Revision),
            incarnation: Incarnation(incarnation),
        })
    }

    fn hold(&mut self, path: &Path<'_>, hold: Option<internal::Hold>) -> Option<Hold> {
        use internal::hold::Hold as Proto;
        match self.required(path, hold.and_then(|hold| hold.hold))? {
            Proto::OwnTtlMs(ms) => self
                .accept(&path.field("own_ttl_ms"), Ttl::from_ms(ms))
                .map(|ttl| Hold::Own { ttl }),
            Proto::LeaseId(0) => self.reject(&path.field("lease_id"), "must not be 0"),
            Proto::LeaseId(id) => Some(Hold::Shared { lease_id: LeaseId(id) }),
            Proto::Permanent(permanent) => self
                .must_be_true(&path.field("permanent"), permanent)
                .map(|()| Hold::Permanent),
        }
    }

    fn written_spec(&mut self, path: &Path<'_>, instance: Option<v1::Instance>) -> Option<InstanceSpec> {
        let instance = self.required(path, instance)?;
        self.spec(path, instance, Bounds::Types)
    }
}

fn some_lease(id: u64) -> Option<LeaseId> {
    (id > 0).then_some(LeaseId(id))
}
