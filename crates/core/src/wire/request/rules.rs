//! Validates ListRules.

use super::ReadOptions;
use crate::{
    model::{
        Namespace, Revision, ServiceName,
        limits::{PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX},
    },
    wire::{
        FieldErrors,
        field::{Path, Validator},
        text::parse_digits,
        v1,
    },
};

#[derive(Debug)]
pub struct ListRules {
    /// `None` for all namespaces.
    pub namespace: Option<Namespace>,
    pub service: Option<ServiceName>,
    pub read: ReadOptions,
    pub page_size: usize,
    pub after: Revision,
}

/// The page token is the revision of the last rule of the previous page.
pub fn list_rules(request: &v1::ListRulesRequest) -> Result<ListRules, FieldErrors> {
    Validator::run(|validator| {
        let scope = validator.rule_scope(
            &Path::Root,
            &request.namespace,
            request.all_namespaces,
            &request.service,
        );
        let read = validator.read_options(request.read);
        let page_size = validator.count("page_size", request.page_size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX);
        let after = parse_digits::<i64>(&request.page_token);
        if after.is_none() && !request.page_token.is_empty() {
            return validator.reject(&Path::Root.field("page_token"), "is not a token of this list");
        }
        let (namespace, service) = scope?;
        Some(ListRules {
            namespace,
            service,
            read: read?,
            page_size: page_size?,
            after: Revision(after.unwrap_or(0).unsigned_abs()),
        })
    })
}
