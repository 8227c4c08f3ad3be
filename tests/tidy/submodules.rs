//! Checks the imports within the layers `service` and `agent`.

use super::{
    absolute_path,
    layers::{BACKEND_USERS, BEHIND_BACKEND, ORDERS, Order},
    matches_banned,
    source::{Source, UsedPath},
};

/// Returns the violations of the file at `path`, which defines `module`.
pub(crate) fn check(path: &str, module: &[String], source: &Source) -> Vec<String> {
    let mut violations = Vec::new();
    for (parent, order) in ORDERS {
        if let Some(own) = child_of(parent, module)
            && row(order, own).is_none()
        {
            violations.push(format!("{path}: `{parent}::{own}` has no row in tests/tidy/layers.rs"));
        }
    }
    for import in &source.uses {
        let target = resolve(module, import);
        let misordered = ORDERS
            .iter()
            .find_map(|(parent, order)| check_order(parent, order, module, &target));
        if let Some(reason) = misordered.or_else(|| check_backend(module, &target)) {
            violations.push(format!("{path}:{}: {reason}", import.line));
        }
    }
    violations
}

fn check_order(parent: &str, order: Order, module: &[String], target: &[String]) -> Option<String> {
    let own = child_of(parent, module)?;
    let other = child_of(parent, target)?;
    let is_allowed = match row(order, other) {
        Some(other_row) => other == own || other_row < row(order, own)?,
        // An item of the parent itself. The agent re-exports its adapters, so this would be a way around the order.
        None => parent == "service",
    };
    (!is_allowed).then(|| format!("`{parent}::{own}` must not import `{parent}::{other}`"))
}

fn check_backend(module: &[String], target: &[String]) -> Option<String> {
    let user = BACKEND_USERS.iter().find(|user| strip_parent(user, module).is_some())?;
    let item = BEHIND_BACKEND.iter().find(|item| matches_banned(target, item))?;
    Some(format!("`{user}` must use `agent::backend` instead of `{item}`"))
}

/// Returns a path that starts with a layer, or with another crate.
fn resolve(module: &[String], import: &UsedPath) -> Vec<String> {
    match absolute_path(module, import) {
        Some(path) => path.into_iter().map(str::to_owned).collect(),
        None => import.path.clone(),
    }
}

fn row(order: Order, name: &str) -> Option<usize> {
    order.iter().position(|row| row.contains(&name))
}

/// Returns the segment of `path` that follows `parent`.
fn child_of<'a>(parent: &str, path: &'a [String]) -> Option<&'a str> {
    strip_parent(parent, path)?.first().map(String::as_str)
}

fn strip_parent<'a>(parent: &str, path: &'a [String]) -> Option<&'a [String]> {
    path.strip_prefix(Vec::from_iter(parent.split("::").map(str::to_owned)).as_slice())
}
