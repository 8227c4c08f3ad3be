//! Checks `docs/reliability.md` and `tests/failure-modes.md`. The tables of the latter must have all 72 rows. Each row
//! must name a test. Every referenced test, scenario and injected bug must exist.
//!
//! Uses only the standard library, like `tests/tidy/main.rs`.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::{fs, path::Path};

const EXPECTED_ROW_COUNT: usize = 72;

/// Returns the contents of a file, an empty string for a directory, or `None` if the path can't be read.
fn read(path: &str) -> Option<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    if path.is_dir() {
        return Some(String::new());
    }
    fs::read_to_string(path).ok()
}

/// Returns the substrings enclosed in backticks.
fn backquoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns the backquoted names that follow `word`, such as `NAME` in "scenario `NAME`".
fn names_after<'t>(text: &'t str, word: &str) -> Vec<&'t str> {
    let pattern = format!("{word} `");
    let matches = text
        .match_indices(pattern.as_str())
        .map(|(offset, _)| &text[offset + pattern.len()..]);
    matches.filter_map(|rest| Some(rest.split_once('`')?.0)).collect()
}

/// Returns an error message for each dangling reference in the page.
fn dangling_references(page: &str, read: impl Fn(&str) -> Option<String>) -> Vec<String> {
    let mut missing = Vec::new();
    for reference in backquoted(page).filter(|reference| {
        ["tests/", "src/", "crates/"]
            .iter()
            .any(|dir| reference.starts_with(dir))
    }) {
        let (path, name) = reference.split_once("::").unwrap_or((reference, ""));
        if name.is_empty() {
            if read(path).is_none() {
                missing.push(format!("{path}: no such file or directory"));
            }
            continue;
        }
        let text = read(path).unwrap_or_default();
        let defined = |keyword: &str| text.contains(&format!("{keyword} {name}("));
        if !defined("fn") && !defined("def") {
            missing.push(format!("{path}: no test {name}"));
        }
    }
    let tables = [
        ("scenario", "tests/faults/processes/scenarios.rs"),
        ("injected bug", "tests/faults/injected_bugs/table.rs"),
    ];
    for (word, path) in tables {
        let table = read(path).unwrap_or_default();
        for name in names_after(page, word) {
            if !table.contains(&format!("\"{name}\"")) {
                missing.push(format!("{path}: no {word} {name}"));
            }
        }
    }
    missing
}

/// Returns all row numbers in page order, and the numbers of the rows that name no test.
fn parse_rows(page: &str) -> (Vec<usize>, Vec<usize>) {
    let mut numbers = Vec::new();
    let mut untested = Vec::new();
    for line in page.lines() {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let Some(number) = cells.get(1).and_then(|cell| cell.parse().ok()) else {
            continue;
        };
        numbers.push(number);
        let evidence = cells.get(3).copied().unwrap_or_default();
        let is_tested = backquoted(evidence).any(|reference| reference.contains("::") || reference.contains("tests/"));
        if !is_tested && names_after(evidence, "scenario").is_empty() {
            untested.push(number);
        }
    }
    (numbers, untested)
}

#[test]
fn reliability_page_has_all_rows_and_valid_references() {
    let page = read("docs/reliability.md").unwrap() + &read("tests/failure-modes.md").unwrap();
    let (numbers, untested) = parse_rows(&page);
    assert_eq!(numbers, (1..=EXPECTED_ROW_COUNT).collect::<Vec<_>>());
    assert!(untested.is_empty(), "rows without a test: {untested:?}");
    let missing = dangling_references(&page, read);
    assert!(
        missing.is_empty(),
        "docs/reliability.md or tests/failure-modes.md refers to missing items:\n  {}",
        missing.join("\n  ")
    );
}

#[test]
fn dangling_references_are_reported() {
    let page = "| 1 | x | `tests/a.rs::gone`, scenario `none`, injected bug `p` |\n| 2 | y | nothing |\n| 3 | z | `tests/a.rs::there` |";
    let tree = |path: &str| match path {
        "tests/a.rs" => Some("fn there() {}".to_owned()),
        "tests/faults/injected_bugs/table.rs" => Some("name: \"p\"".to_owned()),
        _ => None,
    };
    let matches = dangling_references(page, tree);
    assert_eq!(
        matches,
        [
            "tests/a.rs: no test gone",
            "tests/faults/processes/scenarios.rs: no scenario none"
        ]
    );
    assert_eq!(parse_rows(page), (vec![1, 2, 3], vec![2]));
}

#[test]
fn missing_directory_is_reported() {
    assert_eq!(
        dangling_references("`tests/tidy/`, `tests/gone/`", read),
        ["tests/gone/: no such file or directory"]
    );
}
