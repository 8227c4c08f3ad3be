//! Collects and prints the results of injected bug runs.

use std::{collections::BTreeSet, io::Write as _, process::ExitCode, time::Duration};

use super::{InjectedBug, harnesses::ReportedViolation, single_node::SetupError};

/// The result of running one injected bug or crash point, or of a control run.
pub(super) struct Verdict {
    pub(super) name: String,
    pub(super) passed: bool,
    pub(super) summary: String,
    pub(super) description: String,
    /// The seed that caught the bug, or 0 if there is none.
    pub(super) seed: u64,
}

impl Verdict {
    pub(super) fn new(name: &str, passed: bool, summary: String, description: &str) -> Self {
        Self {
            name: name.to_owned(),
            passed,
            summary,
            description: description.to_owned(),
            seed: 0,
        }
    }

    pub(super) fn not_run(name: &str, error: &SetupError) -> Self {
        Self::new(name, false, format!("couldn't run: {error}"), "")
    }

    pub(super) fn print(self) -> Self {
        let mark = if self.passed { "ok  " } else { "FAIL" };
        let mut text = format!("{mark} {:36} {}", self.name, self.summary);
        for line in self.description.lines() {
            text.push_str("\n         ");
            text.push_str(line);
        }
        print_line(&text);
        self
    }
}

/// Prints a summary of all results.
pub(super) fn print_summary(verdicts: &[Verdict], elapsed: Duration) -> ExitCode {
    let failures: Vec<&Verdict> = verdicts.iter().filter(|verdict| !verdict.passed).collect();
    print_line(&format!(
        "\ninjected bugs: {} runs in {:.0?}, {} passed, {} failed",
        verdicts.len(),
        elapsed,
        verdicts.len() - failures.len(),
        failures.len()
    ));
    for verdict in &failures {
        print_line(&format!("  FAIL {}: {}", verdict.name, verdict.summary));
    }
    if failures.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Returns a passing verdict if one of the expected checkers caught the bug. Otherwise adds the names of any other
/// checkers that fired to `other_checkers`.
pub(super) fn verdict_if_caught(
    bug: &InjectedBug,
    findings: &[ReportedViolation],
    other_checkers: &mut BTreeSet<String>,
) -> Option<Verdict> {
    let expected = findings
        .iter()
        .find(|finding| bug.caught_by.contains(&finding.checker.as_str()));
    let checkers: BTreeSet<&str> = findings.iter().map(|finding| finding.checker.as_str()).collect();
    let Some(finding) = expected else {
        other_checkers.extend(checkers.into_iter().map(str::to_owned));
        return None;
    };
    let checkers: Vec<&str> = checkers.into_iter().filter(|name| *name != finding.checker).collect();
    let checkers = if checkers.is_empty() {
        String::new()
    } else {
        format!(" (also reported by {})", checkers.join(", "))
    };
    Some(Verdict::new(
        bug.name,
        true,
        format!("caught by {}{checkers}", finding.checker),
        &finding.description,
    ))
}

pub(super) fn not_caught_verdict(bug: &InjectedBug, budget: &str, other_checkers: &BTreeSet<String>) -> Verdict {
    let other_checkers: Vec<&str> = other_checkers.iter().map(String::as_str).collect();
    let other_checkers = if other_checkers.is_empty() {
        "none".to_owned()
    } else {
        other_checkers.join(", ")
    };
    let line = format!(
        "NOT CAUGHT by {} within {budget}; other checkers with violations: {other_checkers}",
        bug.caught_by.join(" or ")
    );
    Verdict::new(bug.name, false, line, "")
}

/// Prints a line.
pub(super) fn print_line(line: &str) {
    // Ignore write errors: stdout may be a closed pipe.
    let _written = writeln!(std::io::stdout(), "{line}");
}

pub(super) fn print_error(line: &str) {
    let _written = writeln!(std::io::stderr(), "{line}");
}
