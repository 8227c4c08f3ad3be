"""Every copy of the registry reloads when its cluster's disks go back to a snapshot, although the cluster keeps its id
and uses its revisions again."""

import signal

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.support import eventually
from prove.images import roll_back, take_image
from prove.logs import STALE_REMOTE_LOGS

from .agents import RunningAgent

pytestmark = pytest.mark.expected_logs(OUTAGE_LOGS | STALE_REMOTE_LOGS)

RELOADED = ["kept", "new"]


def lose_instance(site, wait_until_seen):
    site.add("web/kept")
    take_image(site.server)
    site.add("web/lost")
    for number in range(5):
        site.add(f"other/{number}")
    wait_until_seen(["kept", "lost"])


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
    restart_from_image(sites.west, further_writes)
    eventually(lambda: sites.east.read("web", "west"), ("west", RELOADED))
    api.agent.process.signal(signal.SIGCONT)
    wait_until_seen(RELOADED)


@pytest.mark.full
@pytest.mark.parametrize("datacenter", [None, "west"])
def test_library_reloads(start_driver, sites, datacenter):
    driver = start_driver((sites.east if datacenter else sites.west).cluster.endpoints)
    driver.discover("d", service="web", **({"datacenter": datacenter} if datacenter else {}))
    lose_instance(sites.west, lambda ids: eventually(lambda: driver.ids("d"), ids))
    driver.pause()
    restart_from_image(sites.west, 20)
    driver.resume()
    eventually(lambda: driver.ids("d"), RELOADED)
