"""More scenarios for every library: twins, new addresses, a start without a quorum, filters, and no registration."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from prove.logs import NO_QUORUM_LOGS
from prove.ports import free_port

from .drivers import DriverError, with_sync
from .moving_host import ENDPOINT, NEW, OLD, moving_host
from .names import holds_for
from .support import eventually

pytestmark = pytest.mark.expected_logs(NO_QUORUM_LOGS)

DEFAULT_ID = "127.0.0.1:1"
FENCED = {"state": "failed", "reason": "FENCED"}


def weights(service):
    return [record.weight for record in service.records().values()]


def start_twins(start_driver, service):
    """Returns a driver with the weight 1 that waits, and the one with the weight 2 that has taken its id."""
    first, second = start_driver(service.cluster.endpoints), start_driver(service.cluster.endpoints)
    first.register("r", service=service.name, port=1, weight=1, ttl_ms=2000)
    second.register("r", service=service.name, port=1, weight=2, ttl_ms=4000)
    eventually(lambda: first.state("r")["state"], "registering")
    return first, second


@pytest.mark.parametrize("end", ["close", pytest.param("kill", marks=pytest.mark.full)])
def test_survivor_returns_after_its_twin(start_driver, service, end):
    first, second = start_twins(start_driver, service)
    first.update("r", weight=3)
    assert weights(service) == [2]
    second.close("r") if end == "close" else second.process.kill()
    eventually(lambda: weights(service), [3])
    eventually(lambda: first.state("r")["state"], "registered")
    first.update("r", weight=4)
    eventually(lambda: weights(service), [4])
    first.close("r")
    assert service.records() == {}


@pytest.mark.full
def test_waiting_twin_leaves_its_successor_alone(start_driver, service):
    first, _ = start_twins(start_driver, service)
    before = service.records()
    service.wait_for_renewals(DEFAULT_ID, 2)
    first.drain("r")
    first.close("r")
    assert service.records() == before


@pytest.mark.full
def test_survivor_yields_to_a_later_process_again(start_driver, service):
    first, second = start_twins(start_driver, service)
    second.close("r")
    eventually(lambda: weights(service), [1])
    second.register("again", service=service.name, port=1, weight=2)
    eventually(lambda: first.state("r")["state"], "registering")
    assert weights(service) == [2]


@pytest.mark.full
def test_explicit_id_stays_fenced_after_the_twin(driver, service):
    driver.register("old", service=service.name, port=1, id="a", ttl_ms=2000)
    driver.register("new", service=service.name, port=1, id="a")
    driver.close("new")
    eventually(lambda: driver.state("old"), FENCED)
    assert service.records() == {}


@pytest.mark.full
def test_operators_removal_is_final(driver, service):
    driver.register("r", service=service.name, port=1, ttl_ms=3000)
    service.remove(DEFAULT_ID)
    eventually(lambda: driver.state("r"), FENCED)
    assert service.records() == {}


@pytest.mark.full
def test_detected_address_follows_the_host(start_driver, harness):
    with moving_host(harness) as network:
        with network.host.entered():
            driver = start_driver(ENDPOINT)
        # The old record must not have to expire.
        driver.register("default", service="web", port=1, ttl_ms=600_000)
        driver.register("named", service="web", port=2, id="named", ttl_ms=3000)
        for address in (NEW, OLD):
            network.move_to(address)
            network.wait_until_serving({f"{address}:1": address, "named": address})
        driver.close("default")
        network.wait_until_serving({"named": OLD})


@pytest.mark.full
def test_new_address_does_not_undo_the_fencing_of_an_explicit_id(start_driver, harness):
    """An explicit id therefore keeps its incarnation when the address changes."""
    with moving_host(harness) as network:
        with network.host.entered():
            driver = start_driver(ENDPOINT)
        driver.register("r", service="web", port=1, id="a", ttl_ms=3000)
        network.move_to(None)
        successor = ["--address", "successor", "--permanent", "--incarnation", str(time.time_ns())]
        network.cli("register", "web/a", *successor).check_returncode()
        network.move_to(NEW)
        eventually(lambda: driver.state("r"), FENCED)
        network.wait_until_serving({"a": "successor"})


@pytest.mark.full
@pytest.mark.parametrize("fault", ["kill", "pause"])
@with_sync
def test_discovery_starts_without_a_quorum(driver, cluster, service, fault):
    service.server = cluster["n3"]
    service.add("a", 1)
    assert list(service.records()) == ["a"]
    for server in cluster.others("n3"):
        getattr(server, fault)()
    lost_at = time.monotonic()
    driver.discover("d", service=service.name)
    elapsed_ms = (time.monotonic() - lost_at) * 1000
    view = driver.view("d")
    assert view["ids"] == ["a"]
    assert view["age_ms"] >= elapsed_ms - 100
    cluster.heal()
    eventually(lambda: service.add("b", 2), None)
    eventually(lambda: driver.ids("d"), ["a", "b"])


def test_filters_select_instances(driver, service):
    service.add("a", 1, tags=["blue", "fast"], version="1", metadata={"tier": "gold"})
    service.add("b", 2, tags=["blue"], version="2", metadata={"tier": "free"})
    driver.discover("tags", service=service.name, tags=["blue", "fast"])
    driver.discover("version", service=service.name, version="2")
    driver.discover("metadata", service=service.name, metadata={"tier": "gold"})
    assert [driver.ids(name) for name in ("tags", "version", "metadata")] == [["a"], ["b"], ["a"]]
    service.update("a", version="2")
    eventually(lambda: driver.ids("version"), ["a", "b"])


@pytest.mark.full
def test_cache_file_of_another_service_or_filter_is_ignored(driver, start_driver, service, tmp_path):
    cache, nowhere = tmp_path / "cache", f"127.0.0.1:{free_port()}"
    service.add("a", 1, version="1")
    driver.discover("d", service=service.name, cache_file=cache, version="1")
    eventually(cache.exists)
    selectors = [{"service": "other", "version": "1"}, {"service": service.name, "version": "2"}]
    with ThreadPoolExecutor(len(selectors)) as pool:
        attempts = [pool.submit(start_driver(nowhere).discover, "d", cache_file=cache, **it) for it in selectors]
    for attempt in attempts:
        with pytest.raises(DriverError):
            attempt.result()


@with_sync
def test_registration_can_be_turned_off(start_driver, cluster, service):
    driver = start_driver(cluster.endpoints, ROSTER_REGISTER="Off")
    driver.register("r", service=service.name, port=1)
    driver.update("r", weight=7)
    driver.drain("r")
    assert service.records() == {}
    driver.close("r")


@pytest.mark.full
def test_address_does_not_move_to_loopback(start_driver, harness):
    with moving_host(harness) as network:
        with network.host.entered():
            driver = start_driver(f"{ENDPOINT},127.0.0.1:7400")
        driver.register("r", service="web", port=1, id="a", ttl_ms=2000)
        network.move_to(None)
        network.wait_until_serving({})
        network.move_to(NEW)
        network.wait_until_serving({"a": NEW})


@pytest.mark.full
def test_drained_twin_does_not_return(start_driver, service):
    first, second = start_twins(start_driver, service)
    first.drain("r")
    second.close("r")
    holds_for(3, service.records, {})


@pytest.mark.full
def test_newer_cache_file_wins_over_a_stale_list(start_driver, cluster, service, tmp_path):
    service.server = cluster["n3"]
    service.add("old", 1)
    assert list(service.records()) == ["old"]
    cluster.proxy.isolate("n3", ["n1", "n2"])
    service.avoid(cluster["n3"])
    cluster.wait_ready(["n1", "n2"])
    service.add("new", 2)
    start_driver(service.server.client_address).discover("d", service=service.name, cache_file=tmp_path / "cache")
    for server in cluster.others("n3"):
        server.kill()
    restarted = start_driver(cluster.endpoints)
    restarted.discover("d", service=service.name, cache_file=tmp_path / "cache")
    assert restarted.ids("d") == ["new", "old"]


@pytest.mark.full
@pytest.mark.timed
def test_newest_stale_list_wins(start_driver, cluster, service):
    service.server = cluster["n1"]
    service.add("old", 1)
    assert list(service.records()) == ["old"]
    cluster.proxy.isolate("n1", ["n2", "n3"])
    cluster.wait_ready(["n2", "n3"])
    service.server = cluster["n3"]
    service.add("new", 2)
    holds_for(2, lambda: sorted(service.records()), ["new", "old"])
    cluster["n2"].kill()
    driver = start_driver(cluster.endpoints)
    driver.discover("d", service=service.name)
    assert driver.ids("d") == ["new", "old"]
