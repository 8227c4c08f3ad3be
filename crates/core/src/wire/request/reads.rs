//! Validates read requests. Each function returns the validated values, or all violations.

use std::time::Duration;

use prost::Message as _;

use crate::{
    model::{
        InstanceId, InstanceKey, LeaseId, LogIndex, Namespace, Revision, Selector, ServiceKey, ServiceName,
        datacenter::Datacenter,
        limits::{EXPLAIN_EVENTS_DEFAULT, EXPLAIN_EVENTS_MAX, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX},
    },
    registry::DrainScope,
    wire::{
        FieldErrors,
        field::{Path, Validator},
        page_token::{Cursor, PageToken, request_hash},
        selector::selector_to_proto,
        v1,
    },
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The response reflects every write that was acknowledged before the read arrived.
    #[default]
    Linearizable,
    /// The response reflects the node's local state.
    Stale {
        /// The maximum staleness of the local state, or `None` for no limit.
        max_age: Option<Duration>,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    pub consistency: Consistency,
    /// The revision that the node must have applied before it responds.
    pub min_revision: Option<Revision>,
}

impl ReadOptions {
    fn append_to_hash(self, hash: u32) -> u32 {
        let (is_stale, max_age) = match self.consistency {
            Consistency::Linearizable => (false, None),
            Consistency::Stale { max_age } => (true, max_age),
        };
        let fields = [
            is_stale.into(),
            max_age.map_or(u128::MAX, |max_age| max_age.as_nanos()),
            self.min_revision.unwrap_or_default().0.into(),
        ];
        crc32c::crc32c_append(hash, fields.map(u128::to_be_bytes).as_flattened())
    }
}

/// A request for one page of a list whose elements are sorted by `C`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageRequest<C> {
    pub read: ReadOptions,
    /// The maximum number of elements.
    pub size: usize,
    /// The page token, or `None` for the first page.
    pub token: Option<PageToken<C>>,
    /// A hash of the request, which ties page tokens to this list.
    pub request_hash: u32,
}

type Result<T> = std::result::Result<T, FieldErrors>;

pub fn get(request: v1::GetRequest) -> Result<(InstanceKey, ReadOptions)> {
    Validator::run(|validator| {
        let key = validator.key(&Path::Root.field("key"), request.key);
        key.zip(validator.read_options(request.read))
    })
}

pub fn list(request: v1::ListRequest) -> Result<(Selector, PageRequest<InstanceKey>)> {
    list_named("instances", request)
}

/// Like [`list`], but the selector may name a datacenter.
pub fn list_in_datacenter(
    mut request: v1::ListRequest,
) -> Result<(Option<Datacenter>, Selector, PageRequest<InstanceKey>)> {
    let datacenter = super::take_datacenter(request.selector.as_mut())?;
    let (selector, page) = match &datacenter {
        Some(datacenter) => list_named(&format!("instances@{}", datacenter.as_str()), request)?,
        None => list(request)?,
    };
    Ok((datacenter, selector, page))
}

/// Page tokens are only valid for a list with the same `name`.
fn list_named(name: &str, request: v1::ListRequest) -> Result<(Selector, PageRequest<InstanceKey>)> {
    Validator::run(|validator| {
        let selector = validator.selector(&Path::Root.field("selector"), request.selector);
        let canonical = selector.as_ref().map(selector_to_proto).unwrap_or_default();
        let hash = request_hash(name, &canonical.encode_to_vec());
        selector.zip(validator.page(request.read, request.page_size, &request.page_token, hash))
    })
}

/// Validates a ListServices request. The namespace is `None` if the request is for all namespaces.
pub fn list_services(request: &v1::ListServicesRequest) -> Result<(Option<Namespace>, PageRequest<ServiceKey>)> {
    Validator::run(|validator| {
        let namespace = validator.namespaces(&Path::Root, &request.namespace, request.all_namespaces);
        // Namespace names are never empty, so "" can represent all namespaces.
        let name = namespace.iter().flatten().next().map_or("", Namespace::as_str);
        let hash = request_hash("services", name.as_bytes());
        namespace.zip(validator.page(request.read, request.page_size, &request.page_token, hash))
    })
}

pub fn list_drains(request: &v1::ListDrainsRequest) -> Result<(DrainScope, PageRequest<InstanceKey>)> {
    Validator::run(|validator| {
        let namespace = validator.namespaces(&Path::Root, &request.namespace, request.all_namespaces);
        let name = namespace.iter().flatten().next().map_or("", Namespace::as_str);
        let hash = request_hash("drains", format!("{name}/{}", request.service).as_bytes());
        let path = Path::Root.field("service");
        let scope = namespace.and_then(|namespace| match (namespace, request.service.as_str()) {
            (None, "") => Some(DrainScope::All),
            (None, _) => validator.reject(&path, "must not be set together with `all_namespaces`"),
            (Some(namespace), "") => Some(DrainScope::Namespace(namespace)),
            (Some(namespace), service) => {
                let service = validator.ok_or_reject(&path, ServiceName::parse(service))?;
                Some(DrainScope::Service((namespace, service)))
            }
        });
        scope.zip(validator.page(request.read, request.page_size, &request.page_token, hash))
    })
}

pub fn count_watchers(request: v1::CountWatchersRequest) -> Result<(InstanceKey, Revision)> {
    Validator::run(|validator| {
        let key = validator.key(&Path::Root.field("key"), request.key);
        key.zip(
            validator
                .non_negative(&Path::Root.field("revision"), request.revision)
                .map(Revision),
        )
    })
}

pub fn list_namespaces(request: &v1::ListNamespacesRequest) -> Result<PageRequest<Namespace>> {
    let hash = request_hash("namespaces", &[]);
    Validator::run(|validator| validator.page(request.read, request.page_size, &request.page_token, hash))
}

/// Validates a GetLease request, which also lists the lease's instances.
pub fn get_lease(request: &v1::GetLeaseRequest) -> Result<(LeaseId, PageRequest<InstanceKey>)> {
    let hash = request_hash("lease", &request.lease_id.to_be_bytes());
    Validator::run(|validator| {
        let lease_id = validator.lease_id(&Path::Root.field("lease_id"), request.lease_id);
        lease_id.zip(validator.page(request.read, request.page_size, &request.page_token, hash))
    })
}

pub fn list_leases(request: &v1::ListLeasesRequest) -> Result<PageRequest<LeaseId>> {
    let hash = request_hash("leases", &[request.late.into()]);
    Validator::run(|validator| validator.page(request.read, request.page_size, &request.page_token, hash))
}

/// A request for the recent changes of a service, or of one of its instances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExplainInstance {
    pub service: ServiceKey,
    pub id: Option<InstanceId>,
    pub limit: usize,
}

pub fn explain_instance(request: v1::ExplainInstanceRequest) -> Result<ExplainInstance> {
    Validator::run(|validator| {
        let limit = validator.count("limit", request.limit, EXPLAIN_EVENTS_DEFAULT, EXPLAIN_EVENTS_MAX);
        let path = Path::Root.field("key");
        let key = validator.required(&path, request.key)?;
        let namespace = validator.namespace(&path.field("namespace"), &key.namespace);
        let service = validator.ok_or_reject(&path.field("service"), ServiceName::parse(&key.service));
        let id = (!key.id.is_empty()).then(|| InstanceId::parse(&key.id)).transpose();
        Some(ExplainInstance {
            id: validator.ok_or_reject(&path.field("id"), id)?,
            service: namespace.zip(service)?,
            limit: limit?,
        })
    })
}

/// Validates a GetStateHash request. Returns the requested log index, or `None` for the last applied one.
pub fn get_state_hash(request: &v1::GetStateHashRequest) -> Result<Option<LogIndex>> {
    let index = Validator::run(|validator| validator.non_negative(&Path::Root.field("at_index"), request.at_index))?;
    Ok((index > 0).then_some(LogIndex(index)))
}

pub fn get_settings(request: v1::GetSettingsRequest) -> Result<ReadOptions> {
    Validator::run(|validator| validator.read_options(request.read))
}

impl Validator {
    pub(super) fn read_options(&mut self, read: Option<v1::ReadOptions>) -> Option<ReadOptions> {
        use v1::read_options::Consistency as Proto;
        let read = read.unwrap_or_default();
        let path = Path::Root.field("read");
        let max_age = self.duration(&path.field("max_age"), read.max_age);
        let consistency = self.enum_value(&path.field("consistency"), read.consistency);
        let consistency = consistency.and_then(|consistency| match consistency {
            Proto::Stale => Some(Consistency::Stale { max_age: max_age? }),
            _ if read.max_age.is_some() => self.reject(&path.field("max_age"), "is only allowed for STALE reads"),
            Proto::Unspecified | Proto::Linearizable => Some(Consistency::Linearizable),
        });
        let min_revision = self.non_negative(&path.field("min_revision"), read.min_revision)?;
        Some(ReadOptions {
            consistency: consistency?,
            min_revision: (min_revision > 0).then_some(Revision(min_revision)),
        })
    }

    /// Validates a requested number of results, where 0 selects the default.
    pub(super) fn count(&mut self, field: &str, value: i32, default: usize, max: usize) -> Option<usize> {
        match usize::try_from(value) {
            Ok(0) => Some(default),
            Ok(count) if count <= max => Some(count),
            _ => self.reject(
                &Path::Root.field(field),
                format_args!("must be between 0 and {max}, got {value}"),
            ),
        }
    }

    fn page<C: Cursor>(
        &mut self,
        read: Option<v1::ReadOptions>,
        size: i32,
        token: &str,
        request_hash: u32,
    ) -> Option<PageRequest<C>> {
        let read = self.read_options(read);
        // Later pages are only as fresh as the first page, so a page token is valid only with the first request's read
        // options.
        let request_hash = read.map_or(request_hash, |read| read.append_to_hash(request_hash));
        let size = self.count("page_size", size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX);
        let path = Path::Root.field("page_token");
        let token = match token {
            "" => Some(None),
            text => match self.ok_or_reject(&path, PageToken::decode(text)) {
                Some(token) if token.request_hash == request_hash => Some(Some(token)),
                Some(_) => self.reject(
                    &path,
                    "was issued for a different request; only page_size may change between pages",
                ),
                None => None,
            },
        };
        Some(PageRequest {
            read: read?,
            size: size?,
            token: token?,
            request_hash,
        })
    }
}
