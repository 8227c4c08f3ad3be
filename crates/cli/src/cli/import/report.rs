//! Prints the progress of an import, and the result of its comparison.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::{journal::Kind, verdict::Verdict};
use crate::cli::{failure::Failure, kv::format::text, output::Output};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The number of names that are listed for each verdict, except with `-o wide` and `-o json`.
const LISTED_MAX: usize = 10;

/// Writes to standard error.
pub(super) struct Progress<'a> {
    pub(super) output: &'a mut Output,
    printed_at: Instant,
    last_line: String,
}

impl<'a> Progress<'a> {
    pub(super) fn new(output: &'a mut Output) -> Self {
        Self {
            output,
            printed_at: Instant::now(),
            last_line: String::new(),
        }
    }

    /// Prints a line, unless it repeats the last one.
    pub(super) fn print(&mut self, line: String) {
        if line == self.last_line {
            return;
        }
        if self.output.is_json() {
            self.output.write_stderr(&format!("{}\n", json!({ "progress": line })));
        } else {
            self.output.print_note(&line);
        }
        self.printed_at = Instant::now();
        self.last_line = line;
    }

    /// Prints a line, unless the last one is recent.
    pub(super) fn update(&mut self, line: String) {
        if self.printed_at.elapsed() >= PROGRESS_INTERVAL {
            self.print(line);
        }
    }

    pub(super) fn print_skipped(&mut self, kind: Kind, name: &[u8], verdict: Verdict, reason: &str) {
        self.print(format!("not copied: {}", describe(kind, verdict, &text(name), reason)));
    }
}

#[derive(Default)]
pub(super) struct Report {
    pub(super) source_revision: i64,
    pub(super) writes: usize,
    pub(super) leases: usize,
    pub(super) warnings: Vec<String>,
    counts: BTreeMap<Kind, BTreeMap<Verdict, usize>>,
    /// The name of everything that isn't equal, and a reason, which may be empty.
    differences: BTreeMap<(Kind, Verdict), Vec<(String, String)>>,
}

impl Report {
    pub(super) fn add(&mut self, kind: Kind, name: &[u8], verdict: Verdict, reason: &str) {
        if verdict == Verdict::Absent {
            return;
        }
        *self.counts.entry(kind).or_default().entry(verdict).or_default() += 1;
        if verdict != Verdict::Equal {
            self.differences
                .entry((kind, verdict))
                .or_default()
                .push((text(name), reason.into()));
        }
    }

    pub(super) fn has(&self, predicate: impl Fn(Verdict) -> bool) -> bool {
        self.differences.keys().any(|(_, verdict)| predicate(*verdict))
    }

    pub(super) fn print(&self, output: &mut Output) -> Result<(), Failure> {
        if output.is_json() {
            output.print_line(&self.to_json().to_string())?;
            return output.flush();
        }
        let limit = if output.is_wide() { usize::MAX } else { LISTED_MAX };
        for (&(kind, verdict), names) in &self.differences {
            output.print_lines(
                names
                    .iter()
                    .take(limit)
                    .map(|(name, reason)| describe(kind, verdict, name, reason)),
            )?;
            if names.len() > limit {
                output.print_line(&format!(
                    "{}: {} more; -o wide lists all",
                    label(verdict),
                    names.len() - limit
                ))?;
            }
        }
        output.print_lines(self.warnings.iter().map(|warning| format!("warning: {warning}")))?;
        for (kind, counts) in &self.counts {
            let counts = Vec::from_iter(
                counts
                    .iter()
                    .map(|(verdict, count)| format!("{count} {}", label(*verdict))),
            );
            output.print_line(&format!("{}s: {}", noun(*kind), counts.join(", ")))?;
        }
        output.print_line(&format!(
            "compared with revision {} of the source; writes: {}, live leases: {}",
            self.source_revision, self.writes, self.leases
        ))?;
        output.flush()
    }

    fn to_json(&self) -> Value {
        let mut differences = Vec::new();
        for (&(kind, verdict), names) in &self.differences {
            differences.extend(names.iter().map(|(name, reason)| {
                json!({ "kind": noun(kind), "name": name, "result": label(verdict), "reason": reason })
            }));
        }
        let mut object = json!({
            "sourceRevision": self.source_revision.to_string(),
            "writes": self.writes,
            "liveLeases": self.leases,
            "keys": {},
            "instances": {},
            "differences": differences,
            "warnings": self.warnings,
        });
        for (kind, counts) in &self.counts {
            for (verdict, count) in counts {
                object[format!("{}s", noun(*kind))][label(*verdict)] = json!(count);
            }
        }
        object
    }
}

fn describe(kind: Kind, verdict: Verdict, name: &str, reason: &str) -> String {
    let separator = if reason.is_empty() { "" } else { ": " };
    format!(
        "{}: {} {name}{separator}{}",
        label(verdict),
        noun(kind),
        text(reason.as_bytes())
    )
}

fn noun(kind: Kind) -> &'static str {
    match kind {
        Kind::Key | Kind::BeforeRestore => "key",
        Kind::Instance | Kind::LeftBehind => "instance",
        Kind::Lease => "lease",
    }
}

fn label(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Absent | Verdict::Equal => "equal",
        Verdict::Create => "to create",
        Verdict::Update => "to update",
        Verdict::Delete => "to delete",
        Verdict::Conflict => "in conflict",
        Verdict::Rejected => "rejected",
        Verdict::Newer => "changed in Roster",
        Verdict::Moved => "left to the owner",
        Verdict::Extra => "only in Roster",
    }
}
