//! Implements ListRules. SetRule and ClearRule are ordinary writes.

use prost::Message as _;
use tokio::time::Instant;
use tonic::Status;

use crate::{
    model::Role,
    service::{
        caller::Caller,
        shared::{
            paging::{PAGE_MAX_BYTES, fill},
            reads::read,
        },
        status::read_error,
    },
    wire::{request, rule::rule_to_proto, v1},
};

pub(super) async fn list_rules(
    caller: &Caller,
    request: &v1::ListRulesRequest,
    deadline: Instant,
) -> Result<v1::ListRulesResponse, Status> {
    let list = request::list_rules(request).map_err(read_error)?;
    let (namespace, service) = (list.namespace.as_ref(), list.service.as_ref());
    let node = caller.authorize_scope(Role::Read, namespace, service)?;
    let (header, state) = read(node, list.read, deadline).await?;
    let selected = || {
        let rules = state.rules(list.after);
        rules.filter(|rule| rule.spec.target.may_cover(namespace, service))
    };
    let rules = selected().map(|rule| rule_to_proto(rule));
    let rules = fill(rules, list.page_size, PAGE_MAX_BYTES, v1::Rule::encoded_len).elements;
    let last = rules.last().filter(|_| selected().nth(rules.len()).is_some());
    Ok(v1::ListRulesResponse {
        header: Some(header),
        next_page_token: last.map(|rule| rule.revision.to_string()).unwrap_or_default(),
        rules,
    })
}
