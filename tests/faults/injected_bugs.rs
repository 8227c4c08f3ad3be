//! Tests the checkers by injecting known bugs, one at a time. Each bug must be caught by one of its expected checkers
//! within a limited time or number of seeds. With no bug enabled, the same tests must report no violations.
//!
//! The bugs live in `injected-bugs.patch`, along with the *crash points*: failpoints at which the tests in `crash.rs`
//! abort the process. `scripts/faults --injected-bugs` applies the patch to a copy of the source tree.
//! `docs/reliability.md` explains how to update the patch.

mod crash;
mod directed;
mod harnesses;
mod power_cut;
mod run;
mod single_node;
mod table;
mod verdict;

pub(crate) use run::{Arguments, run};
pub(crate) use table::INJECTED_BUGS;

/// The maximum number of lines to print from a violation or a child's output.
const MAX_OUTPUT_LINES: usize = 14;

/// An injected bug, and the checkers that must catch it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InjectedBug {
    /// The name of the bug in the patch.
    pub(crate) name: &'static str,
    /// The effect of the bug, as a user would describe it.
    pub(crate) effect: &'static str,
    /// The `fail` crate action string that enables the bug.
    pub(crate) actions: &'static str,
    /// The harness that must find the bug.
    pub(crate) harness: Harness,
    /// At least one of these checkers must report the bug. Reports from other checkers don't count.
    pub(crate) caught_by: &'static [&'static str],
}

/// The test harness that is expected to catch a bug, and the limit on how long it may try.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harness {
    /// A test written specifically for this bug, which directly exercises the affected code.
    Directed {
        /// The name of the test in `directed.rs`.
        test: &'static str,
    },
    /// Simulated clusters under random faults.
    Simulation {
        /// The maximum number of seeds to simulate, one after another.
        seeds: u32,
        /// The disruptions to simulate in addition to the random faults.
        variant: SimulationVariant,
    },
    /// Real processes, built with the `failpoints` feature.
    Processes {
        /// The name of the scenario, as passed to `faults run --only`.
        scenario: &'static str,
        /// The time limit in seconds.
        seconds: u32,
    },
}

/// The disruptions that a simulation injects in addition to its random faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SimulationVariant {
    /// The minimum number of rounds in the message delay phase, which runs after the random faults have ended.
    delay_rounds: u32,
    /// True if the simulation includes membership changes.
    members: bool,
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, process::Command};

    use super::*;

    const PATCH_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/injected-bugs.patch");

    /// Returns the first argument of every call to the given macro in the lines that the patch adds.
    fn names_in_patch(macro_name: &str) -> BTreeSet<String> {
        let patch = fs::read_to_string(PATCH_PATH).unwrap();
        let added = patch.lines().filter_map(|line| Some(line.strip_prefix('+')?.trim()));
        let code: String = added.filter(|line| !line.starts_with("//")).collect();
        let opening = format!("{macro_name}!(\"");
        code.split(&opening)
            .skip(1)
            .filter_map(|rest| Some(rest.split_once('"')?.0.to_owned()))
            .collect()
    }

    #[test]
    fn patch_applies_cleanly() {
        let status = Command::new("git")
            .args(["-C", "../..", "apply", "--check", PATCH_PATH])
            .status()
            .unwrap();
        assert!(status.success(), "update {PATCH_PATH} as docs/reliability.md describes");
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
    fn tests_named_in_bug_table_exist() {
        for bug in INJECTED_BUGS {
            if let Harness::Directed { test } = bug.harness {
                assert!(directed::find_test(test).is_some(), "{test}");
                assert_eq!(bug.caught_by, [test]);
            }
            assert!(!bug.caught_by.is_empty(), "{}", bug.name);
        }
    }
}
