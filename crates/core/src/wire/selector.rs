//! Selectors: `roster.v1.Selector`.
//!
//! A selector with an unknown scope, field name or operator is rejected. If a node ignored a condition, clients could
//! send traffic to the wrong instances. A scope added in a newer release decodes as unset, so an unset scope is
//! rejected, too.

use std::collections::BTreeSet;

use super::{
    field::{Path, Validator, quote},
    v1,
};
use crate::model::{
    Match, MatchField, MatchOp, Scope, Selector, ServiceName, Status, canonical_host,
    limits::{
        MATCH_VALUES_MAX, METADATA_KEY_MAX_BYTES, METADATA_VALUE_MAX_BYTES, NAME_MAX_BYTES, SELECTOR_MATCHES_MAX,
        SELECTOR_SERVICES_MAX,
    },
};

const METADATA_PREFIX: &str = "metadata.";

pub fn selector_to_proto(selector: &Selector) -> v1::Selector {
    use v1::selector::Scope as Proto;
    let Selector {
        namespace,
        scope,
        serving,
        matches,
    } = selector;
    let scope = match scope {
        Scope::Services(names) => Proto::Services(v1::Services {
            names: names.iter().map(|name| name.as_str().into()).collect(),
        }),
        Scope::Prefix(prefix) => Proto::ServicePrefix(prefix.clone()),
        Scope::All => Proto::AllServices(true),
    };
    v1::Selector {
        namespace: namespace.as_ref().map(|name| name.as_str().into()).unwrap_or_default(),
        all_namespaces: namespace.is_none(),
        scope: Some(scope),
        serving: *serving,
        matches: matches.iter().filter_map(match_to_proto).collect(),
        only_readable: matches
            .iter()
            .any(|it| matches!(it.field, MatchField::ServiceWithin(_))),
    }
}

fn match_to_proto(condition: &Match) -> Option<v1::Match> {
    use v1::r#match::Op;
    let field = match &condition.field {
        MatchField::ServiceWithin(_) => return None,
        MatchField::Zone => "zone".into(),
        MatchField::Region => "region".into(),
        MatchField::Version => "version".into(),
        MatchField::Address => "address".into(),
        MatchField::Status => "status".into(),
        MatchField::Tag => "tag".into(),
        MatchField::Port => "port".into(),
        MatchField::Metadata(key) => format!("{METADATA_PREFIX}{key}"),
    };
    let (op, values) = match &condition.op {
        MatchOp::In(values) => (Op::In, values.iter().cloned().collect()),
        MatchOp::NotIn(values) => (Op::NotIn, values.iter().cloned().collect()),
        MatchOp::Exists => (Op::Exists, Vec::new()),
    };
    Some(v1::Match {
        field,
        op: op.into(),
        values,
    })
}

impl Validator {
    /// Decodes a required selector.
    pub(super) fn selector(&mut self, path: &Path<'_>, selector: Option<v1::Selector>) -> Option<Selector> {
        let v1::Selector {
            namespace,
            all_namespaces,
            scope,
            serving,
            matches,
            only_readable: _,
        } = self.required(path, selector)?;
        let namespace = self.namespaces(path, &namespace, all_namespaces);
        let scope = self.scope(path, scope);
        let matches = self.list(&path.field("matches"), matches, SELECTOR_MATCHES_MAX, Self::condition);
        Some(Selector {
            namespace: namespace?,
            scope: scope?,
            serving,
            matches: matches?,
        })
    }

    fn scope(&mut self, path: &Path<'_>, scope: Option<v1::selector::Scope>) -> Option<Scope> {
        use v1::selector::Scope as Proto;
        match scope {
            Some(Proto::Services(services)) => self.services(&path.field("services").field("names"), services.names),
            Some(Proto::ServicePrefix(prefix)) => {
                let path = path.field("service_prefix");
                let prefix = self.non_empty_text(&path, prefix, NAME_MAX_BYTES)?;
                let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
                if prefix.chars().all(is_name_char) {
                    Some(Scope::Prefix(prefix))
                } else {
                    self.reject(&path, "contains a character that is not allowed in service names")
                }
            }
            Some(Proto::AllServices(all)) => self.must_be_true(&path.field("all_services"), all).map(|()| Scope::All),
            None => self.reject(
                &path.field("scope"),
                "must be one of services, service_prefix or all_services",
            ),
        }
    }

    fn services(&mut self, path: &Path<'_>, names: Vec<String>) -> Option<Scope> {
        if names.is_empty() {
            return self.reject(path, "must not be empty");
        }
        let services = self.list(path, names, SELECTOR_SERVICES_MAX, |validator, path, name| {
            validator.ok_or_reject(path, ServiceName::parse(&name))
        })?;
        Some(Scope::Services(services.into_iter().collect()))
    }

    fn condition(&mut self, path: &Path<'_>, condition: v1::Match) -> Option<Match> {
        use v1::r#match::Op;
        let field = self.match_field(&path.field("field"), &condition.field);
        let op = match self.enum_value(&path.field("op"), condition.op) {
            Some(Op::Unspecified) => self.reject(&path.field("op"), "must be set"),
            op => op,
        };
        let values_path = path.field("values");
        let validate =
            |validator: &mut Self, path: &Path<'_>, value| validator.parse_match_value(path, field.as_ref(), value);
        let values = self.list(&values_path, condition.values, MATCH_VALUES_MAX, validate);
        let (field, op, values) = (field?, op?, BTreeSet::from_iter(values?));
        let op = match op {
            Op::In if !values.is_empty() => MatchOp::In(values),
            Op::NotIn if !values.is_empty() => MatchOp::NotIn(values),
            Op::Exists if values.is_empty() => MatchOp::Exists,
            Op::Exists => return self.reject(&values_path, "must be empty for EXISTS"),
            Op::In | Op::NotIn | Op::Unspecified => return self.reject(&values_path, "must not be empty"),
        };
        Some(Match { field, op })
    }

    fn match_field(&mut self, path: &Path<'_>, field: &str) -> Option<MatchField> {
        match field {
            "zone" => Some(MatchField::Zone),
            "region" => Some(MatchField::Region),
            "version" => Some(MatchField::Version),
            "status" => Some(MatchField::Status),
            "tag" => Some(MatchField::Tag),
            "port" => Some(MatchField::Port),
            "address" => Some(MatchField::Address),
            other => match other.strip_prefix(METADATA_PREFIX) {
                Some(key) => self
                    .non_empty_text(path, key.into(), METADATA_KEY_MAX_BYTES)
                    .map(MatchField::Metadata),
                None => self.reject(
                    path,
                    format_args!(
                        "must be zone, region, version, status, tag, port, address or metadata.KEY, got {}",
                        quote(other)
                    ),
                ),
            },
        }
    }

    fn parse_match_value(&mut self, path: &Path<'_>, field: Option<&MatchField>, value: String) -> Option<String> {
        if field == Some(&MatchField::Address) {
            return Some(canonical_host(&self.address(path, value)?).into_owned());
        }
        if field != Some(&MatchField::Status) {
            return self.text(path, value, METADATA_VALUE_MAX_BYTES);
        }
        // Statuses are case-insensitive in requests, so store the canonical name.
        let name = Status::from_name(&value).map(|status| status.name().to_owned());
        self.ok_or_reject(path, name.ok_or("must be STARTING, UP, DRAINING or DOWN"))
    }
}
