//! Tests the output and exit codes of the CLI commands.

use roster_core::wire::{
    error::{Reason, WriteOutcome},
    v1,
};
use rustix::process::Signal;

use crate::client::{
    block_until, endpoints,
    node::{Mode, Node},
    registry::Registry,
    start_nodes, start_single_node,
    subprocess::{RunningCommand, run_roster, run_with_closed_pipe},
};

#[test]
fn register_reports_expiry_and_renewal_command() {
    let (registry, _node, address) = start_single_node();
    let output = run_roster(
        &address,
        &["register", "web", "--port", "http=8080", "--tag", "a", "--meta", "k=v"],
    )
    .assert_success();
    assert_eq!(
        output.lines(),
        ["registered default/web/127.0.0.1:8080 at 127.0.0.1:8080 (created; lease 1, ttl 15s; revision 1)"]
    );
    assert!(
        output.err.contains("expires in 15s") && output.err.contains("roster lease renew 1"),
        "{}",
        output.err
    );
    let instance = registry
        .instance("web", "127.0.0.1:8080")
        .expect("the instance is registered");
    assert_eq!((instance.tags, instance.incarnation), (vec!["a".to_owned()], 0));

    let output = run_roster(
        &address,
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
    .assert_success();
    assert!(output.out.contains("permanent") && output.err.is_empty(), "{output:?}");
}

#[test]
fn register_prints_json() {
    let (_registry, _node, address) = start_single_node();
    let output = run_roster(
        &address,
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
    .assert_success();
    let json = output.json();
    assert_eq!(json["outcome"], "CREATED");
    assert_eq!(json["instance"]["leaseId"], "1");
    assert_eq!(json["instance"]["ttl"], "60s");
    assert_eq!(json["instance"]["status"], "UP");
    assert_eq!(json["instance"]["metadata"], serde_json::json!({}));
    assert_eq!(json["header"]["clusterId"], "00000000deadbeef");
    assert_eq!(output.lines().len(), 1);
    assert_eq!(output.err, "");
}

#[test]
fn list_fetches_all_pages_and_aligns_columns() {
    let (registry, node, address) = start_single_node();
    for id in ["1", "2", "3"] {
        registry.put("web", id);
    }
    node.set_page_size(2);
    let output = run_roster(&address, &["list", "web"]).assert_success();
    assert_eq!(
        output.lines()[..2],
        [
            "SERVICE  ID  ENDPOINT       STATUS  WEIGHT  ZONE  TTL        AGE",
            "web      1   10.0.0.7:8080  UP      100     -     permanent  -",
        ]
    );
    assert_eq!(output.lines().len(), 4);
    assert!(output.out.lines().all(|line| !line.ends_with(' ')));
    let json = run_roster(&address, &["list", "-o", "json"]).assert_success().json();
    assert_eq!(json["instances"].as_array().map(Vec::len), Some(3));
    assert_eq!(json["nextPageToken"], "");
}

#[test]
fn list_rejects_position_from_another_cluster() {
    let (registry, _node, address) = start_single_node();
    registry.put("web", "1");
    for position in ["1", "00000000deadbeef:1"] {
        run_roster(&address, &["list", "--after", position]).assert_success();
    }
    let output = run_roster(&address, &["list", "--after", "00000000cafecafe:1"]);
    assert_eq!((output.code, output.out.as_str()), (Some(1), ""));
    assert!(
        output.err.contains("this is cluster 00000000deadbeef"),
        "{}",
        output.err
    );
}

#[test]
fn list_of_unknown_service_is_empty() {
    let (_registry, _node, address) = start_single_node();
    let output = run_roster(&address, &["list", "nobody"]).assert_success();
    assert_eq!(output.lines().len(), 1, "expected only the header row");
}

#[test]
fn instance_can_be_shown_updated_and_deregistered() {
    let (registry, _node, address) = start_single_node();
    registry.put("web", "1");
    assert!(
        run_roster(&address, &["get", "web/1"])
            .assert_success()
            .out
            .contains("10.0.0.7:8080")
    );
    let output = run_roster(
        &address,
        &[
            "update", "web", "1", "--status", "draining", "--tag", "+x", "--tag", "-y",
        ],
    )
    .assert_success();
    assert_eq!(output.out, "updated default/web/1 (revision 2)\n");
    let instance = registry.instance("web", "1").expect("the instance exists");
    assert_eq!(
        (instance.status(), instance.tags),
        (v1::instance::Status::Draining, vec!["x".to_owned()])
    );
    assert_eq!(
        run_roster(&address, &["deregister", "web/1"]).assert_success().out,
        "deregistered default/web/1\n"
    );
    assert_eq!(
        run_roster(&address, &["deregister", "web/1"]).assert_success().out,
        "nothing to deregister: default/web/1 is not registered\n"
    );
    let output = run_roster(&address, &["get", "web/1"]);
    assert_eq!(output.code, Some(1));
    assert!(output.err.starts_with("error: INSTANCE_NOT_FOUND:"), "{}", output.err);
}

#[test]
fn resolve_prints_endpoints() {
    let (registry, _node, address) = start_single_node();
    registry.put("web", "1");
    assert_eq!(
        run_roster(&address, &["resolve", "web"]).assert_success().out,
        "10.0.0.7:8080\n"
    );
    assert_eq!(
        run_roster(&address, &["resolve", "web", "--port", "http", "--one"])
            .assert_success()
            .out,
        "10.0.0.7:8080\n"
    );
    let output = run_roster(&address, &["resolve", "web", "--port", "grpc"]);
    assert_eq!((output.code, output.out.as_str()), (Some(1), ""));
    assert!(
        output.err.contains("no serving instance of web has a port"),
        "{}",
        output.err
    );
}

#[test]
fn services_and_namespaces_print_tables() {
    let (_registry, _node, address) = start_single_node();
    let output = run_roster(&address, &["services"]).assert_success();
    assert_eq!(output.lines()[0], "SERVICE  UP  STARTING  DRAINING  DOWN");
    let output = run_roster(&address, &["namespaces"]).assert_success();
    assert_eq!(
        output.lines(),
        ["NAMESPACE  SERVICES  INSTANCES", "default    1         2"]
    );
}

#[test]
fn wait_succeeds_only_with_enough_instances() {
    let (registry, _node, address) = start_single_node();
    registry.put("web", "1");
    let output = run_roster(&address, &["wait", "web", "--count", "2", "--timeout", "300ms"]);
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(
        output.err.contains("after 300ms: found 1, expected 2"),
        "{}",
        output.err
    );
    let child = RunningCommand::start(&address, &["wait", "web", "--count", "2"]);
    registry.put("web", "2");
    assert_eq!(child.wait().assert_success().out, "2 serving instances of web\n");
    // The largest timeout must still work.
    let output = run_roster(&address, &["wait", "web", "--count", "2", "--timeout", "9999999999y"]).assert_success();
    assert_eq!(output.out, "2 serving instances of web\n");
}

#[test]
fn leases_can_be_granted_renewed_shown_and_revoked() {
    let (registry, node, address) = start_single_node();
    let json = run_roster(&address, &["lease", "grant", "--ttl", "30s", "-o", "json"])
        .assert_success()
        .json();
    assert_eq!(json["lease"]["leaseId"], "1");
    run_roster(
        &address,
        &["register", "web/1", "--address", "10.0.0.7", "--lease", "1"],
    )
    .assert_success();
    let output = run_roster(&address, &["lease", "renew", "1"]).assert_success();
    assert_eq!(output.lines()[1], "1      RENEWED  30s  1");
    let output = run_roster(&address, &["lease", "show", "1"]).assert_success();
    assert!(output.out.ends_with("\n  default/web/1\n"), "{}", output.out);
    assert_eq!(
        run_roster(&address, &["lease", "list"]).assert_success().lines().len(),
        2
    );

    let output = run_roster(&address, &["lease", "renew", "1", "77"]);
    assert_eq!(output.code, Some(1));
    assert!(output.err.contains("lease 77 not found"), "{}", output.err);
    node.set_mode(Mode::Unconfirmed);
    let output = run_roster(&address, &["lease", "renew", "1", "--timeout", "300ms"]);
    assert_eq!(output.code, Some(4), "{output:?}");
    node.set_mode(Mode::Serving);

    let output = run_roster(&address, &["lease", "revoke", "1"]).assert_success();
    assert_eq!(output.out, "revoked lease 1 (instances removed: 1)\n");
    assert!(registry.instance("web", "1").is_none());
    assert_eq!(
        run_roster(&address, &["lease", "revoke", "1"]).assert_success().out,
        "lease 1 did not exist\n"
    );
}

#[test]
fn keep_alive_renews_until_interrupted() {
    let (_registry, node, address) = start_single_node();
    run_roster(&address, &["lease", "grant", "--ttl", "1s"]).assert_success();
    let child = RunningCommand::start(&address, &["lease", "keep-alive", "1", "-o", "json"]);
    child.wait_for_output(r#""outcome":"RENEWED""#);
    assert!(node.call_count("renewal") >= 1);
    child.send_signal(Signal::INT);
    child.wait().assert_success();
    let output = run_roster(&address, &["lease", "keep-alive", "99"]);
    assert_eq!(output.code, Some(1), "{output:?}");
}

#[test]
fn cluster_status_shows_unreachable_nodes() {
    let registry = Registry::new();
    let [first, mut second] = start_nodes(&registry);
    let member = |name: &str, node: &Node| v1::Member {
        name: name.into(),
        client_address: node.address.to_string(),
        peer_address: "127.0.0.1:7500".into(),
        role: v1::member::Role::Voter.into(),
        ..Default::default()
    };
    first.set_members(vec![member("n1", &first), member("n2", &second)]);
    second.stop();
    let address = endpoints(&[&first]);
    let output = run_roster(&address, &["cluster", "status"]).assert_success();
    let lines = output.lines();
    assert!(lines[0].ends_with("Unreachable: n2."), "{output:?}");
    assert!(lines[2].starts_with("n1") && lines[2].contains("leader"), "{output:?}");
    assert!(
        lines[3].starts_with("n2") && lines[3].contains("unreachable"),
        "{output:?}"
    );
    let output = run_roster(&address, &["cluster", "status", "-o", "json"]).assert_success();
    let nodes: Vec<serde_json::Value> = output
        .lines()
        .iter()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect();
    assert_eq!(nodes[0]["role"], "leader");
    assert_eq!(nodes[0]["error"], serde_json::Value::Null);
    assert_eq!(nodes[1]["error"]["code"], "UNAVAILABLE");
    let output = run_roster(&address, &["cluster", "members"]).assert_success();
    assert_eq!(output.lines().len(), 3);
    let output = run_roster(&endpoints(&[&second]), &["cluster", "status"]);
    assert_eq!(output.code, Some(3));
    assert!(output.out.contains("unreachable"), "{output:?}");
}

#[test]
fn health_exit_code_reflects_serving_status() {
    let (_registry, mut node, address) = start_single_node();
    assert_eq!(run_roster(&address, &["health"]).assert_success().out, "SERVING\n");
    let output = run_roster(&address, &["health", "--ready"]);
    assert_eq!((output.code, output.out.as_str()), (Some(1), "NOT_SERVING\n"));
    node.stop();
    assert_eq!(run_roster(&address, &["health"]).code, Some(3));
}

#[test]
fn errors_have_exit_codes_and_json_output() {
    let (registry, mut node, address) = start_single_node();
    registry.put("web", "1");
    let output = run_roster(&address, &["register", "web/1", "--address", "", "-o", "json"]);
    assert_eq!((output.code, output.out.as_str()), (Some(1), ""));
    let error: serde_json::Value = serde_json::from_str(&output.err).expect("the output is JSON");
    assert_eq!(error["code"], "INVALID_ARGUMENT");
    assert_eq!(error["reason"], "INVALID_FIELD");
    assert_eq!(error["outcome"], "not_applied");
    assert_eq!(error["details"]["fieldViolations"][0]["field"], "instance.address");

    assert_eq!(run_roster(&address, &["get", "web"]).code, Some(2));
    assert_eq!(run_roster(&address, &["list", "--max-age", "1s"]).code, Some(2));

    node.set_mode(Mode::Rejecting(Reason::NoQuorum, Some(WriteOutcome::NotApplied)));
    let output = run_roster(&address, &["update", "web/1", "--weight", "1", "--timeout", "300ms"]);
    assert_eq!(output.code, Some(3));
    assert!(
        output.err.contains("NO_QUORUM") && output.err.contains("roster cluster status"),
        "{}",
        output.err
    );
    assert_eq!(output.err.lines().count(), 1);

    node.set_mode(Mode::UnknownOutcome);
    let output = run_roster(&address, &["update", "web/1", "--weight", "1", "--timeout", "300ms"]);
    assert_eq!(output.code, Some(4));
    assert!(output.err.contains("may have been applied"), "{}", output.err);

    node.stop();
    let output = run_roster(&address, &["list"]);
    assert_eq!(output.code, Some(3));
    assert!(
        output.err.contains("cannot connect") && output.err.contains("ROSTER_ENDPOINTS"),
        "{}",
        output.err
    );
}

#[test]
fn watch_prints_changes_and_resume_position() {
    let (registry, _node, address) = start_single_node();
    registry.put("web", "1");
    let child = RunningCommand::start(&address, &["watch", "web"]);
    child.wait_for_output("+  web  1  10.0.0.7:8080  UP  weight 100");
    run_roster(&address, &["update", "web/1", "--weight", "5"]).assert_success();
    child.wait_for_output("~  web  1  10.0.0.7:8080  UP  weight 5");
    run_roster(&address, &["deregister", "web/1"]).assert_success();
    child.wait_for_output("-  web  1  10.0.0.7:8080  deregistered");
    child.send_signal(Signal::INT);
    let output = child.wait().assert_success();
    assert!(output.err.contains("with --after 00000000deadbeef:3"), "{}", output.err);
    let child = RunningCommand::start(
        &address,
        &["watch", "web", "--after", "00000000deadbeef:1", "-o", "json"],
    );
    child.wait_for_output(r#""reason":"DEREGISTERED""#);
    child.send_signal(Signal::TERM);
    let first: serde_json::Value = child
        .wait()
        .assert_success()
        .lines()
        .first()
        .and_then(|line| serde_json::from_str(line).ok())
        .expect("the output is JSON");
    assert_eq!(first["kind"], "CHANGES");
}

#[test]
fn watch_reports_failover() {
    let registry = Registry::new();
    let [mut first, second] = start_nodes(&registry);
    let child = RunningCommand::start(&endpoints(&[&first, &second]), &["watch"]);
    registry.put("web", "1");
    child.wait_for_output("+  web  1");
    first.stop();
    child.wait_for_output("trying another node");
    registry.put("web", "2");
    child.wait_for_output("+  web  2");
    child.wait_for_output("watch resumed on");
    assert!(
        child
            .output()
            .1
            .contains(&format!("watch resumed on {}", second.address))
    );
    child.send_signal(Signal::INT);
    child.wait().assert_success();
}

#[test]
fn idle_resumed_watch_fails_over() {
    let registry = Registry::new();
    let [mut first, second] = start_nodes(&registry);
    registry.put("web", "1");
    let arguments = [
        "watch",
        "--after",
        "00000000deadbeef:1",
        "--timeout",
        "1s",
        "-o",
        "json",
    ];
    let child = RunningCommand::start(&endpoints(&[&first, &second]), &arguments);
    // Wait for two progress messages, so that the watch outlives its 1 s startup timeout.
    block_until("two progress messages", || {
        child.output().0.matches("PROGRESS").count() >= 2
    });
    first.stop();
    registry.put("web", "2");
    child.wait_for_output(r#""id":"2""#);
    child.send_signal(Signal::INT);
    child.wait().assert_success();
}

#[test]
fn watch_reports_node_error_if_it_cannot_start() {
    let registry = Registry::new();
    let [first, mut second] = start_nodes(&registry);
    first.set_mode(Mode::Rejecting(Reason::NoQuorum, None));
    second.stop();
    let output = run_roster(&endpoints(&[&first, &second]), &["watch", "--timeout", "500ms"]);
    assert_eq!(output.code, Some(3), "{output:?}");
    assert!(output.err.contains("error: NO_QUORUM"), "{}", output.err);
}

#[test]
fn command_exits_silently_on_closed_pipe() {
    let (registry, _node, address) = start_single_node();
    registry.put("web", "1");
    let output = run_with_closed_pipe(&address, &["watch", "-o", "json"], || {
        registry.put("web", "2");
    });
    assert_eq!((output.code, output.err.as_str()), (Some(0), ""));
    // A command that has nothing to print must also notice that the pipe is closed.
    let output = run_with_closed_pipe(&address, &["watch"], || {});
    assert_eq!((output.code, output.err.as_str()), (Some(0), ""));
}

#[test]
fn completion_and_help_are_printed() {
    let output = run_roster("127.0.0.1:1", &["completion", "bash"]).assert_success();
    assert!(output.out.contains("_roster()") && output.out.contains("keep-alive"));
    let output = run_roster("127.0.0.1:1", &["list", "--help"]).assert_success();
    assert!(output.out.contains("Examples:"));
    assert_eq!(run_roster("127.0.0.1:1", &["no-such-command"]).code, Some(2));
}

#[test]
fn register_hold_renews_until_interrupted() {
    let (registry, node, address) = start_single_node();
    let args = ["register", "web/1", "--address", "10.0.0.7", "--ttl", "1s", "--hold"];
    let child = RunningCommand::start(&address, &args);
    child.wait_for_output("registered default/web/1");
    child.wait_for_output("press Ctrl-C to deregister");
    block_until("three renewals", || node.call_count("renewal") >= 3);
    child.send_signal(Signal::INT);
    let output = child.wait().assert_success();
    assert!(output.err.contains("deregistered default/web/1"), "{}", output.err);
    assert!(registry.instance("web", "1").is_none());
}

#[test]
fn suspended_process_registers_again_after_lease_expiry() {
    let (registry, node, address) = start_single_node();
    let args = ["register", "web/1", "--address", "10.0.0.7", "--ttl", "1s", "--hold"];
    let child = RunningCommand::start(&address, &args);
    child.wait_for_output("press Ctrl-C to deregister");
    child.send_signal(Signal::STOP);
    let renewals = node.call_count("renewal");
    // Keep the process suspended for longer than the TTL.
    std::thread::sleep(std::time::Duration::from_millis(1_300));
    assert!(
        node.call_count("renewal") <= renewals + 1,
        "the suspended process kept sending renewals"
    );
    registry.expire(
        registry
            .instance("web", "1")
            .expect("the instance is registered")
            .lease_id,
    );
    child.send_signal(Signal::CONT);
    child.wait_for_output("expired");
    child.wait_for_output("default/web/1 is registered");
    child.send_signal(Signal::INT);
    child.wait().assert_success();
}
