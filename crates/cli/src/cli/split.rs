//! `roster split`.

use std::collections::BTreeMap;

use clap::Args;
use roster_api::v1::{self, instance::Status, rule_target::Kind};
use serde_json::json;

use super::{
    failure::Failure,
    instance::weight,
    rules,
    session::Session,
    table::{Table, or_dash},
    wait_flag::WaitFlag,
};
use crate::wire::json::Json;

/// Divides the calls of a service among its versions, or shows how they are divided
///
/// The shares are percentages, and add up to 100. The instances of a version without one are DRAINING. A version without
/// a serving instance passes its share on to the others, and if none of them has one, the split is ignored.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster split shop v1=95 v2=5
  roster split shop
  roster split shop --clear")]
pub struct SplitArgs {
    /// Name of the service
    service: String,
    /// Percentage of the calls for a version
    #[arg(value_name = "VERSION=SHARE", value_parser = parse_share, group = "change")]
    shares: Vec<(String, u32)>,
    /// End the split
    #[arg(long, group = "change")]
    clear: bool,
    /// Reason for the split, which `roster drains` shows
    #[arg(long, value_name = "TEXT", requires = "shares", conflicts_with = "clear")]
    reason: Option<String>,
    /// Set the split even if no instance has one of the versions
    #[arg(long, requires = "shares", conflicts_with = "clear")]
    force: bool,
    #[command(flatten)]
    wait: WaitFlag,
}

fn parse_share(text: &str) -> Result<(String, u32), String> {
    let share = text.rsplit_once('=').and_then(|(version, share)| {
        let share = share.strip_suffix('%').unwrap_or(share).parse().ok()?;
        (share <= 100).then(|| (version.into(), share))
    });
    share.ok_or_else(|| "expected a version and a whole percentage, such as v2=5".into())
}

/// The state of one version.
#[derive(Default)]
struct Row {
    share: u32,
    instances: u32,
    serving: u32,
    weight: u64,
}

impl SplitArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let target = v1::RuleTarget {
            namespace: session.namespace(),
            all_namespaces: false,
            service: self.service,
            kind: Some(Kind::Split(true)),
        };
        if self.clear {
            return rules::clear(session, target, self.wait).await;
        }
        match (self.shares.is_empty(), self.wait.wait) {
            (true, true) => return Err(Failure::Usage("--wait needs shares or --clear".into())),
            (true, false) => return show(session, &target).await,
            (false, _) => {}
        }
        let mut shares = BTreeMap::new();
        for (version, share) in self.shares {
            if shares.insert(version.clone(), share).is_some() {
                return Err(Failure::Usage(format!("the version {version:?} has two shares")));
            }
        }
        let rule = v1::Rule {
            target: Some(target),
            shares,
            reason: self.reason.unwrap_or_default(),
            ..Default::default()
        };
        rules::set(session, rule, self.force, self.wait).await
    }
}

async fn show(session: &mut Session, target: &v1::RuleTarget) -> Result<(), Failure> {
    let rules = rules::of_service(&session.client, &target.namespace, &target.service, None).await?;
    let split = rules.into_iter().find(|rule| !rule.shares.is_empty());
    let mut rows = BTreeMap::<String, Row>::new();
    for (version, share) in split.iter().flat_map(|split| &split.shares) {
        rows.entry(version.clone()).or_default().share = *share;
    }
    for instance in rules::covered_instances(&session.client, target).await?.instances {
        let (is_up, weight) = (instance.status() == Status::Up, weight(&instance));
        let row = rows.entry(instance.version).or_default();
        row.instances += 1;
        if is_up && weight > 0 {
            (row.serving, row.weight) = (row.serving + 1, row.weight + u64::from(weight));
        }
    }
    let applies = split.as_ref().is_some_and(|split| !split.ignored);
    let part = |row: &Row| {
        if applies {
            u64::from(row.share * row.serving.min(1))
        } else {
            row.weight
        }
    };
    let total = rows.values().map(part).sum::<u64>().max(1);
    let calls = |row: &Row| (100 * part(row) + total / 2) / total;
    if session.output.is_json() {
        let versions = Vec::from_iter(rows.iter().map(|(version, row)| {
            json!({"version": version, "instances": row.instances, "serving": row.serving, "calls": calls(row)})
        }));
        let json = json!({"rule": split.as_ref().map(Json::new), "versions": versions});
        return session.output.print_line(&json.to_string());
    }
    let rows = Vec::from_iter(rows);
    let table = Table::new(&rows)
        .column("VERSION", |(version, _)| or_dash(version))
        .column_if(split.is_some(), "SHARE", |(_, row)| format!("{} %", row.share))
        .column("SERVING", |(_, row)| format!("{} of {}", row.serving, row.instances))
        .column("CALLS", |(_, row)| format!("{} %", calls(row)));
    session.output.print_lines(table.lines())?;
    session.output.flush()?;
    match split {
        None => session
            .output
            .print_note("there is no split, so the calls follow the weights"),
        Some(_) if applies => {}
        Some(_) => session
            .output
            .print_note("the split is ignored: no version with a share has a serving instance"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_is_a_whole_percentage() {
        assert_eq!(parse_share("a=b=5%"), Ok(("a=b".into(), 5)));
        for text in ["v2", "v2=", "v2=0.5", "v2=101", "v1=95,v2=5x"] {
            assert!(parse_share(text).is_err(), "{text}");
        }
    }
}
