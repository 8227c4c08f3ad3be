"""Tests this package without a server. The watch checker must accept what a correct server sends, and reject every
injected violation. The proxy must cut and heal links. The other helpers must work as the checks expect.
"""

from __future__ import annotations

import socket
import subprocess
import sys
import tempfile
import threading
import traceback
from pathlib import Path

from . import disk, go_client
from .bad_input import sized_record
from .checks import Failed, Skipped, equal, poll, require
from .client import duration, key, record
from .cluster import free_port
from .links import Links
from .logs import Logs
from .runner import CHECKOUT
from .stubs import generate, pb
from .view import MAX_UNDO_STEPS, View, difference

CLUSTER = "00000000000000aa"
TESTS = []


def test(function):
    """Adds a function to the list of tests."""
    TESTS.append(function)
    return function


def message(kind: str, *changes, at=None, more=False, reset=None):
    """Returns a watch message."""
    response = pb.WatchResponse(kind=pb.WatchResponse.Kind.Value(kind), changes=changes, more=more)
    if at is not None:
        response.header.revision = at
        response.position.CopyFrom(pb.Position(cluster_id=CLUSTER, revision=at))
    if reset:
        response.reset.reason = pb.Reset.Reason.Value(reset)
    return response


def put(id: str, revision: int, created: int | None = None):
    """Returns the change that adds or updates an instance."""
    instance = record("s", id, create_revision=revision if created is None else created, mod_revision=revision)
    return pb.Change(kind=pb.Change.PUT, instance=instance, revision=revision)


def remove(id: str, revision: int):
    """Returns the change that removes an instance."""
    return pb.Change(kind=pb.Change.REMOVE, removed=key("s", id), revision=revision)


def view_after(*messages) -> View:
    """Returns the view that results from applying these messages."""
    view = View()
    for response in messages:
        view.apply(response)
    return view


def ids(records) -> list:
    """Returns the sorted ids of the records."""
    return sorted(name[2] for name in records)


@test
def correct_history_is_accepted():
    view = view_after(
        message("PROGRESS", at=1),
        message("SNAPSHOT", put("a", 1), more=True),
        message("SNAPSHOT", put("b", 2), at=2),
        message("CHANGES", put("c", 3), at=3),
        message("PROGRESS", at=3),
        message("CHANGES", put("a", 4, created=1), more=True),
        message("CHANGES", remove("b", 4), at=4),
        message("PROGRESS", at=6),
        message("CHANGES", remove("c", 7), at=7),
    )
    expected = {1: None, 2: ["a", "b"], 3: ["a", "b", "c"], 4: ["a", "c"], 5: None, 6: ["a", "c"], 7: ["a"], 8: None}
    for revision, expected_ids in expected.items():
        if revision == 5:
            continue  # a PROGRESS message covers it, so it is the same as 4
        seen = view.at(revision)
        equal(None if seen is None else ids(seen), expected_ids, f"the view at {revision}")
    equal(view.at(3)[("default", "s", "a")].mod_revision, 1, "the instance at revision 3")
    equal(ids(view.at(5)), ["a", "c"], "the view at a revision that only PROGRESS covers")


@test
def coalesced_step_is_accepted():
    view = view_after(
        message("SNAPSHOT", put("a", 1), at=1),
        message("CHANGES", remove("ghost", 3), put("b", 4), put("a", 5, created=5), at=6),
    )
    equal(view.coalesced, 1, "coalesced steps")
    equal([view.at(r) is not None for r in (1, 2, 5, 6)], [True, False, False, True], "known revisions")


@test
def reset_replaces_the_view():
    view = view_after(
        message("SNAPSHOT", put("a", 1), at=1),
        message("SNAPSHOT", put("b", 9), more=True, reset="COMPACTED"),
        message("SNAPSHOT", put("c", 9), at=9),
    )
    equal((ids(view.records), view.resets), (["b", "c"], ["COMPACTED"]), "the view after the reset")
    equal(view.at(1), None, "the view before the reset")


@test
def new_stream_discards_incomplete_step():
    view = view_after(message("SNAPSHOT", put("a", 1), at=1), message("CHANGES", put("b", 2), more=True))
    view.begin_stream()
    view.apply(message("CHANGES", at=1))  # the empty first message of a resumed watch
    view.apply(message("CHANGES", put("b", 2), put("c", 2), at=2))
    equal(ids(view.records), ["a", "b", "c"], "the view")


@test
def every_injected_violation_is_found():
    start = message("SNAPSHOT", put("a", 1), put("b", 2), at=2)
    violations = {
        "a duplicate": [start, message("CHANGES", put("c", 3), at=3), message("CHANGES", put("c", 3), at=3)],
        "a step that doesn't advance": [start, message("CHANGES", put("c", 2), at=2)],
        "an older change after a newer": [start, message("CHANGES", put("c", 5), put("d", 4), at=5)],
        "a change from before the position": [start, message("CHANGES", put("c", 1), at=3)],
        "a change beyond the position": [start, message("CHANGES", put("c", 4), at=3)],
        "a lost put": [start, message("CHANGES", put("c", 3, created=2), at=3)],
        "a lost removal": [start, message("CHANGES", put("a", 3), at=3)],
        "a removal of an unknown key": [start, message("CHANGES", remove("z", 3), at=3)],
        "a key twice in a step": [start, message("CHANGES", put("c", 3), remove("c", 3), at=3)],
        "a snapshot without reset": [start, message("SNAPSHOT", at=3)],
        "a snapshot from the past": [start, message("SNAPSHOT", at=1, reset="LAGGED")],
        "a removal in a snapshot": [message("SNAPSHOT", remove("a", 1), at=1)],
        "a key twice in a snapshot": [message("SNAPSHOT", put("a", 1), put("a", 1), at=1)],
        "a snapshot with a future revision": [message("SNAPSHOT", put("a", 5), at=1)],
        "progress that goes backwards": [start, message("PROGRESS", at=1)],
        "progress within a step": [start, message("CHANGES", put("c", 3), more=True), message("PROGRESS", at=3)],
        "progress without a position": [start, message("PROGRESS")],
        "a position before the end": [start, message("CHANGES", put("c", 3), more=True, at=3)],
        "no position at the end": [start, message("CHANGES", put("c", 3))],
        "mixed kinds": [start, message("CHANGES", put("c", 3), more=True), message("SNAPSHOT", at=3)],
        "changes before a snapshot": [message("CHANGES", put("c", 3), at=3)],
        "an unknown kind": [message("KIND_UNSPECIFIED", at=3)],
    }
    for what, messages in violations.items():
        try:
            view_after(*messages)
        except Failed:
            continue
        raise Failed(f"{what} was not detected")


@test
def comparison_finds_hidden_gap():
    view = view_after(message("SNAPSHOT", put("a", 1), at=1), message("CHANGES", put("c", 3), at=3))
    expected = {("default", "s", i): put(i, r).instance for i, r in (("a", 1), ("b", 2), ("c", 3))}
    require("1 missing, first default/s/b" in difference(view.at(3), expected), "the gap was not detected")
    equal(difference(expected, dict(expected)), "", "difference of equal records")


@test
def long_history_drops_its_oldest_steps():
    view = view_after(message("SNAPSHOT", at=0))
    for revision in range(1, MAX_UNDO_STEPS + 11):
        view.apply(message("CHANGES", put("a", revision, created=1), at=revision))
    require(view.at(5) is None, "the view returns a revision whose steps were dropped")
    equal(view.at(MAX_UNDO_STEPS)[("default", "s", "a")].mod_revision, MAX_UNDO_STEPS, "a kept revision")


ECHO = """
import socket, sys, threading
def serve(connection):
    while data := connection.recv(1000):
        connection.sendall(data)
    connection.close()
listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
while True:
    threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()
"""


@test
def proxy_cuts_and_heals_single_links():
    import os

    target, listen = free_port(), free_port()
    echo = subprocess.Popen([sys.executable, "-c", ECHO, str(target)])
    # This process is n1, the echo server is n2, and there is no n3.
    links = Links(lambda: {"n1": os.getpid(), "n2": echo.pid})
    try:
        links.add("n2", listen, target)

        def connected():
            try:
                connection = socket.create_connection(("127.0.0.1", listen), timeout=2)
                connection.sendall(b"hello")
                return connection if connection.recv(100) == b"hello" else None
            except OSError:
                return None

        connection = poll("the proxy forwards bytes", connected, 10)
        links.cut("n2", "n3")
        connection.sendall(b"other link")
        equal(connection.recv(100), b"other link", "bytes while another link is cut")
        links.cut("n1", "n2")
        connection.sendall(b"held")
        connection.settimeout(0.3)
        try:
            raise Failed(f"a cut link passed {connection.recv(100)!r}")
        except TimeoutError:
            pass
        connection.sendall(b" back")
        poll("the proxy returns all delayed bytes", lambda: b"held back" in links.waiting("n1", "n2").values(), 5)
        second = socket.create_connection(("127.0.0.1", listen), timeout=2)
        second.sendall(b"new")
        second.settimeout(0.3)
        try:
            raise Failed(f"a cut link passed {second.recv(100)!r} of a new connection")
        except TimeoutError:
            pass
        links.heal()
        for sock, sent in ((connection, b"held back"), (second, b"new")):
            sock.settimeout(5)
            equal(sock.recv(100), sent, "bytes that were delayed while the link was cut")
        echo.kill()
        echo.wait()
        equal(connection.recv(100), b"", "EOF after the server exits")
    finally:
        echo.kill()
        echo.wait()
        links.close()
    equal([t.name for t in threading.enumerate() if t.name == "links"], [], "threads of the proxy")


@test
def go_client_builds():
    with tempfile.TemporaryDirectory() as name:
        program = go_client.build(CHECKOUT, Path(name))
        result = subprocess.run([program], capture_output=True, text=True, check=False)
        equal(result.returncode, 2, "exit code without arguments")


@test
def instances_have_the_exact_size():
    for size in (64 << 10, (64 << 10) + 1):
        equal(sized_record(size).ByteSize(), size, "size")
    equal((duration(1.5).seconds, duration(1.5).nanos), (1, 500_000_000), "duration")


@test
def torn_tail_is_an_incomplete_record():
    with tempfile.TemporaryDirectory() as name:
        for size in (0, 100, disk.BLOCK_BYTES - 3, disk.BLOCK_BYTES - 100):
            log = Path(name) / "000004.log"
            log.write_bytes(b"x" * size)
            disk.tear(log)
            data = log.read_bytes()
            at = size if disk.BLOCK_BYTES - size % disk.BLOCK_BYTES >= disk.HEADER_BYTES else disk.BLOCK_BYTES
            equal(data[at + 4 : at + 7], b"\xe8\x03\x01", f"header after {size} bytes")
        disk.flip(log, 5)
        equal(log.read_bytes()[5], ord("x") ^ 0xFF, "a flipped byte")
        equal(disk.log_files(Path(name)), [log], "log files")


@test
def image_only_keeps_synced_data():
    import os
    import shutil

    if os.geteuid() != 0 or not shutil.which("losetup"):
        raise Skipped("needs root and losetup")
    with tempfile.TemporaryDirectory() as name:
        image = disk.Image(Path(name) / "a.img", Path(name) / "disk")
        try:
            image.make()
        except Failed as failed:
            raise Skipped(f"can't mount a file system from a file: {failed}") from None
        try:
            for file_name in ("synced", "unsynced"):
                with open(image.mountpoint / file_name, "w", encoding="ascii") as file:
                    file.write("x" * 1000)
                    file.flush()
                    if file_name == "synced":
                        os.fsync(file.fileno())
            image = image.cut(Path(name) / "cut.img").mount()
            equal((image.mountpoint / "synced").read_text(), "x" * 1000, "synced data")
            unsynced = image.mountpoint / "unsynced"
            require(not unsynced.exists() or not unsynced.read_text().strip("\0"), "data that wasn't synced survived")
        finally:
            image.unmount()


@test
def unexpected_log_line_is_reported_once():
    timestamp = "2026-11-21T12:00:00.000001Z"
    with tempfile.TemporaryDirectory() as name:
        log = Path(name) / "n1.log"

        def write(*lines):
            with open(log, "a", encoding="utf-8") as file:
                file.write("".join(lines))

        logs = Logs()
        write(
            f"{timestamp}  INFO roster: an ERROR in text\n",
            f"{timestamp}  WARN roster: odd\n",
            "thread panicked at x\n",
        )
        equal(len(logs.look([log], {})), 2, "unexpected lines")
        equal(logs.look([log], {}), [], "lines that were already reported")
        write(f"{timestamp} ERROR roster: full\n")
        equal(logs.look([log], {"full": "expected"}), [], "expected lines")
        write(f"{timestamp} ERROR roster: full, still\n", f"{timestamp}  WARN half a line")
        equal(logs.look([log], {}), [], "a late line of the previous check, and an incomplete one")
        write("\n", f"{timestamp} ERROR roster: full\n")
        expected = [f"n1: {timestamp}  WARN half a line", f"n1: {timestamp} ERROR roster: full"]
        equal(logs.look([log], {}), expected, "lines of the next check")


def main() -> int:
    """Runs all tests, prints one line for each, and returns the exit code."""
    failed = 0
    with tempfile.TemporaryDirectory() as name:
        generate(CHECKOUT / "proto", Path(name))
        for function in TESTS:
            title = function.__name__.replace("_", " ")
            try:
                function()
            except Skipped as reason:
                print(f"SKIP {title}: {reason}")
            except Exception:  # noqa: BLE001 - printed below
                failed += 1
                print(f"FAIL {title}")
                traceback.print_exc()
            else:
                print(f"PASS {title}")
    print(f"{len(TESTS) - failed} passed, {failed} failed")
    return 1 if failed else 0
