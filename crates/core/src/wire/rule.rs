//! An operator's rules: `roster.v1.Rule`.

use std::sync::Arc;

use roster_client::host_port;

use super::{
    DecodeError,
    field::{Path, Validator},
    history::author_to_proto,
    time::{timestamp_from_proto, timestamp_to_proto},
    v1::{self, drain_override::Rule as KindProto, rule_target::Kind},
};
use crate::{
    model::{
        Namespace, Revision, Rule, RuleKind, RuleSpec, RuleTarget, ServiceName, Text, canonical_host,
        limits::{LABEL_MAX_BYTES, SPLIT_VERSIONS_MAX},
        split_port,
    },
    registry::Command,
};

pub(super) fn kind_to_proto(kind: RuleKind) -> i32 {
    i32::from(match kind {
        RuleKind::Address => KindProto::Address,
        RuleKind::Zone => KindProto::Zone,
        RuleKind::Version => KindProto::Version,
        RuleKind::Split => KindProto::Split,
    })
}

pub(super) fn kind_from_proto(kind: i32) -> Option<RuleKind> {
    let kinds = [RuleKind::Address, RuleKind::Zone, RuleKind::Version, RuleKind::Split];
    kinds.into_iter().find(|it| kind_to_proto(*it) == kind)
}

pub fn rule_to_proto(rule: &Rule) -> v1::Rule {
    let RuleSpec { target, shares, reason } = &rule.spec;
    let value = target.value.to_string();
    v1::Rule {
        target: Some(v1::RuleTarget {
            namespace: target.namespace.as_ref().map_or("", Namespace::as_str).into(),
            all_namespaces: target.namespace.is_none(),
            service: target.service.as_ref().map_or("", ServiceName::as_str).into(),
            kind: Some(match target.kind {
                RuleKind::Address => Kind::Address(value),
                RuleKind::Zone => Kind::Zone(value),
                RuleKind::Version => Kind::Version(value),
                RuleKind::Split => Kind::Split(true),
            }),
        }),
        shares: shares
            .iter()
            .map(|(version, share)| (version.to_string(), (*share).into()))
            .collect(),
        reason: reason.to_string(),
        author: author_to_proto(&rule.author),
        time: Some(timestamp_to_proto(rule.wall_ms)),
        revision: rule.revision.as_i64(),
        ignored: rule.is_ignored,
    }
}

pub(super) fn rule_from_proto(mut rule: v1::Rule) -> Result<Arc<Rule>, DecodeError> {
    let path = Path::Root.field("rule");
    Ok(Validator::run_without_api_limits(|validator| {
        Some(Arc::new(Rule {
            author: validator.author(rule.author.take())?,
            revision: Revision(validator.non_negative(&path.field("revision"), rule.revision)?),
            wall_ms: validator.required(&path.field("time"), rule.time.and_then(timestamp_from_proto))?,
            is_ignored: rule.ignored,
            spec: validator.rule(&path, Some(rule))?,
        }))
    })?)
}

impl Validator {
    pub(super) fn set_rule(&mut self, request: v1::SetRuleRequest) -> Option<Command> {
        let (spec, force) = (self.rule(&Path::Root.field("rule"), request.rule)?, request.force);
        let expected = self.expected_revision("expected_revision", request.expected_revision)?;
        Some(Command::SetRule { spec, force, expected })
    }

    pub(super) fn clear_rule(&mut self, request: v1::ClearRuleRequest) -> Option<Command> {
        let target = self.rule_target(&Path::Root.field("target"), request.target)?;
        let expected = self.expected_revision("expected_revision", request.expected_revision)?;
        Some(Command::ClearRule { target, expected })
    }

    /// Decodes the fields of a rule that an operator sets.
    fn rule(&mut self, path: &Path<'_>, rule: Option<v1::Rule>) -> Option<RuleSpec> {
        let rule = self.required(path, rule)?;
        let target = self.rule_target(&path.field("target"), rule.target);
        let reason = self.text(&path.field("reason"), rule.reason, LABEL_MAX_BYTES);
        let (target, path) = (target?, path.field("shares"));
        self.check_max_len(&path, rule.shares.len(), SPLIT_VERSIONS_MAX)?;
        let sum: u64 = rule.shares.values().copied().map(u64::from).sum();
        match target.kind {
            RuleKind::Split if sum == 100 => {}
            RuleKind::Split => return self.reject(&path, format_args!("must add up to 100, got {sum}")),
            _ if rule.shares.is_empty() => {}
            _ => return self.reject(&path, "must be empty unless the rule is a split"),
        }
        let share = |(version, share): (String, u32)| {
            let version = self.text(&path, version, LABEL_MAX_BYTES)?;
            Some((Text::from(version), u8::try_from(share).ok()?))
        };
        Some(RuleSpec {
            target,
            shares: rule.shares.into_iter().map(share).collect::<Option<_>>()?,
            reason: reason?.into(),
        })
    }

    fn rule_target(&mut self, path: &Path<'_>, target: Option<v1::RuleTarget>) -> Option<RuleTarget> {
        let target = self.required(path, target)?;
        let scope = self.rule_scope(path, &target.namespace, target.all_namespaces, &target.service);
        let (kind, value) = match self.required(&path.field("kind"), target.kind)? {
            Kind::Address(address) => {
                let (host, port) = split_port(&address);
                let host = self.address(&path.field("address"), host.into())?;
                let host = canonical_host(&host);
                let with_port = port.map(|port| host_port(&host, port.into()));
                (RuleKind::Address, with_port.unwrap_or_else(|| host.into_owned()))
            }
            Kind::Zone(zone) => (
                RuleKind::Zone,
                self.non_empty_text(&path.field("zone"), zone, LABEL_MAX_BYTES)?,
            ),
            Kind::Version(version) => {
                let version = self.non_empty_text(&path.field("version"), version, LABEL_MAX_BYTES)?;
                (RuleKind::Version, version)
            }
            Kind::Split(split) => {
                self.must_be_true(&path.field("split"), split)?;
                (RuleKind::Split, String::new())
            }
        };
        let (namespace, service) = scope?;
        if service.is_none() && matches!(kind, RuleKind::Version | RuleKind::Split) {
            return self.reject(&path.field("service"), "is required for a version or a split");
        }
        Some(RuleTarget {
            namespace,
            service,
            kind,
            value: value.into(),
        })
    }

    /// Decodes the fields that name a service, a namespace or the cluster.
    pub(super) fn rule_scope(
        &mut self,
        path: &Path<'_>,
        namespace: &str,
        all_namespaces: bool,
        service: &str,
    ) -> Option<(Option<Namespace>, Option<ServiceName>)> {
        let (namespace, path) = (self.namespaces(path, namespace, all_namespaces)?, path.field("service"));
        match (&namespace, service) {
            (_, "") => Some((namespace, None)),
            (None, _) => self.reject(&path, "must not be set together with `all_namespaces`"),
            (Some(_), _) => Some((namespace, Some(self.ok_or_reject(&path, ServiceName::parse(service))?))),
        }
    }
}
