//! Tests of `roster run`, which keeps an instance registered while a command runs.

use std::{net::TcpListener, time::Instant};

use roster::wire::v1::instance::Status;
use rustix::process::Signal;

use crate::{
    TIMEOUT, endpoints,
    loopback::free_address,
    node::Node,
    nodes,
    registry::Registry,
    terminal::{RunningCommand, roster},
};

fn one_node() -> (Registry, Node, String) {
    let registry = Registry::new();
    let [node] = nodes(&registry);
    let at = endpoints(&[&node]);
    (registry, node, at)
}

fn wait_until(what: &str, mut is_so: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting for: {what}");
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
}

fn status(registry: &Registry) -> Option<Status> {
    registry.instance("web", "1").map(|instance| instance.status())
}

/// Returns the arguments of `roster run web/1` with a shell script as the command.
fn script(flags: &[&str], script: &str) -> Vec<String> {
    let mut words: Vec<String> = ["run", "web/1", "--address", "127.0.0.1"].map(str::to_owned).to_vec();
    words.extend(flags.iter().map(|&flag| flag.to_owned()));
    words.extend(["--", "sh", "-c", script].map(str::to_owned));
    words
}

fn start(at: &str, words: &[String]) -> RunningCommand {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    RunningCommand::start(at, &words)
}

#[test]
fn instance_is_starting_until_port_accepts_connections() {
    let (registry, _node, at) = one_node();
    // Nothing listens on this address until the test does.
    let address = free_address();
    let mut words = script(&["--port", &address.port().to_string()], "exec sleep 60");
    words[3] = address.ip().to_string();
    let running = start(&at, &words);
    wait_until("the registration", || status(&registry).is_some());
    assert_eq!(status(&registry), Some(Status::Starting));
    let listener = TcpListener::bind(address).expect("the port is free");
    wait_until("the status UP", || status(&registry) == Some(Status::Up));
    drop(listener);
    running.send(Signal::TERM);
    let ran = running.wait();
    assert_eq!(ran.code, Some(143), "{ran:?}");
    assert_eq!(status(&registry), None, "{ran:?}");
}

#[test]
fn no_wait_registers_instance_as_up() {
    let (registry, _node, at) = one_node();
    let running = start(&at, &script(&["--port", "1", "--no-wait"], "exec sleep 60"));
    wait_until("the registration", || status(&registry).is_some());
    assert_eq!(status(&registry), Some(Status::Up));
    running.send(Signal::TERM);
    assert_eq!(running.wait().code, Some(143));
}

#[test]
fn run_deregisters_and_returns_exit_code() {
    let (registry, node, at) = one_node();
    for (text, code) in [("exit 0", 0), ("exit 7", 7), ("kill -9 $$", 137)] {
        let ran = start(&at, &script(&["--require"], text)).wait();
        assert_eq!(ran.code, Some(code), "{text}: {ran:?}");
        assert_eq!(status(&registry), None, "{text}: {ran:?}");
    }
    assert_eq!(node.calls("deregister"), 3);
}

#[test]
fn signals_are_forwarded_to_command() {
    let (_registry, _node, at) = one_node();
    let text = "trap 'echo usr1' USR1; trap 'echo hup' HUP; trap 'echo int; exit 3' INT; echo ready; \
                while :; do sleep 0.02; done";
    let running = start(&at, &script(&[], text));
    running.wait_for_output("ready");
    running.send(Signal::USR1);
    running.wait_for_output("usr1");
    running.send(Signal::HUP);
    running.wait_for_output("hup");
    running.send(Signal::INT);
    let ran = running.wait();
    assert_eq!(ran.code, Some(3), "{ran:?}");
}

#[test]
fn command_starts_without_cluster_and_registers_later() {
    let (registry, mut node, at) = one_node();
    node.stop();
    let running = start(&at, &script(&[], "echo started; exec sleep 60"));
    running.wait_for_output("started");
    running.wait_for_output("trying again");
    node.serve();
    wait_until("the registration", || status(&registry).is_some());
    running.send(Signal::TERM);
    assert_eq!(running.wait().code, Some(143));
    assert_eq!(status(&registry), None);
}

#[test]
fn require_prevents_start_without_cluster() {
    let (_registry, mut node, at) = one_node();
    node.stop();
    let ran = start(&at, &script(&["--require"], "echo started")).wait();
    assert_eq!((ran.code, ran.out.as_str()), (Some(3), ""), "{ran:?}");
}

#[test]
fn instance_is_registered_again_after_lost_lease() {
    let (registry, _node, at) = one_node();
    let running = start(&at, &script(&["--ttl", "1s"], "exec sleep 60"));
    wait_until("the registration", || status(&registry).is_some());
    let lease = registry.instance("web", "1").map(|instance| instance.lease_id);
    registry.expire(lease.expect("registered"));
    wait_until("the new registration", || status(&registry).is_some());
    running.send(Signal::TERM);
    assert_eq!(running.wait().code, Some(143));
}

#[test]
fn failed_start_leaves_no_instance() {
    let (registry, _node, at) = one_node();
    let ran = roster(
        &at,
        &[
            "run",
            "web/1",
            "--address",
            "127.0.0.1",
            "--require",
            "--",
            "/no/such/program",
        ],
    );
    assert_eq!(ran.code, Some(127), "{ran:?}");
    assert!(ran.err.contains("cannot start /no/such/program"), "{}", ran.err);
    assert_eq!(status(&registry), None);
}
