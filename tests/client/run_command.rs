//! Tests of `roster run`, which keeps an instance registered while a command runs.

use std::net::TcpListener;

use roster_core::wire::v1::instance::Status;
use rustix::process::Signal;

use crate::client::{
    block_until,
    loopback::free_address,
    registry::Registry,
    start_single_node,
    subprocess::{RunningCommand, run_roster},
};

fn instance_status(registry: &Registry) -> Option<Status> {
    registry.instance("web", "1").map(|instance| instance.status())
}

/// Returns the arguments of `roster run web/1` with a shell script as the command.
fn run_args(flags: &[&str], script: &str) -> Vec<String> {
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
    let (registry, _node, endpoint) = start_single_node();
    // Nothing listens on this address until the test binds it below.
    let address = free_address();
    let mut args = run_args(&["--port", &address.port().to_string()], "exec sleep 60");
    args[3] = address.ip().to_string();
    let child = start(&endpoint, &args);
    block_until("the registration", || instance_status(&registry).is_some());
    assert_eq!(instance_status(&registry), Some(Status::Starting));
    let listener = TcpListener::bind(address).expect("the port is free");
    block_until("the UP status", || instance_status(&registry) == Some(Status::Up));
    drop(listener);
    child.send_signal(Signal::TERM);
    let output = child.wait();
    assert_eq!(output.code, Some(143), "{output:?}");
    assert_eq!(instance_status(&registry), None, "{output:?}");
}

#[test]
fn open_port_prevents_start_and_registration() {
    let (_registry, node, endpoint) = start_single_node();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = listener.local_addr().expect("the socket is bound").port().to_string();
    for address in [&["--address", "127.0.0.1"][..], &[]] {
        let args = [
            &["run", "web", "--require", "--port", &port],
            address,
            &["--", "echo", "started"],
        ]
        .concat();
        let output = run_roster(&endpoint, &args);
        assert_eq!((output.code, output.out.as_str()), (Some(1), ""), "{output:?}");
        assert!(output.err.contains("is already in use"), "{output:?}");
    }
    assert_eq!(node.call_count("register"), 0);
    let args = run_args(&["--port", &port, "--allow-open-port"], "echo started");
    assert_eq!(start(&endpoint, &args).wait().out, "started\n");
}

#[test]
fn second_run_fails_before_the_port_is_open() {
    let (registry, _node, endpoint) = start_single_node();
    let address = free_address();
    let mut args = run_args(&["--port", &address.port().to_string()], "exec sleep 60");
    args[3] = address.ip().to_string();
    let first = start(&endpoint, &args);
    block_until("the registration", || instance_status(&registry).is_some());
    let second = start(&endpoint, &args).wait();
    assert!(
        second.code == Some(1) && second.err.contains("is already in use"),
        "{second:?}"
    );
    assert_eq!(instance_status(&registry), Some(Status::Starting));
    first.send_signal(Signal::TERM);
    first.wait();
}

#[test]
fn no_wait_flag_registers_instance_as_up() {
    let (registry, _node, endpoint) = start_single_node();
    let child = start(&endpoint, &run_args(&["--port", "1", "--no-wait"], "exec sleep 60"));
    block_until("the registration", || instance_status(&registry).is_some());
    assert_eq!(instance_status(&registry), Some(Status::Up));
    child.send_signal(Signal::TERM);
    assert_eq!(child.wait().code, Some(143));
}

#[test]
fn run_deregisters_and_returns_exit_code() {
    let (registry, node, endpoint) = start_single_node();
    for (shell_script, code) in [("exit 0", 0), ("exit 7", 7), ("kill -9 $$", 137)] {
        let output = start(&endpoint, &run_args(&["--require"], shell_script)).wait();
        assert_eq!(output.code, Some(code), "{shell_script}: {output:?}");
        assert_eq!(instance_status(&registry), None, "{shell_script}: {output:?}");
    }
    assert_eq!(node.call_count("deregister"), 3);
}

#[test]
fn signals_are_forwarded_to_command() {
    let (_registry, _node, endpoint) = start_single_node();
    let shell_script = "trap 'echo usr1' USR1; trap 'echo hup' HUP; trap 'echo int; exit 3' INT; echo ready; \
                while :; do sleep 0.02; done";
    let child = start(&endpoint, &run_args(&[], shell_script));
    child.wait_for_output("ready");
    child.send_signal(Signal::USR1);
    child.wait_for_output("usr1");
    child.send_signal(Signal::HUP);
    child.wait_for_output("hup");
    child.send_signal(Signal::INT);
    let output = child.wait();
    assert_eq!(output.code, Some(3), "{output:?}");
}

#[test]
fn command_starts_without_cluster_and_registers_later() {
    let (registry, mut node, endpoint) = start_single_node();
    node.stop();
    let child = start(&endpoint, &run_args(&[], "echo started; exec sleep 60"));
    child.wait_for_output("started");
    child.wait_for_output("trying again");
    node.serve();
    block_until("the registration", || instance_status(&registry).is_some());
    child.send_signal(Signal::TERM);
    assert_eq!(child.wait().code, Some(143));
    assert_eq!(instance_status(&registry), None);
}

#[test]
fn require_flag_prevents_start_without_cluster() {
    let (_registry, mut node, endpoint) = start_single_node();
    node.stop();
    let output = start(&endpoint, &run_args(&["--require"], "echo started")).wait();
    assert_eq!((output.code, output.out.as_str()), (Some(3), ""), "{output:?}");
}

#[test]
fn instance_is_registered_again_after_lost_lease() {
    let (registry, _node, endpoint) = start_single_node();
    let child = start(&endpoint, &run_args(&["--ttl", "1s"], "exec sleep 60"));
    block_until("the registration", || instance_status(&registry).is_some());
    let lease = registry.instance("web", "1").map(|instance| instance.lease_id);
    registry.expire(lease.expect("the instance is registered"));
    block_until("the new registration", || instance_status(&registry).is_some());
    child.send_signal(Signal::TERM);
    assert_eq!(child.wait().code, Some(143));
}

#[test]
fn failed_start_leaves_no_instance() {
    let (registry, _node, endpoint) = start_single_node();
    let output = run_roster(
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
    assert_eq!(instance_status(&registry), None);
}
