//! Tests for selectors, pagination, instance counts and state diffs.

use std::collections::BTreeSet;

use super::*;
use crate::{
    model::{LeaseMode, Match, MatchField, MatchOp, Revision},
    registry::fixture::{RegistryHarness, dedicated_lease, deregister, key, shared_lease, spec},
};

const INSTANCE_KEYS: [&str; 9] = [
    "a/api/1",
    "a/api-v2/1",
    "a/api.v3/1",
    "a/apis/1",
    "a/web/1",
    "a/web/2",
    "b/api/1",
    "b/web/1",
    "c/web/3",
];

fn populated_harness() -> RegistryHarness {
    let mut harness = RegistryHarness::default();
    for name in INSTANCE_KEYS {
        harness.register(spec(name), LeaseMode::Permanent).unwrap();
    }
    harness
}

fn selector(namespace: Option<&str>, scope: Scope) -> Selector {
    Selector {
        namespace: namespace.map(|namespace| Namespace::parse(namespace).unwrap()),
        scope,
        serving: false,
        matches: Vec::new(),
    }
}

fn services(names: &[&str]) -> Scope {
    Scope::Services(names.iter().map(|name| ServiceName::parse(name).unwrap()).collect())
}

fn prefix(text: &str) -> Scope {
    Scope::Prefix(text.into())
}

fn selected_keys(harness: &RegistryHarness, selector: &Selector, after: Option<&str>) -> Vec<String> {
    let after = after.map(key);
    let instances = harness.registry.state().select(selector, after.as_ref());
    instances.map(|instance| instance.key().to_string()).collect()
}

#[test]
fn selected_instances_are_in_key_order() {
    let harness = populated_harness();
    let select = |namespace, scope| selected_keys(&harness, &selector(namespace, scope), None);
    assert_eq!(
        select(Some("a"), services(&["web", "api", "no"])),
        ["a/api/1", "a/web/1", "a/web/2"]
    );
    assert_eq!(select(Some("a"), prefix("api-")), ["a/api-v2/1"]);
    assert_eq!(select(Some("a"), prefix("api")).len(), 4);
    assert_eq!(select(Some("b"), Scope::All), ["b/api/1", "b/web/1"]);
    assert_eq!(select(Some("d"), Scope::All), [""; 0]);
    assert_eq!(select(None, Scope::All), {
        let mut all = INSTANCE_KEYS.map(key);
        all.sort();
        all.map(|key| key.to_string())
    });
    assert_eq!(
        select(None, services(&["web"])),
        ["a/web/1", "a/web/2", "b/web/1", "c/web/3"]
    );
    assert_eq!(select(None, prefix("ap")).len(), 5);
}

#[test]
fn select_resumes_after_any_key() {
    let harness = populated_harness();
    let selectors = [
        selector(Some("a"), Scope::All),
        selector(Some("a"), services(&["api", "web"])),
        selector(None, prefix("ap")),
        selector(None, Scope::All),
        selector(None, services(&["web", "api.v3"])),
    ];
    let cursors = INSTANCE_KEYS
        .into_iter()
        .chain(["a/0/0", "a/web/15", "b/b/b", "zz/z/z", "A/A/A"]);
    for after in cursors {
        for selector in &selectors {
            let all = selected_keys(&harness, selector, None);
            let expected: Vec<String> = all.into_iter().filter(|name| key(name) > key(after)).collect();
            assert_eq!(
                selected_keys(&harness, selector, Some(after)),
                expected,
                "{selector:?} after {after}"
            );
        }
    }
}

#[test]
fn select_applies_serving_filter_and_match_conditions() {
    let mut harness = populated_harness();
    let mut down = spec("a/web/1");
    down.status = Status::Down;
    harness.register(down, LeaseMode::Permanent).unwrap();
    let mut tagged = spec("a/web/2");
    tagged.tags = ["blue"].into_iter().collect();
    harness.register(tagged, LeaseMode::Permanent).unwrap();
    let mut web = selector(Some("a"), services(&["web"]));
    web.serving = true;
    assert_eq!(selected_keys(&harness, &web, None), ["a/web/2"]);
    web.serving = false;
    web.matches = vec![Match {
        field: MatchField::Tag,
        op: MatchOp::NotIn(BTreeSet::from(["blue".into()])),
    }];
    assert_eq!(selected_keys(&harness, &web, None), ["a/web/1"]);
}

#[test]
fn services_and_namespaces_are_counted_and_paged() {
    let mut harness = populated_harness();
    let mut draining = spec("a/web/1");
    draining.status = Status::Draining;
    harness.register(draining, LeaseMode::Permanent).unwrap();
    let state = harness.registry.state();
    let a = Namespace::parse("a").unwrap();
    let summaries: Vec<_> = state.services(Some(&a), None).collect();
    let names: Vec<&str> = summaries.iter().map(|summary| summary.service.as_str()).collect();
    assert_eq!(names, ["api", "api-v2", "api.v3", "apis", "web"]);
    let web = &summaries[4];
    assert_eq!((web.up, web.draining, web.mod_revision), (1, 1, Revision(10)));
    let after = (a.clone(), ServiceName::parse("apis").unwrap());
    assert_eq!(state.services(Some(&a), Some(&after)).count(), 1);
    assert_eq!(state.services(None, Some(&after)).count(), 4);
    assert_eq!(state.services(None, None).count(), 8);
    let c = Namespace::parse("c").unwrap();
    assert_eq!(
        state.services(Some(&c), Some(&after)).count(),
        1,
        "the page token is from another namespace"
    );
    let namespaces: Vec<_> = state
        .namespaces(None)
        .map(|n| (n.namespace.to_string(), n.services, n.instances))
        .collect();
    assert_eq!(namespaces, [("a".into(), 5, 6), ("b".into(), 2, 2), ("c".into(), 1, 1)]);
    assert_eq!(state.namespaces(Some(&a)).count(), 2);
}

#[test]
fn removing_newest_instance_recomputes_service_revision() {
    let mut harness = populated_harness();
    let max_mod_revision = |harness: &RegistryHarness| {
        let a = Namespace::parse("a").unwrap();
        let web = harness.registry.state().services(Some(&a), None).last().unwrap();
        (web.service.to_string(), web.mod_revision.0)
    };
    assert_eq!(max_mod_revision(&harness), ("web".into(), 6));
    harness
        .run(crate::registry::Command::Deregister(deregister("a/web/2", 0)))
        .unwrap();
    assert_eq!(max_mod_revision(&harness), ("web".into(), 5));
    harness.register(spec("a/web/4"), LeaseMode::Permanent).unwrap();
    assert_eq!(max_mod_revision(&harness), ("web".into(), 11));
}

#[test]
fn leases_are_listed_with_their_instances() {
    let mut harness = RegistryHarness::default();
    let lease = harness.grant(9);
    harness.register(spec("api/b"), shared_lease(lease)).unwrap();
    harness.register(spec("api/a"), shared_lease(lease)).unwrap();
    harness.register(spec("api/c"), dedicated_lease(3)).unwrap();
    harness.advance_to(1_000);
    let state = harness.registry.state();
    let leases: Vec<_> = state
        .leases(None)
        .map(|lease| (lease.lease_id.0, lease.own, lease.instances, lease.remaining.as_secs()))
        .collect();
    assert_eq!(leases, [(1, false, 2, 8), (2, true, 1, 2)]);
    assert_eq!(state.leases(Some(lease)).count(), 1);
    let attached_keys = |id, after: Option<&str>| {
        let after = after.map(key);
        let attached_keys = state.lease_instances(LeaseId(id), after.as_ref());
        attached_keys.map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(attached_keys(1, None), ["default/api/a", "default/api/b"]);
    assert_eq!(attached_keys(1, Some("api/a")), ["default/api/b"]);
    assert_eq!(attached_keys(2, None), ["default/api/c"]);
    assert_eq!(attached_keys(2, Some("api/c")), [""; 0]);
    assert_eq!(attached_keys(3, None), [""; 0]);
}

#[test]
fn state_diff_has_one_change_per_key() {
    let mut harness = populated_harness();
    let older = harness.registry.state().clone();
    let mut changed = spec("a/api/1");
    changed.weight = 3;
    harness.register(changed, LeaseMode::Permanent).unwrap();
    harness.register(spec("d/new/1"), dedicated_lease(1)).unwrap();
    harness.register(spec("d/brief/1"), dedicated_lease(1)).unwrap();
    harness
        .run(crate::registry::Command::Deregister(deregister("c/web/3", 0)))
        .unwrap();
    harness
        .run(crate::registry::Command::Deregister(deregister("d/brief/1", 0)))
        .unwrap();
    let state = harness.registry.state();
    let changes = state.changes_since(&older);
    let actual: Vec<_> = changes
        .iter()
        .map(|change| {
            (
                change.key().to_string(),
                change.before.is_some(),
                change.after.is_some(),
            )
        })
        .collect();
    assert_eq!(
        actual,
        [
            ("a/api/1".into(), true, true),
            ("c/web/3".into(), true, false),
            ("d/new/1".into(), false, true)
        ]
    );
    assert!(
        changes
            .iter()
            .all(|c| c.revision == state.revision() && c.reason.is_none())
    );
    assert!(state.changes_since(state).is_empty());
}
