//! Fuzzes selector validation. Accepted selectors must round-trip, and must only select records within their scope.

use prost::Message as _;
use roster_core::{
    model::{
        Selector,
        limits::{MATCH_VALUES_MAX, SELECTOR_MATCHES_MAX, SELECTOR_SERVICES_MAX},
    },
    wire::{FieldErrors, request, selector::selector_to_proto, v1},
};

use super::{Verdict, request::check_errors, sample};

/// Validates a selector by embedding it in a List request.
fn parse_selector(selector: v1::Selector) -> Result<Selector, FieldErrors> {
    let request = v1::ListRequest {
        selector: Some(selector),
        ..Default::default()
    };
    request::list(request).map(|(selector, _)| selector)
}

pub(crate) fn run(bytes: &[u8]) -> Verdict {
    let Ok(message) = v1::Selector::decode(bytes) else {
        return Verdict::Rejected;
    };
    let result = parse_selector(message);
    match &result {
        Err(errors) => check_errors(errors),
        Ok(selector) => {
            let proto = selector_to_proto(selector);
            assert!(proto.matches.len() <= SELECTOR_MATCHES_MAX);
            assert!(
                proto
                    .matches
                    .iter()
                    .all(|condition| condition.values.len() <= MATCH_VALUES_MAX)
            );
            if let Some(v1::selector::Scope::Services(services)) = &proto.scope {
                assert!((1..=SELECTOR_SERVICES_MAX).contains(&services.names.len()));
            }
            assert_eq!(parse_selector(proto).as_ref(), Ok(selector));
            for record in [
                sample::record("web", "1", None),
                sample::record("api", "a.b:c", Some(7)),
            ] {
                assert!(
                    !selector.selects(&record) || selector.covers(record.key()),
                    "{selector:?}"
                );
            }
        }
    }
    Verdict::from_result(&result)
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    use v1::selector::Scope;
    let all = v1::Selector {
        all_namespaces: true,
        scope: Some(Scope::AllServices(true)),
        ..v1::Selector::default()
    };
    let prefix = v1::Selector {
        scope: Some(Scope::ServicePrefix("we".into())),
        ..v1::Selector::default()
    };
    [sample::selector_message(), all, prefix]
        .map(|message| message.encode_to_vec())
        .into()
}
