//! `roster kv diff`: compares two versions of a key.

use std::{ffi::OsString, time::Duration};

use clap::Args;
use serde_json::json;
use similar::TextDiff;

use super::{
    format::{terminal_lines, text},
    keys::nonempty_key,
    timeline::{Entry, Timeline},
};
use crate::cli::{
    failure::Failure,
    history::{author_name, format_time},
    session::Session,
};

/// After this time, the search for the shortest difference settles for a longer one.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Compares two versions of a key, line by line
///
/// Without revisions, shows the change that `roster kv rollback` would undo. Control characters are escaped, so a
/// carriage return appears as \r. Exits with 0 whether or not the versions differ.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster kv diff config/app          # the last change of the value
  roster kv diff config/app 42       # from revision 42 to now
  roster kv diff config/app 42 57")]
pub struct DiffArgs {
    /// The key
    key: OsString,
    /// A revision that `roster kv history` lists [default: the newest with another value than the current one]
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    from: Option<i64>,
    /// The revision to compare it with [default: the newest]
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    to: Option<i64>,
    /// Read the node's local copy, which works without a quorum but may be out of date
    #[arg(long)]
    stale: bool,
}

impl DiffArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let timeline = Timeline::read(&session.client, nonempty_key(&self.key)?, usize::MAX, self.stale).await?;
        timeline
            .reject_prefix(
                session,
                "name one of them, or use `roster kv rollback --prefix --dry-run`",
            )
            .await?;
        let from = self.from.map_or_else(|| timeline.previous(), |it| timeline.at(it))?;
        let to = self.to.map_or_else(|| timeline.latest(), |it| timeline.at(it))?;
        let (output, changed) = (&mut session.output, from.differs_from(to));
        let mut lines = differences(from.value().unwrap_or_default(), to.value().unwrap_or_default());
        lines.extend(flag_difference(from.flags, to.flags));
        if output.is_json() {
            let object = json!({ "from": from.to_json(), "to": to.to_json(), "changed": changed, "lines": lines });
            return output.print_line(&object.to_string());
        }
        if !changed {
            output.print_note(&format!(
                "revisions {} and {} don't differ",
                from.revision(),
                to.revision()
            ));
            return Ok(());
        }
        output.print_lines([format!("--- {}", label(from)), format!("+++ {}", label(to))])?;
        output.print_lines(lines.iter().flat_map(|line| terminal_lines(line.as_bytes())))
    }
}

fn label(entry: &Entry) -> String {
    let mut parts = vec![format!("revision {}", entry.revision())];
    parts.extend(entry.value().is_none().then(|| "deleted".to_owned()));
    parts.extend(format_time(entry.time));
    parts.extend(author_name(entry.author.as_ref()).map(|name| format!("by {name}")));
    format!("{} ({})", text(&entry.change.kv.key), parts.join(", "))
}

pub(super) fn flag_difference(old: Option<u64>, new: Option<u64>) -> Option<String> {
    let (old, new) = old.zip(new)?;
    (old != new).then(|| format!("Consul's flags differ: {old} and {new}"))
}

/// Returns the hunks of a unified diff.
pub(super) fn differences(old: &[u8], new: &[u8]) -> Vec<String> {
    if old == new {
        return Vec::new();
    }
    let [Some(old), Some(new)] = [old, new].map(|it| str::from_utf8(it).ok().filter(|it| !it.contains('\0'))) else {
        return vec![format!("binary values differ: {} and {} bytes", old.len(), new.len())];
    };
    // Most short values lack a final newline. That is only worth a remark if the other value has one.
    let has_newline = old.ends_with('\n') || new.ends_with('\n');
    let [old, new] = [old, new].map(|value| {
        if has_newline {
            Vec::from_iter(value.split_inclusive('\n'))
        } else {
            Vec::from_iter(value.split_terminator('\n'))
        }
    });
    let diff = TextDiff::configure().timeout(SEARCH_TIMEOUT).diff_slices(&old, &new);
    let mut lines = Vec::new();
    for hunk in diff.unified_diff().iter_hunks() {
        lines.push(hunk.header().to_string());
        for change in hunk.iter_changes() {
            lines.push(format!("{}{}", change.tag(), change.value().trim_end_matches('\n')));
            if has_newline && !change.value().ends_with('\n') {
                lines.push("\\ No newline at end of value".into());
            }
        }
    }
    lines
}
