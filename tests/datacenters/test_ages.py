"""On a bad link, no reported age is too low, and no local call fails."""

import json
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.drivers import Driver
from libraries.support import TIMEOUT_S
from prove.client import (
    WatchStream,
    to_seconds,
)
from prove.logs import STALE_REMOTE_LOGS

from .readers import http_json, remote_metric
from .sites import Site, Sites, select

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS | STALE_REMOTE_LOGS)]

FAULT_S = 6
WRITES_PER_S = 2
FAULTS = {
    "delayed": lambda link: link.delay(2),
    "throttled": lambda link: link.throttle(500),
    "cut": lambda link: link.cut(),
    "no-responses": lambda link: link.block("west", "east"),
    "no-requests": lambda link: link.block("east", "west"),
}
# Returns an age in seconds, and the number of instances that it applies to.
Probe = Callable[[], tuple[float, int]]


def node_probes(east: Site) -> dict[str, Probe]:
    def listed() -> tuple[float, int]:
        page = east.page("web", "west")
        return to_seconds(page.header.age), len(page.instances)

    def watched() -> tuple[float, int]:
        with WatchStream(east.node, select("web", "any")) as stream:
            snapshot = stream.next()
        return to_seconds(snapshot.header.age), len(snapshot.changes)

    def status() -> tuple[float, int]:
        mirror = east.mirror("west")
        return to_seconds(mirror.age), mirror.instances

    def from_json(page: dict[str, Any]) -> tuple[float, int]:
        return float(page["header"]["age"].removesuffix("s")), len(page["instances"])

    return {
        "List": listed,
        "Watch": watched,
        "status": status,
        "HTTP": lambda: from_json(http_json(east, "/v1/services/web?dc=west")),
        "CLI": lambda: from_json(json.loads(east.cluster.cli("list", "web", "--dc", "west", "-o", "json"))),
        "metrics": lambda: (remote_metric(east, "age_seconds"), int(remote_metric(east, "instances"))),
    }


def library_probe(driver: Driver, name: str) -> tuple[float, int]:
    view = driver.view(name)
    return view["age_ms"] / 1000, len(view["ids"])


@pytest.mark.parametrize("fault", FAULTS)
def test_no_age_is_too_low(sites: Sites, fault: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    written_at, lags_s = [], []

    def write() -> None:
        sites.west.add(f"web/w{len(written_at)}", metadata={"padding": "x" * 1000})
        written_at.append(time.monotonic())

    write()
    sites.sync()
    probes = node_probes(sites.east)
    for kind in ("asyncio", "rust"):
        driver = Driver(kind, tmp_path / f"{kind}.log", **sites.east.variables)
        request.addfinalizer(driver.kill)
        for name in ("west", "any"):
            driver.discover(name, service="web", datacenter=name)
            probes[f"{kind} {name}"] = partial(library_probe, driver, name)

    def sample() -> bool:
        """Checks each age against the oldest missing write. Returns True if none is missing."""
        before = len(lags_s)
        for name, probe in probes.items():
            asked_at = time.monotonic()
            age_s, count = probe()
            if count < len(written_at):
                lags_s.append(asked_at - written_at[count])
                assert age_s >= lags_s[-1], name
        return len(lags_s) == before

    FAULTS[fault](sites.link)
    started_at = time.monotonic()
    while (elapsed_s := time.monotonic() - started_at) < FAULT_S:
        while len(written_at) <= 1 + elapsed_s * WRITES_PER_S:
            write()
        sample()
        sites.east.add("local/a", len(written_at))
        sites.east.position()
    sites.link.heal()
    end = time.monotonic() + TIMEOUT_S
    while not sample():
        assert time.monotonic() < end, "the readers didn't catch up"
    print(f"{len(lags_s)} samples lacked a write, of up to {max(lags_s, default=0):.1f} s ago")
    # Changes keep arriving while only the requests are blocked.
    assert fault == "no-requests" or max(lags_s) > 0.5
