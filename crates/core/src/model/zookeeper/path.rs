//! The paths of ZooKeeper's nodes.

use std::iter;

pub const ROOT: &str = "/";
pub const PATH_MAX_BYTES: usize = 16 << 10;
/// The length of the number at the end of a sequential node's name.
pub const NUMBER_DIGITS: usize = 10;

/// Returns the parent's path and the node's name.
pub fn split(path: &str) -> (&str, &str) {
    let (parent, name) = path.rsplit_once('/').unwrap_or_default();
    (if parent.is_empty() { ROOT } else { parent }, name)
}

/// Returns the text to which a slash and a child's name are appended.
pub fn as_prefix(path: &str) -> &str {
    if path == ROOT { "" } else { path }
}

/// Returns the path of a sequential node.
pub fn numbered(prefix: &str, number: i32) -> String {
    format!("{prefix}{number:0NUMBER_DIGITS$}")
}

/// Returns a path and its ancestors, up to the root.
pub fn self_and_ancestors(path: &str) -> impl Iterator<Item = &str> {
    iter::successors(Some(path), |path| (*path != ROOT).then(|| split(path).0))
}

pub fn is_valid(path: &str) -> bool {
    let is_forbidden = |c: char| c.is_control() || matches!(c, '\u{e000}'..='\u{f8ff}' | '\u{fff0}'..);
    let has_names = |rest: &str| rest.split('/').all(|name| !matches!(name, "" | "." | ".."));
    path == ROOT || (path.strip_prefix('/').is_some_and(has_names) && !path.contains(is_forbidden))
}
