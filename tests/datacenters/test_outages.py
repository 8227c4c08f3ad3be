"""A mirror ages while its cluster is out of reach, and recovers by itself."""

import math
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.support import TIMEOUT_S, eventually
from prove.alarms import expect_cleared, expect_raised, find_alarm
from prove.checks import poll
from prove.client import WatchStream, expect_error, to_seconds
from prove.cluster import run_cli
from prove.logs import REJECTED_CALL_LOGS, STALE_REMOTE_LOGS
from prove.operations import Authority, rotate_ca
from prove.runner import Harness
from prove.stubs import pb

from .readers import Assignments, collect, http_json, open_readers, ports_after, remote_metric, wait_for_ports
from .sites import Sites, select

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS | STALE_REMOTE_LOGS)]

WEST = ("west", ["w1"])


def start(sites: Sites) -> Sites:
    sites.start().west.add("web/w1", 2001)
    sites.sync()
    return sites


def assert_recovers(sites: Sites) -> None:
    sites.west.add("web/w2", 2002)
    eventually(lambda: sites.east.read("web", "west"), ("west", ["w1", "w2"]))
    eventually(lambda: (sites.east.state("west"), sites.east.mirror("west").error), ("CURRENT", ""))


def test_cut_raises_the_alarm_after_30_s(new_sites: Callable[..., Sites]) -> None:
    sites = start(new_sites())
    east = sites.east
    sites.link.cut()
    poll("the alarm", lambda: find_alarm(east.server, "REMOTE_STALE"), TIMEOUT_S, 0.2)
    assert 30 <= remote_metric(east, "age_seconds") < 40
    expect_raised(east.server, "REMOTE_STALE", "west")
    east.cluster.cli("health", "--ready", "--timeout", "20s")
    assert east.state("west") == "STALE"
    assert east.mirror("west").error
    assert east.read("web", "west") == east.read("web", "any") == WEST
    assert east.read("web", "west", max_age_s=20) == "TOO_STALE"
    sites.link.heal()
    assert_recovers(sites)
    expect_cleared(east.server, "REMOTE_STALE")


def test_expired_mirror_is_never_an_empty_list(new_sites: Callable[..., Sites]) -> None:
    sites = start(new_sites(max_age="4s"))
    east = sites.east
    assignments = Assignments(east, "web@west")
    eventually(assignments.latest, {0: [2001]})
    with WatchStream(east.node, select("web", "west")) as named, WatchStream(east.node, select("web", "any")) as either:
        assert named.next().datacenter == either.next().datacenter == "west"
        sites.link.cut()
        expect_error(lambda: named.until(lambda it: it.kind != pb.WatchResponse.PROGRESS), "UNAVAILABLE", "TOO_STALE")
        assert either.until(lambda it: it.datacenter == "east").reset.reason == pb.Reset.OTHER_CLUSTER
    assert (east.state("west"), remote_metric(east, "usable")) == ("EXPIRED", 0)
    assert (east.read("web", "west"), east.read("web", "any")) == ("TOO_STALE", ("east", []))
    assert http_json(east, "/v1/services/web?dc=west", 503)["reason"] == "TOO_STALE"
    late = Assignments(east, "web@west")
    result = run_cli(east.cluster.binary, east.cluster.endpoints, "resolve", "web", "--dc", "west", "--timeout", "1s")
    assert result.returncode > 0 and "datacenter west" in result.stderr, result
    assert (assignments.updates, late.updates) == ([{0: [2001]}], [])
    sites.link.heal()
    assert_recovers(sites)
    eventually(lambda: [assignments.latest(), late.latest()], [{0: [2001, 2002]}] * 2)


def test_mirror_needs_only_a_remote_quorum(new_sites: Callable[..., Sites]) -> None:
    sites = start(new_sites(west=3, max_age="4s"))
    west = sites.west.cluster
    [followed] = [server for server in west if server.metric("roster_watches")]
    followed.kill()
    killed_at = time.monotonic()
    eventually(lambda: time.monotonic() - to_seconds(sites.east.mirror("west").age) > killed_at)
    next(server for server in west if server.alive).kill()
    eventually(lambda: sites.east.read("web", "west"), "TOO_STALE")
    sites.east.cluster.cli("health", "--ready", "--timeout", "20s")
    west.heal()
    assert_recovers(sites)


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_revoked_token_is_replaced_without_a_restart(new_sites: Callable[..., Sites]) -> None:
    sites = start(new_sites(secure=True, max_age="4s"))
    sites.west.cluster.cli("auth", "token", "revoke", "east")
    eventually(lambda: sites.east.read("web", "west"), "TOO_STALE")
    assert "token" in sites.east.mirror("west").error
    sites.east.cluster.cli("health", "--ready", "--timeout", "20s")
    token_file = sites.east.remotes["west"]["token-file"]
    narrow = sites.west.cluster.create_token("narrow", "--read", "prod/*")
    token_file.write_text(narrow)
    eventually(lambda: "narrow" in sites.east.mirror("west").error)
    assert narrow not in sites.east.server.output() + sites.east.mirror("west").error
    sites.issue_token(sites.east, sites.west)
    assert_recovers(sites)


def test_ca_is_reloaded(harness: Harness, new_sites: Callable[..., Sites]) -> None:
    sites = start(new_sites(secure=True))
    authority = Authority(harness.new_dir("new-ca"))
    rotate_ca(sites.west.cluster, sites.west.authority, authority)
    sites.west.kill()
    sites.west.start()
    eventually(lambda: "certificate" in sites.east.mirror("west").error)
    shutil.copy(authority.certificate, sites.east.remotes["west"]["ca"])
    assert_recovers(sites)


def test_restart_during_a_cut_is_not_ready(new_sites: Callable[..., Sites]) -> None:
    sites = start(new_sites(max_age="8s"))
    east = sites.east
    east.add("db/e1")
    sites.link.cut()
    east.kill()
    east.start()
    assignments = Assignments(east, "web@any")
    assert east.read("web", "west") == east.read("web", "any") == "NOT_READY"
    assert east.read("db", "any") == ("east", ["e1"])
    assert (east.state("west"), remote_metric(east, "age_seconds")) == ("LOADING", math.inf)
    east.cluster.cli("health", "--ready", "--timeout", "20s")
    assert assignments.updates == []
    eventually(lambda: (east.read("web", "any"), assignments.latest()), (("east", []), {}))
    assert east.read("web", "west") == "NOT_READY"
    sites.link.heal()
    assert_recovers(sites)


def test_each_interface_follows_a_restore(harness: Harness, sites: Sites) -> None:
    backup = harness.root / "backup"
    sites.west.add("prod/web/w1", 2001)
    sites.west.cluster.cli("snapshot", "save", backup)
    sites.west.add("prod/web/w2", 2002)
    sites.sync()
    with ExitStack() as cleanup:
        readers = open_readers(harness, cleanup, sites.east, "west")
        wait_for_ports(readers, 2001, 2002)
        sites.west.restore(backup)
        wait_for_ports(readers, 2001)
        sites.west.add("prod/web/w3", 2003)
        wait_for_ports(readers, 2001, 2003)


def test_running_watches_do_not_wait_for_an_unread_remote(new_sites: Callable[..., Sites]) -> None:
    east = new_sites().east
    east.start()
    east.add("web/e1", 2001)
    assignments = Assignments(east, "web@any")
    watched = collect(east.node.registry.Watch(pb.WatchRequest(selector=select("web", "any"))))
    eventually(lambda: (assignments.latest(), ports_after(watched)), ({0: [2001]}, [2001]))
    east.remove("web/e1")
    eventually(lambda: (assignments.latest(), ports_after(watched)), ({}, []))


def test_watch_does_not_return_to_a_replaced_cluster(harness: Harness, sites: Sites) -> None:
    sites.west.cluster.cli("snapshot", "save", harness.root / "backup")
    sites.link.cut()
    sites.west.restore(harness.root / "backup")
    eventually(lambda: to_seconds(sites.east.mirror("west").age) > 2)
    request = pb.WatchRequest(selector=select("web", "west"), after=sites.west.position())
    expect_error(lambda: next(sites.east.node.registry.Watch(request)), "UNAVAILABLE", "NOT_READY")
