"""The CA file and the token of the programs that call a cluster."""

import subprocess
from contextlib import ExitStack

import pytest

from clients.agent import Agent
from libraries.drivers import Driver
from libraries.support import Service, eventually
from prove.checks import http_get
from prove.cluster import child_env, run_cli
from prove.operations import replace_file

from .certificates import root_ca

WARNING = "sending a token in plain text"


@pytest.fixture
def cleanup():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def secure(harness, tmp_path):
    cluster = harness.new_cluster("secure", size=1)
    cluster["n1"].flags["tls"] = root_ca(tmp_path).issue("node").mount(tmp_path / "tls")
    cluster.client_ca = tmp_path / "tls/ca.crt"
    return cluster.start()


@pytest.mark.full
@pytest.mark.parametrize(
    ("library", "host"), [("asyncio", "127.0.0.1"), ("sync", "localhost"), ("rust", "127.0.0.1"), ("go", "localhost")]
)
def test_new_connections_follow_the_ca_file(harness, secure, cleanup, tmp_path, library, host):
    node, ca, token = secure["n1"], tmp_path / "trusted.crt", tmp_path / "token"
    ca.write_text(secure.client_ca.read_text())
    token.write_text(secure.token)
    endpoints = f"{host}:{node.client_port}"
    variables = {"ROSTER_ENDPOINTS": endpoints, "ROSTER_CA": str(ca), "ROSTER_TOKEN": secure.token}
    agent = Agent(harness, endpoints, "--ca", ca, "--token-file", token, "--anonymous", "read").start()
    run = harness.new_process("run")
    run.spawn([harness.binary, "run", "job", "--ttl", "6s", "--", "sleep", "600"], child_env(**variables))
    cleanup.callback(run.wait, 30)
    cleanup.callback(run.popen.terminate)
    driver = Driver(library, tmp_path / "driver.log", **variables)
    cleanup.callback(driver.kill)
    driver.discover("d", service="web")
    catalog = f"http://{agent.address('consul')}/v1/catalog/service/web"
    job = Service(secure, "job")
    eventually(lambda: len(job.records()), 1)

    def assert_all_reconnect(marker):
        node.kill()
        secure.start()
        secure.cli("register", "web", "--id", marker, "--address", "127.0.0.1", "--port", "1", "--permanent")
        eventually(lambda: marker in driver.ids("d"))
        eventually(lambda: marker in http_get(catalog).read().decode())
        job.wait_for_renewals(*job.records(), 1)

    replace_file(ca, b"half written")
    assert_all_reconnect("with-previous-ca")
    root_ca(tmp_path, "next").issue("renewed").mount(node.flags["tls"])
    replace_file(ca, secure.client_ca.read_bytes())
    assert_all_reconnect("with-next-ca")


@pytest.mark.full
def test_ca_may_be_a_pipe(secure):
    command = [secure.binary, "health", "--endpoints", secure.endpoints, "--ca", "/dev/stdin"]
    output = subprocess.check_output(command, input=secure.client_ca.read_bytes(), env=child_env(), timeout=30)
    assert output == b"SERVING\n"


@pytest.mark.full
@pytest.mark.expected_logs({WARNING: "the node has no TLS"})
@pytest.mark.parametrize(("host", "warnings"), [("registry.test", 1), ("localhost", 0), ("127.0.0.1", 0)])
def test_token_in_plain_text_gets_one_warning(harness, resolver, cleanup, tmp_path, host, warnings):
    resolver.publish({"registry.test": "127.0.0.1"})
    cluster = harness.new_cluster("plain", size=1).start()
    endpoints, secret = f"{host}:{cluster['n1'].client_port}", cluster.create_token("app", "--write", "*")
    for token, expected in (secret, warnings), (None, 0):
        result = run_cli(harness.binary, endpoints, "services", token=token)
        assert (result.returncode, result.stderr.count(WARNING)) == (0, expected)

    # The agent shows the log of the Rust library.
    (tmp_path / "token").write_text(secret)
    agent = Agent(harness, endpoints, "--token-file", tmp_path / "token", "--anonymous", "read").start()
    assert agent.process.output().count(WARNING) == warnings

    driver = Driver("asyncio", tmp_path / "python.log", ROSTER_ENDPOINTS=endpoints, ROSTER_TOKEN=secret)
    cleanup.callback(driver.kill)
    driver.register("r", service="web", port=1)
    driver.discover("d", service="web")
    assert driver.log.read_text().count(WARNING) == warnings
