//! Sets, clears and shows an operator's rules, for `roster drain`, `roster split` and `roster explain`.

use std::collections::BTreeMap;

use roster_api::v1::{self, drain_override, rule_target::Kind, selector::Scope};
use roster_client::{Client, Error};
use tonic::Code;

use super::{
    coverage,
    failure::Failure,
    history::{author_name, author_or_dash, time_or_dash},
    instance::format_service,
    session::Session,
    table::{Table, or_dash},
    wait_flag::WaitFlag,
};
use crate::{
    model::{canonical_host, split_port},
    wire::text::matches_from_filters,
};

pub(super) async fn set(session: &mut Session, rule: v1::Rule, force: bool, wait: WaitFlag) -> Result<(), Failure> {
    let (name, target) = (describe(&rule), rule.target.clone().unwrap_or_default());
    let request = v1::SetRuleRequest {
        rule: Some(rule),
        force,
        ..Default::default()
    };
    let response = session.client.set_rule(request).await.map_err(explain_force)?;
    let revision = response.header.as_ref().map_or(0, |it| it.revision);
    let line = if response.changed {
        format!("set the {name} (revision {revision})")
    } else {
        format!("the {name} is already set")
    };
    session.output.print_response(&response, || [line])?;
    report_ignored_splits(session, &target, wait.wait).await?;
    let covered = covered_instances(&session.client, &target).await.map_err(|error| {
        Failure::Unavailable(format!(
            "the rule is in effect, but its instances could not be listed: {error}"
        ))
    })?;
    coverage::require_hidden(&covered.instances)?;
    if condition(&target).is_some() {
        coverage::require_whole_providers(&session.client, &covered.instances).await?;
    }
    wait_for_watchers(session, &covered, wait).await
}

/// Says which splits in the scope of a new rule have no effect. A script that waits for its split must not go on.
async fn report_ignored_splits(session: &mut Session, target: &v1::RuleTarget, waits: bool) -> Result<(), Failure> {
    let request = v1::ListRulesRequest {
        namespace: target.namespace.clone(),
        all_namespaces: target.all_namespaces,
        service: target.service.clone(),
        ..Default::default()
    };
    for rule in list(&session.client, request).await? {
        let Some(split) = rule.target.filter(|_| rule.ignored) else {
            continue;
        };
        let message = format!(
            "the {} is ignored, and all versions get calls: no version with a share has a serving instance",
            describe_target(&split)
        );
        if waits && target.kind == split.kind {
            return Err(Failure::Other(message));
        }
        session.output.print_note(&message);
    }
    Ok(())
}

pub(super) async fn clear(session: &mut Session, target: v1::RuleTarget, wait: WaitFlag) -> Result<(), Failure> {
    let request = v1::ClearRuleRequest {
        target: Some(target.clone()),
        ..Default::default()
    };
    let response = session.client.clear_rule(request).await?;
    let (name, revision) = (
        describe_target(&target),
        response.header.as_ref().map_or(0, |it| it.revision),
    );
    let line = if response.changed {
        format!("ended the {name} (revision {revision})")
    } else {
        format!("nothing to end: there is no {name}; `roster drains -A` lists the rules")
    };
    session.output.print_response(&response, || [line])?;
    let covered = covered_instances(&session.client, &target).await?;
    if condition(&target).is_some() && covered.instances.iter().any(is_drained_by_rule) {
        let message = "another rule still drains some of these instances: see `roster drains -A`";
        if !response.changed {
            return Err(Failure::Other(message.into()));
        }
        session.output.print_note(message);
    }
    wait_for_watchers(session, &covered, wait).await
}

fn is_drained_by_rule(instance: &v1::Instance) -> bool {
    use drain_override::Rule as Cause;
    let cause = instance.drain.unwrap_or_default().rule();
    matches!(cause, Cause::Address | Cause::Zone | Cause::Version)
}

fn explain_force(error: Error) -> Failure {
    let failure = Failure::from(error);
    match failure.message().split_once("force: is needed, because ") {
        Some((_, reason)) => Failure::Other(format!("{reason}; to set the rule anyway, add --force")),
        None => failure,
    }
}

/// Counts the watchers of one instance of each service, version and zone.
async fn wait_for_watchers(session: &mut Session, covered: &v1::ListResponse, wait: WaitFlag) -> Result<(), Failure> {
    let mut samples = BTreeMap::new();
    for instance in &covered.instances {
        if let Some(key) = &instance.key {
            samples.insert((&key.namespace, &key.service, &instance.version, &instance.zone), key);
        }
    }
    let revision = covered.header.as_ref().map_or(0, |it| it.revision);
    let keys = samples.into_values().cloned().collect();
    wait.wait_for_watchers(session, keys, revision).await?;
    coverage::wait_for_callers(session, &covered.instances, wait).await;
    Ok(())
}

pub(super) async fn covered_instances(client: &Client, target: &v1::RuleTarget) -> Result<v1::ListResponse, Error> {
    let (field, value) = condition(target).unzip();
    let values = Vec::from_iter(value.map(|value| match field {
        Some("address") => split_port(value).0.to_owned(),
        _ => value.clone(),
    }));
    let names = vec![target.service.clone()];
    let request = v1::ListRequest {
        selector: Some(v1::Selector {
            namespace: target.namespace.clone(),
            all_namespaces: target.all_namespaces,
            scope: Some(match target.service.as_str() {
                "" => Scope::AllServices(true),
                _ => Scope::Services(v1::Services { names }),
            }),
            serving: false,
            matches: matches_from_filters(&[], &[(field.unwrap_or_default(), &values)], &[]),
            only_readable: false,
        }),
        ..Default::default()
    };
    let mut covered = client.list_all(request).await?;
    if let Some(Kind::Address(address)) = &target.kind {
        covered.instances.retain(|instance| has_port_of(instance, address));
    }
    Ok(covered)
}

fn has_port_of(instance: &v1::Instance, address: &str) -> bool {
    let number = split_port(address).1.map(i32::from);
    number.is_none_or(|number| instance.ports.iter().any(|port| port.number == number))
}

/// Returns the field and the value of a drain.
fn condition(target: &v1::RuleTarget) -> Option<(&'static str, &String)> {
    match target.kind.as_ref()? {
        Kind::Address(address) => Some(("address", address)),
        Kind::Zone(zone) => Some(("zone", zone)),
        Kind::Version(version) => Some(("version", version)),
        Kind::Split(_) => None,
    }
}

/// A node of an earlier release has no rules.
pub(super) async fn list(client: &Client, request: v1::ListRulesRequest) -> Result<Vec<v1::Rule>, Error> {
    match client.list_all_rules(request).await {
        Err(error) if error.code() == Code::Unimplemented => Ok(Vec::new()),
        result => Ok(result?.rules),
    }
}

/// Returns the rules that can cover the instances of a service.
pub(super) async fn of_service(
    client: &Client,
    namespace: &str,
    service: &str,
    read: Option<v1::ReadOptions>,
) -> Result<Vec<v1::Rule>, Error> {
    let request = v1::ListRulesRequest {
        namespace: namespace.into(),
        service: service.into(),
        read,
        ..Default::default()
    };
    list(client, request).await
}

/// Returns true if a rule of the instance's service is the reason for its drain or its share.
pub(super) fn steers(rule: &v1::Rule, instance: &v1::Instance) -> bool {
    use drain_override::Rule as Cause;
    let cause = instance.drain.unwrap_or_default().rule();
    match rule.target.as_ref().and_then(|target| target.kind.as_ref()) {
        Some(Kind::Address(address)) => {
            let mut hosts = instance
                .ports
                .iter()
                .map(|port| &port.address)
                .chain([&instance.address]);
            let host = split_port(address).0;
            cause == Cause::Address && has_port_of(instance, address) && hosts.any(|own| canonical_host(own) == host)
        }
        Some(Kind::Zone(zone)) => cause == Cause::Zone && *zone == instance.zone,
        Some(Kind::Version(version)) => cause == Cause::Version && *version == instance.version,
        Some(Kind::Split(_)) => true,
        None => false,
    }
}

fn describe_target(target: &v1::RuleTarget) -> String {
    let scope = match (
        target.all_namespaces,
        target.namespace.as_str(),
        target.service.as_str(),
    ) {
        (true, ..) => "all namespaces".into(),
        (false, namespace, "") => format!("namespace {namespace}"),
        (false, namespace, service) => format_service(namespace, service),
    };
    match condition(target) {
        Some((field, value)) => format!("drain of {field} {value} in {scope}"),
        None => format!("split of {scope}"),
    }
}

fn describe(rule: &v1::Rule) -> String {
    let shares = rule.shares.iter().map(|(version, share)| format!(" {version}={share}"));
    let state = if rule.ignored { " (ignored)" } else { "" };
    describe_target(&rule.target.clone().unwrap_or_default()) + &String::from_iter(shares) + state
}

pub(super) fn sentence(rule: &v1::Rule) -> String {
    let author = author_name(rule.author.as_ref()).map(|name| format!(" by {name}"));
    let reason = (!rule.reason.is_empty()).then(|| format!(": {}", rule.reason));
    let (author, reason) = (author.unwrap_or_default(), reason.unwrap_or_default());
    format!(
        "the {} was set{author} at {}{reason}",
        describe(rule),
        time_or_dash(rule.time)
    )
}

pub(super) fn lines(rules: &[v1::Rule]) -> Vec<String> {
    Table::new(rules)
        .column("RULE", describe)
        .column("SINCE", |rule| time_or_dash(rule.time))
        .column("AUTHOR", |rule| author_or_dash(rule.author.as_ref()))
        .column("REASON", |rule| or_dash(&rule.reason))
        .lines()
}
