"""The scenarios that every client library must pass. Each runs once for each library."""

import time
from collections import Counter

import pytest

from prove.client import batch_register, new_instance
from prove.logs import NO_QUORUM_LOGS, REJECTED_CALL_LOGS
from prove.operations import Authority, replace_file, restore
from prove.peer_proxy import slow_link
from prove.stubs import pb

from .drivers import DriverError, with_sync
from .support import Service, eventually

pytestmark = pytest.mark.expected_logs(NO_QUORUM_LOGS)

FAILOVER_S = 3.0
# A drain gives up after 5 s, and a call without that limit after 10 s.
DRAIN_MAX_S = 7.0


def state(driver, name):
    return driver.state(name)["state"]


def age_ms(driver, name):
    age = driver.view(name)["age_ms"]
    return float("inf") if age is None else age


def identity(record):
    """Returns what changes if an instance expires or is registered again."""
    return record.create_revision, record.mod_revision, record.lease_id


# Registration.


@with_sync
def test_registered_instance_is_discovered_until_closed(driver, service):
    driver.discover("d", service=service.name)
    assert driver.ids("d") == []
    with pytest.raises(DriverError, match=service.name):
        driver.pick("d", count=1)

    started_at = time.time_ns()
    assert driver.register("r", service=service.name, port=8080) == {"id": "127.0.0.1:8080"}
    assert state(driver, "r") == "registered"
    record = service.records()["127.0.0.1:8080"]
    assert started_at <= record.incarnation <= time.time_ns()
    assert record.ttl.seconds == 15
    eventually(lambda: driver.ids("d"), ["127.0.0.1:8080"])
    assert driver.pick("d", count=1) == {"addresses": ["127.0.0.1:8080"]}
    assert driver.view("d")["age_ms"] is not None

    driver.close("r")
    assert service.records() == {}
    eventually(lambda: driver.ids("d"), [])
    driver.close("d")
    eventually(service.watchers, {})


@with_sync
def test_update_changes_the_record(driver, service):
    driver.register("r", service=service.name, port=1, id="a", weight=5, zone="z")
    driver.discover("d", service=service.name)
    driver.update("r", weight=7)
    eventually(lambda: service.records()["a"].weight, 7)
    driver.update("r", status="down")
    eventually(lambda: driver.ids("d"), [])
    driver.update("r", status="up")
    eventually(lambda: driver.ids("d"), ["a"])
    assert (service.records()["a"].weight, service.records()["a"].zone) == (7, "z")


@with_sync
def test_invalid_record_is_an_error(driver, service):
    with pytest.raises(DriverError, match="(?i)ttl"):
        driver.register("r", service=service.name, port=1, ttl_ms=500)
    with pytest.raises(DriverError, match="zone"):
        driver.register("r", service=service.name, port=1, zone="z" * 300)
    assert service.records() == {}


def test_namespace_comes_from_the_environment(start_driver, cluster, service):
    service.add("default", 1)
    driver = start_driver(cluster.endpoints, ROSTER_NAMESPACE="other", ROSTER_CA="", ROSTER_TOKEN_FILE="")
    driver.register("r", service=service.name, port=2, id="other")
    driver.discover("d", service=service.name)
    assert driver.ids("d") == ["other"]
    assert list(service.records()) == ["default"]


def test_operators_change_survives_renewals(driver, service):
    driver.register("r", service=service.name, port=1, id="a", ttl_ms=4000)
    service.update("a", weight=3)
    changed = service.records()["a"]
    service.wait_for_renewals("a", 1)
    assert service.records()["a"] == changed


def test_revoked_lease_is_replaced(driver, service):
    driver.register("r", service=service.name, port=1, id="a", ttl_ms=2000)
    driver.update("r", weight=7)
    eventually(lambda: service.records()["a"].weight, 7)
    service.revoke_lease("a")
    eventually(lambda: [record.weight for record in service.records().values()], [7])


@with_sync
def test_later_process_fences_the_earlier_one(start_driver, cluster, service):
    old, new = start_driver(cluster.endpoints), start_driver(cluster.endpoints)
    old.register("r", service=service.name, port=1, id="a", ttl_ms=2000)
    new.register("r", service=service.name, port=2, id="a")
    record = service.records()["a"]
    eventually(lambda: old.state("r"), {"state": "failed", "reason": "FENCED"})
    old.close("r")
    assert service.records() == {"a": record}


def test_process_paused_beyond_its_ttl_registers_again(driver, service):
    driver.register("r", service=service.name, port=1, id="a", ttl_ms=1000)
    driver.pause()
    eventually(service.records, {})
    driver.resume()
    eventually(lambda: list(service.records()), ["a"])
    eventually(lambda: state(driver, "r"), "registered")


@with_sync
def test_drain_takes_the_instance_out_of_service(driver, service):
    driver.register("r", service=service.name, port=1, id="a")
    driver.discover("d", service=service.name)
    service.watched_server()
    driver.drain("r")
    record = service.records()["a"]
    assert (record.status, record.HasField("drain")) == (pb.Instance.DRAINING, False)
    eventually(lambda: driver.ids("d"), [])

    driver.close("r")
    driver.register("next", service=service.name, port=1, id="a")
    assert service.statuses() == {"a": "UP"}


@pytest.mark.timed
def test_watchers_have_seen_a_finished_drain(start_driver, cluster, service):
    owner, caller = start_driver(cluster.endpoints), start_driver(cluster.endpoints)
    owner.register("r", service=service.name, port=1, id="a")
    caller.discover("d", service=service.name)
    break_clients_node(service, hang)
    started_at = time.monotonic()
    owner.drain("r")
    assert caller.ids("d") == []
    assert time.monotonic() - started_at < DRAIN_MAX_S


@pytest.mark.timed
def test_drain_without_a_quorum_is_bounded(driver, cluster, service):
    driver.register("r", service=service.name, port=1, id="a")
    for server in cluster:
        server.pause()
    started_at = time.monotonic()
    try:
        driver.drain("r")
    except DriverError as error:
        print(error)
    assert time.monotonic() - started_at < DRAIN_MAX_S


@pytest.mark.full
def test_many_registrations_stay_alive(driver, service):
    for port in range(1, 501):
        driver.register(f"r{port}", service=service.name, port=port, ttl_ms=5000)
    before = service.records()
    assert len(before) == 500
    service.wait_for_renewals("127.0.0.1:500", 7)
    assert service.records() == before


# Balancing.


def test_round_robin_takes_turns(driver, service):
    for port in (1, 2, 3):
        service.add(f"i{port}", port, weight=port)
    service.add("down", 4, status=pb.Instance.DOWN)
    service.add("weightless", 5, weight=0)
    driver.discover("d", service=service.name, policy="round_robin")
    ports = driver.ports("d", 9)
    assert sorted(ports[:3]) == [1, 2, 3]
    assert ports == ports[:3] * 3


def test_default_policy_follows_the_weights(driver, service):
    service.add("light", 1, weight=100)
    service.add("heavy", 2, weight=300)
    driver.discover("d", service=service.name)
    # The margin is more than 11 standard deviations, so no seed is needed.
    assert Counter(driver.ports("d", 10_000))[1] == pytest.approx(2500, abs=500)


@with_sync
def test_least_load_avoids_a_busy_instance(driver, service):
    service.add("busy", 1)
    driver.discover("d", service=service.name, policy="least_load")
    driver.pick("d", count=3, then="hold")
    service.add("idle", 2)
    eventually(lambda: driver.ids("d"), ["busy", "idle"])
    assert set(driver.ports("d", 100)) == {2}
    driver.release("d")
    assert set(driver.ports("d", 100)) == {1, 2}


@pytest.mark.parametrize("policy", ["round_robin", "weighted", "least_load"])
def test_preferred_zone_spills_over(driver, service, policy):
    service.add("near", 1, zone="a")
    service.add("far", 2, zone="b")
    driver.discover("d", service=service.name, policy=policy, zone="a")
    assert set(driver.ports("d", 100)) == {1}
    driver.pick("d", count=1, then="refuse")
    assert set(driver.ports("d", 100)) == {2}
    service.update("near", version="2")
    eventually(lambda: set(driver.ports("d", 100)), {1})
    service.remove("near")
    eventually(lambda: set(driver.ports("d", 100)), {2})


def test_port_is_chosen_by_name(driver, service):
    service.add("both", 0, ports=[pb.Port(name="http", number=1), pb.Port(name="grpc", number=2, address="::1")])
    service.add("http-only", 3)
    driver.discover("first", service=service.name, policy="round_robin")
    driver.discover("named", service=service.name, policy="round_robin", port_name="grpc")
    assert sorted(driver.ports("first", 2)) == [1, 3]
    assert driver.pick("named", count=2) == {"addresses": ["[::1]:2", "[::1]:2"]}


def test_refusing_instance_is_skipped_unless_all_are(driver, service):
    service.add("i1", 1)
    service.add("i2", 2)
    driver.discover("d", service=service.name, policy="round_robin")
    [refused] = driver.ports("d", 1, then="refuse")
    assert set(driver.ports("d", 10)) == {1, 2} - {refused}
    driver.pick("d", count=1, then="refuse")
    assert set(driver.ports("d", 10)) == {1, 2}


@pytest.mark.full
def test_refusing_instance_returns_after_five_seconds(driver, service):
    service.add("i1", 1)
    service.add("i2", 2)
    driver.discover("d", service=service.name, policy="round_robin")
    started_at = time.monotonic()
    driver.pick("d", count=1, then="refuse")
    eventually(lambda: set(driver.ports("d", 2)), {1, 2})
    assert 4.9 < time.monotonic() - started_at < 8


# Discovery.


def test_empty_grace_keeps_the_last_list(driver, service):
    service.add("a", 1)
    driver.discover("plain", service=service.name)
    driver.discover("short", service=service.name, empty_grace_ms=300)
    driver.discover("long", service=service.name, empty_grace_ms=600_000)
    service.remove("a")
    removed_at = time.monotonic()
    eventually(lambda: driver.ids("plain") + driver.ids("short"), [])
    assert driver.ports("long", 1) == [1]
    assert (time.monotonic() - removed_at) * 1000 <= age_ms(driver, "long")
    service.add("b", 2)
    eventually(lambda: driver.ids("long"), ["b"])


@pytest.mark.full
def test_age_grows_only_during_the_empty_grace(driver, service):
    service.add("a", 1)
    driver.discover("d", service=service.name, empty_grace_ms=6000)
    service.remove("a")
    eventually(lambda: age_ms(driver, "d") > 5000)
    assert driver.ids("d") == ["a"]
    eventually(lambda: driver.ids("d"), [])
    eventually(lambda: age_ms(driver, "d") < 3000)


# With the race detector, Go needs a good part of its default timeout to decode the pages.
@pytest.mark.timed
def test_list_with_several_pages_is_complete(driver, service):
    for batch in range(6):
        batch_register(service.server.node, [new_instance(service.name, f"{batch}-{i}") for i in range(1000)])
    driver.discover("d", service=service.name)
    assert len(driver.ids("d")) == 6000


@with_sync
def test_cache_file_bridges_an_outage_at_start(start_driver, harness, tmp_path):
    cluster = harness.new_cluster("single", size=1).start()
    service, cache = Service(cluster, "web"), tmp_path / "web.cache"
    service.add("first", 1)
    running = start_driver(cluster.endpoints)
    running.discover("d", service="web", cache_file=cache)
    service.add("second", 2)
    eventually(lambda: cache.exists() and b"second" in cache.read_bytes())

    cluster["n1"].kill()
    killed_at = time.monotonic()
    started = start_driver(cluster.endpoints)
    started.discover("d", service="web", cache_file=cache, policy="round_robin")
    assert started.view("d") == {"ids": ["first", "second"], "age_ms": None}
    assert sorted(started.ports("d", 2)) == [1, 2]
    assert running.ids("d") == ["first", "second"]
    assert (time.monotonic() - killed_at) * 1000 <= age_ms(running, "d")

    cluster.heal()
    service.remove("first")
    eventually(lambda: [running.ids("d"), started.ids("d")], [["second"], ["second"]])
    eventually(lambda: started.view("d")["age_ms"] is not None)


def test_damaged_cache_file_is_replaced(driver, service, tmp_path):
    cache = tmp_path / "cache"
    service.add("first", 1)
    driver.discover("d", service=service.name, cache_file=cache)
    driver.close("d")
    cache.write_bytes(cache.read_bytes()[:25])
    driver.discover("d", service=service.name, cache_file=cache)
    assert driver.ids("d") == ["first"]
    eventually(lambda: b"first" in cache.read_bytes())


def test_other_file_is_not_overwritten_by_a_cache(driver, service, tmp_path):
    settings = tmp_path / "settings.json"
    settings.write_text('{"port": 8080}')
    with pytest.raises(DriverError, match="isn't a cache"):
        driver.discover("d", service=service.name, cache_file=settings)
    assert settings.read_text() == '{"port": 8080}'


# Failures of nodes.


def kill(cluster, server):
    server.kill()


def hang(cluster, server):
    server.pause()


def cut_off(cluster, server):
    cluster.proxy.isolate(server.name, [other.name for other in cluster.others(server.name)])


def break_clients_node(service, fault):
    """Makes the client's node a follower and applies the fault, so that no election adds to the time of a failover."""
    server = service.watched_server()
    if service.cluster.leader() is server:
        service.cluster.cli("cluster", "transfer")
        service.cluster.wait_ready()
    assert service.watched_server() is server
    service.avoid(server)
    fault(service.cluster, server)


@with_sync
def test_client_leaves_a_killed_node(driver, service):
    driver.register("r", service=service.name, port=1, id="a")
    driver.discover("d", service=service.name)
    before = service.records()["a"]
    server = service.watched_server()
    service.avoid(server)
    server.kill()
    eventually(lambda: service.add("b", 2), None)
    eventually(lambda: driver.ids("d"), ["a", "b"])
    assert identity(service.records()["a"]) == identity(before)
    driver.close("r")
    assert list(service.records()) == ["b"]


@pytest.mark.parametrize("fault", [kill, hang, cut_off])
@pytest.mark.timed
def test_failover_takes_three_seconds_and_leaves_no_gap(driver, service, fault):
    driver.register("r", service=service.name, port=1, id="a", ttl_ms=4000)
    driver.discover("d", service=service.name)
    before = service.records()["a"]
    break_clients_node(service, fault)
    failed_at = time.monotonic()
    service.add("b", 2)
    eventually(lambda: driver.ids("d"), ["a", "b"])
    assert time.monotonic() - failed_at < FAILOVER_S
    service.wait_for_renewals("a", 4)
    assert identity(service.records()["a"]) == identity(before)
    assert age_ms(driver, "d") < 3000


@pytest.mark.full
@pytest.mark.parametrize("fault", [kill, hang, cut_off])
def test_renewals_leave_a_failed_node_without_a_watch(driver, cluster, service, fault):
    driver.register("r", service=service.name, port=1, id="a", ttl_ms=4000)
    driver.discover("d", service=service.name)
    server = service.watched_server()
    driver.close("d")
    before = service.records()["a"]
    service.avoid(server)
    fault(cluster, server)
    cluster.wait_ready([service.server.name])
    service.wait_for_renewals("a", 4)
    assert identity(service.records()["a"]) == identity(before)


@pytest.mark.full
def test_lease_and_list_survive_a_lost_quorum(driver, cluster, service):
    driver.register("r", service=service.name, port=1, id="a", ttl_ms=5000)
    driver.discover("d", service=service.name)
    before = service.records()["a"]
    for server in cluster.others(service.server.name):
        server.kill()
    eventually(lambda: state(driver, "r"), "lost")
    eventually(lambda: age_ms(driver, "d") > 10_000)
    assert driver.ports("d", 1) == [1]
    cluster.heal()
    eventually(lambda: state(driver, "r"), "registered")
    eventually(lambda: age_ms(driver, "d") < 3000)
    assert identity(service.records()["a"]) == identity(before)


@pytest.mark.timed
def test_patience_ends_when_the_cluster_has_recovered(driver, cluster, service):
    driver.register("r", service=service.name, port=1, id="a")
    driver.discover("d", service=service.name)
    for server in cluster:
        server.pause()
    eventually(lambda: age_ms(driver, "d") > 10_000)
    cluster.heal()
    eventually(lambda: age_ms(driver, "d") < 3000)
    # They span the highest patience, for which the responses must be prompt.
    service.wait_for_renewals("a", 5)
    break_clients_node(service, hang)
    failed_at = time.monotonic()
    service.add("b", 2)
    eventually(lambda: driver.ids("d"), ["a", "b"])
    assert time.monotonic() - failed_at < FAILOVER_S


@pytest.mark.full
def test_large_change_arrives_over_a_slow_link(start_driver, harness):
    cluster = harness.new_cluster("single", size=1)
    with slow_link(cluster["n1"].client_port, bytes_per_s=100_000) as endpoint:
        # Otherwise, the client would learn the direct address.
        cluster["n1"].flags["client_advertise_addr"] = endpoint
        cluster.start()
        driver = start_driver(endpoint)
        driver.discover("d", service="web")
        # One message of 300 kB takes longer than a silent node is given at first.
        records = [new_instance("web", f"i{i}", metadata={"padding": "x" * 3000}) for i in range(100)]
        batch_register(cluster["n1"].node, records)
        eventually(lambda: len(driver.ids("d")), 100)
        eventually(lambda: age_ms(driver, "d") < 3000)


@pytest.mark.full
def test_client_learns_other_members(start_driver, cluster, service):
    driver = start_driver(cluster["n1"].client_address)
    driver.discover("d", service=service.name)
    # Nothing shows that a client has learned the members, which it does after about a second.
    driver.register("r", service=service.name, port=1, id="a", ttl_ms=4000)
    service.wait_for_renewals("a", 3)
    service.avoid(cluster["n1"])
    cluster["n1"].kill()
    eventually(lambda: service.add("b", 2), None)
    eventually(lambda: driver.ids("d"), ["a", "b"])


@pytest.mark.full
def test_restored_cluster_gets_the_current_record(start_driver, harness, tmp_path):
    cluster = harness.new_cluster("original", size=1).start()
    driver = start_driver(cluster.endpoints)
    driver.register("r", service="web", port=1, id="a", ttl_ms=3000)
    driver.discover("d", service="web")
    cluster.cli("snapshot", "save", tmp_path / "backup")
    driver.update("r", weight=7)
    Service(cluster, "web").add("after-backup", 2)
    eventually(lambda: driver.ids("d"), ["a", "after-backup"])
    eventually(lambda: Service(cluster, "web").records()["a"].weight, 7)
    cluster["n1"].kill()

    restored = harness.new_cluster("restored", size=1)
    restored["n1"].client_port = cluster["n1"].client_port
    service = Service(restore(restored, tmp_path / "backup"), "web")
    eventually(lambda: {id: record.weight for id, record in service.records().items()}, {"a": 7})
    eventually(lambda: driver.ids("d"), ["a"])


@pytest.mark.full
def test_forgotten_node_of_the_old_cluster_does_not_bring_its_list_back(start_driver, harness, tmp_path):
    original = harness.new_cluster("original").start()
    Service(original, "web").add("old", 1)
    original.cli("snapshot", "save", tmp_path / "backup")
    original["n1"].kill()
    original["n2"].kill()
    restored = restore(harness.new_cluster("restored", size=1), tmp_path / "backup")
    Service(restored, "web").add("new", 2)
    Service(restored, "web").remove("old")

    driver = start_driver(f"{restored.endpoints},{original['n3'].client_address}")
    driver.discover("d", service="web")
    restored["n1"].kill()
    eventually(lambda: age_ms(driver, "d") > 5000)
    assert driver.ids("d") == ["new"]


# Security.


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
@with_sync
def test_tls_and_tokens(start_driver, harness, tmp_path):
    cluster = Authority(harness.new_dir("ca")).secure(harness.new_cluster("secure", size=1)).start()
    service = Service(cluster, "web")
    old, new = cluster.create_token("old", "--write", "web"), cluster.create_token("new", "--write", "web")
    ca, token_file = tmp_path / "ca-with-bom.crt", tmp_path / "token"
    ca.write_text(cluster.client_ca.read_text(), encoding="utf-8-sig")
    token_file.write_text(old + "\r\n", encoding="utf-8-sig")

    with pytest.raises(DriverError, match="TOKEN_INVALID"):
        start_driver(cluster.endpoints, ROSTER_CA=ca).discover("d", service="web")
    fixed = start_driver(cluster.endpoints, ROSTER_CA=ca, ROSTER_TOKEN=old)
    fixed.register("r", service="web", port=1, id="fixed", ttl_ms=2000)
    with pytest.raises(DriverError, match="NOT_ALLOWED"):
        fixed.register("other", service="other", port=1)
    with pytest.raises(DriverError, match="NOT_ALLOWED"):
        fixed.discover("other", service="other")

    rotating = start_driver(cluster.endpoints, ROSTER_CA=ca, ROSTER_TOKEN_FILE=token_file)
    rotating.register("r", service="web", port=2, id="rotating", ttl_ms=4000)
    rotating.discover("d", service="web")
    replace_file(token_file, new.encode())
    cluster.cli("auth", "token", "revoke", "old")
    eventually(lambda: fixed.state("r"), {"state": "failed", "reason": "TOKEN_INVALID"})
    service.remove("fixed")
    eventually(lambda: rotating.ids("d"), ["rotating"])
    service.wait_for_renewals("rotating", 1)


@pytest.mark.full
@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_forbidden_lease_does_not_stop_the_others(start_driver, harness, tmp_path):
    cluster = Authority(harness.new_dir("ca")).secure(harness.new_cluster("secure", size=1)).start()
    token_file = tmp_path / "token"
    token_file.write_text(cluster.create_token("both", "--write", "web", "--write", "db"))
    driver = start_driver(cluster.endpoints, ROSTER_CA=cluster.client_ca, ROSTER_TOKEN_FILE=token_file)
    web, db = Service(cluster, "web"), Service(cluster, "db")
    for service in (web, db):
        driver.register(service.name, service=service.name, port=1, id="a", ttl_ms=4000)
    before = web.records()
    replace_file(token_file, cluster.create_token("one", "--write", "web").encode())
    cluster.cli("auth", "token", "revoke", "both")
    eventually(db.records, {})
    assert web.records() == before
