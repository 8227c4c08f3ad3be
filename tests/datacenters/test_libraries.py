"""The libraries' option for a datacenter."""

import asyncio
import math
import time
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest

import roster.httpx
from clients.mounted import OUTAGE_LOGS
from libraries.drivers import COMMANDS, Driver, DriverError
from libraries.support import eventually
from prove.checks import poll
from prove.logs import STALE_REMOTE_LOGS

from .sites import Sites

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS | STALE_REMOTE_LOGS)]


def test_age_belongs_to_the_datacenter_of_the_list(sites: Sites, start_driver: Callable[..., Driver]) -> None:
    sites.east.add("web/e1")
    sites.west.add("web/w1")
    sites.sync()
    sites.link.cut()
    cut_at = time.monotonic()
    driver = start_driver(sites.east.cluster.endpoints)
    driver.discover("any", service="web", datacenter="any")
    driver.discover("plain", service="web")
    assert (driver.origin("any"), driver.origin("plain")) == ({"datacenter": "east"}, {"datacenter": None})
    eventually(lambda: sites.east.read("web", "west", max_age_s=4), "TOO_STALE")

    sites.east.remove("web/e1")
    eventually(lambda: (driver.ids("any"), driver.origin("any")), (["w1"], {"datacenter": "west"}))
    driver.discover("west", service="web", datacenter="west")
    for name in ("any", "west"):
        real_ms = (time.monotonic() - cut_at) * 1000
        assert poll("the age is known", lambda name=name: driver.view(name)["age_ms"], 10) >= real_ms

    sites.east.add("web/e2")
    eventually(lambda: driver.ids("any"), ["e2"])
    eventually(lambda: (driver.view("any")["age_ms"] or math.inf) < 3000)


def test_old_mirror_does_not_delay_the_way_back(sites: Sites, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    sites.west.add("web/w1")
    sites.sync()
    sites.link.cut()
    drivers = {kind: Driver(kind, tmp_path / f"{kind}.log", **sites.east.variables) for kind in COMMANDS}
    for driver in drivers.values():
        request.addfinalizer(driver.kill)
        driver.discover("d", service="web", datacenter="any")
    # This is more than either library accepts from a node.
    eventually(lambda: sites.east.read("web", "west", max_age_s=22), "TOO_STALE")
    for kind, driver in drivers.items():
        assert driver.view("d")["age_ms"] >= 22_000, kind
    sites.east.add("web/e1")
    assert eventually(lambda: [kind for kind, driver in drivers.items() if driver.ids("d") != ["e1"]], []) < 2


def test_list_outlives_its_mirror(
    new_sites: Callable[..., Sites], start_driver: Callable[..., Driver], tmp_path: Path
) -> None:
    sites = new_sites(max_age="3s").start()
    sites.west.add("web/w1")
    sites.sync()
    driver = start_driver(sites.east.cluster.endpoints)
    with pytest.raises(DriverError, match="north is unknown"):
        driver.discover("unknown", service="web", datacenter="north")
    driver.discover("d", service="web", datacenter="west", cache_file=tmp_path / "cache")
    sites.link.cut()
    sites.west.add("web/w2")
    eventually(lambda: sites.east.state("west"), "EXPIRED")
    driver.discover("cached", service="web", datacenter="west", cache_file=tmp_path / "cache")
    assert (driver.ids("d"), driver.view("cached")) == (["w1"], {"ids": ["w1"], "age_ms": None})
    sites.link.heal()
    eventually(lambda: [driver.ids("d"), driver.ids("cached")], [["w1", "w2"]] * 2)


def test_empty_grace_keeps_the_datacenter(sites: Sites, start_driver: Callable[..., Driver]) -> None:
    sites.west.add("web/w1")
    sites.sync()
    driver = start_driver(sites.east.cluster.endpoints)
    driver.discover("d", service="web", datacenter="any", empty_grace_ms=600_000)
    sites.west.remove("web/w1")
    eventually(lambda: driver.view("d")["age_ms"] > 4000)
    assert (driver.ids("d"), driver.origin("d")) == (["w1"], {"datacenter": "west"})


@pytest.mark.usefixtures("environment")
def test_httpx_transports_take_a_datacenter(sites: Sites) -> None:
    sites.east.add("web/e1", 1001)
    sites.west.add("web/w1", 2001)
    sites.sync()
    echo = httpx.MockTransport(lambda request: httpx.Response(200, json=request.url.port))
    options = {"datacenter": "west", "endpoints": sites.east.cluster.endpoints}

    async def get() -> int:
        async with httpx.AsyncClient(transport=roster.httpx.AsyncTransport(echo, **options)) as client:
            return (await client.get("http://web/")).json()

    with httpx.Client(transport=roster.httpx.Transport(echo, **options)) as client:
        assert client.get("http://web/").json() == asyncio.run(get()) == 2001
