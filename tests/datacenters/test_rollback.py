"""Every copy of the registry reloads when its cluster's disks go back to a snapshot, although the cluster keeps its id
and uses its revisions again."""

import fcntl
import os
import signal
import subprocess
from pathlib import Path

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.names import holds_for
from libraries.support import eventually
from prove.cluster import child_env
from prove.images import roll_back, take_image
from prove.logs import STALE_REMOTE_LOGS

from .agents import RunningAgent

pytestmark = pytest.mark.expected_logs(OUTAGE_LOGS | STALE_REMOTE_LOGS)

RELOADED = ["kept", "new"]
STREAM_TIMEOUT_S = 8


def lose_instance(site, wait_until_seen):
    site.add("web/kept")
    take_image(site.server)
    for number in range(5):
        site.add(f"other/{number}")
    # A reader that has seen the last write gets no new position while it is paused (docs/design/members.md).
    site.add("web/lost")
    wait_until_seen(["kept", "lost"])


def wait_for_unread_message(server):
    """Waits until a paused client has been sent more than a ping."""

    def unread_bytes():
        sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        return [int(it[4].partition(":")[2], 16) for it in sockets if it[2] == f"0100007F:{server.client_port:04X}"]

    eventually(lambda: any(count > 50 for count in unread_bytes()))


def restart_from_image(site, further_writes):
    roll_back(site.server)
    site.start()
    site.add("web/new")
    for number in range(further_writes):
        site.add(f"other/{number}")


@pytest.mark.parametrize("further_writes", [pytest.param(0, marks=pytest.mark.full), 20])
def test_mirror_reloads_whether_or_not_the_revision_has_caught_up(sites, further_writes):
    lose_instance(sites.west, lambda ids: sites.sync())
    sites.east.server.pause()
    restart_from_image(sites.west, further_writes)
    sites.east.server.resume()
    eventually(lambda: sites.east.read("web", "west"), ("west", RELOADED))
    sites.west.add("web/next")
    eventually(lambda: sites.east.read("web", "west"), ("west", [*RELOADED, "next"]))
    assert sites.east.state("west") == "CURRENT"


@pytest.mark.full
@pytest.mark.parametrize("further_writes", [0, 20])
@pytest.mark.parametrize("reader", ["west", "east"])
def test_agent_reloads(harness, sites, reader, further_writes):
    api = RunningAgent(harness, getattr(sites, reader).cluster.endpoints)

    def wait_until_seen(ids):
        eventually(lambda: api.read("web?dc=west"), [f"west/{id}" for id in ids])

    lose_instance(sites.west, wait_until_seen)
    api.agent.process.signal(signal.SIGSTOP)
    wait_for_unread_message(getattr(sites, reader).server)
    restart_from_image(sites.west, further_writes)
    eventually(lambda: sites.east.read("web", "west"), ("west", RELOADED))
    api.agent.process.signal(signal.SIGCONT)
    wait_until_seen(RELOADED)


@pytest.mark.full
@pytest.mark.parametrize("datacenter", [None, "west"])
def test_library_reloads(start_driver, sites, datacenter):
    site = sites.east if datacenter else sites.west
    driver = start_driver(site.cluster.endpoints)
    driver.discover("d", service="web", **({"datacenter": datacenter} if datacenter else {}))
    lose_instance(sites.west, lambda ids: eventually(lambda: driver.ids("d"), ids))
    driver.pause()
    wait_for_unread_message(site.server)
    restart_from_image(sites.west, 20)
    driver.resume()
    eventually(lambda: driver.ids("d"), RELOADED)


@pytest.mark.full
def test_watch_with_a_blocked_output_reloads(harness, sites):
    site, output = sites.west, bytearray()
    site.add("web/kept")
    take_image(site.server)
    command = [harness.binary, "watch", "web", "-o", "json", "--endpoints", site.server.client_address]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=child_env()) as watch:

        def has_printed(text):
            output.extend(watch.stdout.read() or b"")
            return text in output

        try:
            fcntl.fcntl(watch.stdout, fcntl.F_SETPIPE_SZ, 4096)
            os.set_blocking(watch.stdout.fileno(), False)
            eventually(lambda: has_printed(b'"kept"'))
            site.add("web/large", metadata={f"k{number}": "x" * 500 for number in range(12)})
            holds_for(STREAM_TIMEOUT_S, watch.poll, None)
            site.add("web/lost")
            holds_for(1, watch.poll, None)
            restart_from_image(site, 20)
            eventually(lambda: has_printed(b'"new"'))
        finally:
            watch.kill()
