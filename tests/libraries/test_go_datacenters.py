"""The Go library's discoveries of several datacenters share a stream, with TLS and tokens."""

import re
import ssl
import time
from contextlib import closing

import httpx
import pytest

from datacenters.sites import Sites

from .drivers import Driver
from .support import eventually

pytestmark = pytest.mark.full

OPTIONS = {"local": {}, "west": {"datacenter": "west"}, "any": {"datacenter": "any"}}


@pytest.fixture
def sites(harness):
    with closing(Sites(harness, secure=True)) as sites:
        yield sites.start()


def test_datacenters_share_a_stream(sites, tmp_path, request):
    sites.east.add("web/e1")
    sites.west.add("web/w1")
    sites.sync()
    driver = Driver("go", tmp_path / "driver.log", **sites.east.variables)
    request.addfinalizer(driver.kill)
    for name, options in OPTIONS.items():
        driver.discover(name, service="web", **options)

    def lists():
        return [driver.ids(name) for name in OPTIONS]

    def are_current_since(moment):
        elapsed_ms = (time.monotonic() - moment) * 1000
        ages_ms = [driver.view(name)["age_ms"] for name in OPTIONS]
        return all(age_ms is not None and age_ms < elapsed_ms for age_ms in ages_ms)

    assert lists() == [["e1"], ["w1"], ["e1"]]
    sites.east.remove("web/e1")
    sites.west.add("web/w2")
    eventually(lists, [[], ["w1", "w2"], ["w1", "w2"]])
    changed_at = time.monotonic()
    eventually(lambda: are_current_since(changed_at + 2))
    eventually(lambda: event_streams(sites.east), 1)
    sites.east.add("web/e2")
    eventually(lists, [["e2"], ["w1", "w2"], ["e2"]])

    # A filter takes part in the choice of the datacenter.
    sites.west.add("web/w3", version="2", metadata={"a:b": "c"})
    driver.discover("filtered", service="web", datacenter="any", version="2", metadata={"a:b": "c"})
    eventually(lambda: driver.ids("filtered"), ["w3"])
    sites.east.add("web/e3", version="2", metadata={"a:b": "c"})
    eventually(lambda: driver.ids("filtered"), ["e3"])
    assert driver.log.read_text() == ""


def event_streams(site) -> int:
    context = ssl.create_default_context(cafile=site.cluster.client_ca)
    headers = {"Authorization": f"Bearer {site.cluster.token}"}
    page = httpx.get(f"https://{site.server.client_address}/metrics", headers=headers, verify=context)
    return int(re.search(r"^roster_event_streams (\d+)$", page.text, re.MULTILINE)[1])
