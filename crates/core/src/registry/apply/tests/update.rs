//! Tests for the Update command.

use std::collections::BTreeMap;

use super::*;
use crate::{
    model::{Incarnation, Revision, Status, limits::METADATA_VALUE_MAX_BYTES},
    registry::{
        Command,
        fixture::{RegistryHarness, dedicated_lease, key, spec_with_incarnation, update},
    },
};

fn run(harness: &mut RegistryHarness, command: Update) -> Result<bool, Rejection> {
    match harness.run(Command::Update(command))? {
        Outcome::Updated { changed, .. } => Ok(changed),
        other => panic!("unexpected result of Update: {other:?}"),
    }
}

fn harness() -> RegistryHarness {
    let mut harness = RegistryHarness::default();
    harness
        .register(spec_with_incarnation("api/a", 7), dedicated_lease(5))
        .unwrap();
    harness
}

#[test]
fn update_changes_fields_but_not_the_lease() {
    let mut harness = harness();
    harness.now_ms = 4_000;
    let command = Update {
        status: Some(Status::Draining),
        weight: Some(0),
        version: Some("2".into()),
        ..update("api/a")
    };
    assert_eq!(run(&mut harness, command.clone()), Ok(true));
    assert_eq!(harness.revision(), Revision(2));
    let instance = harness.instance("api/a").unwrap();
    assert_eq!((instance.spec.weight, instance.spec.version.as_str()), (0, "2"));
    assert_eq!(instance.updated_at_ms, instance.registered_at_ms + 4_000);
    assert_eq!(run(&mut harness, command), Ok(false));
    assert_eq!(harness.revision(), Revision(2));
    assert_eq!(
        harness.advance_to(5_001),
        [key("api/a")],
        "an Update doesn't renew the lease"
    );
}

#[test]
fn removals_take_effect_before_additions() {
    let mut harness = harness();
    let set = |tags: &[&str]| tags.iter().map(ToString::to_string).collect();
    let command = Update {
        add_tags: set(&["blue", "green"]),
        set_metadata: BTreeMap::from([("k".into(), "1".into()), ("l".into(), "1".into())]),
        ..update("api/a")
    };
    assert_eq!(run(&mut harness, command), Ok(true));
    let command = Update {
        add_tags: set(&["blue"]),
        remove_tags: set(&["blue", "green", "red"]),
        set_metadata: BTreeMap::from([("k".into(), "2".into())]),
        remove_metadata: set(&["k", "l"]),
        ..update("api/a")
    };
    assert_eq!(run(&mut harness, command), Ok(true));
    let spec = &harness.instance("api/a").unwrap().spec;
    assert_eq!(spec.tags, set(&["blue"]).into_iter().collect());
    assert_eq!(spec.metadata, [("k", "2")].into_iter().collect());
}

#[test]
fn update_is_rejected_if_a_precondition_fails() {
    let mut harness = harness();
    assert_eq!(
        run(&mut harness, update("api/b")),
        Err(Rejection::InstanceNotFound(key("api/b")))
    );
    let conditional_update = |incarnation, expected: Option<u64>| Update {
        incarnation: Incarnation(incarnation),
        expected_mod_revision: expected.map(Revision),
        weight: Some(7),
        ..update("api/a")
    };
    assert!(matches!(
        run(&mut harness, conditional_update(6, None)),
        Err(Rejection::Fenced { .. })
    ));
    assert!(matches!(
        run(&mut harness, conditional_update(7, Some(9))),
        Err(Rejection::RevisionMismatch {
            current: Revision(1),
            ..
        })
    ));
    assert_eq!(harness.revision(), Revision(1));
    assert_eq!(
        run(&mut harness, conditional_update(0, Some(1))),
        Ok(true),
        "incarnation 0 skips the incarnation check"
    );
}

#[test]
fn update_exceeding_record_limits_is_rejected() {
    let mut harness = harness();
    let tags = |range: std::ops::Range<usize>| Update {
        add_tags: range.map(|n| format!("t{n}")).collect(),
        ..update("api/a")
    };
    assert_eq!(run(&mut harness, tags(0..TAGS_MAX)), Ok(true));
    let result = run(&mut harness, tags(TAGS_MAX..TAGS_MAX + 1));
    assert!(matches!(result, Err(Rejection::InvalidField { path, .. }) if path == "add_tags"));
    let entries = |range: std::ops::Range<usize>, bytes: usize| Update {
        set_metadata: range.map(|n| (format!("k{n}"), "v".repeat(bytes))).collect(),
        ..update("api/a")
    };
    assert_eq!(run(&mut harness, entries(0..METADATA_ENTRIES_MAX, 1)), Ok(true));
    let result = run(&mut harness, entries(64..65, 1));
    assert!(matches!(result, Err(Rejection::InvalidField { path, .. }) if path == "set_metadata"));
    assert_eq!(run(&mut harness, entries(0..15, METADATA_VALUE_MAX_BYTES)), Ok(true));
    let result = run(&mut harness, entries(15..17, METADATA_VALUE_MAX_BYTES));
    assert!(matches!(result, Err(Rejection::InvalidField { path, .. }) if path == "set_metadata"));
}
