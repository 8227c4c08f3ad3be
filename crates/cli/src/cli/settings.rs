//! `roster cluster settings`: shows and changes the cluster-wide settings.

use std::{collections::BTreeSet, ops::RangeInclusive, time::Duration};

use clap::Args;
use roster_api::{
    limits,
    time::duration_to_proto,
    v1::{self, selector::Scope},
};

use super::{
    failure::Failure,
    session::{Session, WARNING_TIMEOUT},
    table::{ColumnAligner, duration_or_dash},
    values::parse_duration,
    versioned_keys,
};
use crate::wire::text::parse_bytes;

/// The name of the setting that limits which Raft log and snapshot format the cluster may use.
const FORMAT_MAX_SETTING: &str = "format-max";
const QUOTA_SETTING: &str = "instances";
const GUARD_SETTING: &str = "expiry-guard";

/// Shows or changes the cluster-wide settings
///
/// These settings are replicated through the Raft log, unlike the options of `roster server`.
#[derive(Args, Debug)]
#[command(after_help = format!("\
Settings:
  instances             maximum number of instances in the cluster ({})
  leases                maximum number of leases in the cluster ({})
  instances-per-lease   maximum number of instances and keys per lease ({})
  tombstones            maximum number of tombstones ({}); the oldest are evicted first.
                        A tombstone stores the incarnation of a removed instance,
                        so that an outdated process cannot register the instance again
  total-key-bytes       maximum total size of the stored keys and their values ({})
  format-max            highest log format version to use; auto = the highest that all nodes support
  versioned-keys        prefixes of the keys that keep their last 20 versions, separated by commas
                        (by default config/); * = all keys, off = none. A change replaces the list,
                        and erases the versions of the keys that it no longer covers

Per-namespace and per-service settings (to remove one, set it to 'off'):
  NAMESPACE:instances=N
                        maximum number of instances in the namespace
  NAMESPACE[/SERVICE]:expiry-guard=PERCENT%[,DURATION]
                        if more than this share of a service's instances would expire together,
                        keep them for up to DURATION (1s to 24h, by default 15m)

Examples:
  roster cluster settings
  roster cluster settings instances=500000 total-key-bytes=1GiB
  roster cluster settings versioned-keys=config/,flags/
  roster cluster settings prod:instances=50000
  roster cluster settings prod:expiry-guard=30% prod/web:expiry-guard=50%,5m
  roster cluster settings format-max=4       # before an upgrade, so that you can roll back
  roster cluster settings format-max=auto    # after the upgrade",
    format_range(&limits::INSTANCES_MAX_RANGE),
    format_range(&limits::LEASES_MAX_RANGE),
    format_range(&limits::INSTANCES_PER_LEASE_MAX_RANGE),
    format_range(&limits::TOMBSTONES_MAX_RANGE),
    format_range(&limits::TOTAL_KEY_BYTES_MAX_RANGE),
))]
pub struct SettingsArgs {
    /// Settings to change
    #[arg(value_name = "NAME=VALUE", value_parser = validate_change)]
    changes: Vec<String>,
    /// Change versioned-keys even if that erases versions
    #[arg(long, requires = "changes")]
    force: bool,
}

impl SettingsArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        session.reject_namespace_flag("remove --namespace, and name the namespace in the setting: prod:instances=N")?;
        if self.changes.is_empty() {
            let response = session.client.settings().await?;
            let mut rows = rows(response.settings.clone().unwrap_or_default());
            rows.push(["active log format".to_owned(), response.format.to_string()]);
            return session
                .output
                .print_response(&response, || ColumnAligner::default().lines(&rows));
        }
        let mut settings = v1::Settings::default();
        for change in &self.changes {
            apply_change(&mut settings, change).map_err(Failure::Usage)?;
        }
        check_versioned_keys(session, &settings, self.force).await?;
        let response = session.client.change_settings(settings.clone()).await?;
        warn_about_empty_scopes(session, &settings).await;
        let rows = rows(response.settings.clone().unwrap_or_default());
        session
            .output
            .print_response(&response, || ColumnAligner::default().lines(&rows))
    }
}

/// Fails if a change of `versioned-keys` erases versions without permission.
pub(super) async fn check_versioned_keys(
    session: &Session,
    changes: &v1::Settings,
    may_erase: bool,
) -> Result<(), Failure> {
    let Some(after) = &changes.versioned_keys else {
        return Ok(());
    };
    let response = session.client.settings().await?;
    let before = versioned_keys::prefixes(&response.settings.unwrap_or_default());
    match versioned_keys::describe_erasure(before, &after.prefixes) {
        Some(erasure) if !may_erase => Err(Failure::Other(erasure)),
        _ => Ok(()),
    }
}

/// Warns about new quotas and guards that apply to no instance, because their names may be mistyped.
async fn warn_about_empty_scopes(session: &mut Session, changes: &v1::Settings) {
    let quotas = changes.namespace_quotas.iter().filter(|quota| quota.max_instances > 0);
    let guards = changes.expiry_guards.iter().filter(|guard| guard.max_percent > 0);
    let mut scopes = BTreeSet::from_iter(quotas.map(|quota| (quota.namespace.as_str(), "")));
    scopes.extend(guards.map(|guard| (guard.namespace.as_str(), guard.service.as_str())));
    let client = session.client.with_timeout(WARNING_TIMEOUT);
    for (namespace, service) in scopes {
        let scope = match service {
            "" => Scope::AllServices(true),
            name => Scope::Services(v1::Services {
                names: vec![name.to_owned()],
            }),
        };
        let request = v1::ListRequest {
            selector: Some(v1::Selector {
                namespace: namespace.to_owned(),
                scope: Some(scope),
                ..Default::default()
            }),
            page_size: 1,
            ..Default::default()
        };
        let name = format_scope(namespace, service);
        match client.list(request).await {
            Ok(page) if page.instances.is_empty() => {
                let note = format!("{name} has no instances yet: check that the name is correct");
                session.output.print_note(&note);
            }
            Ok(_) => {}
            Err(error) => {
                let consequence = format!("the settings were changed, but the name {name} wasn't checked");
                return session.output.print_recoverable_error(&consequence, &error);
            }
        }
    }
}

/// Formats `NAMESPACE[/SERVICE]`.
fn format_scope(namespace: &str, service: &str) -> String {
    let slash = if service.is_empty() { "" } else { "/" };
    format!("{namespace}{slash}{service}")
}

fn format_range(range: &RangeInclusive<i64>) -> String {
    format!("{} to {}", range.start(), range.end())
}

fn limits_by_name(settings: &mut v1::Settings) -> [(&'static str, &mut Option<i64>); 5] {
    let v1::Settings {
        max_instances,
        max_leases,
        max_instances_per_lease,
        max_tombstones,
        format_max: _,
        max_remembered_requests: _,
        max_total_key_bytes,
        namespace_quotas: _,
        expiry_guards: _,
        versioned_keys: _,
    } = settings;
    [
        ("instances", max_instances),
        ("leases", max_leases),
        ("instances-per-lease", max_instances_per_lease),
        ("tombstones", max_tombstones),
        ("total-key-bytes", max_total_key_bytes),
    ]
}

fn rows(mut settings: v1::Settings) -> Vec<[String; 2]> {
    let mut rows = vec![["SETTING", "VALUE"].map(String::from)];
    for (name, limit) in limits_by_name(&mut settings) {
        rows.push([name.to_owned(), limit.unwrap_or_default().to_string()]);
    }
    let format_max = match settings.format_max.unwrap_or_default() {
        0 => "auto".to_owned(),
        format => format.to_string(),
    };
    rows.push([FORMAT_MAX_SETTING.to_owned(), format_max]);
    let prefixes = versioned_keys::prefixes(&settings);
    rows.push([versioned_keys::SETTING.to_owned(), versioned_keys::format(&prefixes)]);
    for quota in settings.namespace_quotas {
        rows.push([
            format!("{}:{QUOTA_SETTING}", quota.namespace),
            quota.max_instances.to_string(),
        ]);
    }
    for guard in settings.expiry_guards {
        rows.push([
            format!("{}:{GUARD_SETTING}", format_scope(&guard.namespace, &guard.service)),
            format!("{}%,{}", guard.max_percent, duration_or_dash(guard.keep_for)),
        ]);
    }
    rows
}

/// Returns settings that have only this one.
pub(super) fn parse_one(name: &str, value: &str) -> Result<v1::Settings, String> {
    let mut settings = v1::Settings::default();
    apply_change(&mut settings, &format!("{name}={value}")).map(|()| settings)
}

/// Returns one spelling of a setting's value, or `None` for a quota or a guard that is off.
pub(super) fn value_of(settings: &v1::Settings, name: &str) -> Option<String> {
    let mut settings = settings.clone();
    settings.namespace_quotas.retain(|quota| quota.max_instances > 0);
    settings.expiry_guards.retain(|guard| guard.max_percent > 0);
    for guard in &mut settings.expiry_guards {
        let default = Duration::from_millis(limits::KEEP_FOR_DEFAULT_MS);
        guard.keep_for.get_or_insert(duration_to_proto(default));
    }
    if let Some(v1::KeyPrefixes { prefixes }) = &mut settings.versioned_keys {
        *prefixes = BTreeSet::from_iter(prefixes.drain(..)).into_iter().collect();
    }
    let [_, value] = rows(settings).into_iter().find(|[own, _]| own == name)?;
    Some(value)
}

fn validate_change(text: &str) -> Result<String, String> {
    apply_change(&mut v1::Settings::default(), text).map(|()| text.to_owned())
}

/// Parses a `NAME=VALUE` argument and applies it to `settings`.
fn apply_change(settings: &mut v1::Settings, text: &str) -> Result<(), String> {
    let invalid = || "expected NAME=VALUE, such as instances=500000".to_owned();
    let (name, value) = text.split_once('=').ok_or_else(invalid)?;
    if let Some((scope, name)) = name.split_once(':') {
        return apply_scoped_change(settings, scope, name, value);
    }
    if name == versioned_keys::SETTING {
        return set_once(&mut settings.versioned_keys, versioned_keys::parse(value)?, name);
    }
    if name == FORMAT_MAX_SETTING {
        let format = match value.to_ascii_lowercase().as_str() {
            "auto" => Some(0),
            number => number.parse().ok().filter(|&format| format > 0),
        };
        let format = format
            .ok_or_else(|| format!("invalid log format version {value:?}: expected auto, or a number above 0"))?;
        return set_once(&mut settings.format_max, format, name);
    }
    let mut names = Vec::new();
    for (limit_name, limit) in limits_by_name(settings) {
        if limit_name == name {
            let size = parse_bytes(value).filter(|_| name.ends_with("-bytes"));
            let number = value.parse().ok().or(size.and_then(|it| i64::try_from(it).ok()));
            let number = number
                .filter(|&number| number > 0)
                .ok_or_else(|| format!("invalid number {value:?}: expected a number above 0"))?;
            return set_once(limit, number, name);
        }
        names.push(limit_name);
    }
    names.extend([
        FORMAT_MAX_SETTING,
        versioned_keys::SETTING,
        "NAMESPACE:instances",
        "NAMESPACE[/SERVICE]:expiry-guard",
    ]);
    Err(format!("unknown setting {name:?}: expected {}", names.join(", ")))
}

/// Applies a `NAMESPACE[/SERVICE]:NAME=VALUE` argument. The server validates the names, and rejects duplicates.
fn apply_scoped_change(settings: &mut v1::Settings, scope: &str, name: &str, value: &str) -> Result<(), String> {
    // An empty name would select the default namespace, or all services.
    if scope.split('/').any(str::is_empty) {
        return Err(format!(
            "invalid scope {scope:?}: expected NAMESPACE or NAMESPACE/SERVICE"
        ));
    }
    let (namespace, service) = scope.split_once('/').unwrap_or((scope, ""));
    let (namespace, service) = (namespace.to_owned(), service.to_owned());
    match name {
        QUOTA_SETTING if service.is_empty() => {
            let number = value.parse().ok().filter(|&number| number > 0);
            let max_instances = (number.or(value.eq_ignore_ascii_case("off").then_some(0)))
                .ok_or_else(|| format!("invalid quota {value:?}: expected a number above 0, or off"))?;
            settings.namespace_quotas.push(v1::NamespaceQuota {
                namespace,
                max_instances,
            });
        }
        GUARD_SETTING => {
            let (share, keep_for) = value.split_once(',').map_or((value, None), |(a, b)| (a, Some(b)));
            let percent = share.strip_suffix('%').and_then(|number| number.parse().ok());
            let max_percent = (percent.filter(|percent| (1..=100).contains(percent)))
                .or(value.eq_ignore_ascii_case("off").then_some(0))
                .ok_or_else(|| format!("invalid guard {value:?}: expected off, or 1% to 100%, as in 30% or 30%,5m"))?;
            let keep_for = keep_for.map(parse_duration).transpose()?.map(duration_to_proto);
            settings.expiry_guards.push(v1::ExpiryGuard {
                namespace,
                service,
                max_percent,
                keep_for,
            });
        }
        _ => {
            return Err(format!(
                "unknown setting \"{scope}:{name}\": expected NAMESPACE:instances or NAMESPACE[/SERVICE]:expiry-guard"
            ));
        }
    }
    Ok(())
}

fn set_once<T>(field: &mut Option<T>, value: T, name: &str) -> Result<(), String> {
    match field.replace(value) {
        None => Ok(()),
        Some(_) => Err(format!("{name} is specified more than once")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(changes: &[&str]) -> Result<v1::Settings, String> {
        let mut settings = v1::Settings::default();
        for change in changes {
            apply_change(&mut settings, change)?;
        }
        Ok(settings)
    }

    #[test]
    fn unspecified_settings_stay_unset() {
        let expected = v1::Settings {
            max_instances: Some(500),
            format_max: Some(0),
            ..v1::Settings::default()
        };
        assert_eq!(parse(&["instances=500", "format-max=auto"]), Ok(expected));
    }

    #[test]
    fn invalid_changes_report_expected_syntax() {
        for (changes, expected) in [
            (&["instances"][..], "expected NAME=VALUE"),
            (&["instances=many"], "expected a number above 0"),
            (&["leases=0"], "expected a number above 0"),
            (&["format-max=0"], "expected auto"),
            (&["prod:instances=0"], "a number above 0, or off"),
            (&["prod/web:instances=5"], "expected NAMESPACE:instances"),
            (&["prod/:expiry-guard=30%"], "expected NAMESPACE or NAMESPACE/SERVICE"),
            (&["prod:expiry-guard=30"], "1% to 100%"),
            (&["prod:expiry-guard=30%,soon"], "invalid duration"),
            (&["format=2"], "expected instances, leases, "),
            (
                &["tombstones=1", "tombstones=2"],
                "tombstones is specified more than once",
            ),
        ] {
            let error = parse(changes).expect_err("the change is invalid");
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn output_uses_same_setting_names_as_input() {
        let settings = parse(&["instances=500", "format-max=3"]).unwrap();
        let lines = ColumnAligner::default().lines(&rows(settings));
        assert!(lines.contains(&"instances            500".to_owned()), "{lines:#?}");
        assert!(lines.contains(&"format-max           3".to_owned()), "{lines:#?}");
    }
}
