"""Deploys and reloads the servers of docs/use/python-servers.md, under calls that take a second and aren't retried."""

import os
import shlex
import signal
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import grpc
import pytest

import roster
from prove.ports import free_port

from .drivers import LIBRARY
from .names import holds_for
from .programs import examples, get, wait_for_output
from .support import TIMEOUT_S, eventually

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("environment")]

# More than a server has workers, so that some calls wait in its backlog.
CALLERS = 4
APP = """
import asyncio, os, pathlib, time, roster

print("loading")
while pathlib.Path("hold").exists():
    time.sleep(0.05)
RELEASE = pathlib.Path("release").read_bytes()

def app(environ, respond):
    time.sleep(environ["PATH_INFO"] == "/")
    respond("200 OK", [])
    return [RELEASE]

async def asgi(scope, receive, send):
    assert scope["type"] == "http"
    await asyncio.sleep(scope["path"] == "/")
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": RELEASE})

def add_services(server):
    import grpc
    work = grpc.unary_unary_rpc_method_handler(lambda *_: time.sleep(1) or RELEASE)
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("jobs", {"Work": work})])

if "ASGI_PORT" in os.environ:
    app = roster.asgi.Registered(asgi, os.environ["SERVICE"], port=os.environ["ASGI_PORT"])
"""
RELOADABLE = ["gunicorn", "gunicorn-threads", "gunicorn-asgi", "gunicorn-uvicorn", "uvicorn", "uwsgi"]


@pytest.fixture(scope="module")
def shared_cluster(module_harness):
    return module_harness.new_cluster("cluster", size=1).start()


class Servers:
    """Starts servers of one kind, which answer with the release that they have loaded."""

    def __init__(self, kind, programs, service):
        self.kind, self.programs, self.service = kind, programs, service
        self.records_each = 2 if "uvicorn" in kind else 1
        self.write("main.py", APP)
        self.write("release", "old")

    def write(self, name, text):
        (self.programs.directory / name).write_text(text)

    def start(self, *flags):
        port, name = free_port(), self.service.name
        manual = examples("docs/use/python.md", port) | examples("docs/use/python-servers.md", port)
        variables = {}
        if "uvicorn" in self.kind:
            command = manual["python-asgi-commands"].splitlines()[self.kind != "uvicorn"].split()
            variables = {"SERVICE": name, "ASGI_PORT": port, "UVICORN_TIMEOUT_WORKER_HEALTHCHECK": TIMEOUT_S}
        elif "gunicorn" in self.kind:
            self.write("gunicorn.conf.py", manual["python-gunicorn"].replace("legacy", name))
            app = ["--worker-class=asgi", "main:asgi"] if "asgi" in self.kind else ["main:app"]
            command = ["gunicorn", "--workers=2", f"--threads={2 if 'threads' in self.kind else 1}", *app]
        elif self.kind == "uwsgi":
            self.write("uwsgi.ini", manual["python-uwsgi"])
            command = shlex.split(manual["python-uwsgi-command"].replace("legacy", name))
            command[0] = self.service.cluster.binary
        else:
            command = [sys.executable, "-c", manual["python-grpcio"].replace("jobs", name)]
        return self.programs.start_command(*command, *flags, GUNICORN_CMD_ARGS="--no-control-socket", **variables)

    def wait_until_up(self, count=1):
        eventually(lambda: list(self.service.statuses().values()), ["UP"] * count * self.records_each)

    @contextmanager
    def slow_import(self):
        self.write("hold", "")
        yield
        (self.programs.directory / "hold").unlink()

    def call(self, port):
        if self.kind != "grpcio":
            return get(port, timeout_s=TIMEOUT_S)
        with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_retries", 0)]) as channel:
            return channel.unary_unary("/jobs/Work")(b"", timeout=TIMEOUT_S).decode()

    @contextmanager
    def steady_calls(self):
        """Provides the list of the answers. Fails if a call does."""
        answers, stopping = [], Event()

        def repeat():
            while not stopping.wait(0.02):
                try:
                    answers.append(self.call(discovery.pick().port))
                except (roster.Error, grpc.RpcError) as error:
                    answers.append(repr(error))

        discovery = roster.discover(self.service.name, endpoints=self.service.cluster.endpoints, policy="round_robin")
        with discovery, ThreadPoolExecutor(CALLERS) as pool:
            callers = [pool.submit(repeat) for _ in range(CALLERS)]
            try:
                eventually(lambda: "old" in answers)
                yield answers
            finally:
                stopping.set()
        for caller in callers:
            caller.result()
        assert set(answers) <= {"old", "new"}


@pytest.fixture
def servers(kind, programs, service):
    with programs:
        yield Servers(kind, programs, service)


def stop(process):
    process.signal(signal.SIGTERM)
    assert process.wait(TIMEOUT_S) in (0, -signal.SIGTERM)
    assert "Traceback" not in process.output()
    assert "FENCED" not in process.output()


def wait_for_only(release, answers):
    count = len(answers)
    eventually(lambda: answers[count:][-2 * CALLERS :], [release] * 2 * CALLERS)


def wait_for_exits(process, kind):
    """Waits until a reload has ended both old workers."""
    text = "Finished server process" if "uvicorn" in kind else "buried" if kind == "uwsgi" else "Worker exiting"
    eventually(lambda: process.output().count(text) >= 2)


@pytest.mark.parametrize("kind", ["gunicorn", "gunicorn-uvicorn", "uvicorn", "uwsgi", "grpcio"])
def test_rolling_deployment_loses_no_call(servers):
    old = servers.start()
    servers.wait_until_up()
    with servers.steady_calls() as answers:
        servers.write("release", "new")
        new = servers.start()
        servers.wait_until_up(2)
        stop(old)
        wait_for_only("new", answers)
    stop(new)
    assert servers.service.records() == {}


@pytest.mark.parametrize("kind", RELOADABLE)
def test_reload_loses_no_call(servers, service, kind):
    server = servers.start()
    servers.wait_until_up()
    before = service.statuses()
    with servers.steady_calls() as answers:
        servers.write("release", "new")
        with servers.slow_import():
            server.signal(signal.SIGHUP)
            holds_for(2, service.statuses, before)
        wait_for_exits(server, kind)
        wait_for_only("new", answers)
    assert service.statuses() == before
    stop(server)
    assert service.records() == {}


@pytest.mark.parametrize(
    "kind, flags",
    [("gunicorn", ""), ("uwsgi", ""), ("uvicorn", ""), ("gunicorn-uvicorn", ""), ("gunicorn-uvicorn", "--preload")],
)
def test_operators_drain_outlasts_a_reload(servers, service, kind, flags):
    server = servers.start(*flags.split())
    servers.wait_until_up()
    drained = dict.fromkeys(service.records(), "DRAINING")
    for id in drained:
        service.cluster.cli("drain", f"{service.name}/{id}")
    server.signal(signal.SIGHUP)
    wait_for_exits(server, kind)
    holds_for(2, service.statuses, drained)
    for id in drained:
        service.cluster.cli("undrain", f"{service.name}/{id}")
    servers.wait_until_up()


@pytest.mark.parametrize("kind", ["gunicorn", "uwsgi"])
def test_server_is_not_up_while_it_loads(servers, service):
    with servers.slow_import():
        wait_for_output(servers.start(), "loading")
        holds_for(2, lambda: "UP" not in service.statuses().values())
    servers.wait_until_up()


@pytest.mark.parametrize("kind", ["gunicorn"])
def test_server_without_workers_is_down(servers, service):
    server = servers.start("--graceful-timeout=1")
    servers.wait_until_up()
    with servers.slow_import():
        server.signal(signal.SIGHUP)
        eventually(lambda: list(service.statuses().values()), ["DOWN"])
    servers.wait_until_up()


@pytest.mark.parametrize("kind", ["gunicorn"])
def test_reload_applies_changed_options(servers, service, programs):
    server = servers.start()
    servers.wait_until_up()
    configuration = programs.directory / "gunicorn.conf.py"
    configuration.write_text(configuration.read_text().replace("port=", "version='2', port="))
    server.signal(signal.SIGHUP)
    eventually(lambda: [record.version for record in service.records().values()], ["2"])
    holds_for(2, lambda: list(service.statuses().values()), ["UP"])
    stop(server)
    assert service.records() == {}


@pytest.mark.parametrize("kind", ["gunicorn", "gunicorn-uvicorn"])
@pytest.mark.parametrize("survivor", ["old", "new"])
def test_upgrade_and_rollback_lose_no_call(servers, service, programs, survivor):
    old = servers.start("--pid=pid")
    servers.wait_until_up()
    before = {record.incarnation for record in service.records().values()}
    with servers.steady_calls() as answers:
        servers.write("release", "new")
        old.signal(signal.SIGUSR2)
        eventually(lambda: "new" in answers)
        if survivor == "new":
            stop(old)
            eventually(lambda: before & {record.incarnation for record in service.records().values()}, set())
        else:
            os.kill(int((programs.directory / "pid.2").read_text()), signal.SIGTERM)
            eventually((programs.directory / "pid.2").exists, False)
        wait_for_only(survivor, answers)
    servers.wait_until_up()


DISCOVERING_APP = """
import os, threading, roster
backend = roster.discover(os.environ["SERVICE"])
print("threads:", threading.active_count())
def application(environ, respond):
    respond("200 OK", [])
    discovery = roster.discover(os.environ["SERVICE"]) if environ["PATH_INFO"] == "/new" else backend
    return [discovery.pick().instance.id.encode()]
"""


def start_uwsgi(programs, service, *command, **variables):
    (programs.directory / "main.py").write_text(DISCOVERING_APP)
    port = free_port()
    flags = [f"--http-socket=127.0.0.1:{port}", "--processes=2", "--need-app", "--module=main"]
    return programs.start_command(*command, *flags, SERVICE=service.name, **variables), port


@pytest.mark.parametrize("flags", ["", "--master", "--master --threads=2", "--master --py-call-uwsgi-fork-hooks"])
def test_uwsgi_workers_follow_the_service(programs, service, flags):
    service.add("a", 1)
    with programs:
        server, port = start_uwsgi(programs, service, "uwsgi", *flags.split())
        wait_for_output(server, "spawned uWSGI worker 2")
        service.add("b", 2)
        service.remove("a")
        if "hooks" not in flags:
            assert get(port) == "b"
            # A thread could hold the GIL during the fork.
            assert "threads: 1" in server.output()
        service.add("c", 3)
        service.remove("b")
        eventually(lambda: {get(port) for _ in range(10)}, {"c"})
        assert get(port, "/new") == "c"


def test_uwsgi_without_threads_gets_an_error_in_its_log(programs, service):
    """Debian 12 has a uWSGI whose threads are off by default."""
    with programs:
        path = os.pathsep.join([str(LIBRARY), sysconfig.get_path("purelib")])
        service.add("a", 1)
        server, port = start_uwsgi(programs, service, "/usr/bin/uwsgi_python3", PYTHONPATH=path, PATH=os.defpath)
        wait_for_output(server, "threads support")
        if "threads support enabled" in server.output():
            pytest.skip("this version of uWSGI always has threads")
        eventually(lambda: get(port, "/new"), "a")
        assert "uWSGI has threads turned off" in server.output()
