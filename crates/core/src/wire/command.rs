//! Encodes and decodes commands (see `command.proto`).
//!
//! The Raft log stores each write as its API request message. The receiving node validates and encodes the request once
//! ([`Write::new`]). All other nodes decode it with the same functions ([`Write::decode`]), so they get the same
//! command. The defaults that these functions fill in are therefore part of the log's [format](crate::wire::FORMAT).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;

pub use super::internal::command::Request as WriteRequest;
use super::{
    DecodeError, FieldErrors,
    decode::decode_strict,
    field::{Path, Validator, normalize_address},
    history::author_to_proto,
    internal,
    settings::{format_from_proto, format_to_proto},
    v1,
};
use crate::{
    model::{
        Author, Incarnation, InstanceId, LeaseId, LeaseMode, LeaseOwner, NodeId, RequestId, Revision, TokenName, Ttl,
        limits::{BATCH_SIZE_MAX, LABEL_MAX_BYTES, METADATA_ENTRIES_MAX, REQUEST_ID_MAX_BYTES},
    },
    registry::{AccessChange, BatchRegister, Command, Deregister, Failure, Format, Register, Request, Update},
};

/// The encoded size of the request id field (18 bytes) and the checksum field (5 bytes).
const DEDUP_FIELDS_BYTES: usize = 18 + 5;

/// A validated write request, in both decoded and encoded form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The decoded write, for the state machine. Boxed because it passes through several futures and queues.
    pub request: Box<Request>,
    /// The encoded `roster.internal.v1.Command`, which is forwarded to the leader and stored in the log.
    pub encoded: Bytes,
}

impl Write {
    /// Validates a client's request. Missing instance ids are derived from the `request_id`, so that retries register
    /// the same instance. Without a `request_id`, `random_id` generates the id.
    pub fn new(message: WriteRequest, random_id: impl FnMut() -> InstanceId) -> Result<Self, FieldErrors> {
        Validator::run(|validator| Self::validate(validator, message, random_id))
    }

    /// Validates the grant of a lease for etcd's API, which allows more ids and longer TTLs than Roster's own.
    pub fn etcd_grant(message: WriteRequest) -> Result<Self, FieldErrors> {
        let no_id = || unreachable!("a grant never generates an instance id");
        Validator::run_without_api_limits(|validator| Self::validate(validator, message, no_id))
    }

    fn validate(
        validator: &mut Validator,
        mut message: WriteRequest,
        mut random_id: impl FnMut() -> InstanceId,
    ) -> Option<Self> {
        let id = message.take_request_id();
        let id = validator.text(&Path::Root.field("request_id"), id, REQUEST_ID_MAX_BYTES);
        let id = id.filter(|id| !id.is_empty()).map(|id| RequestId::from_text(&id));
        for (index, instance) in message.instances().iter_mut().enumerate().take(BATCH_SIZE_MAX) {
            if let Some(key) = instance.key.as_mut().filter(|key| key.id.is_empty()) {
                key.id = id.map_or_else(|| random_id().to_string(), |id| id.derive_instance_id(index));
            }
            // The other nodes apply the encoded addresses as they are.
            normalize_address(&mut instance.address);
            for port in &mut instance.ports {
                normalize_address(&mut port.address);
            }
        }
        message.rule_address().into_iter().for_each(normalize_address);
        let encoded = encode(&message);
        let checksum = id.map_or(0, |_| message.checksum(&encoded));
        let command = validator.command(message)?;
        let id = id.map(|id| command.scoped_id(id));
        let encoded = append_id(encoded, id, checksum);
        let request = Box::new(Request {
            id,
            checksum,
            ..command.into()
        });
        Some(Self { request, encoded })
    }

    /// Names the author of a write that has none. Needs log format 3.
    #[must_use]
    pub fn with_author(mut self, author: Author) -> Self {
        let field = internal::Command {
            author: author_to_proto(&author),
            ..Default::default()
        };
        let mut encoded = Vec::with_capacity(self.encoded.len() + field.encoded_len());
        encoded.extend_from_slice(&self.encoded);
        field.encode(&mut encoded).expect("writing to a Vec cannot fail");
        (self.encoded, self.request.author) = (encoded.into(), author);
        self
    }

    /// Creates the write that upgrades the cluster's format.
    pub fn set_format(format: Format) -> Self {
        let encoded = encode(&WriteRequest::SetFormat(format_to_proto(&format))).into();
        let request = Box::new(Command::SetFormat(format).into());
        Self { request, encoded }
    }

    /// Creates the write that revokes a token if it has expired.
    pub fn expire_token(name: TokenName) -> Self {
        let encoded = encode(&WriteRequest::ExpireToken(name.to_string())).into();
        let request = Box::new(Command::ChangeAccess(AccessChange::ExpireToken(name)).into());
        Self { request, encoded }
    }

    /// Decodes a write that another node has validated.
    pub fn decode(encoded: Bytes) -> Result<Self, DecodeError> {
        let request = Box::new(decode_request(encoded.clone())?);
        Ok(Self { request, encoded })
    }
}

/// Decodes a `Command` that another node has validated.
pub(super) fn decode_request(encoded: Bytes) -> Result<Request, DecodeError> {
    let internal::Command {
        request,
        request_id,
        request_checksum: checksum,
        author,
    } = decode_strict(encoded)?;
    Ok(Validator::run_without_api_limits(|validator| {
        let id = validator.request_id(&Path::Root.field("request_id"), &request_id)?;
        let message = validator.required(&Path::Root.field("request"), request)?;
        let command = validator.command(message)?;
        let author = validator.author(author)?;
        Some(Request {
            id,
            checksum,
            command,
            author,
        })
    })?)
}

/// Encodes a `Command` without a request id.
fn encode(message: &WriteRequest) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(message.encoded_len() + DEDUP_FIELDS_BYTES);
    message.encode(&mut encoded);
    encoded
}

/// Appends a request id and the checksum of the request to an encoded `Command`.
fn append_id(mut encoded: Vec<u8>, id: Option<RequestId>, checksum: u32) -> Bytes {
    let Some(RequestId(id)) = id else {
        return encoded.into();
    };
    // Protobuf merges concatenated messages, so the deduplication fields can be appended without re-encoding.
    let dedup_fields = internal::Command {
        request: None,
        request_id: Bytes::copy_from_slice(&id),
        request_checksum: checksum,
        author: None,
    };
    dedup_fields.encode(&mut encoded).expect("writing to a Vec cannot fail");
    encoded.into()
}

impl WriteRequest {
    /// Leaves out the failure of an instance, because a retry may reach a node that drops it.
    fn checksum(&self, encoded: &[u8]) -> u32 {
        match self {
            Self::Deregister(request) if !request.failure.is_empty() => {
                let plain = v1::DeregisterRequest {
                    failure: String::new(),
                    overdue: false,
                    ..request.clone()
                };
                crc32c::crc32c(&encode(&Self::Deregister(plain)))
            }
            _ => crc32c::crc32c(encoded),
        }
    }

    /// Takes the `request_id` out of the message. The log stores only a hash of the id.
    fn take_request_id(&mut self) -> String {
        std::mem::take(match self {
            Self::Register(request) => &mut request.request_id,
            Self::BatchRegister(request) => &mut request.request_id,
            Self::Update(request) => &mut request.request_id,
            Self::Deregister(request) => &mut request.request_id,
            Self::GrantLease(request) => &mut request.request_id,
            Self::RevokeLease(request) => &mut request.request_id,
            Self::ChangeSettings(request) => &mut request.request_id,
            Self::CreateToken(request) => &mut request.request_id,
            Self::UpdateToken(request) => &mut request.request_id,
            Self::RevokeToken(request) => &mut request.request_id,
            Self::SetAnonymousAccess(request) => &mut request.request_id,
            Self::GrantOwnedLease(request) => &mut request.grant.get_or_insert_default().request_id,
            Self::Drain(request) => &mut request.request_id,
            Self::Undrain(request) => &mut request.request_id,
            Self::SetRule(request) => &mut request.request_id,
            Self::ClearRule(request) => &mut request.request_id,
            Self::Dismiss(request) => &mut request.request_id,
            Self::EraseKeyVersions(request) => &mut request.request_id,
            Self::Txn(request) => &mut request.request_id,
            Self::Zookeeper(request) => &mut request.request_id,
            Self::SetFormat(_)
            | Self::BatchDeregister(_)
            | Self::Compact(_)
            | Self::ExpireToken(_)
            | Self::AnnounceMemberChange(_) => {
                return String::new();
            }
        })
    }

    fn rule_address(&mut self) -> Option<&mut String> {
        let target = match self {
            Self::SetRule(request) => request.rule.as_mut()?.target.as_mut()?,
            Self::ClearRule(request) => request.target.as_mut()?,
            _ => return None,
        };
        match &mut target.kind {
            Some(v1::rule_target::Kind::Address(address)) => Some(address),
            _ => None,
        }
    }

    fn instances(&mut self) -> &mut [v1::Instance] {
        match self {
            Self::Register(request) => request.instance.as_mut_slice(),
            Self::BatchRegister(request) => &mut request.instances,
            _ => &mut [],
        }
    }
}

impl Validator {
    fn command(&mut self, message: WriteRequest) -> Option<Command> {
        match message {
            WriteRequest::Register(request) => self.register(request).map(Command::Register),
            WriteRequest::BatchRegister(request) => self.batch_register(request).map(Command::BatchRegister),
            WriteRequest::Update(request) => self.update(request).map(Command::Update),
            WriteRequest::Deregister(request) => self.deregister(request).map(Command::Deregister),
            WriteRequest::BatchDeregister(internal::BatchDeregister { instances }) => {
                let deregister = |validator: &mut Self, _: &Path<'_>, request| validator.deregister(request);
                let commands = self.list(&Path::Root.field("instances"), instances, BATCH_SIZE_MAX, deregister);
                commands.map(Command::BatchDeregister)
            }
            WriteRequest::GrantLease(request) => {
                let (lease_id, ttl) = self.grant_lease(&request)?;
                Some(Command::GrantLease { lease_id, ttl })
            }
            WriteRequest::GrantOwnedLease(internal::GrantOwnedLease { grant, owner }) => {
                let ((lease_id, ttl), owner) = (self.grant_lease(&grant.unwrap_or_default())?, LeaseOwner(owner));
                Some(Command::GrantOwnedLease { lease_id, ttl, owner })
            }
            WriteRequest::CreateToken(request) => {
                Some(Command::ChangeAccess(AccessChange::CreateToken(self.token(request)?)))
            }
            WriteRequest::RevokeToken(v1::RevokeTokenRequest {
                name,
                request_id: _,
                deregister,
            }) => {
                let change = if deregister {
                    AccessChange::CutOffToken
                } else {
                    AccessChange::RevokeToken
                };
                Some(Command::ChangeAccess(change(self.token_name(&name)?)))
            }
            WriteRequest::ExpireToken(name) => Some(Command::ChangeAccess(AccessChange::ExpireToken(
                self.token_name(&name)?,
            ))),
            WriteRequest::UpdateToken(request) => self.token_update(request).map(Command::ChangeAccess),
            WriteRequest::SetAnonymousAccess(request) => self.anonymous_access(request).map(Command::ChangeAccess),
            WriteRequest::RevokeLease(v1::RevokeLeaseRequest {
                lease_id,
                request_id: _,
            }) => {
                let lease_id = self.lease_id(&Path::Root.field("lease_id"), lease_id)?;
                Some(Command::RevokeLease { lease_id })
            }
            WriteRequest::ChangeSettings(v1::ChangeSettingsRequest {
                settings,
                request_id: _,
            }) => {
                let path = Path::Root.field("settings");
                let settings = self.required(&path, settings)?;
                Some(Command::ChangeSettings(self.settings_change(&path, settings)))
            }
            WriteRequest::Drain(v1::DrainRequest { key, request_id: _ }) => {
                self.key(&Path::Root.field("key"), key).map(Command::Drain)
            }
            WriteRequest::Undrain(v1::UndrainRequest { key, request_id: _ }) => {
                self.key(&Path::Root.field("key"), key).map(Command::Undrain)
            }
            WriteRequest::SetRule(request) => self.set_rule(request),
            WriteRequest::ClearRule(request) => self.clear_rule(request),
            WriteRequest::Dismiss(request) => self
                .service_key(&request.namespace, &request.service)
                .map(Command::Dismiss),
            WriteRequest::AnnounceMemberChange(internal::MemberIds { node_ids }) => Some(
                Command::AnnounceMemberChange(node_ids.into_iter().map(NodeId).collect()),
            ),
            WriteRequest::SetFormat(format) => Some(Command::SetFormat(format_from_proto(format))),
            WriteRequest::Txn(txn) => self.txn(txn).map(Command::Txn),
            WriteRequest::Zookeeper(txn) => self.zookeeper(txn).map(Command::Zookeeper),
            WriteRequest::EraseKeyVersions(v1::EraseKeyVersionsRequest { key, request_id: _ }) => {
                self.versioned_key(&key).map(|()| Command::EraseKeyVersions(key))
            }
            WriteRequest::Compact(revision) => Some(Command::Compact(Revision(revision))),
        }
    }

    fn register(&mut self, request: v1::RegisterRequest) -> Option<Register> {
        use v1::register_request::Hold as Proto;
        let v1::RegisterRequest {
            instance,
            hold,
            expected_mod_revision,
            request_id: _,
        } = request;
        let path = Path::Root.field("instance");
        let instance = self
            .required(&path, instance)
            .and_then(|instance| self.spec(&path, instance));
        let lease_mode = match hold {
            None | Some(Proto::OwnLease(v1::OwnLease { ttl: None })) => {
                Some(LeaseMode::Dedicated { ttl: Ttl::DEFAULT })
            }
            Some(Proto::OwnLease(v1::OwnLease { ttl: Some(ttl) })) => {
                let ttl = self.ttl(&Path::Root.field("own_lease").field("ttl"), ttl);
                ttl.map(|ttl| LeaseMode::Dedicated { ttl })
            }
            Some(Proto::LeaseId(id)) => self.shared_lease(id),
            Some(Proto::Permanent(permanent)) => self.permanent(permanent),
        };
        let expected = self.expected_revision("expected_mod_revision", expected_mod_revision);
        Some(Register {
            instance: instance?,
            lease_mode: lease_mode?,
            expected_mod_revision: expected?,
        })
    }

    fn batch_register(&mut self, request: v1::BatchRegisterRequest) -> Option<BatchRegister> {
        use v1::batch_register_request::Hold as Proto;
        let v1::BatchRegisterRequest {
            instances: messages,
            hold,
            request_id: _,
        } = request;
        let path = Path::Root.field("instances");
        if messages.is_empty() {
            self.reject::<()>(&path, "must not be empty");
        }
        self.check_max_len(&path, messages.len(), BATCH_SIZE_MAX)?;
        let mut instances = Vec::with_capacity(messages.len());
        let mut seen = BTreeMap::new();
        for (index, instance) in messages.into_iter().enumerate() {
            let path = path.item(index);
            let Some(spec) = self.spec(&path, instance) else {
                continue;
            };
            if self.enforces_limits()
                && let Some(first) = seen.insert(spec.key.clone(), index)
            {
                self.reject::<()>(
                    &path.field("key"),
                    format_args!("duplicates the key of instances[{first}]"),
                );
            }
            instances.push(spec);
        }
        let lease_mode = match hold {
            Some(Proto::LeaseId(id)) => self.shared_lease(id),
            Some(Proto::Permanent(permanent)) => self.permanent(permanent),
            None => self.reject(&Path::Root.field("hold"), "must be lease_id or permanent"),
        };
        Some(BatchRegister {
            instances,
            lease_mode: lease_mode?,
        })
    }

    fn update(&mut self, request: v1::UpdateRequest) -> Option<Update> {
        let v1::UpdateRequest {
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
            request_id: _,
        } = request;
        let root = Path::Root;
        let key = self.key(&root.field("key"), key);
        let status = self.status(&root.field("status"), status);
        let weight = weight.and_then(|weight| self.weight(&root.field("weight"), weight));
        let version = version.and_then(|version| self.text(&root.field("version"), version, LABEL_MAX_BYTES));
        let add_tags = self.tags(&root.field("add_tags"), add_tags);
        let remove_tags = self.tags(&root.field("remove_tags"), remove_tags);
        let set_metadata = self.metadata(&root.field("set_metadata"), set_metadata);
        let remove_metadata = self.metadata_keys(&root.field("remove_metadata"), remove_metadata);
        let expected = self.expected_revision("expected_mod_revision", expected_mod_revision);
        let incarnation = self.non_negative(&root.field("incarnation"), incarnation);
        Some(Update {
            key: key?,
            status: status?,
            weight,
            version,
            add_tags: add_tags?,
            remove_tags: remove_tags?,
            set_metadata: set_metadata?,
            remove_metadata: remove_metadata?,
            expected_mod_revision: expected?,
            incarnation: Incarnation(incarnation?),
        })
    }

    fn deregister(&mut self, request: v1::DeregisterRequest) -> Option<Deregister> {
        let v1::DeregisterRequest {
            key,
            expected_mod_revision,
            incarnation,
            lease_id,
            request_id: _,
            failure,
            overdue,
        } = request;
        let root = Path::Root;
        if overdue && failure.is_empty() {
            self.reject::<()>(&root.field("failure"), "is required if overdue is set");
        }
        let cause = self.text(&root.field("failure"), failure, LABEL_MAX_BYTES);
        let key = self.key(&root.field("key"), key);
        let expected = self.expected_revision("expected_mod_revision", expected_mod_revision);
        let incarnation = self.non_negative(&root.field("incarnation"), incarnation);
        let lease_id = self.non_negative(&root.field("lease_id"), lease_id);
        Some(Deregister {
            key: key?,
            expected_mod_revision: expected?,
            incarnation: Incarnation(incarnation?),
            lease_id: lease_id.filter(|id| *id > 0).map(LeaseId),
            failure: cause.filter(|it| !it.is_empty()).map(|cause| Failure {
                cause: cause.into(),
                is_overdue: overdue,
            }),
        })
    }

    fn grant_lease(&mut self, request: &v1::GrantLeaseRequest) -> Option<(Option<LeaseId>, Ttl)> {
        let v1::GrantLeaseRequest {
            lease_id,
            ttl,
            request_id: _,
        } = *request;
        let path = Path::Root.field("lease_id");
        let lease_id = self.non_negative(&path, lease_id).filter(|id| *id > 0).map(LeaseId);
        let first = LeaseId::FIRST_CALLER_CHOSEN;
        if self.enforces_limits() && lease_id.is_some_and(|id| id < first) {
            let description = format!("must be at least 2^62 ({first}), or 0 to let the server choose an id");
            self.reject::<()>(&path, description);
        }
        let path = Path::Root.field("ttl");
        let ttl = self.required(&path, ttl).and_then(|ttl| self.shared_ttl(&path, ttl))?;
        Some((lease_id, ttl))
    }

    /// Decodes the hash of a request id, which is either empty or 16 bytes long.
    pub(super) fn request_id(&mut self, path: &Path<'_>, bytes: &[u8]) -> Option<Option<RequestId>> {
        match bytes.try_into() {
            Ok(bytes) => Some(Some(RequestId(bytes))),
            Err(_) if bytes.is_empty() => Some(None),
            Err(_) => self.reject(path, format_args!("has {} bytes; expected 16", bytes.len())),
        }
    }

    fn shared_lease(&mut self, id: i64) -> Option<LeaseMode> {
        let lease_id = self.lease_id(&Path::Root.field("lease_id"), id)?;
        Some(LeaseMode::Shared { lease_id })
    }

    fn permanent(&mut self, permanent: bool) -> Option<LeaseMode> {
        self.must_be_true(&Path::Root.field("permanent"), permanent)?;
        Some(LeaseMode::Permanent)
    }

    pub(super) fn expected_revision(&mut self, name: &'static str, revision: Option<i64>) -> Option<Option<Revision>> {
        let Some(revision) = revision else { return Some(None) };
        let revision = self.non_negative(&Path::Root.field(name), revision)?;
        Some(Some(Revision(revision)))
    }

    fn metadata_keys(&mut self, path: &Path<'_>, keys: Vec<String>) -> Option<BTreeSet<String>> {
        self.check_max_len(path, keys.len(), METADATA_ENTRIES_MAX)?;
        for key in &keys {
            self.validate_metadata_key(path, key);
        }
        Some(keys.into_iter().collect())
    }
}
