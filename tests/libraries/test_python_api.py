"""Tests what only the Python library's API has, in this process."""

import asyncio
import gc
import os
import re
import socket
import threading
import time
from contextlib import ExitStack

import pytest

import roster
from prove.checks import http_get
from prove.logs import NO_QUORUM_LOGS
from prove.peer_proxy import slow_link
from prove.ports import free_port
from roster import _thread

from .programs import get
from .support import Service, eventually


@pytest.fixture(autouse=True)
def configured(environment, cluster):
    environment.setenv("ROSTER_ENDPOINTS", cluster.endpoints)


def test_all_fields_reach_the_discovery(service):
    fields = {"weight": 5, "region": "r", "zone": "z", "version": "1", "metadata": {"版本": "1"}}
    with (
        roster.register(service.name, ports={"http": 1, "grpc": 2}, address="[::1]", tags=["t"], **fields) as me,
        roster.discover(service.name, port="grpc") as discovery,
    ):
        ports = (roster.Port("http", 1), roster.Port("grpc", 2))
        revision = service.records()[me.id].mod_revision
        assert discovery.instances == (
            roster.Instance(me.id, "::1", ports, tags=frozenset("t"), mod_revision=revision, **fields),
        )
        assert f"{discovery.pick()}" == "[::1]:2"
    with pytest.raises(roster.Error, match="closed"):
        discovery.pick()
    with pytest.raises(roster.Error, match="closed"):
        me.update(weight=1)


def test_update_replaces_only_the_owners_values(service):
    with roster.register(service.name, id="a", tags=["old"], metadata={"old": "1"}) as me:
        service.update("a", weight=3, add_tags=["operator"])
        me.update(tags=["new"], metadata={"new": "1"})
        record = service.records()["a"]
        assert (record.weight, sorted(record.tags), dict(record.metadata)) == (3, ["new", "operator"], {"new": "1"})


def test_rejected_update_keeps_the_registration(service):
    with roster.register(service.name, id="a") as me:
        with pytest.raises(roster.RejectedError, match="version") as raised:
            me.update(version="v" * 300)
        assert (raised.value.reason, me.state) == ("INVALID_FIELD", "registered")
        service.revoke_lease("a")
        me.update(version="2")
        assert service.records()["a"].version == "2"


def test_operators_deregistration_is_final(service):
    with roster.register(service.name, id="a") as me:
        service.remove("a")
        with pytest.raises(roster.RejectedError, match="FENCED"):
            me.update(weight=1)
        assert (me.state, me.error.reason, me.drain()) == ("failed", "FENCED", False)


def test_unavailable_cluster_is_named_after_the_timeout():
    endpoints = f"127.0.0.1:{free_port()}"
    for function in (roster.register, roster.discover):
        with pytest.raises(roster.UnavailableError, match=f"web.* within 0.3 s: .*{endpoints}"):
            function("web", endpoints=endpoints, timeout=0.3)


def test_registration_without_waiting_follows_the_cluster(harness):
    cluster = harness.new_cluster("late", size=1)
    with roster.register("web", id="a", endpoints=cluster.endpoints, wait=False, timeout=0.1) as me:
        assert me.state == "registering"
        with pytest.raises(roster.UnavailableError):
            me.update(weight=7)
        service = Service(cluster.start(), "web")
        eventually(lambda: [record.weight for record in service.records().values()], [7])


@pytest.mark.full
def test_first_list_arrives_over_a_slow_link(harness):
    cluster = harness.new_cluster("single", size=1)
    with slow_link(cluster["n1"].client_port, bytes_per_s=100_000) as endpoint:
        cluster["n1"].flags["client_advertise_addr"] = endpoint
        service = Service(cluster.start(), "web")
        for number in range(100):
            service.add(f"i{number}", 1, metadata={"padding": "x" * 3000})
        with roster.discover("web", endpoints=endpoint, timeout=60) as web:
            assert len(web.instances) == 100


@pytest.mark.full
def test_leases_are_renewed_together(service):
    def calls():
        total = 0
        for server in service.cluster:
            with http_get(f"http://{server.client_address}/metrics") as page:
                counts = re.findall(r'(?m)^roster_requests_total.*"Leases/Renew".* (\d+)$', page.read().decode())
            total += sum(map(int, counts))
        return total

    with ExitStack() as registrations:
        for port in range(1, 101):
            registrations.enter_context(roster.register(service.name, port=port, ttl=3))
        before = calls()
        service.wait_for_renewals("127.0.0.1:1", 3)
        assert 0 < calls() - before < 20


def test_unused_discovery_ends_its_watch(service):
    discovery = roster.discover(service.name)
    service.watched_server()
    del discovery
    gc.collect()
    eventually(service.watchers, {})


def test_closing_leaves_no_task(service):
    async def main():
        async with roster.aio.register(service.name, port=1), roster.aio.discover(service.name):
            pass
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await roster.aio.register(service.name, port=1, endpoints=f"127.0.0.1:{free_port()}")
        async with asyncio.timeout(30):
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)
        return len(asyncio.all_tasks())

    assert asyncio.run(main()) == 1


def test_admin_socket_is_an_endpoint(cluster, service):
    with roster.register(service.name, id="a", address="web-1", endpoints=f"unix:{cluster['n1'].data_dir}/admin.sock"):
        assert service.statuses() == {"a": "UP"}


def test_values_may_come_from_the_environment(service):
    with roster.register(service.name, port="8080", ttl="1m30s", status="UP", weight=" 5\n", wait="True") as me:
        record = service.records()["127.0.0.1:8080"]
        assert (record.ttl.seconds, record.weight, service.statuses()) == (90, 5, {me.id: "UP"})


@pytest.mark.timed
@pytest.mark.parametrize("function", [roster.register, roster.discover])
def test_hung_node_takes_only_the_timeout(function):
    with socket.create_server(("127.0.0.1", free_port())) as hung:
        started_at = time.monotonic()
        with pytest.raises(roster.UnavailableError, match="cannot .* within 1.5 s"):
            function("web", endpoints=f"127.0.0.1:{hung.getsockname()[1]}", timeout=1.5)
        assert time.monotonic() - started_at < 2


@pytest.mark.full
@pytest.mark.parametrize("function", [roster.register, roster.discover])
def test_call_ends_although_the_thread_is_blocked(service, function):
    released = threading.Event()

    async def block():
        released.wait(20)

    _thread.submit(block())
    try:
        with pytest.raises(roster.UnavailableError, match="thread is blocked"):
            function(service.name, timeout=0.1)
    finally:
        released.set()


def test_frozen_list_is_reported_once(service, caplog):
    async def start():
        return await roster.aio.discover(service.name)

    discovery = asyncio.run(start())
    assert discovery.instances == discovery.instances == ()
    assert caplog.text.count("is frozen") == 1


@pytest.mark.full
@pytest.mark.expected_logs(NO_QUORUM_LOGS)
def test_stale_list_beats_the_cache_only_with_an_age(harness, tmp_path):
    cluster = harness.new_cluster("pair", size=2).start()
    service, cache = Service(cluster, "web"), tmp_path / "cache"

    def start(name="web", **options):
        with roster.discover(name, endpoints=cluster.endpoints, timeout=4, **options) as discovery:
            return [instance.id for instance in discovery.instances], discovery.age is not None

    service.add("a", 1)
    start(cache_file=cache)
    service.add("b", 2)
    cluster["n2"].kill()
    # A node's age is an upper bound, so a cache file from a moment ago could be the newer one.
    os.utime(cache, (0, 0))
    assert start(cache_file=cache) == (["a", "b"], True)
    # A node that restarts without a quorum doesn't know its age.
    cluster["n1"].terminate()
    cluster["n1"].start()
    eventually(lambda: "roster_" in get(cluster["n1"].client_port, "/metrics"))
    assert start() == (["a", "b"], False)
    assert start(cache_file=cache) == (["a"], False)
    with pytest.raises(roster.UnavailableError):
        start("empty")
