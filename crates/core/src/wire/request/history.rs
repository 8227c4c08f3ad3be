//! Validates the reads of the History service.

use std::{fmt::Display, ops::RangeInclusive, str::FromStr};

use super::ReadOptions;
use crate::{
    model::{
        InstanceId, Namespace, Revision, ServiceKey, ServiceName, TokenName,
        limits::{KEY_MAX_BYTES, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX},
    },
    registry::KeysPoint,
    wire::{
        FieldErrors,
        field::{Path, Validator},
        text::parse_digits,
        time::timestamp_from_proto,
        v1::{self, list_keys_at_request::At},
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
        validator.versioned_key(&request.key);
        let revision = validator.non_negative(&Path::Root.field("max_revision"), request.max_revision);
        let revision = revision.map(|it| Revision(if it == 0 { u64::MAX } else { it }));
        revision.zip(validator.read_options(request.read))
    })
}

impl Validator {
    pub(in crate::wire) fn versioned_key(&mut self, key: &[u8]) -> Option<()> {
        if (1..=KEY_MAX_BYTES).contains(&key.len()) {
            return Some(());
        }
        let description = format_args!("must have 1 to {KEY_MAX_BYTES} bytes");
        self.reject(&Path::Root.field("key"), description)
    }
}

pub fn list_keys_at(request: &v1::ListKeysAtRequest) -> Result<(KeysPoint, ReadOptions), FieldErrors> {
    Validator::run(|validator| {
        validator.key_prefix("prefix", &request.prefix);
        validator.key_prefix("start_key", &request.start_key);
        if !request.start_key.is_empty() && !request.start_key.starts_with(&request.prefix) {
            validator.reject::<()>(&Path::Root.field("start_key"), "must start with the prefix");
        }
        let point = match request.at {
            Some(At::Revision(revision)) => {
                let revision = validator.non_negative(&Path::Root.field("revision"), revision);
                revision.map(|it| KeysPoint::Revision(Revision(it)))
            }
            Some(At::Time(_)) if request.undo => validator.reject(&Path::Root.field("undo"), "needs a revision"),
            Some(At::Time(time)) => validator.wall_ms("time", time).map(KeysPoint::WallMs),
            None => validator.reject(&Path::Root.field("at"), "must be revision or time"),
        };
        point.zip(validator.read_options(request.read))
    })
}

#[derive(Debug)]
pub struct ListTimeline {
    pub since_ms: u64,
    pub author: Option<TokenName>,
    pub namespace: Option<Namespace>,
    pub service: Option<ServiceName>,
    pub id: Option<InstanceId>,
    pub prefix: Option<Vec<u8>>,
    pub read: ReadOptions,
    pub page_size: usize,
    /// The ids of the entries. The start follows the cursor, and the end is the page token.
    pub ids: RangeInclusive<u64>,
}

pub fn list_timeline(request: v1::ListTimelineRequest) -> Result<ListTimeline, FieldErrors> {
    Validator::run(|validator| {
        let since_ms = request.since.map_or(Some(0), |it| validator.wall_ms("since", it));
        let author = validator.optional_name("author", &request.author);
        let namespace = validator.optional_name("namespace", &request.namespace);
        let service = validator.optional_name("service", &request.service);
        let id = validator.optional_name("id", &request.id);
        if !request.id.is_empty() && request.service.is_empty() {
            validator.reject::<()>(&Path::Root.field("id"), "needs a service");
        }
        let after = validator.non_negative(&Path::Root.field("after"), request.after);
        validator.key_prefix("prefix", request.prefix.as_deref().unwrap_or_default());
        let read = validator.read_options(request.read);
        let page_size = validator.count("page_size", request.page_size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX);
        let max_id = match request.page_token.as_str() {
            "" => Some(u64::MAX),
            token => parse_digits(token),
        };
        let max_id =
            max_id.or_else(|| validator.reject(&Path::Root.field("page_token"), "is not a token of this list"));
        Some(ListTimeline {
            since_ms: since_ms?,
            author: author?,
            namespace: namespace?,
            service: service?,
            id: id?,
            prefix: request.prefix,
            read: read?,
            page_size: page_size?,
            ids: after? + 1..=max_id?,
        })
    })
}

impl Validator {
    fn key_prefix(&mut self, field: &str, prefix: &[u8]) {
        if prefix.len() > KEY_MAX_BYTES {
            let description = format_args!("must have at most {KEY_MAX_BYTES} bytes");
            self.reject::<()>(&Path::Root.field(field), description);
        }
    }

    fn wall_ms(&mut self, field: &str, time: prost_types::Timestamp) -> Option<u64> {
        let wall_ms = timestamp_from_proto(time);
        wall_ms.or_else(|| self.reject(&Path::Root.field(field), "must be a valid time after 1970"))
    }

    fn optional_name<T: FromStr<Err: Display>>(&mut self, field: &str, text: &str) -> Option<Option<T>> {
        let name = (!text.is_empty()).then(|| text.parse()).transpose();
        self.ok_or_reject(&Path::Root.field(field), name)
    }
}
