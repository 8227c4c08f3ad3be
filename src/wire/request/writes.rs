//! The requests Register, BatchRegister, Update and Deregister.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    model::{
        Hold, Incarnation, InstanceId, InstanceKey, LeaseId, RequestId, Revision, Ttl,
        limits::{BATCH_MAX, LABEL_MAX_BYTES, METADATA_MAX, REQUEST_ID_MAX_BYTES},
    },
    registry::{BatchRegister, Command, Deregister, Register, Request, Update},
    wire::{
        FieldErrors,
        field::{Fields, Path},
        instance::Bounds,
        log::request_to_bytes,
        v1,
    },
};

/// Reads a Register. If the instance has no id, it gets one that is derived from the `request_id`, or else `random_id`.
///
/// # Errors
/// Lists all violations.
pub fn register(request: v1::RegisterRequest, random_id: impl FnOnce() -> InstanceId) -> Result<Request, FieldErrors> {
    use v1::register_request::Hold as Proto;
    let v1::RegisterRequest {
        instance,
        hold,
        expected_mod_revision,
        request_id,
    } = request;
    Fields::check(|fields| {
        let root = Path::Root;
        let id = fields.client_request_id(request_id);
        let path = root.field("instance");
        let instance = fields.required(&path, instance).map(|mut instance| {
            fill_id(&mut instance, id.flatten(), 0, random_id);
            instance
        });
        let instance = instance.and_then(|instance| fields.spec(&path, instance, Bounds::Limits));
        let hold = match hold {
            None => Some(Hold::Own { ttl: Ttl::DEFAULT }),
            Some(Proto::OwnLease(own)) => match own.ttl {
                None => Some(Hold::Own { ttl: Ttl::DEFAULT }),
                Some(ttl) => fields
                    .ttl(&root.field("own_lease").field("ttl"), ttl)
                    .map(|ttl| Hold::Own { ttl }),
            },
            Some(Proto::LeaseId(id)) => fields.shared_hold(&root.field("lease_id"), id),
            Some(Proto::Permanent(permanent)) => fields
                .must_be_true(&root.field("permanent"), permanent)
                .map(|()| Hold::Permanent),
        };
        let expected = fields.expected_mod_revision(expected_mod_revision);
        Some(identified(
            id?,
            Command::Register(Register {
                instance: instance?,
                hold: hold?,
                expected_mod_revision: expected?,
            }),
        ))
    })
}

/// Reads a BatchRegister. Also returns the ids of its instances, in the order of the request. Missing ids are chosen as
/// in [`register`].
///
/// # Errors
/// Lists all violations.
pub fn batch_register(
    request: v1::BatchRegisterRequest,
    mut random_id: impl FnMut() -> InstanceId,
) -> Result<(Request, Vec<String>), FieldErrors> {
    use v1::batch_register_request::Hold as Proto;
    let v1::BatchRegisterRequest {
        instances: sent,
        hold,
        request_id,
    } = request;
    Fields::check(|fields| {
        let root = Path::Root;
        let id = fields.client_request_id(request_id);
        let path = root.field("instances");
        let count = sent.len();
        if count == 0 {
            fields.reject::<()>(&path, "must not be empty");
        }
        fields.at_most(&path, count, BATCH_MAX)?;
        let mut instances = Vec::with_capacity(count);
        let mut seen: BTreeMap<InstanceKey, usize> = BTreeMap::new();
        for (index, mut instance) in sent.into_iter().enumerate() {
            let path = path.item(index);
            fill_id(&mut instance, id.flatten(), index, &mut random_id);
            let Some(spec) = fields.spec(&path, instance, Bounds::Limits) else {
                continue;
            };
            if let Some(first) = seen.insert(spec.key.clone(), index) {
                fields.reject::<()>(&path.field("key"), format_args!("is also that of instances[{first}]"));
            }
            instances.push(spec);
        }
        let hold = match hold {
            Some(Proto::LeaseId(id)) => fields.shared_hold(&root.field("lease_id"), id),
            Some(Proto::Permanent(permanent)) => fields
                .must_be_true(&root.field("permanent"), permanent)
                .map(|()| Hold::Permanent),
            None => fields.reject(&root.field("hold"), "must be lease_id or permanent"),
        };
        let ids = instances.iter().map(|spec| spec.key.id.as_str().to_owned()).collect();
        let command = Command::BatchRegister(BatchRegister { instances, hold: hold? });
        Some((identified(id?, command), ids))
    })
}

/// Reads an Update.
///
/// # Errors
/// Lists all violations.
pub fn update(request: v1::UpdateRequest) -> Result<Request, FieldErrors> {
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
        request_id,
    } = request;
    Fields::check(|fields| {
        let root = Path::Root;
        let id = fields.client_request_id(request_id);
        let key = fields.key(&root.field("key"), key);
        let status = fields.status(&root.field("status"), status);
        let weight = match weight {
            None => Some(None),
            Some(weight) => fields.weight(&root.field("weight"), weight).map(Some),
        };
        let version = match version {
            None => Some(None),
            Some(version) => fields.text(&root.field("version"), version, LABEL_MAX_BYTES).map(Some),
        };
        let add_tags = fields.tags(&root.field("add_tags"), add_tags);
        let remove_tags = fields.tags(&root.field("remove_tags"), remove_tags);
        let set_metadata = fields.metadata(&root.field("set_metadata"), set_metadata);
        let remove_metadata = fields.metadata_keys(&root.field("remove_metadata"), remove_metadata);
        let expected = fields.expected_mod_revision(expected_mod_revision);
        let incarnation = fields.number(&root.field("incarnation"), incarnation);
        Some(identified(
            id?,
            Command::Update(Update {
                key: key?,
                status: status?,
                weight: weight?,
                version: version?,
                add_tags: add_tags?,
                remove_tags: remove_tags?,
                set_metadata: set_metadata?,
                remove_metadata: remove_metadata?,
                expected_mod_revision: expected?,
                incarnation: Incarnation(incarnation?),
            }),
        ))
    })
}

/// Reads a Deregister.
///
/// # Errors
/// Lists all violations.
pub fn deregister(request: v1::DeregisterRequest) -> Result<Request, FieldErrors> {
    let v1::DeregisterRequest {
        key,
        expected_mod_revision,
        incarnation,
        lease_id,
        request_id,
    } = request;
    Fields::check(|fields| {
        let root = Path::Root;
        let id = fields.client_request_id(request_id);
        let key = fields.key(&root.field("key"), key);
        let expected = fields.expected_mod_revision(expected_mod_revision);
        let incarnation = fields.number(&root.field("incarnation"), incarnation);
        let lease_id = fields.number(&root.field("lease_id"), lease_id);
        Some(identified(
            id?,
            Command::Deregister(Deregister {
                key: key?,
                expected_mod_revision: expected?,
                incarnation: Incarnation(incarnation?),
                lease_id: lease_id.map(|id| (id > 0).then_some(LeaseId(id)))?,
            }),
        ))
    })
}

/// Returns a request with the id of its call and a checksum of the command. The checksum allows the state machine to
/// detect an id that is used for two different calls.
pub(super) fn identified(id: Option<RequestId>, command: Command) -> Request {
    let mut request = Request::from(command);
    if id.is_some() {
        request.checksum = crc32c::crc32c(&request_to_bytes(&request));
        request.id = id;
    }
    request
}

/// Chooses an id for an instance that has none. If there is a `request_id`, all attempts of the call get the same one.
fn fill_id(
    instance: &mut v1::Instance,
    request_id: Option<RequestId>,
    index: usize,
    random_id: impl FnOnce() -> InstanceId,
) {
    if let Some(key) = &mut instance.key
        && key.id.is_empty()
    {
        key.id = match request_id {
            Some(request_id) => request_id.derived_name(index),
            None => random_id().as_str().to_owned(),
        };
    }
}

impl Fields {
    /// Reads the `request_id` of a write. The outer `None` is a violation, the inner one an unset field.
    pub(super) fn client_request_id(&mut self, text: String) -> Option<Option<RequestId>> {
        let text = self.text(&Path::Root.field("request_id"), text, REQUEST_ID_MAX_BYTES)?;
        Some((!text.is_empty()).then(|| RequestId::of(&text)))
    }

    fn shared_hold(&mut self, path: &Path<'_>, id: i64) -> Option<Hold> {
        self.lease_id(path, id).map(|lease_id| Hold::Shared { lease_id })
    }

    fn expected_mod_revision(&mut self, revision: Option<i64>) -> Option<Option<Revision>> {
        let revision = self.optional_number(&Path::Root.field("expected_mod_revision"), revision)?;
        Some(revision.map(Revision))
    }

    fn metadata_keys(&mut self, path: &Path<'_>, keys: Vec<String>) -> Option<BTreeSet<String>> {
        self.at_most(path, keys.len(), METADATA_MAX)?;
        let count = keys.len();
        let checked: Vec<_> = keys
            .into_iter()
            .filter_map(|key| self.metadata_key(path, key))
            .collect();
        (checked.len() == count).then(|| checked.into_iter().collect())
    }
}
