"""Tests the harness without a server. The watch checker must accept what a correct server sends, and reject every
injected violation. The proxy must cut and heal links. The other helpers must work as the checks expect.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import pytest

from . import disk, go_client
from .bad_input import instance_of_size
from .checks import CheckFailed, CheckSkipped, assert_equal, poll, require
from .client import instance_key, new_instance, to_duration
from .cluster import free_port
from .logs import LogScanner
from .peer_proxy import PeerProxy
from .runner import REPO_ROOT
from .stubs import pb
from .view import MAX_UNDO_STEPS, View, describe_difference

CLUSTER_ID = "00000000000000aa"


def watch_message(kind: str, *changes, revision=None, more=False, reset=None):
    """Returns a watch message."""
    response = pb.WatchResponse(kind=pb.WatchResponse.Kind.Value(kind), changes=changes, more=more)
    if revision is not None:
        response.header.revision = revision
        response.position.CopyFrom(pb.Position(cluster_id=CLUSTER_ID, revision=revision))
    if reset:
        response.reset.reason = pb.Reset.Reason.Value(reset)
    return response


def put_change(id: str, revision: int, created: int | None = None):
    """Returns the change that adds or updates an instance."""
    instance = new_instance("s", id, create_revision=revision if created is None else created, mod_revision=revision)
    return pb.Change(kind=pb.Change.PUT, instance=instance, revision=revision)


def remove_change(id: str, revision: int):
    """Returns the change that removes an instance."""
    return pb.Change(kind=pb.Change.REMOVE, removed=instance_key("s", id), revision=revision)


def view_after(*messages) -> View:
    """Returns the view that results from applying these messages."""
    view = View()
    for response in messages:
        view.apply(response)
    return view


def sorted_ids(records) -> list:
    """Returns the sorted ids of the records."""
    return sorted(name[2] for name in records)


def test_correct_history_is_accepted():
    view = view_after(
        watch_message("PROGRESS", revision=1),
        watch_message("SNAPSHOT", put_change("a", 1), more=True),
        watch_message("SNAPSHOT", put_change("b", 2), revision=2),
        watch_message("CHANGES", put_change("c", 3), revision=3),
        watch_message("PROGRESS", revision=3),
        watch_message("CHANGES", put_change("a", 4, created=1), more=True),
        watch_message("CHANGES", remove_change("b", 4), revision=4),
        watch_message("PROGRESS", revision=6),
        watch_message("CHANGES", remove_change("c", 7), revision=7),
    )
    expected = {1: None, 2: ["a", "b"], 3: ["a", "b", "c"], 4: ["a", "c"], 5: None, 6: ["a", "c"], 7: ["a"], 8: None}
    for revision, expected_ids in expected.items():
        if revision == 5:
            continue  # checked below: nothing changed between revisions 4 and 6
        seen = view.records_at(revision)
        assert_equal(None if seen is None else sorted_ids(seen), expected_ids, f"the view at {revision}")
    assert_equal(view.records_at(3)[("default", "s", "a")].mod_revision, 1, "the instance at revision 3")
    assert_equal(sorted_ids(view.records_at(5)), ["a", "c"], "the view at a revision skipped by PROGRESS")


def test_coalesced_step_is_accepted():
    view = view_after(
        watch_message("SNAPSHOT", put_change("a", 1), revision=1),
        watch_message(
            "CHANGES", remove_change("unknown", 3), put_change("b", 4), put_change("a", 5, created=5), revision=6
        ),
    )
    assert_equal(view.coalesced_count, 1, "coalesced steps")
    assert_equal([view.records_at(r) is not None for r in (1, 2, 5, 6)], [True, False, False, True], "known revisions")


def test_reset_replaces_the_view():
    view = view_after(
        watch_message("SNAPSHOT", put_change("a", 1), revision=1),
        watch_message("SNAPSHOT", put_change("b", 9), more=True, reset="COMPACTED"),
        watch_message("SNAPSHOT", put_change("c", 9), revision=9),
    )
    assert_equal((sorted_ids(view.records), view.resets), (["b", "c"], ["COMPACTED"]), "the view after the reset")
    assert_equal(view.records_at(1), None, "the view before the reset")


def test_new_stream_discards_incomplete_batch():
    view = view_after(
        watch_message("SNAPSHOT", put_change("a", 1), revision=1),
        watch_message("CHANGES", put_change("b", 2), more=True),
    )
    view.begin_stream()
    view.apply(watch_message("CHANGES", revision=1))  # the empty first message of a resumed watch
    view.apply(watch_message("CHANGES", put_change("b", 2), put_change("c", 2), revision=2))
    assert_equal(sorted_ids(view.records), ["a", "b", "c"], "the view")


def test_every_injected_violation_is_found():
    start = watch_message("SNAPSHOT", put_change("a", 1), put_change("b", 2), revision=2)
    violations = {
        "a duplicate": [
            start,
            watch_message("CHANGES", put_change("c", 3), revision=3),
            watch_message("CHANGES", put_change("c", 3), revision=3),
        ],
        "a step that doesn't advance": [start, watch_message("CHANGES", put_change("c", 2), revision=2)],
        "an older change after a newer": [
            start,
            watch_message("CHANGES", put_change("c", 5), put_change("d", 4), revision=5),
        ],
        "a change from before the position": [start, watch_message("CHANGES", put_change("c", 1), revision=3)],
        "a change beyond the position": [start, watch_message("CHANGES", put_change("c", 4), revision=3)],
        "a lost put": [start, watch_message("CHANGES", put_change("c", 3, created=2), revision=3)],
        "a lost removal": [start, watch_message("CHANGES", put_change("a", 3), revision=3)],
        "a removal of an unknown key": [start, watch_message("CHANGES", remove_change("z", 3), revision=3)],
        "a key twice in a step": [
            start,
            watch_message("CHANGES", put_change("c", 3), remove_change("c", 3), revision=3),
        ],
        "a snapshot without reset": [start, watch_message("SNAPSHOT", revision=3)],
        "a snapshot from the past": [start, watch_message("SNAPSHOT", revision=1, reset="LAGGED")],
        "a removal in a snapshot": [watch_message("SNAPSHOT", remove_change("a", 1), revision=1)],
        "a key twice in a snapshot": [watch_message("SNAPSHOT", put_change("a", 1), put_change("a", 1), revision=1)],
        "a snapshot with a future revision": [watch_message("SNAPSHOT", put_change("a", 5), revision=1)],
        "progress that goes backwards": [start, watch_message("PROGRESS", revision=1)],
        "progress within a step": [
            start,
            watch_message("CHANGES", put_change("c", 3), more=True),
            watch_message("PROGRESS", revision=3),
        ],
        "progress without a position": [start, watch_message("PROGRESS")],
        "a position before the end": [start, watch_message("CHANGES", put_change("c", 3), more=True, revision=3)],
        "no position at the end": [start, watch_message("CHANGES", put_change("c", 3))],
        "mixed kinds": [
            start,
            watch_message("CHANGES", put_change("c", 3), more=True),
            watch_message("SNAPSHOT", revision=3),
        ],
        "changes before a snapshot": [watch_message("CHANGES", put_change("c", 3), revision=3)],
        "an unknown kind": [watch_message("KIND_UNSPECIFIED", revision=3)],
    }
    for description, messages in violations.items():
        try:
            view_after(*messages)
        except CheckFailed:
            continue
        raise CheckFailed(f"{description} was not detected")


def test_list_comparison_detects_missed_change():
    view = view_after(
        watch_message("SNAPSHOT", put_change("a", 1), revision=1),
        watch_message("CHANGES", put_change("c", 3), revision=3),
    )
    expected = {("default", "s", i): put_change(i, r).instance for i, r in (("a", 1), ("b", 2), ("c", 3))}
    require(
        "1 missing, first default/s/b" in describe_difference(view.records_at(3), expected), "the gap was not detected"
    )
    assert_equal(describe_difference(expected, dict(expected)), "", "difference of equal records")


def test_full_undo_log_drops_oldest_steps():
    view = view_after(watch_message("SNAPSHOT", revision=0))
    for revision in range(1, MAX_UNDO_STEPS + 11):
        view.apply(watch_message("CHANGES", put_change("a", revision, created=1), revision=revision))
    require(view.records_at(5) is None, "the view returned a revision older than its undo log")
    assert_equal(
        view.records_at(MAX_UNDO_STEPS)[("default", "s", "a")].mod_revision,
        MAX_UNDO_STEPS,
        "a revision that is still in the undo log",
    )


ECHO_SERVER_SCRIPT = """
import socket, sys, threading
def serve(connection):
    while data := connection.recv(1000):
        connection.sendall(data)
    connection.close()
listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
while True:
    threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()
"""


def test_proxy_connects_a_node_to_itself():
    listen = free_port()
    with socket.create_server(("127.0.0.1", free_port())) as listener:
        proxy = PeerProxy(lambda: {"n1": os.getpid()})
        try:
            proxy.add("n1", listen, listener.getsockname()[1])
            with socket.create_connection(("127.0.0.1", listen), timeout=5) as caller, listener.accept()[0] as callee:
                callee.settimeout(5)
                for sender, receiver in ((caller, callee), (callee, caller)):
                    sender.sendall(b"hello")
                    assert_equal(receiver.recv(100), b"hello", "forwarded bytes")
        finally:
            proxy.close()


def test_proxy_cuts_and_heals_individual_links():
    target, listen = free_port(), free_port()
    echo = subprocess.Popen([sys.executable, "-c", ECHO_SERVER_SCRIPT, str(target)])
    # This process is n1, the echo server is n2, and there is no n3.
    proxy = PeerProxy(lambda: {"n1": os.getpid(), "n2": echo.pid})
    try:
        proxy.add("n2", listen, target)

        def try_connect():
            try:
                connection = socket.create_connection(("127.0.0.1", listen), timeout=2)
                connection.sendall(b"hello")
                return connection if connection.recv(100) == b"hello" else None
            except OSError:
                return None

        connection = poll("the proxy forwards bytes", try_connect, 10)
        proxy.cut("n2", "n3")
        connection.sendall(b"other link")
        assert_equal(connection.recv(100), b"other link", "bytes while another link is cut")
        proxy.cut("n1", "n2")
        connection.sendall(b"held")
        connection.settimeout(0.3)
        try:
            raise CheckFailed(f"a cut link forwarded {connection.recv(100)!r}")
        except TimeoutError:
            pass
        connection.sendall(b" back")
        poll(
            "the proxy has buffered the delayed bytes",
            lambda: b"held back" in proxy.delayed_bytes("n1", "n2").values(),
            5,
        )
        second = socket.create_connection(("127.0.0.1", listen), timeout=2)
        second.sendall(b"new")
        second.settimeout(0.3)
        try:
            raise CheckFailed(f"a cut link forwarded {second.recv(100)!r} on a new connection")
        except TimeoutError:
            pass
        proxy.heal()
        for sock, sent in ((connection, b"held back"), (second, b"new")):
            sock.settimeout(5)
            assert_equal(sock.recv(100), sent, "bytes that were delayed while the link was cut")
        echo.kill()
        echo.wait()
        assert_equal(connection.recv(100), b"", "EOF after the server exits")
    finally:
        echo.kill()
        echo.wait()
        proxy.close()
    assert_equal([t.name for t in threading.enumerate() if t.name == "peer-proxy"], [], "leaked proxy threads")


@pytest.mark.full
def test_go_client_builds():
    with tempfile.TemporaryDirectory() as name:
        program = go_client.build(REPO_ROOT, Path(name))
        result = subprocess.run([program], capture_output=True, text=True, check=False)
        assert_equal(result.returncode, 2, "exit code without arguments")


def test_instance_of_size_matches_requested_size():
    for size in (64 << 10, (64 << 10) + 1):
        assert_equal(instance_of_size(size).ByteSize(), size, "size")
    assert_equal((to_duration(1.5).seconds, to_duration(1.5).nanos), (1, 500_000_000), "duration")


def test_torn_tail_is_an_incomplete_record():
    with tempfile.TemporaryDirectory() as name:
        for size in (0, 100, disk.WAL_BLOCK_BYTES - 3, disk.WAL_BLOCK_BYTES - 100):
            log = Path(name) / "000004.log"
            log.write_bytes(b"x" * size)
            disk.append_torn_record(log)
            data = log.read_bytes()
            offset = (
                size
                if disk.WAL_BLOCK_BYTES - size % disk.WAL_BLOCK_BYTES >= disk.WAL_HEADER_BYTES
                else disk.WAL_BLOCK_BYTES
            )
            assert_equal(data[offset + 4 : offset + 7], b"\xe8\x03\x01", f"header after {size} bytes")
        disk.flip_byte(log, 5)
        assert_equal(log.read_bytes()[5], ord("x") ^ 0xFF, "a flipped byte")
        assert_equal(disk.wal_files(Path(name)), [log], "log files")


def test_disk_image_keeps_only_synced_data():
    import shutil

    if os.geteuid() != 0 or not shutil.which("losetup"):
        raise CheckSkipped("needs root and losetup")
    with tempfile.TemporaryDirectory() as name:
        image = disk.DiskImage(Path(name) / "a.img", Path(name) / "disk")
        try:
            image.create()
        except CheckFailed as failed:
            raise CheckSkipped(f"can't mount a file system from a file: {failed}") from None
        try:
            for file_name in ("synced", "unsynced"):
                with open(image.mountpoint / file_name, "w", encoding="ascii") as file:
                    file.write("x" * 1000)
                    file.flush()
                    if file_name == "synced":
                        os.fsync(file.fileno())
            image = image.cut_power(Path(name) / "cut.img").mount()
            assert_equal((image.mountpoint / "synced").read_text(), "x" * 1000, "synced data")
            unsynced = image.mountpoint / "unsynced"
            require(
                not unsynced.exists() or not unsynced.read_text().strip("\0"), "unsynced data survived the power cut"
            )
        finally:
            image.unmount()


def test_unexpected_log_line_is_reported_once():
    timestamp = "2026-11-21T12:00:00.000001Z"
    with tempfile.TemporaryDirectory() as name:
        log = Path(name) / "n1.log"

        def write(*lines):
            with open(log, "a", encoding="utf-8") as file:
                file.write("".join(lines))

        logs = LogScanner()
        write(
            f"{timestamp}  INFO roster: an ERROR in text\n",
            f"{timestamp}  WARN roster: odd\n",
            "thread panicked at x\n",
        )
        assert_equal(len(logs.scan([log], {})), 2, "unexpected lines")
        assert_equal(logs.scan([log], {}), [], "lines that were already reported")
        write(f"{timestamp} ERROR roster: full\n")
        assert_equal(logs.scan([log], {"full": "expected"}), [], "expected lines")
        write(f"{timestamp} ERROR roster: full, still\n", f"{timestamp}  WARN half a line")
        assert_equal(logs.scan([log], {}), [], "lines allowed by the previous check, or still incomplete")
        write("\n", f"{timestamp} ERROR roster: full\n")
        expected = [f"n1: {timestamp}  WARN half a line", f"n1: {timestamp} ERROR roster: full"]
        assert_equal(logs.scan([log], {}), expected, "lines after the allowlist has lapsed")
