//! `roster drain`, `roster undrain` and `roster drains`.

use clap::Args;
use roster_api::v1::{self, rule_target::Kind};
use roster_client::Client;

use super::{
    coverage,
    edit::TargetArgs,
    failure::Failure,
    instance::format_key,
    lookalikes, rules,
    select::ReadArgs,
    session::Session,
    table::{Table, duration_or_dash},
    wait_flag::WaitFlag,
};
use crate::wire::json::Json;

/// One instance, or the instances that a rule covers.
#[derive(Args, Debug)]
struct DrainTarget {
    /// Service of the instance, or SERVICE/ID
    #[arg(value_name = "SERVICE[/ID]", required_unless_present_any = ["address", "zone"])]
    service: Option<String>,
    /// Id of the instance within the service
    #[arg(conflicts_with = "rule")]
    id: Option<String>,
    /// All instances at this IP address or host name, or at HOST:PORT
    #[arg(long, group = "rule")]
    address: Option<String>,
    /// All instances in this zone
    #[arg(long, group = "rule")]
    zone: Option<String>,
    /// All instances of the service that have this version
    #[arg(long, group = "rule")]
    version: Option<String>,
    /// Cover all namespaces; the default without a service or a namespace
    #[arg(long, short = 'A', conflicts_with = "service")]
    all_namespaces: bool,
}

impl DrainTarget {
    /// Returns `None` for a single instance.
    fn rule(&self, session: &Session) -> Result<Option<v1::RuleTarget>, Failure> {
        let kind = match (&self.address, &self.zone, &self.version) {
            (Some(address), ..) => Kind::Address(address.clone()),
            (_, Some(zone), _) => Kind::Zone(zone.clone()),
            (.., Some(version)) => Kind::Version(version.clone()),
            (None, None, None) => return Ok(None),
        };
        let all_namespaces = self.all_namespaces || (self.service.is_none() && session.namespace.is_none());
        Ok(Some(v1::RuleTarget {
            namespace: session.namespace_unless(all_namespaces)?,
            all_namespaces,
            service: self.service.clone().unwrap_or_default(),
            kind: Some(kind),
        }))
    }

    fn key(self, session: &Session, command: &str) -> Result<v1::InstanceKey, Failure> {
        let (service, id) = (self.service.unwrap_or_default(), self.id);
        TargetArgs { service, id }.key(session, command)
    }
}

/// Takes an instance, a host, a zone or a version out of service, whatever status the owners report
///
/// The instances stay DRAINING, even across restarts, until you run `roster undrain`. If a single instance is removed,
/// its drain is remembered for an hour. It covers the service at the instance's host and port under any id, and all
/// records of a Dubbo provider. --address, --zone and --version set a rule, which never expires, and also covers the
/// instances that register later.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster drain web/1
  roster drain web/1 --wait --timeout 30s && systemctl restart web
  roster drain --address 10.0.0.7 --reason 'new kernel' --wait
  roster drain web --version v2")]
pub struct DrainArgs {
    #[command(flatten)]
    target: DrainTarget,
    /// Reason for the rule, which `roster drains` shows
    #[arg(long, value_name = "TEXT", requires = "rule")]
    reason: Option<String>,
    /// Set the rule even if it covers no instance, or the last serving ones of a service
    #[arg(long, requires = "rule")]
    force: bool,
    #[command(flatten)]
    wait: WaitFlag,
}

impl DrainArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        if let Some(target) = self.target.rule(session)? {
            let rule = v1::Rule {
                target: Some(target),
                reason: self.reason.unwrap_or_default(),
                ..Default::default()
            };
            return rules::set(session, rule, self.force, self.wait).await;
        }
        let key = self.target.key(session, "drain")?;
        let request = v1::DrainRequest {
            key: Some(key.clone()),
            ..Default::default()
        };
        let response = session.client.drain(request).await?;
        let (name, revision) = (format_key(&key), response.header.as_ref().map_or(0, |it| it.revision));
        let line = if response.changed {
            format!("drained {name}{} (revision {revision})", and_others(&response.others))
        } else {
            format!("{name} is already drained")
        };
        session.output.print_response(&response, || [line])?;
        let keys = [vec![key], response.others].concat();
        let instances = registered(&session.client, &keys).await;
        coverage::require_hidden(&instances)?;
        self.wait.wait_for_watchers(session, keys, revision).await?;
        coverage::wait_for_callers(session, &instances, self.wait).await;
        Ok(())
    }
}

fn and_others(others: &[v1::InstanceKey]) -> String {
    match others {
        [] => String::new(),
        [other] => format!(" and {}", format_key(other)),
        _ => format!(" and {} other records of its process", others.len()),
    }
}

async fn registered(client: &Client, keys: &[v1::InstanceKey]) -> Vec<v1::Instance> {
    let mut instances = Vec::new();
    for key in keys {
        let key = Some(key.clone());
        let response = client.get(v1::GetRequest { key, read: None }).await;
        instances.extend(response.ok().and_then(|it| it.instance));
    }
    instances
}

/// Ends a drain, restoring the status that the instances' owners reported
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster undrain web/1
  roster undrain --address 10.0.0.7")]
pub struct UndrainArgs {
    #[command(flatten)]
    target: DrainTarget,
    #[command(flatten)]
    wait: WaitFlag,
}

impl UndrainArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        if let Some(target) = self.target.rule(session)? {
            return rules::clear(session, target, self.wait).await;
        }
        let key = self.target.key(session, "undrain")?;
        let request = v1::UndrainRequest {
            key: Some(key.clone()),
            ..Default::default()
        };
        let response = session.client.undrain(request).await?;
        let (name, revision) = (format_key(&key), response.header.as_ref().map_or(0, |it| it.revision));
        let keys = [&[key.clone()][..], &response.others].concat();
        let instances = registered(&session.client, &keys).await;
        let has_rule = instances.iter().any(|it| it.drain.is_some_and(|it| it.rule.is_some()));
        let line = match (response.changed, has_rule) {
            (true, _) => format!("undrained {name}{} (revision {revision})", and_others(&response.others)),
            (false, true) => format!("nothing to undrain: {name} has no drain of its own"),
            (false, false) => format!("nothing to undrain: {name} is not drained"),
        };
        session.output.print_response(&response, || [line])?;
        if has_rule {
            let service = lookalikes::quote(&key.service);
            session
                .output
                .print_note(&format!("a rule still drains it: see `roster drains {service}`"));
        }
        self.wait.wait_for_watchers(session, keys, revision).await?;
        coverage::wait_for_callers(session, &instances, self.wait).await;
        Ok(())
    }
}

/// Lists the rules and the drains, including those of removed instances
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster drains web
  roster drains -A")]
pub struct DrainsArgs {
    /// Service whose drains to list [default: all]
    #[arg(conflicts_with = "all_namespaces")]
    service: Option<String>,
    /// Include all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    #[command(flatten)]
    read: ReadArgs,
}

impl DrainsArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let request = v1::ListDrainsRequest {
            namespace: session.namespace_unless(self.all_namespaces)?,
            all_namespaces: self.all_namespaces,
            read: Some(self.read.options()?),
            service: self.service.unwrap_or_default(),
            ..Default::default()
        };
        let scope = v1::ListRulesRequest {
            namespace: request.namespace.clone(),
            all_namespaces: request.all_namespaces,
            service: request.service.clone(),
            read: request.read,
            ..Default::default()
        };
        let response = session.client.list_all_drains(request).await?;
        let rules = rules::list(&session.client, scope).await?;
        if session.output.is_json() {
            let mut json = serde_json::to_value(Json::new(&response))?;
            json["rules"] = serde_json::to_value(Vec::from_iter(rules.iter().map(Json::new)))?;
            return session.output.print_line(&json.to_string());
        }
        if !rules.is_empty() {
            session.output.print_lines(rules::lines(&rules))?;
            if response.drains.is_empty() {
                return Ok(());
            }
            session.output.print_line("")?;
        }
        let key = |drain: &v1::DrainSummary| drain.key.clone().unwrap_or_default();
        let render = || {
            Table::new(&response.drains)
                .column_if(self.all_namespaces, "NAMESPACE", |drain| key(drain).namespace)
                .column("SERVICE", |drain| key(drain).service)
                .column("ID", |drain| key(drain).id)
                .column(
                    "REGISTERED",
                    |drain| if drain.remaining.is_none() { "yes" } else { "no" },
                )
                .column("EXPIRES IN", |drain| duration_or_dash(drain.remaining))
                .lines()
        };
        session
            .output
            .print_read_response(&response, response.header.as_ref(), render)
    }
}
