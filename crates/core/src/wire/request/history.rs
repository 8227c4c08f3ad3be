//! Validates the reads of the History service.

use super::ReadOptions;
use crate::{
    model::{
        Namespace, Revision, ServiceKey,
        limits::{KEY_MAX_BYTES, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX},
    },
    wire::{
        FieldErrors,
        field::{Path, Validator},
        v1,
    },
};

pub fn explain_service(request: &v1::ExplainServiceRequest) -> Result<(ServiceKey, ReadOptions), FieldErrors> {
    Validator::run(|validator| {
        let service = validator.service_key(&request.namespace, &request.service);
        service.zip(validator.read_options(request.read))
    })
}

pub fn list_watchers(request: &v1::ListWatchersRequest) -> Result<ServiceKey, FieldErrors> {
    Validator::run(|validator| validator.service_key(&request.namespace, &request.service))
}

#[derive(Debug)]
pub struct ListLostServices {
    /// `None` for all namespaces.
    pub namespace: Option<Namespace>,
    pub read: ReadOptions,
    pub page_size: usize,
    pub after: Option<ServiceKey>,
}

/// The page token is the last service of the previous page, as `NAMESPACE/SERVICE`.
pub fn list_lost_services(request: &v1::ListLostServicesRequest) -> Result<ListLostServices, FieldErrors> {
    let parse_token = |token: &str| {
        let (namespace, service) = token.split_once('/')?;
        Some((namespace.parse().ok()?, service.parse().ok()?))
    };
    Validator::run(|validator| {
        let namespace = validator.namespaces(&Path::Root, &request.namespace, request.all_namespaces);
        let read = validator.read_options(request.read);
        let page_size = validator.count("page_size", request.page_size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX);
        let after = parse_token(&request.page_token);
        if after.is_none() && !request.page_token.is_empty() {
            return validator.reject(&Path::Root.field("page_token"), "is not a token of this list");
        }
        Some(ListLostServices {
            namespace: namespace?,
            read: read?,
            page_size: page_size?,
            after,
        })
    })
}

/// Returns the highest revision to list, and the read options.
pub fn list_key_versions(request: &v1::ListKeyVersionsRequest) -> Result<(Revision, ReadOptions), FieldErrors> {
    Validator::run(|validator| {
        if !(1..=KEY_MAX_BYTES).contains(&request.key.len()) {
            validator.reject::<()>(
                &Path::Root.field("key"),
                format_args!("must have 1 to {KEY_MAX_BYTES} bytes"),
            );
        }
        let revision = validator.non_negative(&Path::Root.field("max_revision"), request.max_revision);
        let revision = revision.map(|it| Revision(if it == 0 { u64::MAX } else { it }));
        revision.zip(validator.read_options(request.read))
    })
}
