//! Injected bugs, which show that the checkers work: each is switched on alone, and the checker that the table names
//! must catch it within its budget. With no bug switched on, the same harness must find nothing.
//!
//! `injected-bugs.patch` contains the bugs, and the *crash points* at which `crash.rs` ends the process.
//! `scripts/faults --injected-bugs` applies it to a copy of the tree. `docs/reliability.md` explains how to change it.

mod crash;
mod directed;
mod harnesses;
mod power;
mod run;
mod single_node;
mod table;
mod verdict;

pub(crate) use run::{Arguments, run};
pub(crate) use table::INJECTED_BUGS;

/// The maximum number of lines that are printed of a violation or of a child's output.
const OUTPUT_LINES: usize = 14;

/// An injected bug, and the checkers that must catch it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InjectedBug {
    /// The name of the bug in the patch.
    pub(crate) name: &'static str,
    /// The effect of the bug, as a user would describe it.
    pub(crate) effect: &'static str,
    /// The actions of the crate `fail` that switch the bug on.
    pub(crate) actions: &'static str,
    /// The harness that must find the bug.
    pub(crate) harness: Harness,
    /// The checkers of which at least one must report the bug. Reports of other checkers don't count.
    pub(crate) caught_by: &'static [&'static str],
}

/// The harness that runs with a bug switched on, and its budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harness {
    /// A test that verifies one promise at the one place where the code keeps it.
    Directed {
        /// The name of the test in `directed.rs`.
        test: &'static str,
    },
    /// Simulated clusters under random faults.
    Simulation {
        /// The maximum number of seeds to simulate, one after another.
        seeds: u32,
        /// The minimum number of times that messages are delayed without any other fault.
        delays: u32,
    },
    /// Real processes, built with the feature `failpoints`.
    Processes {
        /// The scenario, as in `run --only`.
        faults: &'static str,
        /// The time limit in seconds.
        seconds: u32,
    },
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, process::Command};

    use super::*;

    const PATCH: &str = "tests/faults/injected-bugs.patch";

    /// Returns the first arguments of a macro in the code that the patch adds.
    fn names_in_patch(of: &str) -> BTreeSet<String> {
        let patch = fs::read_to_string(PATCH).unwrap();
        let added = patch.lines().filter_map(|line| Some(line.strip_prefix('+')?.trim()));
        let code: String = added.filter(|line| !line.starts_with("//")).collect();
        let opening = format!("{of}!(\"");
        code.split(&opening)
            .skip(1)
            .filter_map(|rest| Some(rest.split_once('"')?.0.to_owned()))
            .collect()
    }

    #[test]
    fn patch_applies() {
        let status = Command::new("git").args(["apply", "--check", PATCH]).status().unwrap();
        assert!(status.success(), "update {PATCH} as docs/reliability.md describes");
    }

    #[test]
    fn table_lists_every_injected_bug() {
        let listed: BTreeSet<String> = INJECTED_BUGS.iter().map(|bug| bug.name.to_owned()).collect();
        assert_eq!(listed, names_in_patch("inject_bug"));
    }

    #[test]
    fn table_lists_every_crash_point() {
        let points: BTreeSet<String> = crash::CRASH_POINTS.iter().map(|point| point.name.to_owned()).collect();
        assert_eq!(points, names_in_patch("fail_point"));
    }

    #[test]
    fn directed_tests_of_the_table_exist() {
        for bug in INJECTED_BUGS {
            if let Harness::Directed { test } = bug.harness {
                assert!(directed::named(test).is_some(), "{test}");
                assert_eq!(bug.caught_by, [test]);
            }
            assert!(!bug.caught_by.is_empty(), "{}", bug.name);
        }
    }
}
