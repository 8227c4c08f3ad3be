"""Tests how the Python library starts to watch a key during an outage."""

import asyncio
import json
import math
import stat
import time
from contextlib import ExitStack

import pytest

import roster
from prove.logs import NO_QUORUM_LOGS
from prove.ports import free_port

from .keys_support import Store, encode
from .programs import get
from .support import TIMEOUT_S, eventually

pytestmark = [pytest.mark.expected_logs(NO_QUORUM_LOGS), pytest.mark.usefixtures("environment")]


@pytest.fixture(scope="module")
def shared_cluster(module_harness):
    return module_harness.new_cluster("pair", size=2).start()


@pytest.fixture
def store(cluster):
    return Store(cluster["n1"])


@pytest.fixture
def key(request):
    return request.node.name


@pytest.fixture
def nowhere():
    return f"127.0.0.1:{free_port()}"


def first_value(key, endpoints, **options):
    """Returns the text with which a watch starts, and whether its age is known."""
    with roster.watch(key, endpoints=endpoints, **{"timeout": 4, **options}) as value:
        return value.text, value.age < math.inf


@pytest.mark.parametrize("kind", [pytest.param("sync", marks=pytest.mark.full), "asyncio"])
def test_watch_starts_without_a_quorum_and_catches_up(cluster, store, key, kind):
    store.put({key: "old"})
    cluster["n2"].kill()
    lost_at = time.monotonic()
    with ExitStack() as cleanup:
        if kind == "sync":
            value = cleanup.enter_context(roster.watch(key, endpoints=cluster.endpoints, timeout=4))
        else:
            value = asyncio.run(roster.aio.watch(key, endpoints=cluster.endpoints, timeout=4).__aenter__())
            cleanup.callback(lambda: asyncio.run(value.close()))
        assert value.text == "old"
        assert time.monotonic() - lost_at <= value.age
        cluster.heal()
        store.put({key: "new"})
        eventually(lambda: value.text, "new")
        eventually(lambda: value.age < 3)


def test_cache_file_follows_changes_and_is_private(cluster, store, key, nowhere, tmp_path):
    cache = tmp_path / "cache"
    store.put({key: "first"})
    with roster.watch(key, endpoints=cluster.endpoints, cache_file=cache, timeout=TIMEOUT_S) as value:
        assert first_value(key, nowhere, cache_file=cache) == ("first", False)
        store.put({key: "second"})
        eventually(lambda: encode("second") in cache.read_text())
        store.delete(key)
        eventually(lambda: value.text, None)
    assert first_value(key, nowhere, cache_file=cache) == (None, False)
    assert stat.S_IMODE(cache.stat().st_mode) == 0o600
    assert list(tmp_path.iterdir()) == [cache]


@pytest.mark.full
def test_newer_of_cache_and_stale_value_wins(cluster, store, key, tmp_path):
    cache = tmp_path / "cache"
    store.put({key: "cached"})
    first_value(key, cluster.endpoints, cache_file=cache)
    revision = store.put({key: "stale"})
    cluster["n2"].kill()
    assert first_value(key, cluster.endpoints, cache_file=cache) == ("stale", True)
    # The cache now looks as if it came from a node that was further ahead.
    fields = json.loads(cache.read_text())
    fields["read"]["header"]["revision"] = revision + 1
    cache.write_text(json.dumps(fields))
    with roster.watch(key, endpoints=cluster.endpoints, cache_file=cache) as value:
        assert (value.text, value.age) == ("cached", math.inf)
        cluster.heal()
        eventually(lambda: (value.text, value.age == math.inf), ("stale", False))


@pytest.mark.full
def test_node_without_an_age_cannot_deny_a_key(cluster, store, key):
    store.put({key: "stored"})
    cluster["n2"].kill()
    cluster["n1"].terminate()
    cluster["n1"].start()
    eventually(lambda: "roster_" in get(cluster["n1"].client_port, "/metrics"))
    assert first_value(key, cluster.endpoints) == ("stored", False)
    with pytest.raises(roster.UnavailableError, match="cannot watch absent: timed out"):
        first_value("absent", cluster.endpoints, timeout=2)


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ('{"watched_key": "other", "read": {}}', "another key"),
        ('{"watched_key": "key", "read": {}}', "incomplete"),
        ('{"watched_key": "key", "read": 5}', "incomplete"),
        ('{"watched_key": "key", "re', "Unterminated"),
    ],
)
def test_unusable_cache_file_is_ignored(nowhere, tmp_path, caplog, content, cause):
    (tmp_path / "cache").write_text(content)
    with pytest.raises(roster.UnavailableError, match=nowhere):
        first_value("key", nowhere, cache_file=tmp_path / "cache", timeout=0.1)
    assert "ignoring the cache file" in caplog.text and cause in caplog.text


def test_other_file_is_not_taken_for_a_cache(nowhere, tmp_path):
    (tmp_path / "settings").write_text('{"key": "value"}')
    with pytest.raises(ValueError, match="isn't a cache"):
        first_value("key", nowhere, cache_file=tmp_path / "settings")


def test_timeout_of_a_wait_names_the_outage(cluster, key, nowhere, tmp_path):
    first_value(key, cluster.endpoints, cache_file=tmp_path / "cache", timeout=TIMEOUT_S)

    def message():
        with pytest.raises(TimeoutError) as raised:
            value.wait_for_change(None, timeout=0.05)
        return str(raised.value)

    with roster.watch(key, endpoints=nowhere, cache_file=tmp_path / "cache") as value:
        eventually(lambda: f"cannot connect to {nowhere}" in message())
