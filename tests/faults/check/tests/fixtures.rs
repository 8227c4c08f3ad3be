//! Tests each checker with two hand-written histories. `NAME.good.jsonl` must pass all checkers. `NAME.bad.jsonl`
//! differs from it in one detail, and must fail only the checker `NAME`.
//!
//! The linearizability search (I5) is the exception: it cross-checks the log-based checkers I1 to I4, so any history
//! that fails I5 also fails one of those.

use std::{collections::BTreeSet, path::PathBuf};

use crate::{
    check::{CheckOptions, RequiredCoverage, check, report::CHECKERS},
    history::History,
};

fn histories_dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("histories")
}

pub(super) fn read_fixture(name: &str, kind: &str) -> History {
    History::read(&histories_dir().join(format!("{name}.{kind}.jsonl"))).unwrap()
}

fn check_fixture(name: &str, kind: &str) -> (Vec<&'static str>, String) {
    let history = read_fixture(name, kind);
    let mut options = CheckOptions::default();
    if name == "coverage" {
        options.coverage = RequiredCoverage {
            leader_hit: true,
            ..RequiredCoverage::default()
        };
    }
    let report = check(&history, &options);
    (report.rejected_by(), report.to_string())
}

#[test]
fn every_good_history_is_accepted() {
    for name in CHECKERS {
        let (rejected, report) = check_fixture(name, "good");
        assert!(rejected.is_empty(), "{name}.good: {report}");
    }
}

#[test]
fn bad_history_fails_only_the_matching_checker() {
    for name in CHECKERS {
        let (rejected, report) = check_fixture(name, "bad");
        let expected: &[&str] = if name == "I5" { &["I4a", "I5"] } else { &[name] };
        assert_eq!(rejected, expected, "{name}.bad: {report}");
    }
}

#[test]
fn every_checker_is_exercised_by_its_histories() {
    let actual: BTreeSet<String> = std::fs::read_dir(histories_dir())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    let kinds = ["good", "bad"];
    let expected = CHECKERS
        .iter()
        .flat_map(|name| kinds.map(|kind| format!("{name}.{kind}.jsonl")));
    assert_eq!(actual, expected.collect());
    for name in CHECKERS {
        for kind in kinds {
            let history = read_fixture(name, kind);
            let report = check(&history, &CheckOptions::default());
            let checked = report.checked.iter().find(|(checker, _)| *checker == name);
            assert!(checked.is_some_and(|(_, count)| *count > 0), "{name}.{kind}: {report}");
        }
    }
}
