"""Tests `roster.asgi` with uvicorn."""

import copy
import os
import signal
from unittest import mock

import pytest
from starlette.applications import Starlette
from starlette.testclient import TestClient

import roster
from prove.logs import NO_QUORUM_LOGS
from prove.ports import free_port

from .programs import examples, get, steady_calls, wait_for_output
from .support import TIMEOUT_S, eventually

pytestmark = pytest.mark.expected_logs(NO_QUORUM_LOGS)

# Like Django, this application raises an exception instead of supporting the lifespan.
APP = """
import json, os, roster

async def plain(scope, receive, send):
    assert scope["type"] == "http"
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": str(os.getpid()).encode()})

app = roster.asgi.Registered(plain, **json.loads(os.environ["OPTIONS"]))
"""


@pytest.fixture
def start_app(programs, service):
    """A function that starts the application. It registers `port`, and listens on `listen` or else on that port."""
    (programs.directory / "main.py").write_text(APP)
    processes = []

    def start(port, *flags, listen=None, **options):
        options = repr({"service": service.name, "port": port, **options}).replace("'", '"')
        arguments = ["-m", "uvicorn", "main:app", "--no-access-log", "--port", listen or port, *flags]
        processes.append(programs.start(*arguments, OPTIONS=options))
        return processes[-1]

    yield start
    for process in processes:
        print(process.output())
        if process.alive:
            os.killpg(process.pid, signal.SIGKILL)


def stop(process):
    process.signal(signal.SIGTERM)
    assert process.wait(TIMEOUT_S) in (0, -signal.SIGTERM)
    assert "Traceback" not in process.output()


def test_instance_is_starting_until_its_port_is_open(start_app, service):
    listening = free_port()
    process = start_app(free_port(), listen=listening, id="a")
    eventually(lambda: get(listening), str(process.pid))
    assert service.statuses() == {"a": "STARTING"}
    stop(process)
    assert service.records() == {}


def test_instance_leaves_before_its_port_closes(start_app, service):
    port = free_port()
    process = start_app(port)
    eventually(service.statuses, {f"127.0.0.1:{port}": "UP"})
    process.signal(signal.SIGTERM)
    eventually(lambda: get(port).startswith("error"))
    assert service.records() == {}
    assert "DRAINING" in service.cluster.cli("explain", f"{service.name}/127.0.0.1:{port}")
    stop(process)


@pytest.mark.full
def test_replacing_servers_fails_no_call_without_retries(start_app, cluster, service, environment):
    processes = [start_app(free_port()), start_app(free_port(), "--workers=2")]
    with roster.discover(service.name, endpoints=cluster.endpoints) as web:
        eventually(lambda: len(web.instances), 3)
        with steady_calls(lambda: get(web.pick().port)):
            for process in processes:
                port = free_port()
                start_app(port)
                eventually(lambda port=port: f"127.0.0.1:{port}" in service.statuses())
                eventually(lambda: set(service.statuses().values()), {"UP"})
                stop(process)


@pytest.mark.full
def test_workers_have_their_own_stable_ids(start_app, service):
    port = free_port()
    process = start_app(port, "--workers=2", id="a")
    eventually(service.statuses, {"a": "UP", "a-2": "UP"})
    before = {record.incarnation for record in service.records().values()}
    os.kill(int(get(port)), signal.SIGTERM)
    eventually(lambda: len({record.incarnation for record in service.records().values()} - before), 1)
    eventually(service.statuses, {"a": "UP", "a-2": "UP"})
    assert len({record.incarnation for record in service.records().values()} & before) == 1
    stop(process)
    assert service.records() == {}


@pytest.mark.full
def test_rejected_instance_fails_the_startup(start_app):
    process = start_app(free_port(), zone="z" * 300)
    assert process.wait(TIMEOUT_S) > 0
    assert "INVALID_FIELD" in process.output()


@pytest.mark.full
def test_application_starts_without_a_cluster(start_app, cluster, service):
    for server in cluster:
        server.kill()
    port = free_port()
    process = start_app(port, id="a")
    wait_for_output(process, "starting without a registration")
    eventually(lambda: get(port), str(process.pid))
    cluster.heal()
    eventually(service.statuses, {"a": "UP"})


@pytest.mark.full
def test_example_of_the_manual_registers(programs, service):
    port = free_port()
    code = examples("docs/use/python-servers.md", port)["python-asgi"].replace("shop", service.name)
    (programs.directory / "main.py").write_text(code)
    process = programs.start("-m", "uvicorn", "main:app", "--port", port)
    eventually(service.statuses, {f"127.0.0.1:{port}": "UP"})
    stop(process)


def test_port_is_required(environment):
    with pytest.raises(TypeError, match="missing option 'port'"):
        roster.asgi.Registered(print, "web")


def test_attributes_are_the_applications(environment):
    inner = Starlette()
    app = roster.asgi.Registered(inner, "web", port=1)
    assert app.state is copy.copy(app).state is inner.state
    with mock.patch.object(app, "debug", True):
        assert inner.debug is True
    assert (inner.debug, hasattr(app, "missing"), hasattr(inner, "registration")) == (False, False, False)


def test_own_tests_need_no_cluster(environment):
    app = roster.asgi.Registered(Starlette(), "web", port=1, endpoints=f"127.0.0.1:{free_port()}", enabled=False)
    with TestClient(app) as client:
        assert (client.get("/").status_code, app.registration.state) == (404, "registered")
    assert app.registration.state == "closed"


@pytest.mark.full
def test_missing_lifespan_is_reported(start_app):
    port = free_port()
    process = start_app(port, "--lifespan=off")
    eventually(lambda: get(port), str(process.pid))
    assert "turn the server's lifespan on" in process.output()


def test_subclass_keeps_its_attributes_to_itself():
    class Warming(roster.asgi.Registered):
        pass

    wrapper = Warming(Starlette(), "shop", port=8080)
    state, wrapper.state = wrapper.state, "warming"
    assert (wrapper.state, wrapper.app.state) == ("warming", state)
