//! Tests of the commands: their output in each format, and their exit codes.

use roster::wire::{
    error::{Reason, WriteOutcome},
    v1,
};
use rustix::process::Signal;

use crate::{
    endpoints,
    node::{Mode, Node},
    nodes,
    registry::Registry,
    terminal::{RunningCommand, roster, run_with_closed_pipe},
};

fn one_node() -> (Registry, Node, String) {
    let registry = Registry::new();
    let [node] = nodes(&registry);
    let at = endpoints(&[&node]);
    (registry, node, at)
}

#[test]
fn register_reports_expiry_and_renewal_command() {
    let (registry, _node, at) = one_node();
    let ran = roster(
        &at,
        &["register", "web", "--port", "http=8080", "--tag", "a", "--meta", "k=v"],
    )
    .succeeded();
    assert_eq!(
        ran.lines(),
        ["registered default/web/127.0.0.1:8080 at 127.0.0.1:8080 (created; lease 1, ttl 15s; revision 1)"]
    );
    assert!(
        ran.err.contains("expires in 15s") && ran.err.contains("roster lease renew 1"),
        "{}",
        ran.err
    );
    let known = registry.instance("web", "127.0.0.1:8080").expect("registered");
    assert_eq!((known.tags, known.incarnation), (vec!["a".to_owned()], 0));

    let ran = roster(
        &at,
        &[
            "register",
            "db/1",
            "--address",
            "db.example.com",
            "--port",
            "5432",
            "--permanent",
        ],
    )
    .succeeded();
    assert!(ran.out.contains("permanent") && ran.err.is_empty(), "{ran:?}");
}

#[test]
fn register_prints_json() {
    let (_registry, _node, at) = one_node();
    let ran = roster(
        &at,
        &[
            "register",
            "web/1",
            "--address",
            "10.0.0.7",
            "--ttl",
            "1m",
            "-o",
            "json",
        ],
    )
    .succeeded();
    let json = ran.json();
    assert_eq!(json["outcome"], "CREATED");
    assert_eq!(json["instance"]["leaseId"], "1");
    assert_eq!(json["instance"]["ttl"], "60s");
    assert_eq!(json["instance"]["status"], "UP");
    assert_eq!(json["instance"]["metadata"], serde_json::json!({}));
    assert_eq!(json["header"]["clusterId"], "00000000deadbeef");
    assert_eq!(ran.lines().len(), 1);
    assert_eq!(ran.err, "");
}

#[test]
fn list_fetches_all_pages_and_aligns_columns() {
    let (registry, node, at) = one_node();
    for id in ["1", "2", "3"] {
        registry.put("web", id);
    }
    node.page_size(2);
    let ran = roster(&at, &["list", "web"]).succeeded();
    assert_eq!(
        ran.lines()[..2],
        [
            "SERVICE  ID  ENDPOINT       STATUS  WEIGHT  ZONE  TTL        AGE",
            "web      1   10.0.0.7:8080  UP      100     -     permanent  -",
        ]
    );
    assert_eq!(ran.lines().len(), 4);
    assert!(ran.out.lines().all(|line| !line.ends_with(' ')));
    let json = roster(&at, &["list", "-o", "json"]).succeeded().json();
    assert_eq!(json["instances"].as_array().map(Vec::len), Some(3));
    assert_eq!(json["nextPageToken"], "");
}

#[test]
fn list_of_unknown_service_is_empty() {
    let (_registry, _node, at) = one_node();
    let ran = roster(&at, &["list", "nobody"]).succeeded();
    assert_eq!(ran.lines().len(), 1, "only the header");
}

#[test]
fn instance_can_be_shown_updated_and_deregistered() {
    let (registry, _node, at) = one_node();
    registry.put("web", "1");
    assert!(roster(&at, &["get", "web/1"]).succeeded().out.contains("10.0.0.7:8080"));
    let ran = roster(
        &at,
        &[
            "update", "web", "1", "--status", "draining", "--tag", "+x", "--tag", "-y",
        ],
    )
    .succeeded();
    assert_eq!(ran.out, "updated default/web/1 (revision 2)\n");
    let known = registry.instance("web", "1").expect("the instance exists");
    assert_eq!(
        (known.status(), known.tags),
        (v1::instance::Status::Draining, vec!["x".to_owned()])
    );
    assert_eq!(
        roster(&at, &["deregister", "web/1"]).succeeded().out,
        "deregistered default/web/1\n"
    );
    assert_eq!(
        roster(&at, &["deregister", "web/1"]).succeeded().out,
        "default/web/1 was not registered\n"
    );
    let ran = roster(&at, &["get", "web/1"]);
    assert_eq!(ran.code, Some(1));
    assert!(ran.err.starts_with("error: INSTANCE_NOT_FOUND:"), "{}", ran.err);
}

#[test]
fn resolve_prints_endpoints() {
    let (registry, _node, at) = one_node();
    registry.put("web", "1");
    assert_eq!(roster(&at, &["resolve", "web"]).succeeded().out, "10.0.0.7:8080\n");
    assert_eq!(
        roster(&at, &["resolve", "web", "--port", "http", "--one"])
            .succeeded()
            .out,
        "10.0.0.7:8080\n"
    );
    let ran = roster(&at, &["resolve", "web", "--port", "grpc"]);
    assert_eq!((ran.code, ran.out.as_str()), (Some(1), ""));
    assert!(ran.err.contains("no serving instance of web has a port"), "{}", ran.err);
}

#[test]
fn services_and_namespaces_print_tables() {
    let (_registry, _node, at) = one_node();
    let ran = roster(&at, &["services"]).succeeded();
    assert_eq!(ran.lines()[0], "SERVICE  UP  STARTING  DRAINING  DOWN");
    let ran = roster(&at, &["namespaces"]).succeeded();
    assert_eq!(
        ran.lines(),
        ["NAMESPACE  SERVICES  INSTANCES", "default    1         2"]
    );
}

#[test]
fn wait_succeeds_only_with_enough_instances() {
    let (registry, _node, at) = one_node();
    registry.put("web", "1");
    let ran = roster(&at, &["wait", "web", "--count", "2", "--timeout", "300ms"]);
    assert_eq!(ran.code, Some(1), "{ran:?}");
    assert!(ran.err.contains("after 300ms: 1, expected 2"), "{}", ran.err);
    let waiting = RunningCommand::start(&at, &["wait", "web", "--count", "2"]);
    registry.put("web", "2");
    assert_eq!(waiting.wait().succeeded().out, "2 serving instances of web\n");
    // The clock can't represent this timeout, but the command must still wait.
    let ran = roster(&at, &["wait", "web", "--count", "2", "--timeout", "580000000000y"]).succeeded();
    assert_eq!(ran.out, "2 serving instances of web\n");
}

#[test]
fn leases_can_be_granted_renewed_shown_and_revoked() {
    let (registry, node, at) = one_node();
    let json = roster(&at, &["lease", "grant", "--ttl", "30s", "-o", "json"])
        .succeeded()
        .json();
    assert_eq!(json["lease"]["leaseId"], "1");
    roster(&at, &["register", "web/1", "--address", "10.0.0.7", "--lease", "1"]).succeeded();
    let ran = roster(&at, &["lease", "renew", "1"]).succeeded();
    assert_eq!(ran.lines()[1], "1      RENEWED  30s  1");
    let ran = roster(&at, &["lease", "show", "1"]).succeeded();
    assert!(ran.out.ends_with("\n  default/web/1\n"), "{}", ran.out);
    assert_eq!(roster(&at, &["lease", "list"]).succeeded().lines().len(), 2);

    let ran = roster(&at, &["lease", "renew", "1", "77"]);
    assert_eq!(ran.code, Some(1));
    assert!(ran.err.contains("lease 77 not found"), "{}", ran.err);
    node.set_mode(Mode::Unconfirmed);
    let ran = roster(&at, &["lease", "renew", "1", "--timeout", "300ms"]);
    assert_eq!(ran.code, Some(4), "{ran:?}");
    node.set_mode(Mode::Serving);

    let ran = roster(&at, &["lease", "revoke", "1"]).succeeded();
    assert_eq!(ran.out, "revoked lease 1 (instances removed: 1)\n");
    assert!(registry.instance("web", "1").is_none());
    assert_eq!(
        roster(&at, &["lease", "revoke", "1"]).succeeded().out,
        "lease 1 did not exist\n"
    );
}

#[test]
fn keep_alive_renews_until_interrupted() {
    let (_registry, node, at) = one_node();
    roster(&at, &["lease", "grant", "--ttl", "1s"]).succeeded();
    let kept = RunningCommand::start(&at, &["lease", "keep-alive", "1", "-o", "json"]);
    kept.wait_for_output(r#""outcome":"RENEWED""#);
    assert!(node.calls("renewal") >= 1);
    kept.send(Signal::INT);
    kept.wait().succeeded();
    let ran = roster(&at, &["lease", "keep-alive", "99"]);
    assert_eq!(ran.code, Some(1), "{ran:?}");
}

#[test]
fn cluster_status_shows_unreachable_nodes() {
    let registry = Registry::new();
    let [first, mut second] = nodes(&registry);
    let member = |name: &str, node: &Node| v1::Member {
        name: name.into(),
        client_address: node.address.to_string(),
        peer_address: "127.0.0.1:7500".into(),
        role: v1::member::Role::Voter.into(),
        ..Default::default()
    };
    first.set_members(vec![member("n1", &first), member("n2", &second)]);
    second.stop();
    let at = endpoints(&[&first]);
    let ran = roster(&at, &["cluster", "status"]).succeeded();
    let lines = ran.lines();
    assert!(lines[1].starts_with("n1") && lines[1].contains("leader"), "{ran:?}");
    assert!(
        lines[2].starts_with("n2") && lines[2].contains("unreachable"),
        "{ran:?}"
    );
    let ran = roster(&at, &["cluster", "status", "-o", "json"]).succeeded();
    let nodes: Vec<serde_json::Value> = ran
        .lines()
        .iter()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect();
    assert_eq!(nodes[0]["role"], "leader");
    assert_eq!(nodes[0]["error"], serde_json::Value::Null);
    assert_eq!(nodes[1]["error"]["code"], "UNAVAILABLE");
    let ran = roster(&at, &["cluster", "members"]).succeeded();
    assert_eq!(ran.lines().len(), 3);
    let ran = roster(&endpoints(&[&second]), &["cluster", "status"]);
    assert_eq!(ran.code, Some(3));
    assert!(ran.out.contains("unreachable"), "{ran:?}");
}

#[test]
fn health_sets_exit_code() {
    let (_registry, mut node, at) = one_node();
    assert_eq!(roster(&at, &["health"]).succeeded().out, "SERVING\n");
    let ran = roster(&at, &["health", "--ready"]);
    assert_eq!((ran.code, ran.out.as_str()), (Some(1), "NOT_SERVING\n"));
    node.stop();
    assert_eq!(roster(&at, &["health"]).code, Some(3));
}

#[test]
fn errors_have_exit_codes_and_json_output() {
    let (registry, mut node, at) = one_node();
    registry.put("web", "1");
    let ran = roster(&at, &["register", "web/1", "--address", "", "-o", "json"]);
    assert_eq!((ran.code, ran.out.as_str()), (Some(1), ""));
    let error: serde_json::Value = serde_json::from_str(&ran.err).expect("the output is JSON");
    assert_eq!(error["code"], "INVALID_ARGUMENT");
    assert_eq!(error["reason"], "INVALID_FIELD");
    assert_eq!(error["outcome"], "not_applied");
    assert_eq!(error["details"]["fieldViolations"][0]["field"], "instance.address");

    assert_eq!(roster(&at, &["get", "web"]).code, Some(2));
    assert_eq!(roster(&at, &["list", "--max-age", "1s"]).code, Some(2));

    node.set_mode(Mode::Rejecting(Reason::NoQuorum, Some(WriteOutcome::NotApplied)));
    let ran = roster(&at, &["update", "web/1", "--weight", "1", "--timeout", "300ms"]);
    assert_eq!(ran.code, Some(3));
    assert!(
        ran.err.contains("NO_QUORUM") && ran.err.contains("roster cluster status"),
        "{}",
        ran.err
    );
    assert_eq!(ran.err.lines().count(), 1);

    node.set_mode(Mode::UnknownOutcome);
    let ran = roster(&at, &["update", "web/1", "--weight", "1", "--timeout", "300ms"]);
    assert_eq!(ran.code, Some(4));
    assert!(ran.err.contains("may have been applied"), "{}", ran.err);

    node.stop();
    let ran = roster(&at, &["list"]);
    assert_eq!(ran.code, Some(3));
    assert!(
        ran.err.contains("cannot connect") && ran.err.contains("ROSTER_ENDPOINTS"),
        "{}",
        ran.err
    );
}

#[test]
fn watch_prints_changes_and_resume_position() {
    let (registry, _node, at) = one_node();
    registry.put("web", "1");
    let watching = RunningCommand::start(&at, &["watch", "web"]);
    watching.wait_for_output("+  web  1  10.0.0.7:8080  UP  weight 100");
    roster(&at, &["update", "web/1", "--weight", "5"]).succeeded();
    watching.wait_for_output("~  web  1  10.0.0.7:8080  UP  weight 5");
    roster(&at, &["deregister", "web/1"]).succeeded();
    watching.wait_for_output("-  web  1  10.0.0.7:8080  deregistered");
    watching.send(Signal::INT);
    let ran = watching.wait().succeeded();
    assert!(ran.err.contains("with --after 00000000deadbeef:3"), "{}", ran.err);
    let resumed = RunningCommand::start(&at, &["watch", "web", "--after", "00000000deadbeef:1", "-o", "json"]);
    resumed.wait_for_output(r#""reason":"DEREGISTERED""#);
    resumed.send(Signal::TERM);
    let first: serde_json::Value = resumed
        .wait()
        .succeeded()
        .lines()
        .first()
        .and_then(|line| serde_json::from_str(line).ok())
        .expect("the output is JSON");
    assert_eq!(first["kind"], "CHANGES");
}

#[test]
fn watch_reports_switch_to_another_node() {
    let registry = Registry::new();
    let [mut first, second] = nodes(&registry);
    let watching = RunningCommand::start(&endpoints(&[&first, &second]), &["watch"]);
    registry.put("web", "1");
    watching.wait_for_output("+  web  1");
    first.stop();
    watching.wait_for_output("trying another node");
    registry.put("web", "2");
    watching.wait_for_output("+  web  2");
    assert!(watching.output().1.contains(&format!("watching at {}", second.address)));
    watching.send(Signal::INT);
    watching.wait().succeeded();
}

#[test]
fn watch_that_never_starts_reports_node_error() {
    let registry = Registry::new();
    let [first, mut second] = nodes(&registry);
    first.set_mode(Mode::Rejecting(Reason::NoQuorum, None));
    second.stop();
    let ran = roster(&endpoints(&[&first, &second]), &["watch", "--timeout", "500ms"]);
    assert_eq!(ran.code, Some(3), "{ran:?}");
    assert!(ran.err.contains("error: NO_QUORUM"), "{}", ran.err);
}

#[test]
fn closed_output_pipe_ends_command_silently() {
    let (registry, _node, at) = one_node();
    registry.put("web", "1");
    let ran = run_with_closed_pipe(&at, &["watch", "-o", "json"], || {
        registry.put("web", "2");
    });
    assert_eq!((ran.code, ran.err.as_str()), (Some(0), ""));
    // A command that has nothing to print must also notice that the pipe is closed.
    let ran = run_with_closed_pipe(&at, &["watch"], || {});
    assert_eq!((ran.code, ran.err.as_str()), (Some(0), ""));
}

#[test]
fn completion_and_help_are_printed() {
    let ran = roster("127.0.0.1:1", &["completion", "bash"]).succeeded();
    assert!(ran.out.contains("_roster()") && ran.out.contains("keep-alive"));
    let ran = roster("127.0.0.1:1", &["list", "--help"]).succeeded();
    assert!(ran.out.contains("Examples:"));
    assert_eq!(roster("127.0.0.1:1", &["no-such-command"]).code, Some(2));
}

#[test]
fn register_hold_renews_until_interrupted() {
    let (registry, node, at) = one_node();
    let words = ["register", "web/1", "--address", "10.0.0.7", "--ttl", "1s", "--hold"];
    let held = RunningCommand::start(&at, &words);
    held.wait_for_output("registered default/web/1");
    held.wait_for_output("press Ctrl-C to deregister");
    let began = std::time::Instant::now();
    while node.calls("renewal") < 3 {
        assert!(began.elapsed() < crate::TIMEOUT, "timed out waiting for renewals");
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    held.send(Signal::INT);
    let ran = held.wait().succeeded();
    assert!(ran.err.contains("deregistered default/web/1"), "{}", ran.err);
    assert!(registry.instance("web", "1").is_none());
}

#[test]
fn suspended_process_registers_again_after_lease_expiry() {
    let (_registry, node, at) = one_node();
    let words = ["register", "web/1", "--address", "10.0.0.7", "--ttl", "1s", "--hold"];
    let held = RunningCommand::start(&at, &words);
    held.wait_for_output("press Ctrl-C to deregister");
    held.send(Signal::STOP);
    let renewals = node.calls("renewal");
    // Only time matters here: wait for longer than the TTL.
    let stopped = std::time::Instant::now();
    while stopped.elapsed() < std::time::Duration::from_millis(1_300) {
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    assert!(node.calls("renewal") <= renewals + 1, "the process was suspended");
    held.send(Signal::CONT);
    held.wait_for_output("may have ended; registering again");
    held.wait_for_output("default/web/1 is registered");
    held.send(Signal::INT);
    held.wait().succeeded();
}
