"""Tests that the Python library's calls and shutdowns end in time during an outage, and say why."""

import asyncio
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

import roster
from prove.logs import NO_QUORUM_LOGS
from prove.ports import free_port

from .keys_support import Store
from .programs import get, wait_for_output
from .support import TIMEOUT_S, eventually

pytestmark = [pytest.mark.expected_logs(NO_QUORUM_LOGS), pytest.mark.usefixtures("environment")]

# Docker kills a container 10 s after SIGTERM.
SHUTDOWN_MAX_S = 7.5

PLAIN = """
import sys, time, roster
with roster.register(sys.argv[1], id="a"), roster.register(sys.argv[1], id="b"), roster.lock(sys.argv[1]):
    print("ready")
    time.sleep(600)
"""
OWN_HANDLER = "import signal, sys; signal.signal(signal.SIGTERM, lambda *_: sys.exit())" + PLAIN
APPLICATIONS = """
import os, roster

async def plain(scope, receive, send):
    assert scope["type"] == "http"
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"ok"})

def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [b"ok"]

asgi = roster.asgi.Registered(plain, os.environ["SERVICE"], port=os.environ["APP_PORT"])
"""
GUNICORN_CONFIG = """
import os, roster.gunicorn
pre_fork = roster.gunicorn.register(os.environ["SERVICE"], port=os.environ["APP_PORT"])
"""


@pytest.fixture(scope="module")
def shared_cluster(module_harness):
    return module_harness.new_cluster("pair", size=2).start()


@pytest.fixture
def hung_node():
    with socket.create_server(("127.0.0.1", free_port())) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@contextmanager
def takes_at_most(seconds):
    started_at = time.monotonic()
    yield
    assert time.monotonic() - started_at < seconds


@pytest.mark.parametrize("function", [roster.register, roster.discover, roster.watch, roster.lock])
def test_timeout_names_the_hung_node(hung_node, function):
    with pytest.raises(roster.UnavailableError, match=f"no response from {hung_node}"):
        function("web", endpoints=hung_node, timeout=0.2)


@pytest.mark.full
def test_failed_drain_and_close_name_the_node(cluster, service, caplog):
    with roster.register(service.name, id="a", endpoints=cluster.endpoints, timeout=1, wait=False) as me:
        eventually(lambda: me.state, "registered")
        for server in cluster:
            server.pause()
        assert not me.drain()
    assert "seen the drain: timed out: no response from 127.0.0.1:" in caplog.text
    assert "will expire: timed out: no response from 127.0.0.1:" in caplog.text


@pytest.mark.timed
def test_cancelled_registration_returns_at_once(hung_node):
    async def register():
        async with asyncio.timeout(0.5):
            await roster.aio.register("web", endpoints=hung_node)

    with takes_at_most(1), pytest.raises(TimeoutError):
        asyncio.run(register())


@pytest.mark.timed
def test_waiter_does_not_wait_long_for_its_cleanup(cluster):
    with ThreadPoolExecutor(1) as pool, roster.lock("busy", endpoints=cluster.endpoints):
        with takes_at_most(3.5):
            # The pause may come before the waiter has read the queue, where its timeout applies.
            waiter = pool.submit(roster.lock, "busy", endpoints=cluster.endpoints, wait=2, timeout=2)
            Store(cluster["n1"]).wait_for_candidates("busy", 2)
            cluster["n2"].pause()
            assert isinstance(waiter.exception(TIMEOUT_S), roster.Error)
        cluster.heal()


def stop_without_a_quorum(process, cluster):
    cluster["n2"].kill()
    with takes_at_most(SHUTDOWN_MAX_S):
        process.signal(signal.SIGTERM)
        process.wait(TIMEOUT_S)
    assert "its lease will expire: timed out: " in process.output()


@pytest.mark.timed
@pytest.mark.parametrize("program", [PLAIN, OWN_HANDLER], ids=["plain", "own-handler"])
def test_program_stops_well_within_the_grace_period(programs, cluster, service, program):
    process = programs.start("-c", program, service.name)
    wait_for_output(process, "ready")
    stop_without_a_quorum(process, cluster)


@pytest.mark.timed
@pytest.mark.parametrize(
    "command",
    ["uvicorn main:asgi --port {port}", "gunicorn main:wsgi --config hooks.py --bind 127.0.0.1:{port}"],
    ids=["uvicorn", "gunicorn"],
)
def test_server_stops_well_within_the_grace_period(programs, cluster, service, command):
    (programs.directory / "main.py").write_text(APPLICATIONS)
    (programs.directory / "hooks.py").write_text(GUNICORN_CONFIG)
    port = free_port()
    with programs:
        process = programs.start("-m", *command.format(port=port).split(), SERVICE=service.name, APP_PORT=port)
        eventually(service.statuses, {f"127.0.0.1:{port}": "UP"})
        assert get(port) == "ok"
        stop_without_a_quorum(process, cluster)
