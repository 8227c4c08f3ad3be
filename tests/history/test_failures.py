"""A crash is an outage, and a stop that was asked for isn't: under `roster run`, in each library, and over HTTP."""

import json
import os
import signal
import subprocess
import sys

import pytest

from clients.keys.support import environment, start
from clients.support import request
from history.cli_support import Cli
from libraries.drivers import LIBRARY as PYTHON_LIBRARY
from libraries.drivers import Driver
from libraries.go_tools import LIBRARY, MODULE, go
from prove.checks import poll
from prove.client import instance_key, list_all, new_instance, register, select_services
from prove.logs import REJECTED_CALL_LOGS
from prove.stubs import pb

from . import api_support as api

pytestmark = pytest.mark.expected_logs(REJECTED_CALL_LOGS)
full = pytest.mark.full

# Far longer than a test, so that no expiry can pass for a reported failure.
TTL_S = 600
PYTHON_START = f"""
import asyncio, sys, roster
options = dict(service=sys.argv[1], port=80, ttl={TTL_S})
async def crash(error):
    async with roster.aio.register(**options):
        raise error
"""
GO_PROGRAM = """package main

import (
	"context"
	"errors"
	"os"
	"time"

	"roster.invalid/roster"
)

func serve(values map[string]int) { values["a"] = 1 }

func main() {
	client, _ := roster.NewClient(roster.Config{})
	defer client.Close()
	options := roster.RegisterOptions{Port: 80, TTL: 10 * time.Minute}
	registration, _ := client.Register(context.Background(), os.Args[1], options)
	switch os.Args[1] {
	case "go-deferred":
		defer registration.Close()
		serve(nil)
	case "go-client":
		serve(nil)
	case "go-error":
		registration.Fail(errors.New("no\\ndatabase"))
	}
}
"""


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("failures", size=1).start()


@pytest.fixture
def node(cluster):
    return cluster["n1"].node


def instances(node, service):
    return list_all(node, select_services(service))[1]


@pytest.mark.parametrize(
    ("service", "script", "code", "cause"),
    [
        ("killed", "kill -KILL $$", 137, "killed by signal 9, SIGKILL"),
        ("exited", "exit 3", 3, "exit status 3"),
        ("finished", "true", 0, ""),
        ("stopped", "kill -TERM $$", 143, ""),
    ],
)
def test_run_reports_how_its_command_ended(cluster, node, service, script, code, cause):
    cli = Cli(cluster).with_token(service, "--write", service)
    cli.run("run", f"{service}/a", "--ttl", f"{TTL_S}s", "--require", "--", "sh", "-c", script, code=code)
    assert api.failure_of(node, service) == cause
    expected = f"it failed ({cause})" if cause else f"{service} deregistered it"
    assert expected in cli.lines("explain", f"{service}/a")[0]
    kinds = ["FAILED", "LOST"] if cause else ["DEREGISTERED"]
    assert api.changes(node, service=service) == [(kind, service, service) for kind in kinds]


@full
def test_crash_at_the_start_is_recorded_and_spares_a_running_instance(cluster, node):
    cli = Cli(cluster)
    for _ in range(5):
        cli.run("run", "early/a", "--", "false", code=1)
    cli.run("run", "early/a", "--", "./missing", code=127)
    failures = [it.failure for it in api.explain(node, "early").events if it.failure]
    assert failures == ["cannot run the command"] + 5 * ["exit status 1"]
    assert "outage began with a" in "".join(cli.lines("changes", "--service", "early"))
    register(node, new_instance("early", "b"), permanent=True)
    cli.run("run", "early/b", "--", "./missing", code=127)
    assert instances(node, "early")


@full
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_error_after_a_requested_stop_is_no_failure(harness, cluster, node, number):
    service = number.name.lower()
    script = "trap 'exit 1' TERM INT; echo trapped; while :; do sleep 0.1; done"
    process = start(harness, cluster, "roster", "run", service, "--require", "--", "sh", "-c", script)
    poll("the command runs", lambda: "trapped" in process.output(), api.TIMEOUT_S)
    process.signal(number)
    assert process.wait(api.TIMEOUT_S) == 1
    assert api.failure_of(node, service) == ""


@full
@pytest.mark.parametrize(
    ("service", "code", "cause"),
    [
        ("py-with", "with roster.register(**options): 1 / 0", "ZeroDivisionError"),
        ("py-plain", "held = roster.register(**options); {}['secret']", "KeyError"),
        ("py-async", "asyncio.run(crash(OSError()))", "OSError"),
        ("py-status", "with roster.register(**options): sys.exit(2)", "exit status 2"),
        ("py-told", "roster.register(**options).close(failure='ä\\n' * 200)", "ä " * 84),
        ("py-done", "with roster.register(**options): sys.exit(0)", ""),
        ("py-interrupt", "with roster.register(**options): raise KeyboardInterrupt", ""),
        ("py-cancelled", "asyncio.run(crash(asyncio.CancelledError()))", ""),
    ],
    ids=lambda value: value if value.startswith("py-") else "",
)
def test_python_reports_an_exception(cluster, node, service, code, cause):
    run_python(cluster, service, code)
    assert api.failure_of(node, service) == cause


def run_python(cluster, service, code):
    variables = environment(cluster) | {"PYTHONPATH": str(PYTHON_LIBRARY)}
    command = [sys.executable, "-c", PYTHON_START + code, service]
    subprocess.run(command, env=variables, capture_output=True, timeout=api.TIMEOUT_S, check=False)


@full
def test_rust_reports_a_panic_and_an_error(cluster, node, tmp_path):
    driver = Driver("rust", tmp_path / "driver.log", ROSTER_ENDPOINTS=cluster.endpoints)
    for service in ("rust-done", "rust-error", "rust-panic"):
        driver.register(service, service=service, port=80, ttl_ms=1000 * TTL_S)
    driver.close("rust-done")
    driver.fail("rust-error")
    driver.process.communicate(json.dumps({"op": "panic", "name": ""}) + "\n", timeout=api.TIMEOUT_S)
    assert driver.process.returncode == 101
    causes = [api.failure_of(node, service) for service in ("rust-done", "rust-error", "rust-panic")]
    assert causes == ["", "no database", "panic"]


@pytest.fixture(scope="module")
def run_go(tmp_path_factory):
    directory = tmp_path_factory.mktemp("go")
    (directory / "main.go").write_text(GO_PROGRAM)
    go("mod", "init", "shop", cwd=directory)
    go("mod", "edit", "-replace", f"{MODULE}={LIBRARY}", cwd=directory)
    go("mod", "tidy", cwd=directory)
    go("build", "-o", "shop", cwd=directory)

    def run(cluster, service):
        variables = os.environ | {"ROSTER_ENDPOINTS": cluster.endpoints}
        command = [directory / "shop", service]
        return subprocess.run(command, env=variables, capture_output=True, timeout=api.TIMEOUT_S, check=False)

    return run


@full
def test_go_reports_a_panic_and_leaves_it_alone(cluster, node, run_go):
    for service in ("go-deferred", "go-client"):
        result = run_go(cluster, service)
        assert result.stderr.startswith(b"panic: assignment to entry in nil map\n")
        assert api.failure_of(node, service) == "panic in main.serve"
    for service, cause in (("go-error", "no database"), ("go-done", "")):
        assert run_go(cluster, service).returncode == 0
        assert api.failure_of(node, service) == cause


def test_http_reports_a_failure_and_counts_it(cluster, node):
    server, cli = cluster["n1"], Cli(cluster)
    register(node, new_instance("flaky", "stays"), permanent=True)
    for _ in range(3):
        register(node, new_instance("flaky", "a"), permanent=True)
        for query in ("overdue", "failure=a%0Ab", f"failure={'x' * 254}"):
            assert request(server, "DELETE", f"/v1/services/flaky/a?{query}").status == 400
        request(server, "DELETE", "/v1/services/flaky/a?failure=out+of+memory").ok()
    assert not api.explain(node, "flaky").lost
    row, _ = request(server, "GET", "/v1/timeline?service=flaky&since=1h").ok()["rows"]
    assert (row["kind"], row["count"], row["detail"]) == ("FAILED", "3", "out of memory")
    assert service_row(cli, "flaky")[-3:] == ["1", "3", "unstable"]
    assert server.metric("roster_recent_instance_failures") >= 3


def service_row(cli, service):
    return next(line.split() for line in cli.lines("services") if line.startswith(f"{service} "))


def test_service_that_nobody_can_reach_is_unavailable(cluster, node):
    server, cli = cluster["n1"], Cli(cluster)
    register(node, new_instance("idle", "a"), permanent=True)
    before = server.metric("roster_unavailable_services")
    for command, health in (
        (("update", "idle/a", "--weight", 0), "unavailable"),
        (("update", "idle/a", "--weight", 1), "healthy"),
        (("drain", "idle/a"), "unavailable"),
        (("undrain", "idle/a"), "healthy"),
    ):
        cli.run(*command)
        assert service_row(cli, "idle")[-1] == health
        assert server.metric("roster_unavailable_services") == before + (health == "unavailable")


@full
def test_program_learns_who_deregistered_it(harness, cluster, node):
    process = start(harness, cluster, "roster", "register", "evicted/a", "--port", 80, "--ttl", "2s", "--hold")
    poll("it is registered", lambda: instances(node, "evicted"), api.TIMEOUT_S)
    operator = node.with_token(cluster.create_token("ann", "--write", "evicted"))
    operator.registry.Deregister(pb.DeregisterRequest(key=instance_key("evicted", "a")))
    message = "default/evicted/a was deregistered with the token ann"
    poll("the program says what happened", lambda: message in process.output(), api.TIMEOUT_S)


@full
def test_alert_fires_for_an_unavailable_service(harness, tmp_path):
    case = {
        "interval": "1m",
        "input_series": [
            {"series": f'{name}{{job="roster", instance="n1"}}', "values": "1x10"}
            for name in ("roster_unavailable_services", "roster_ready")
        ],
        "promql_expr_test": [
            {"expr": 'count(ALERTS{alertname="RosterServiceUnavailable", alertstate="firing"})', **expectation}
            for expectation in ({"eval_time": "4m"}, {"eval_time": "6m", "exp_samples": [{"labels": "{}", "value": 1}]})
        ],
    }
    rules = str(harness.repo_root / "cluster/observability/alerts.yml")
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [rules], "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)
