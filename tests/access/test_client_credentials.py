"""The CA file and the token of the programs that call a cluster."""

import subprocess
from contextlib import ExitStack

import pytest

from clients.agent import Agent
from libraries.drivers import Driver
from libraries.support import Service, eventually
from prove.checks import http_get
from prove.cluster import child_env
from prove.operations import replace_file

from .certificates import root_ca


@pytest.fixture
def cleanup():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def secure(harness, tmp_path):
    cluster = harness.new_cluster("secure", size=1)
    cluster["n1"].flags.update(tls=root_ca(tmp_path).issue("node").mount(tmp_path / "tls"), peer_name="localhost")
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
