//! Reads the cluster's timeline, and describes its rows in words.

use roster_api::v1::{self, timeline_row::Kind};
use roster_client::{Client, Error};

use super::{
    history::{author_or_dash, time_or_dash},
    instance::format_service,
    kv::format::text,
    table::{Table, escape_control_chars},
};

/// The number of instances or keys that a row names, unless the output is wide.
const NAMES_SHOWN: usize = 5;

/// Reads the newest `limit` rows. The result has a `next_page_token` if there are older ones.
pub(super) async fn read(
    client: &Client,
    mut request: v1::ListTimelineRequest,
    limit: usize,
) -> Result<v1::ListTimelineResponse, Error> {
    let mut response = v1::ListTimelineResponse::default();
    loop {
        let wanted = (limit - response.rows.len()).min(roster_api::limits::PAGE_SIZE_MAX);
        request.page_size = wanted.try_into().unwrap_or_default();
        let mut page = client.list_timeline(request.clone()).await?;
        request.page_token = std::mem::take(&mut page.next_page_token);
        if response.header.is_none() {
            response = page;
        } else {
            response.rows.append(&mut page.rows);
        }
        if request.page_token.is_empty() || response.rows.len() >= limit {
            response.next_page_token = request.page_token;
            return Ok(response);
        }
    }
}

/// Returns true for a permanent registration, a drain, an undrain, an update or the change of a rule.
pub(super) fn is_operator_action(row: &v1::TimelineRow) -> bool {
    matches!(
        row.kind(),
        Kind::Registered | Kind::Drained | Kind::Undrained | Kind::Updated | Kind::RuleSet | Kind::RuleCleared
    )
}

/// Returns a table of rows that are given newest first, oldest first.
pub(super) fn lines(rows: &[v1::TimelineRow], is_wide: bool) -> Vec<String> {
    let rows = Vec::from_iter(rows.iter().rev());
    Table::new(&rows)
        // A rollback needs the start of a push.
        .column("REVISION", |row| {
            if row.keys.is_empty() {
                row.last_revision
            } else {
                row.revision
            }
        })
        .column("TIME", |row| time_or_dash(row.last_time))
        .column("AUTHOR", |row| author_or_dash(row.author.as_ref()))
        .column("SUBJECT", |row| subject(row))
        .column("CHANGE", |row| describe(row, is_wide))
        .lines()
}

fn subject(row: &v1::TimelineRow) -> String {
    match row.kind() {
        Kind::KeysChanged if row.keys.len() == 1 => text(&row.prefix),
        Kind::KeysChanged => format!("{}*", text(&row.prefix)),
        Kind::TokenCreated | Kind::TokenUpdated | Kind::TokenRevoked | Kind::TokenExpired => {
            format!("token {}", row.name)
        }
        Kind::MemberJoined | Kind::MemberPromoted | Kind::MemberRemoved | Kind::MemberMoved => {
            format!("member {}", row.name)
        }
        Kind::SettingsChanged => "settings".into(),
        Kind::RuleSet | Kind::RuleCleared if row.name.is_empty() => "rules".into(),
        _ => format_service(&row.namespace, &row.name),
    }
}

fn describe(row: &v1::TimelineRow, is_wide: bool) -> String {
    let action = match row.kind() {
        Kind::Lost => "outage began with",
        Kind::Returned => "outage ended with",
        Kind::Dismissed => "dismissed after the loss of",
        Kind::Failed => "failed",
        Kind::Expired | Kind::TokenExpired => "expired",
        Kind::Registered => "registered",
        Kind::Deregistered | Kind::Deployed => "deregistered",
        Kind::Drained => "drained",
        Kind::Undrained => "undrained",
        Kind::Updated | Kind::TokenUpdated => "updated",
        Kind::RuleSet => "set a rule",
        Kind::RuleCleared => "cleared a rule",
        Kind::KeysChanged => return describe_keys(row, is_wide),
        Kind::TokenCreated => "created",
        Kind::TokenRevoked => "revoked",
        Kind::SettingsChanged => "changed",
        Kind::MemberJoined => "joined",
        Kind::MemberPromoted => "promoted to voter",
        Kind::MemberRemoved => "removed",
        Kind::MemberMoved => "moved",
        Kind::Unspecified => "unknown to this release",
    };
    let mut names = row.ids.clone();
    if is_wide || names.len() == 1 {
        for (name, endpoint) in names.iter_mut().zip(&row.endpoints).filter(|(_, it)| !it.is_empty()) {
            *name += &format!(" ({endpoint})");
        }
    }
    let mut line = format!("{action} {}", list(&names, is_wide)).trim_end().to_owned();
    if !row.detail.is_empty() {
        line += &format!(": {}", escape_control_chars(&row.detail));
    }
    if row.kind() == Kind::Deregistered && row.remaining >= 0 {
        line += &format!("; instances left: {}", row.remaining);
    }
    if row.count > 1 {
        line += &format!(" ({} times since {})", row.count, time_or_dash(row.time));
    }
    line
}

fn describe_keys(row: &v1::TimelineRow, is_wide: bool) -> String {
    let verb = |key: &v1::TimelineKey| match (key.created, key.deleted) {
        (_, true) => "deleted",
        (true, false) => "created",
        (false, false) => "changed",
    };
    match &row.keys[..] {
        [key] if row.count == 1 => verb(key).into(),
        [key] => format!("{} ({} times since {})", verb(key), row.count, time_or_dash(row.time)),
        keys => {
            let names = Vec::from_iter(keys.iter().map(|it| format!("{} {}", verb(it), text(&it.key))));
            format!("{} keys: {}", row.count, list(&names, is_wide))
        }
    }
}

fn list(names: &[String], is_wide: bool) -> String {
    let shown = if is_wide { names.len() } else { NAMES_SHOWN };
    let rest = (names.len() > shown).then_some("…");
    Vec::from_iter(names.iter().take(shown).map(String::as_str).chain(rest)).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folded_row_names_its_cause_and_count() {
        let row = v1::TimelineRow {
            kind: Kind::Failed.into(),
            ids: Vec::from_iter("abcdef".chars().map(String::from)),
            detail: "exit\n1".into(),
            count: 7,
            ..Default::default()
        };
        assert_eq!(
            describe(&row, false),
            "failed a, b, c, d, e, …: exit\\n1 (7 times since -)"
        );
        assert!(describe(&row, true).starts_with("failed a, b, c, d, e, f:"));
    }
}
