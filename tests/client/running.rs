//! Tests of `roster run`, which keeps an instance registered while a command runs.

use std::net::TcpListener;

use roster::wire::v1::instance::Status;
use rustix::process::Signal;

use crate::{
    block_until,
    loopback::free_address,
    one_node,
    registry::Registry,
    terminal::{RunningCommand, roster},
};

fn status(registry: &Registry) -> Option<Status> {
    registry.instance("web", "1").map(|instance| instance.status())
}

/// Returns the arguments of `roster run web/1` with a shell script as the command.
fn script(flags: &[&str], script: &str) -> Vec<String> {
    let mut args: Vec<String> = ["run", "web/1", "--address", "127.0.0.1"].map(str::to_owned).to_vec();
    args.extend(flags.iter().map(|&flag| flag.to_owned()));
    args.extend(["--", "sh", "-c", script].map(str::to_owned));
    args
}

fn start(endpoint: &str, args: &[String]) -> RunningCommand {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    RunningCommand::start(endpoint, &args)
}

#[test]
fn instance_is_starting_until_port_accepts_connections() {
    let (registry, _node, endpoint) = one_node();
    // Nothing listens on this address until the test does.
    let address = free_address();
    let mut args = script(&["--port", &address.port().to_string()], "exec sleep 60");
    args[3] = address.ip().to_string();
    let child = start(&endpoint, &args);
    block_until("the registration", || status(&registry).is_some());
    assert_eq!(status(&registry), Some(Status::Starting));
    let listener = TcpListener::bind(address).expect("the port is free");
    block_until("the UP status", || status(&registry) == Some(Status::Up));
    drop(listener);
    child.send(Signal::TERM);
    let output = child.wait();
    assert_eq!(output.code, Some(143), "{output:?}");
    assert_eq!(status(&registry), None, "{output:?}");
}

#[test]
fn no_wait_registers_instance_as_up() {
    let (registry, _node, endpoint) = one_node();
    let child = start(&endpoint, &script(&["--port", "1", "--no-wait"], "exec sleep 60"));
    block_until("the registration", || status(&registry).is_some());
    assert_eq!(status(&registry), Some(Status::Up));
    child.send(Signal::TERM);
    assert_eq!(child.wait().code, Some(143));
}

#[test]
fn run_deregisters_and_returns_exit_code() {
    let (registry, node, endpoint) = one_node();
    for (text, code) in [("exit 0", 0), ("exit 7", 7), ("kill -9 $$", 137)] {
        let output = start(&endpoint, &script(&["--require"], text)).wait();
        assert_eq!(output.code, Some(code), "{text}: {output:?}");
        assert_eq!(status(&registry), None, "{text}: {output:?}");
    }
    assert_eq!(node.calls("deregister"), 3);
}

#[test]
fn signals_are_forwarded_to_command() {
    let (_registry, _node, endpoint) = one_node();
    let text = "trap 'echo usr1' USR1; trap 'echo hup' HUP; trap 'echo int; exit 3' INT; echo ready; \
                while :; do sleep 0.02; done";
    let child = start(&endpoint, &script(&[], text));
    child.wait_for_output("ready");
    child.send(Signal::USR1);
    child.wait_for_output("usr1");
    child.send(Signal::HUP);
    child.wait_for_output("hup");
    child.send(Signal::INT);
    let output = child.wait();
    assert_eq!(output.code, Some(3), "{output:?}");
}

#[test]
fn command_starts_without_cluster_and_registers_later() {
    let (registry, mut node, endpoint) = one_node();
    node.stop();
    let child = start(&endpoint, &script(&[], "echo started; exec sleep 60"));
    child.wait_for_output("started");
    child.wait_for_output("trying again");
    node.serve();
    block_until("the registration", || status(&registry).is_some());
    child.send(Signal::TERM);
    assert_eq!(child.wait().code, Some(143));
    assert_eq!(status(&registry), None);
}

#[test]
fn require_flag_prevents_start_without_cluster() {
    let (_registry, mut node, endpoint) = one_node();
    node.stop();
    let output = start(&endpoint, &script(&["--require"], "echo started")).wait();
    assert_eq!((output.code, output.out.as_str()), (Some(3), ""), "{output:?}");
}

#[test]
fn instance_is_registered_again_after_lost_lease() {
    let (registry, _node, endpoint) = one_node();
    let child = start(&endpoint, &script(&["--ttl", "1s"], "exec sleep 60"));
    block_until("the registration", || status(&registry).is_some());
    let lease = registry.instance("web", "1").map(|instance| instance.lease_id);
    registry.expire(lease.expect("the instance is registered"));
    block_until("the new registration", || status(&registry).is_some());
    child.send(Signal::TERM);
    assert_eq!(child.wait().code, Some(143));
}

#[test]
fn failed_start_leaves_no_instance() {
    let (registry, _node, endpoint) = one_node();
    let output = roster(
        &endpoint,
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
    assert_eq!(output.code, Some(127), "{output:?}");
    assert!(output.err.contains("cannot start /no/such/program"), "{}", output.err);
    assert_eq!(status(&registry), None);
}
