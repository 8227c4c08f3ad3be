//! Collects and prints the checkers' results.

use std::{collections::BTreeMap, fmt};

use super::Coverage;
use crate::{description::Description, history::History};

/// The maximum number of violations described per checker. Further violations are only counted.
const MAX_DESCRIPTIONS_PER_CHECKER: usize = 5;

/// All checkers, in the order of the report.
pub(super) const CHECKERS: [&str; 52] = [
    "I1", "I2", "I3", "I4a", "I4b", "I4c", "I5", "I6", "I7", "W1", "W2", "W3", "W4", "W5", "W6", "W7", "W8", "W9",
    "W10", "W11", "W12", "W13", "L1", "L2", "L3", "L4", "L5", "L6", "N1", "N2", "N3", "D1", "D2", "R1", "R2", "R3",
    "A1", "A2", "A3", "M1", "M2", "M3", "M4", "K1", "K2", "K3", "K4", "K5", "K6", "K7", "K8", "coverage",
];

/// A violation of an invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The name of the invariant.
    pub checker: &'static str,
    /// A description of the violation, including the seed and the command that reproduces the run.
    pub description: String,
}

/// The result of checking a history.
#[derive(Clone, Debug)]
pub struct Report {
    /// The number of items examined by each checker.
    pub checked: Vec<(&'static str, usize)>,
    /// The first few violations found by each checker.
    pub violations: Vec<Violation>,
    /// The total number of violations, including those omitted from `violations`.
    pub violation_count: usize,
    /// Counts of notable events in the run.
    pub coverage: Coverage,
    /// Notes about checks that couldn't be completed.
    pub notes: Vec<String>,
}

impl Report {
    /// Returns true if all invariants hold and the run reached the required coverage.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.violation_count == 0
    }

    /// Returns the distinct names of the checkers that found violations.
    #[cfg(test)]
    pub fn rejected_by(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.violations.iter().map(|violation| violation.checker).collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("checked:")?;
        for (line, (checker, count)) in self.checked.iter().enumerate() {
            let separator = if line % 8 == 0 { "\n  " } else { "  " };
            match count {
                0 => write!(f, "{separator}{checker} not checked")?,
                count => write!(f, "{separator}{checker} {count}")?,
            }
        }
        write!(f, "\n{}", self.coverage)?;
        for note in &self.notes {
            write!(f, "\nnote: {note}")?;
        }
        for violation in &self.violations {
            write!(f, "\n\nVIOLATION {}: {}", violation.checker, violation.description)?;
        }
        match self.violation_count {
            0 => f.write_str("\nno violations"),
            total => write!(f, "\n\n{total} violations ({} shown)", self.violations.len()),
        }
    }
}

/// Collects violations, counts and notes while the checkers run.
pub(super) struct Findings<'a> {
    history: &'a History,
    checked: BTreeMap<&'static str, usize>,
    violation_counts: BTreeMap<&'static str, usize>,
    violations: Vec<Violation>,
    notes: Vec<String>,
}

impl<'a> Findings<'a> {
    pub(super) fn new(history: &'a History) -> Self {
        Self {
            history,
            checked: BTreeMap::new(),
            violation_counts: BTreeMap::new(),
            violations: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Adds `count` to the number of items that `checker` has examined.
    pub(super) fn count_checked(&mut self, checker: &'static str, count: usize) {
        *self.checked.entry(checker).or_default() += count;
    }

    /// Adds a violation that a checker found.
    pub(super) fn add_violation(&mut self, checker: &'static str, description: Description) {
        let violation_counts = self.violation_counts.entry(checker).or_default();
        *violation_counts += 1;
        if *violation_counts <= MAX_DESCRIPTIONS_PER_CHECKER {
            let description = description.render(self.history);
            self.violations.push(Violation { checker, description });
        }
    }

    /// Adds an informational note to the report.
    pub(super) fn note(&mut self, note: String) {
        self.notes.push(note);
    }

    pub(super) fn into_report(self, coverage: Coverage) -> Report {
        let count = |checker: &&'static str| (*checker, self.checked.get(checker).copied().unwrap_or(0));
        Report {
            checked: CHECKERS.iter().map(count).collect(),
            violation_count: self.violation_counts.values().sum(),
            violations: self.violations,
            coverage,
            notes: self.notes,
        }
    }
}
