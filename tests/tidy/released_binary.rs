//! Verifies that the released binary contains no injected bugs and no crash points, not even their names.
#![cfg(feature = "server")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// Returns the names in `inject_bug!("…"` and `fail_point!("…"` in all of `src/`.
fn names_in_source() -> BTreeSet<String> {
    let mut waiting = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src")];
    let mut found = BTreeSet::new();
    while let Some(path) = waiting.pop() {
        if path.is_dir() {
            waiting.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let text: String = fs::read_to_string(&path).unwrap().split_whitespace().collect();
        for mark in ["inject_bug!(\"", "fail_point!(\""] {
            let names = text.split(mark).skip(1);
            found.extend(names.filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())));
        }
    }
    // The documentation of the macros uses this name.
    found.remove("name");
    found
}

fn contains(binary: &[u8], text: &str) -> bool {
    let text = text.as_bytes();
    let mut rest = binary;
    while let Some(at) = rest.iter().position(|byte| *byte == text[0]) {
        rest = &rest[at..];
        if rest.starts_with(text) {
            return true;
        }
        rest = &rest[1..];
    }
    false
}

#[test]
fn released_binary_contains_no_injected_bugs() {
    let binary = fs::read(PathBuf::from(env!("CARGO_BIN_EXE_roster"))).unwrap();
    let marks = names_in_source();
    assert!(marks.len() > 30, "too few names were found in src/: {marks:?}");
    // Verify that the search works, with a name that every binary contains.
    assert!(contains(&binary, "ROSTER_ENDPOINTS"));
    let held: Vec<&String> = marks.iter().filter(|mark| contains(&binary, mark)).collect();
    if cfg!(feature = "failpoints") {
        assert_eq!(
            held.len(),
            marks.len(),
            "this build must contain all names, or the search doesn't work"
        );
    } else {
        assert!(held.is_empty(), "{held:?}");
    }
}
