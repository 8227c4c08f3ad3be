//! Finds tokens that expire soon, and that this node's callers or the cluster's administrators still need.

use std::time::Duration;

use super::problem::Problem;
use crate::{
    model::{Grant, Role, Token},
    node::{AlarmKind, Node, usage::User},
};

/// A token expires soon in the last quarter of its lifetime, but for no longer than this.
const NOTICE_MAX: Duration = Duration::from_hours(7 * 24);
/// The time after its last call for which a token counts as in use. It covers jobs that run once a day.
const IDLE_MAX: Duration = Duration::from_hours(25);
const NAMES_MAX: usize = 5;

pub(super) fn problem(node: &Node) -> Option<Problem> {
    let state = node.state();
    let rules = state.access();
    let is_admin = |token: &Token| token.grants.contains(&Grant::Admin);
    let expires_soon = |token: &Token| node.token_time_left(token).is_some_and(|left| left <= notice(token));
    let has_lasting_admin =
        rules.anonymous() == Some(Role::Admin) || rules.tokens().any(|token| is_admin(token) && !expires_soon(token));
    let is_needed = |token: &Token| is_in_use(node, token) || (is_admin(token) && !has_lasting_admin);
    let tokens = rules.tokens().filter(|token| expires_soon(token) && is_needed(token));
    let names: Vec<_> = tokens.map(|token| token.name.as_str()).collect();
    let list = match names.len() {
        0 => return None,
        1..=NAMES_MAX => names.join(", "),
        count => format!("{} and {} more", names[..NAMES_MAX].join(", "), count - NAMES_MAX),
    };
    let text = format!("tokens that are still needed expire soon: {list}");
    Some(Problem::new(AlarmKind::TokenExpiring, None, text))
}

fn notice(token: &Token) -> Duration {
    Duration::from_millis(token.valid_for_ms.unwrap_or_default() / 4).min(NOTICE_MAX)
}

fn is_in_use(node: &Node, token: &Token) -> bool {
    let activity = node.usage().activity(&User::Token(token.name.clone()));
    activity.is_some_and(|it| it.open_streams > 0 || it.last_call.elapsed() <= notice(token).min(IDLE_MAX))
}
