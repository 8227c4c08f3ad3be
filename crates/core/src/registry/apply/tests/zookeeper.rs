//! Tests for ZooKeeper's sessions and stored nodes.

use bytes::Bytes;

use crate::{
    model::{
        LeaseId, RequestId,
        zookeeper::{Code, EVENTS_KEY, Implied, Kind, NodeOperation, NodeResult, Stat, Stats},
    },
    registry::{
        Command, Outcome, Registry, Rejection, Request, ZookeeperCommand, ZookeeperSession,
        fixture::{RegistryHarness, ttl},
    },
};

const LEASE: LeaseId = LeaseId::FIRST_CALLER_CHOSEN;

fn session(connection: &'static str) -> ZookeeperSession {
    ZookeeperSession {
        lease_id: LEASE,
        connection: Bytes::from_static(connection.as_bytes()),
    }
}

fn open() -> Command {
    Command::Zookeeper(ZookeeperCommand::Open {
        session: session("first"),
        ttl: ttl(5),
        owner: None,
    })
}

fn with_session() -> RegistryHarness {
    let mut harness = RegistryHarness::default();
    harness.run(open()).unwrap();
    harness
}

/// Parses zkCli's `create [-e] [-s] PATH`, and `set` or `delete PATH [VERSION]`. `-p` implies the parent, `-d` a
/// directory with children, and `-i` an instance.
fn operation(command: &str) -> NodeOperation {
    let words = Vec::from_iter(command.split(' '));
    let implied = |flag: &str, value: Implied| if words.contains(&flag) { i32::from(value) } else { 0 };
    let kind = match words[0] {
        "create" => Kind::Create,
        "set" => Kind::SetData,
        _ => Kind::Delete,
    };
    NodeOperation {
        kind: kind.into(),
        path: String::from(*words.iter().find(|word| word.starts_with('/')).unwrap()),
        version: words.last().unwrap().parse().ok(),
        ephemeral: words.contains(&"-e"),
        sequential: words.contains(&"-s"),
        node: implied("-d", Implied::Directory) + implied("-i", Implied::Instance),
        parent: implied("-p", Implied::Directory),
        ..Default::default()
    }
}

fn write_as(connection: &'static str, script: &str, is_atomic: bool) -> Command {
    Command::Zookeeper(ZookeeperCommand::Write {
        session: Some(session(connection)),
        operations: script.split(", ").map(operation).collect(),
        is_atomic,
    })
}

fn run(harness: &mut RegistryHarness, script: &str, is_atomic: bool) -> Vec<NodeResult> {
    match harness.run(write_as("first", script, is_atomic)) {
        Ok(Outcome::Zookeeper { results, .. }) => results,
        other => panic!("{script}: {other:?}"),
    }
}

fn last_stat(harness: &mut RegistryHarness, script: &str) -> Stat {
    run(harness, script, false).pop().unwrap().stat.unwrap()
}

fn value(harness: &RegistryHarness, key: &str) -> Option<String> {
    let stored = harness.registry.state().keys().get(key.as_bytes())?;
    Some(String::from_utf8(stored.value.to_vec()).unwrap())
}

fn fill(harness: &mut RegistryHarness, spare_bytes: u64) {
    let mut state = harness.registry.state().clone();
    state.settings.max_total_key_bytes = state.keys().size_bytes() + spare_bytes;
    harness.registry = Registry::from_state(state);
}

#[test]
fn errors_are_those_of_zookeeper() {
    for (script, code) in [
        ("create /a/b", Code::NoNode),
        ("create /a, create /a", Code::NodeExists),
        ("create -d /a", Code::NodeExists),
        ("create -e /a, create /a/b", Code::NoChildrenForEphemerals),
        ("create /a, create /a/", Code::BadArguments),
        ("create /a, create /a/b, delete /a", Code::NotEmpty),
        ("create /a, delete -d /a", Code::NotEmpty),
        ("create /a, set /a 0, set /a 0", Code::BadVersion),
        ("create /a, delete /a 1", Code::BadVersion),
        ("create /a, delete /a 0, set /a", Code::NoNode),
        ("delete /", Code::BadArguments),
        ("set -i /a", Code::Unimplemented),
    ] {
        for is_atomic in [false, true] {
            let codes = Vec::from_iter(run(&mut with_session(), script, is_atomic).iter().map(NodeResult::code));
            let mut expected = vec![Code::Ok; script.matches(", ").count()];
            expected.push(code);
            assert_eq!(codes, expected, "{script}");
        }
    }
}

#[test]
fn sequence_numbers_count_all_created_children() {
    let mut harness = with_session();
    let results = run(
        &mut harness,
        "create /q, create /q/a, delete /q/a, create -s /q/n, create -s /q/",
        false,
    );
    assert_eq!((results[3].number, results[4].number), (1, 2));
    assert!(value(&harness, "/zookeeper/nodes/q/0000000002").is_some());
}

#[test]
fn each_successful_write_has_its_own_revision() {
    let mut harness = with_session();
    let start = harness.revision().as_i64();
    let results = run(&mut harness, "create /a, create /a, set /a, create /b", false);
    let zxids = results
        .iter()
        .filter_map(|result| Some(result.stat?.modified_zxid - start));
    assert_eq!(Vec::from_iter(zxids), [1, 2, 3]);
    assert_eq!(harness.revision().as_i64(), start + 3);
}

#[test]
fn keys_have_the_layout_of_older_agents() {
    let mut harness = with_session();
    let czxid = last_stat(&mut harness, "create /a").created_zxid;
    run(&mut harness, "create /a/b, create /a/c, delete /a/b", true);
    let stats = format!(
        r#"{{"czxid":{czxid},"pzxid":-1,"ctime":1700000000000,"mtime":1700000000000,"version":0,"aversion":0,{}"#,
        r#""created":2,"children":1,"container":false,"null":true}"#
    );
    assert_eq!(value(&harness, "/zookeeper/stats/a"), Some(stats));
    let events = r#"[["Created","/a/b"],["Created","/a/c"],["Deleted","/a/b"]]"#;
    assert_eq!(value(&harness, EVENTS_KEY).unwrap(), events);
    let stat = last_stat(&mut harness, "set /a");
    assert_eq!((stat.version, stat.children_version, stat.child_count), (1, 3, 1));
    assert_eq!((stat.created_zxid, stat.children_zxid), (czxid, czxid + 1));
}

#[test]
fn failed_multi_changes_nothing() {
    let mut harness = with_session();
    let before = harness.revision();
    assert_eq!(run(&mut harness, "create /a, delete /b, create /c", true).len(), 2);
    assert_eq!(
        (harness.revision(), value(&harness, "/zookeeper/nodes/a")),
        (before, None)
    );
}

#[test]
fn implied_parents_are_stored_with_their_child() {
    let mut harness = with_session();
    assert_eq!(last_stat(&mut harness, "create -p /a/b/c, set /a").child_count, 1);
}

#[test]
fn long_paths_count_as_children() {
    let (mut harness, parent) = (with_session(), format!("/{}", "x".repeat(5_000)));
    let script = format!("create {parent}, create {parent}/a, create {parent}/b, delete {parent}/a, set {parent}");
    assert_eq!(last_stat(&mut harness, &script).child_count, 1);
}

#[test]
fn moved_or_ended_session_cannot_write() {
    let (mut harness, fenced) = (with_session(), Err(Rejection::LeaseNotFound(LEASE)));
    run(&mut harness, "create /a, create -e /a/b", false);
    for connection in ["second", ""] {
        assert_eq!(harness.run(write_as(connection, "create /b", true)), fenced);
    }
    assert!(matches!(harness.run(open()), Err(Rejection::LeaseExists { .. })));
    harness.advance_to(5_001);
    for connection in ["first", ""] {
        assert_eq!(harness.run(write_as(connection, "create /b", true)), fenced);
    }
    harness.run(open()).unwrap();
    assert_eq!(run(&mut harness, "delete /a", true)[0].code(), Code::Ok);
}

#[test]
fn retry_gets_the_first_results() {
    let mut harness = with_session();
    let request = || Request {
        id: Some(RequestId::from_text("r1")),
        ..write_as("first", "create -s /n, create -s /n", false).into()
    };
    let first = harness.request(request());
    assert_eq!(harness.request(request()), first);
    assert_eq!(run(&mut harness, "create -s /n", true)[0].number, 2);
}

#[test]
fn full_cluster_ends_a_batch_but_still_deletes() {
    let mut harness = with_session();
    run(&mut harness, "create /a, create /a/b", false);
    fill(&mut harness, 1_000);
    assert_eq!(run(&mut harness, "create /c, create /d, delete /c", false).len(), 1);
    harness.run(write_as("first", "create /d", false)).unwrap_err();
    run(&mut harness, "set /a", true);
    fill(&mut harness, 0);
    assert_eq!(run(&mut harness, "delete /a/b", true)[0].code(), Code::Ok);
    assert_eq!(value(&harness, "/zookeeper/nodes/a/b"), None);
}

#[test]
fn estimate_covers_the_growth() {
    let mut harness = with_session();
    for script in ["create /a", "create -s /", "create -s /a/", "create -p /b/c/d"] {
        let (before, command) = (harness.registry.state().keys().clone(), write_as("first", script, true));
        let Command::Zookeeper(write) = &command else {
            unreachable!()
        };
        let estimate = write.added_bytes(Some(&before)) as u64;
        harness.run(command).unwrap();
        // The root gets its stats with its first child.
        let root_bytes = if script == "create /a" { 512 } else { 0 };
        let growth = harness.registry.state().keys().size_bytes() - before.size_bytes();
        assert!(
            growth > 0 && growth <= estimate + root_bytes,
            "{script}: {growth}, {estimate}"
        );
    }
}

#[test]
fn oversized_stats_are_not_parsed() {
    let padded = |spaces| format!(r#"{{"version":7{}}}"#, " ".repeat(spaces));
    assert_eq!(
        [0, 2_000].map(|it| Stats::parse(padded(it).as_bytes(), 1).version),
        [7, 0]
    );
}

#[test]
fn session_without_room_leaves_no_lease() {
    let mut harness = RegistryHarness::default();
    fill(&mut harness, 1);
    harness.run(open()).unwrap_err();
    assert_eq!((harness.registry.state().lease_count(), harness.revision().0), (0, 0));
}
