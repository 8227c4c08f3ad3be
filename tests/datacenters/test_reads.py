"""Each interface reads a remote datacenter, and fails over to it."""

import json
import re
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.support import TIMEOUT_S, eventually
from prove.checks import poll
from prove.client import WatchStream, expect_error, list_pages, stale_read
from prove.logs import REJECTED_CALL_LOGS, STALE_REMOTE_LOGS
from prove.runner import Harness
from prove.stubs import pb

from .readers import Assignments, http_json, open_readers, remote_metric, wait_for_ports
from .sites import Sites, select

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS | STALE_REMOTE_LOGS)]

FAILOVER_MAX_S = 2


@pytest.fixture
def secure(new_sites: Callable[..., Sites]) -> Sites:
    sites = new_sites(secure=True, imports="prod/*").start()
    sites.east.add("prod/web/e1", 1001)
    sites.west.add("prod/web/w1", 2001)
    sites.sync()
    return sites


def test_each_interface_follows_the_remote(harness: Harness, secure: Sites) -> None:
    before = secure.east.position()
    with ExitStack() as cleanup:
        readers = open_readers(harness, cleanup, secure.east, "west")
        wait_for_ports(readers, 2001)
        secure.west.add("prod/web/w2", 2002)
        wait_for_ports(readers, 2001, 2002)
        secure.west.remove("prod/web/w1")
        wait_for_ports(readers, 2002)
    assert secure.east.position() == before
    assert secure.east.page("prod/web", "west").position == secure.west.position()
    assert secure.east.read("prod/web", None) == ("", ["e1"])
    assert secure.east.read("prod/web", "east") == secure.west.read("prod/web", "east") == ("east", ["e1"])


@pytest.mark.timed
def test_each_interface_fails_over_and_back(harness: Harness, secure: Sites) -> None:
    east = secure.east
    down = partial(east.add, status=pb.Instance.DOWN)
    with ExitStack() as cleanup:
        readers = open_readers(harness, cleanup, east, "any")
        wait_for_ports(readers, 1001)
        for leave in (east.remove, down, partial(east.add, weight=0)):
            leave("prod/web/e1")
            over_s = wait_for_ports(readers, 2001)
            east.add("prod/web/e1", 1001)
            back_s = wait_for_ports(readers, 1001)
            print(f"{len(readers)} readers: over in {over_s:.2f} s, back in {back_s:.2f} s")
            assert max(over_s, back_s) < FAILOVER_MAX_S


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_local_grants_apply_to_remote_services(secure: Sites) -> None:
    east = secure.east
    east.server.node = east.node.with_token(east.cluster.create_token("reader", "--read", "prod/web"))
    assert east.read("prod/web", "west") == ("west", ["w1"])
    assert east.read("prod/db", "west") == east.read("prod/db", "any") == "NOT_ALLOWED"
    denied = Assignments(east, "prod/db@west")
    eventually(lambda: bool(denied.errors))
    assert denied.updates == []


def test_status_describes_the_mirror(secure: Sites) -> None:
    east = secure.east
    secure.west.add("staging/web/hidden")
    secure.sync()
    assert re.search(r"west +CURRENT .* 1 +prod/\*", east.cluster.cli("datacenters"))
    expected = {"name": "west", "state": "CURRENT", "instances": "1", "importedServices": "prod/*", "maxAge": "300s"}
    for status in (http_json(east, "/v1/datacenters"), json.loads(east.cluster.cli("datacenters", "-o", "json"))):
        [remote] = status["remotes"]
        assert status["local"] == "east"
        assert remote.items() >= expected.items()
    assert (remote_metric(east, "usable"), remote_metric(east, "instances")) == (1, 1)
    assert 0 < remote_metric(east, "age_seconds") < 10


@pytest.mark.expected_logs({"xDS client requested an invalid name": "the test does that"})
def test_unknown_or_unimported_names_are_invalid(secure: Sites) -> None:
    east = secure.east
    secure.west.add("web/hidden")
    secure.sync()
    for datacenter, text in {"north": "north is unknown", "west": "prod/* are imported"}.items():
        assert east.read("web", datacenter) == "INVALID_FIELD"
        expect_error(WatchStream(east.node, select("web", datacenter)).next, "INVALID_ARGUMENT", "INVALID_FIELD")
        assert text in http_json(east, f"/v1/services/web?dc={datacenter}", 400)["message"]
        assert text in poll("xDS reports an error", Assignments(east, f"web@{datacenter}").errors.copy, TIMEOUT_S)[0]
    assert east.read("web", "any") == ("east", [])


def test_ambiguous_requests_are_invalid(sites: Sites) -> None:
    two_services, two_values, two_matches, negated = (select("web", "any") for _ in range(4))
    two_services.services.names.append("db")
    two_values.matches[0].values.append("west")
    two_matches.matches.extend(select("web", "west").matches)
    negated.matches[0].op = pb.Match.NOT_IN
    selectors = [two_services, two_values, two_matches, negated, select("web", ""), select("web", "a.b")]
    linearizable = pb.ListRequest(selector=select("web", "west"))
    for request in [linearizable, *(pb.ListRequest(selector=it, read=stale_read()) for it in selectors)]:
        expect_error(partial(sites.east.node.registry.List, request), "INVALID_ARGUMENT", "INVALID_FIELD")


@pytest.mark.parametrize("datacenter", ["west", "any"])
def test_pages_keep_their_datacenter_and_revision(sites: Sites, datacenter: str) -> None:
    for id in "abcde":
        sites.west.add(f"web/{id}")
    sites.sync()
    remaining = list_pages(sites.east.node, select("web", datacenter), stale_read(), page_size=2)
    first = next(remaining)
    sites.west.remove("web/d")
    sites.east.add("web/local")
    sites.sync()
    pages = [first, *remaining]
    assert [instance.key.id for page in pages for instance in page.instances] == list("abcde")
    assert [(page.datacenter, page.position) for page in pages] == [("west", first.position)] * 3


def test_failover_prefers_current_mirrors_in_order(new_sites: Callable[..., Sites]) -> None:
    sites = new_sites(north=1).start()
    east = sites.east
    for port, site in enumerate(sites, start=1):
        site.add("web/a", port)
    sites["north"].add("web/duplicate", 2)
    assignments = Assignments(east, "web@any")
    eventually(assignments.latest, {0: [1], 1: [2], 2: [3]})
    east.remove("web/a")
    eventually(assignments.latest, {0: [2], 1: [3]})
    assert east.read("web", "any")[0] == "west"

    sites.link.cut()
    eventually(lambda: east.read("web", "any", max_age_s=3)[0], "north")
    assert east.read("web", "any")[0] == "west"
    eventually(lambda: east.state("west"), "STALE")
    assert east.read("web", "any")[0] == "north"
    eventually(lambda: {priority: set(ports) for priority, ports in assignments.latest().items()}, {0: {2, 3}})


def test_lost_local_quorum_moves_no_traffic(new_sites: Callable[..., Sites]) -> None:
    sites = new_sites(east=2).start()
    sites.east.add("web/e1")
    sites.east.cluster.wait_ready()
    sites.east.cluster["n2"].kill()
    sites.west.add("web/w1")
    eventually(lambda: sites.east.read("web", "any", max_age_s=3), ("west", ["w1"]))
    assert sites.east.read("web", "any") == ("east", ["e1"])
