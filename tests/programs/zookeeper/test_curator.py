"""Runs Curator's service discovery and its lock, while the leader and an agent are killed."""

import json
import select
import subprocess
from pathlib import Path

import pytest

from clients.mounted import OUTAGE_LOGS, A, B, C, add_instance, wait_for

from ..outside import java
from .deployment import Deployment

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

LIBRARIES = ["guava", "curator-client", "curator-framework", "curator-recipes", "curator-x-discovery"]
LIBRARIES += ["netty-resolver", "netty-codec"]  # for TLS
CALL_TIMEOUT_S = 90


class Curator:
    """A running CuratorShell. Its log goes to the test's standard error."""

    def __init__(self, deployment, addresses, base_path, properties=None):
        source = Path(__file__).with_name("CuratorShell.java")
        options = [f"-D{name}={value}" for name, value in (properties or {}).items()]
        command = [*java(deployment.harness, *LIBRARIES), *options, source, ",".join(addresses), base_path]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        deployment.enter_context(self.process)
        deployment.callback(self.process.kill)
        self.session = self.call("session")

    def send(self, *words):
        print(*words, file=self.process.stdin, flush=True)

    def has_result(self, timeout_s=0):
        return bool(select.select([self.process.stdout], [], [], timeout_s)[0])

    def result(self):
        assert self.has_result(CALL_TIMEOUT_S), "Curator doesn't answer"
        line = self.process.stdout.readline()
        assert line, "Curator has exited"
        return json.loads(line)

    def call(self, *words):
        self.send(*words)
        return self.result()

    def payloads(self, command):
        return {f"{instance['address']}:{instance['port']}": instance["payload"] for instance in self.call(command)}


def start_curators(deployment, base_path):
    """Returns a client of each agent."""
    # Java's client picks a server at random, so only the first agent runs when it connects.
    deployment.agents[1].close()
    first = Curator(deployment, deployment.addresses, base_path)
    deployment.agents[1].start()
    return first, Curator(deployment, deployment.addresses[1:], base_path)


def payload(release):
    return {"@class": "CuratorShell$Payload", "release": release, "shards": [3, 1]}


@pytest.mark.parametrize("preset, base_path", [(None, "/discovery"), (None, "/services"), ("curator", "/services")])
def test_discovery_keeps_payloads(harness, preset, base_path):
    with Deployment(harness, preset) as deployment:
        first, second = start_curators(deployment, base_path)

        def expect(payloads, readers=(first, second)):
            for reader in readers:
                wait_for("the cache", lambda reader=reader: reader.payloads("cached"), payloads)
                # After a reconnect, Curator deletes its nodes and creates them again.
                wait_for("a query", lambda reader=reader: reader.payloads("query"), payloads)
            if preset:
                deployment.wait_for_instances("orders", *payloads)

        first.call("register", "a", A, "v1")
        expect({A: payload("v1")})
        assert second.call("names") == ["orders"]
        assert second.call("uri", "a") == f"http://{A}/api"

        deployment.kill_leader_and_first_agent()
        second.call("register", "b", B, "v1")
        expect({A: payload("v1"), B: payload("v1")})
        assert first.call("session") == first.session
        first.call("update", "a", A, "v2")
        second.call("unregister", "b")
        expect({A: payload("v2")})
        first.call("close")
        expect({}, [second])
        if preset:
            add_instance(deployment.cluster, "orders", "native", C)
            expect({C: None}, [second])


def test_mutex_has_one_holder(deployment):
    first, second = start_curators(deployment, "/discovery")
    assert first.call("acquire", 0)
    assert not second.call("acquire", 0)
    second.send("acquire", CALL_TIMEOUT_S)
    wait_for("contenders", lambda: first.call("contenders"), 2)

    deployment.kill_leader_and_first_agent()
    assert first.call("session") == first.session
    assert first.call("contenders") == 2
    assert not second.has_result()
    first.call("release")
    assert second.result()
    assert not first.call("acquire", 0)
    second.call("close")
    assert first.call("acquire", CALL_TIMEOUT_S)
