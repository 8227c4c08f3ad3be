"""Tests how the Python library behaves when a process forks, gets a signal or exits."""

import signal

import pytest

from prove.logs import NO_QUORUM_LOGS
from prove.ports import free_port

from .programs import examples, get, wait_for_output
from .support import TIMEOUT_S, eventually

pytestmark = pytest.mark.expected_logs(NO_QUORUM_LOGS)

SERVE = """
import sys, time, roster
with roster.register(sys.argv[1], id="a"):
    print("ready")
    time.sleep(600)
"""
SERVE_ASYNCIO = """
import asyncio, sys, roster
async def main():
    async with roster.aio.register(sys.argv[1], id="a"):
        print("ready")
        await asyncio.sleep(600)
asyncio.run(main())
"""
FORK = """
import os, sys, time, warnings, roster
# Since 3.12, Python warns about every fork of a process with threads.
warnings.filterwarnings("ignore", ".*multi-threaded")
service = sys.argv[1]
with roster.register(service, id="parent") as me:
    web = roster.discover(service)
    if os.fork() == 0:
        roster.register(service, id="child")
        while len(web.instances) < 2:
            time.sleep(0.01)
        print("child", me.state)
        sys.exit()
    print("exit code", os.wait()[1])
    me.update(weight=7)
    while [(it.id, it.weight) for it in web.instances] != [("parent", 7)]:
        time.sleep(0.01)
"""


@pytest.mark.parametrize("program", [SERVE, SERVE_ASYNCIO], ids=["sync", "asyncio"])
def test_sigterm_drains_and_ends_the_process(programs, service, program):
    process = programs.start("-c", program, service.name)
    wait_for_output(process, "ready")
    process.signal(signal.SIGTERM)
    assert (process.wait(TIMEOUT_S), process.output()) == (-signal.SIGTERM, "ready\n")
    assert service.records() == {}
    assert "DRAINING" in service.cluster.cli("explain", f"{service.name}/a")


@pytest.mark.parametrize("program", [SERVE, SERVE_ASYNCIO], ids=["sync", "asyncio"])
@pytest.mark.full
def test_interrupt_deregisters(programs, service, program):
    # A shell's background jobs inherit an ignored SIGINT.
    prelude = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)"
    process = programs.start("-c", prelude + program, service.name)
    wait_for_output(process, "ready")
    process.signal(signal.SIGINT)
    assert process.wait(TIMEOUT_S) == -signal.SIGINT
    assert service.records() == {}


def test_own_handler_of_sigterm_is_kept(programs, service):
    prelude = "import signal, sys; signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))"
    process = programs.start("-c", prelude + SERVE, service.name)
    wait_for_output(process, "ready")
    process.signal(signal.SIGTERM)
    assert (process.wait(TIMEOUT_S), service.records()) == (7, {})


def test_exit_deregisters_silently(programs, cluster, service):
    code = "import sys, roster; roster.register(sys.argv[1], port=1); web = roster.discover(sys.argv[1])"
    assert programs.run(code, service.name) == ""
    assert service.records() == {}


@pytest.mark.full
def test_names_resolve_after_the_main_thread_has_ended(programs, cluster, service):
    code = """if True:
        import sys, threading, roster
        def work():
            threading.main_thread().join()
            print(roster.register(sys.argv[1], port=1, endpoints=sys.argv[2]).state)
        roster.discover(sys.argv[1]).close()
        threading.Thread(target=work).start()
    """
    assert programs.run(code, service.name, f"localhost:{cluster['n1'].client_port}") == "registered\n"


def test_event_loop_ends_silently_without_close(programs, service):
    code = """if True:
        import asyncio, sys, roster
        async def main():
            global web
            await roster.aio.register(sys.argv[1], port=1)
            web = await roster.aio.discover(sys.argv[1])
        asyncio.run(main())
    """
    assert programs.run(code, service.name) == ""


@pytest.mark.full
def test_exit_is_bounded_while_all_nodes_hang(programs, cluster, service):
    process = programs.start("-c", SERVE, service.name)
    wait_for_output(process, "ready")
    for server in cluster:
        server.pause()
    process.signal(signal.SIGTERM)
    assert process.wait(11) == -signal.SIGTERM
    assert "its lease will expire" in process.output()


def test_child_discovers_but_leaves_the_parents_registration(programs, service):
    assert programs.run(FORK, service.name) == "child closed\nexit code 0\n"
    assert service.records() == {}


@pytest.mark.full
def test_preloaded_gunicorn_registers_and_discovers(programs, service):
    port = free_port()
    configuration = examples("docs/use/python.md", port)["python-gunicorn"].replace("legacy", service.name)
    (programs.directory / "gunicorn.conf.py").write_text(configuration)
    (programs.directory / "main.py").write_text(f"""if True:
        import roster
        web = roster.discover({service.name!r})
        def app(environ, respond):
            respond("200 OK", [])
            return [" ".join(instance.id for instance in web.instances).encode()]
    """)
    process = programs.start("-m", "gunicorn", "--preload", "--workers=2", "--no-control-socket", "main:app")
    try:
        eventually(lambda: {get(port) for _ in range(10)}, {f"127.0.0.1:{port}"})
    finally:
        process.signal(signal.SIGTERM)
    assert process.wait(TIMEOUT_S) == 0
    assert service.records() == {}
    assert "DRAINING" in service.cluster.cli("explain", f"{service.name}/127.0.0.1:{port}")
    assert "Traceback" not in process.output()


def test_gevent_program_does_not_see_the_librarys_event_loop(programs, service):
    """Django refuses database queries if it does."""
    service.add("a", 1)
    code = """if True:
        from gevent import monkey
        monkey.patch_all()
        import asyncio, sys, roster
        print(roster.discover(sys.argv[1]).pick(), asyncio._get_running_loop())
    """
    assert programs.run(code, service.name) == "127.0.0.1:1 None\n"


CLEANUPS = {
    "sync": """
try:
    with roster.register(sys.argv[1], id="a") as me:
        print("ready")
        time.sleep(600)
finally:
    print(me.state)
""",
    "asyncio": """
async def main():
    may_end = asyncio.Event()
    call = asyncio.create_task(may_end.wait())
    me = await roster.aio.register(sys.argv[1], id="a")
    try:
        print("ready")
        await asyncio.sleep(600)
    finally:
        may_end.set()
        await call
        print(me.state)
asyncio.run(main())
""",
    "only-a-thread": """
me = roster.register(sys.argv[1], id="a")
atexit.register(lambda: print(me.state))
threading.Thread(target=lambda: (threading.main_thread().join(), print("ready"), time.sleep(600))).start()
""",
}


@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=[] if kind == "sync" else [pytest.mark.full]) for kind in [*CLEANUPS, "gevent"]]
)
def test_sigterm_runs_the_cleanup_after_the_drain(programs, service, kind):
    prelude = "from gevent import monkey; monkey.patch_all()\n" if kind == "gevent" else ""
    prelude += "import atexit; atexit.register(print, 'atexit'); import asyncio, sys, threading, time, roster"
    process = programs.start("-c", prelude + CLEANUPS.get(kind, CLEANUPS["sync"]), service.name)
    wait_for_output(process, "ready")
    process.signal(signal.SIGTERM)
    assert (process.wait(TIMEOUT_S), process.output()) == (-signal.SIGTERM, "ready\nclosed\natexit\n")
    assert "DRAINING" in service.cluster.cli("explain", f"{service.name}/a")


@pytest.mark.full
def test_endless_thread_does_not_outlive_sigterm(programs, service):
    prelude = "import threading, time; threading.Thread(target=time.sleep, args=[600], name='endless').start()"
    process = programs.start("-c", prelude + SERVE, service.name)
    wait_for_output(process, "ready")
    process.signal(signal.SIGTERM)
    assert process.wait(TIMEOUT_S) == -signal.SIGTERM
    assert "still running: endless" in process.output()


@pytest.mark.full
@pytest.mark.parametrize("signals", [1, 2])
def test_endless_cleanup_is_cut(programs, service, signals):
    code = "import sys, time, roster" + CLEANUPS["sync"] + "    time.sleep(600)"
    process = programs.start("-c", code, service.name)
    for text in ["ready", "closed"][:signals]:
        wait_for_output(process, text)
        process.signal(signal.SIGTERM)
    assert process.wait(TIMEOUT_S) == -signal.SIGTERM
    assert ("still running: MainThread" in process.output()) == (signals == 1)


@pytest.mark.full
def test_terminated_multiprocessing_child_cleans_up(programs, service):
    code = """if True:
        import multiprocessing, sys, time, roster
        def serve():
            try:
                roster.register(sys.argv[1], id="a")
                ready.set()
                time.sleep(600)
            finally:
                print("cleanup")
        context = multiprocessing.get_context("fork")
        ready, child = context.Event(), context.Process(target=serve)
        child.start(), ready.wait(), child.terminate(), child.join()
        print(child.exitcode)
    """
    assert programs.run(code, service.name) == "cleanup\n-15\n"


WAITS = {
    "executor": "with concurrent.futures.ThreadPoolExecutor() as pool: job = pool.submit(work); ready(); job.result()",
    "asyncio": "async def main():\n job = asyncio.get_running_loop().run_in_executor(None, work); ready(); await job\n"
    "asyncio.run(main())",
    "process": "child = multiprocessing.Process(target=lambda: multiprocessing.parent_process().join())\n"
    "child.start(); ready(); child.join()",
}


@pytest.mark.full
@pytest.mark.parametrize("kind", WAITS)
def test_wait_for_endless_workers_is_not_taken_for_cleanup(programs, service, kind):
    prelude = """if True:
        import asyncio, concurrent.futures, multiprocessing, sys, time, roster
        roster._unwind._CLEANUP_TIMEOUT_S = 600
        roster.register(sys.argv[1], id="a")
        work, ready = lambda: time.sleep(600), lambda: print("ready")
    """
    process = programs.start("-c", f"{prelude}\n{WAITS[kind]}", service.name)
    wait_for_output(process, "ready")
    process.signal(signal.SIGTERM)
    assert process.wait(TIMEOUT_S) == -signal.SIGTERM
