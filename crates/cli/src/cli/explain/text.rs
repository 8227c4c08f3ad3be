//! Describes an instance and its changes in words.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};

use roster_api::v1::{self, change::Reason, service_event::Kind};

use super::{
    super::{
        history::{author_name, describe_failure, time_or_dash},
        instance::{check_failure, format_key, port_address, status_name, weight},
        table::{Table, age_or_dash, duration_or_dash},
    },
    History,
};

/// Returns one line that says whether the instance is registered, and why.
pub(super) fn summary(
    key: &v1::InstanceKey,
    instance: Option<&v1::Instance>,
    history: &History,
    now: SystemTime,
) -> String {
    let key = format_key(key);
    match (instance, history.events.first()) {
        (Some(instance), _) if instance.kept => {
            let (status, lease) = (status_name(instance), instance.lease_id);
            format!(
                "{key} is {status}, but may be dead: lease {lease} has run out, and the expiry guard is keeping \
                the instance registered."
            )
        }
        (Some(instance), _) => {
            let (status, age) = (status_name(instance), age_or_dash(instance.registered_at, now));
            let end = match (instance.lease_id, duration_or_dash(instance.ttl)) {
                (0, _) => "it is deregistered".into(),
                (lease, ttl) => format!("it is deregistered, or lease {lease} goes {ttl} without a renewal"),
            };
            let cause = check_failure(instance).map(|reason| format!(", and fails its check with {reason:?}"));
            let cause = cause.unwrap_or_default();
            format!("{key} is {status}{cause}. It was registered {age} ago, and stays until {end}.")
        }
        // Ignore a removal that precedes a gap in the history, because later changes may be missing.
        (None, Some(event)) if event.after.is_none() && event.revision >= history.since_revision => {
            let drain = match event
                .before
                .as_ref()
                .and_then(|before| before.drain)
                .filter(|it| it.rule.is_none())
            {
                Some(_) => {
                    " It was drained, and will still be drained if it re-registers before its entry in `roster \
                    drains` expires."
                }
                None => "",
            };
            let age = age_or_dash(event.time, now);
            format!(
                "{key} has been gone for {age}: {}.{drain}",
                describe(event, &history.removals)
            )
        }
        // The cluster forgets the oldest removals first, so no later one can be missing.
        (None, _) if let Some(removal) = history.removals.first() => {
            let age = age_or_dash(removal.time, now);
            format!("{key} has been gone for {age}: {}.", describe_removal(removal))
        }
        (None, None) if history.since_revision == 0 => format!("{key} has never been registered."),
        (None, _) => format!("{key} is not registered, and the available history doesn't show why."),
    }
}

/// Returns a table of the changes, oldest first, followed by a note if older changes were omitted or may be missing.
pub(super) fn history_lines(id: &str, history: &History, nodes: &[String], limit: usize) -> Vec<String> {
    let mut changes = BTreeMap::new();
    for removal in &history.removals {
        changes.insert(removal.revision, (removal.time, describe_removal(removal)));
    }
    // Only the first change of a row has a known revision.
    for row in history
        .actions
        .iter()
        .filter(|row| row.ids.first().is_some_and(|first| first == id))
    {
        let action = format!("{} {}", row.kind().as_str_name().to_lowercase(), row.detail);
        changes.insert(
            row.revision,
            (row.time, format!("{}{}", action.trim_end(), by_author(Some(row)))),
        );
    }
    // A node's event replaces the cluster's of the same revision, because it knows more of the record.
    for event in &history.events {
        let is_row = |row: &&v1::TimelineRow| [row.revision, row.last_revision].contains(&event.revision);
        let author = by_author(history.actions.iter().find(is_row));
        changes.insert(
            event.revision,
            (event.time, describe(event, &history.removals) + &author),
        );
    }
    let omitted = changes.len().saturating_sub(limit);
    let changes = Vec::from_iter(changes.into_iter().skip(omitted));
    let table = Table::new(&changes)
        .column("REVISION", |(revision, _)| revision)
        .column("TIME", |(_, (time, _))| time_or_dash(*time))
        .column("CHANGE", |(_, (_, text))| text);
    let mut lines = if changes.is_empty() { Vec::new() } else { table.lines() };
    let nodes = BTreeSet::from_iter(nodes.iter().map(String::as_str));
    let nodes = Vec::from_iter(nodes).join(", ");
    if history.has_more || omitted > 0 {
        lines.push("Older changes were omitted: raise --limit to see them.".into());
    } else if history.since_revision > 0 {
        let since = history.since_revision;
        lines.push(format!(
            "Changes up to revision {since} may be missing from the history of {nodes}."
        ));
    }
    lines
}

fn by_author(row: Option<&v1::TimelineRow>) -> String {
    let name = row.and_then(|row| author_name(row.author.as_ref()));
    name.map(|name| format!(" (by {name})")).unwrap_or_default()
}

fn remover(removal: Option<&v1::ServiceEvent>) -> String {
    author_name(removal.and_then(|it| it.author.as_ref())).unwrap_or_else(|| "a client".into())
}

fn describe_removal(removal: &v1::ServiceEvent) -> String {
    if let Some(failure) = describe_failure(removal) {
        return format!("it {failure}");
    }
    match removal.kind() {
        Kind::Expired => "its lease expired".into(),
        Kind::Revoked => format!("{} revoked its lease", remover(Some(removal))),
        _ => format!("{} deregistered it", remover(Some(removal))),
    }
}

fn describe(event: &v1::InstanceEvent, removals: &[v1::ServiceEvent]) -> String {
    let removal = removals.iter().find(|it| it.revision == event.revision);
    if let Some(failure) = removal.filter(|it| !it.failure.is_empty()) {
        return describe_removal(failure);
    }
    let author = remover(removal);
    match (&event.before, &event.after) {
        (None, Some(after)) => {
            let fields = fields(after);
            let lease = fields
                .get("lease")
                .map_or("without a lease".into(), |lease| format!("with lease {lease}"));
            format!("registered as {} at {} {lease}", status_name(after), address(after))
        }
        (Some(before), Some(after)) if after.kept && !before.kept => {
            format!(
                "lease {} ran out; the expiry guard kept the instance registered",
                after.lease_id
            )
        }
        (Some(before), Some(after)) if before.kept && !after.kept && fields(before) == fields(after) => {
            "its lease is live again, so it no longer depends on the expiry guard".into()
        }
        (Some(before), Some(after)) if before.drain.is_some() != after.drain.is_some() => {
            let action = if after.drain.is_some() { "drained" } else { "undrained" };
            let cause = before
                .drain
                .or(after.drain)
                .and_then(|it| it.rule)
                .map_or("", |_| " by a rule");
            format!(
                "{action}{cause}; status {} -> {}",
                status_name(before),
                status_name(after)
            )
        }
        (Some(before), None) if before.kept && event.reason() == Reason::Expired => {
            format!(
                "lease {} expired when the expiry guard's protection ended",
                before.lease_id
            )
        }
        (Some(before), Some(after)) => describe_differences(&fields(before), &fields(after)),
        (Some(before), None) if event.reason() == Reason::Expired => {
            let ttl = duration_or_dash(before.ttl);
            format!("lease {} expired after {ttl} without a renewal", before.lease_id)
        }
        (Some(before), None) if event.reason() == Reason::Revoked => {
            format!("{author} revoked lease {}", before.lease_id)
        }
        _ if event.reason() == Reason::Deregistered => format!("{author} deregistered it"),
        _ => "it was removed".into(),
    }
}

fn describe_differences(before: &BTreeMap<String, String>, after: &BTreeMap<String, String>) -> String {
    let names: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    let describe = |name: &String| match (before.get(name), after.get(name)) {
        (Some(old), Some(new)) => (old != new).then(|| format!("{name} {old} -> {new}")),
        (None, Some(new)) => Some(format!("{name} set to {new}")),
        (_, None) => Some(format!("{name} removed")),
    };
    let differences: Vec<_> = names.into_iter().filter_map(describe).collect();
    if differences.is_empty() {
        "registered again".into()
    } else {
        differences.join("; ")
    }
}

/// Returns an instance's non-empty fields, keyed by field name.
fn fields(instance: &v1::Instance) -> BTreeMap<String, String> {
    let unless_zero = |number: i64, text: String| if number == 0 { String::new() } else { text };
    let lease = format!("{} (TTL {})", instance.lease_id, duration_or_dash(instance.ttl));
    let fields = [
        ("status", status_name(instance).into()),
        ("address", address(instance)),
        ("weight", weight(instance).to_string()),
        ("version", instance.version.clone()),
        (
            "share",
            unless_zero(instance.share().into(), instance.share().to_string()),
        ),
        ("region", instance.region.clone()),
        ("zone", instance.zone.clone()),
        ("tags", instance.tags.join(",")),
        ("lease", unless_zero(instance.lease_id, lease)),
        (
            "incarnation",
            unless_zero(instance.incarnation, instance.incarnation.to_string()),
        ),
    ];
    let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
    let metadata = instance
        .metadata
        .iter()
        .map(|(key, value)| (format!("metadata {key}"), format!("{value:?}")));
    fields
        .map(|(name, value)| (name.into(), value))
        .chain(metadata)
        .collect()
}

fn address(instance: &v1::Instance) -> String {
    let ports: Vec<_> = instance.ports.iter().map(|port| port_address(instance, port)).collect();
    if ports.is_empty() {
        instance.address.clone()
    } else {
        ports.join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_lists_only_the_fields_that_differ() {
        let before = v1::Instance {
            status: v1::instance::Status::Up.into(),
            zone: "a".into(),
            version: "1".into(),
            ..Default::default()
        };
        let after = v1::Instance {
            status: v1::instance::Status::Down.into(),
            zone: String::new(),
            metadata: [("check".into(), "timed out".into())].into(),
            ..before.clone()
        };
        let text = describe_differences(&fields(&before), &fields(&after));
        assert_eq!(
            text,
            r#"metadata check set to "timed out"; status UP -> DOWN; zone removed"#
        );
    }

    #[test]
    fn drains_and_the_guard_are_named() {
        let instance = |kept, is_drained: bool| {
            Some(v1::Instance {
                kept,
                drain: is_drained.then(Default::default),
                ..Default::default()
            })
        };
        for (before, after, expected) in [
            (instance(false, false), instance(true, false), "guard kept the instance"),
            (instance(true, false), instance(false, false), "no longer depends"),
            (instance(true, false), None, "protection ended"),
            (instance(false, false), instance(false, true), "drained; status"),
            (instance(false, true), instance(false, false), "undrained; status"),
        ] {
            let event = v1::InstanceEvent {
                before,
                after,
                reason: Reason::Expired.into(),
                ..Default::default()
            };
            let text = describe(&event, &[]);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn summary_ignores_removal_before_a_history_gap() {
        let summary = |since_revision| {
            let removal = v1::InstanceEvent {
                revision: 5,
                reason: Reason::Deregistered.into(),
                ..Default::default()
            };
            let history = History {
                events: vec![removal],
                since_revision,
                ..Default::default()
            };
            summary(&v1::InstanceKey::default(), None, &history, SystemTime::now())
        };
        assert!(summary(5).ends_with("a client deregistered it."));
        assert!(summary(6).ends_with("the available history doesn't show why."));
    }
}
