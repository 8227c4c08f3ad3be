"""The tests with the fixture `kv` also run against a real Consul."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from clients.agent import Agent
from clients.support import lock_out_anonymous_callers
from manual.examples import read_pages
from prove.checks import poll
from prove.logs import REJECTED_CALL_LOGS

from ..etcd.client import Client as EtcdClient
from ..outside import start_consul
from .client import Client, operation, start_agent


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("keys").start()


@pytest.fixture(scope="module")
def roster(module_harness, cluster):
    return start_agent(module_harness, cluster)[1]


@pytest.fixture(scope="module", params=["roster", pytest.param("consul", marks=pytest.mark.full)])
def kv(request, module_harness, roster):
    return roster if request.param == "roster" else Client(start_consul(module_harness)[0])


def test_values_and_flags_are_read_back(kv):
    value = bytes(range(256)) * 2048
    assert kv.put(f"read/caf%C3%A9%20a+b?flags={2**64 - 1}", value)
    assert kv.call("GET", "kv/read/caf%C3%A9%20a+b?raw").body == value
    (entry,) = kv.call("GET", "kv/read/?recurse").json()
    assert (entry["Key"], entry["Flags"]) == ("read/café a+b", 2**64 - 1)
    assert kv.call("PUT", "kv/read/large", value + b"x").status == 413
    assert kv.call("GET", "kv//read/a?raw").headers["Location"] == "/v1/kv/read/a?raw"


def test_long_lists_are_complete(kv):
    keys = [f"many/{number // 700}/{number:04}" for number in range(2112)]
    for start in range(0, len(keys), 64):
        kv.call("PUT", "txn", [operation("set", key) for key in keys[start : start + 64]]).json()
    assert [entry["Key"] for entry in kv.call("GET", "kv/many?recurse").json()] == keys
    assert kv.call("GET", "kv/many/?keys&separator=/").json() == [f"many/{number}/" for number in range(4)]


def test_concurrent_writers_lose_no_update(kv):
    def increment(number):
        assert kv.put("hot", str(number))
        while True:
            entry = kv.entry("counter") or {"Flags": 0, "ModifyIndex": 0}
            if kv.put(f"counter?cas={entry['ModifyIndex']}&flags={entry['Flags'] + 1}"):
                return

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(increment, range(40)))
    assert kv.entry("counter")["Flags"] == 40


@pytest.mark.parametrize("query", ["wait/a?", "wait/?recurse&", "wait/?keys&"])
def test_blocking_query_ends_only_for_its_keys(kv, query):
    kv.put("wait/a", "first")
    kv.put("wait/b")
    index = kv.call("GET", f"kv/{query}").index
    kv.put("wait/a", "first")
    kv.put("unrelated", query)
    assert kv.call("GET", f"kv/{query}index={index}&wait=200ms").index == index
    with ThreadPoolExecutor() as pool:
        for method in ("PUT", "DELETE", "PUT"):
            waiting = pool.submit(kv.call, "GET", f"kv/{query}index={index}")
            kv.call(method, "kv/wait/a", "second").json()
            assert waiting.result().index > index
            assert kv.call("GET", f"kv/{query}index={index}").body == waiting.result().body
            index = waiting.result().index


@pytest.mark.parametrize("behavior", ["release", "delete"])
def test_end_of_a_session_starts_the_lock_delay(kv, behavior):
    long, short, other = (kv.session(Behavior=behavior, LockDelay=delay) for delay in ("60s", "300ms", "0s"))
    assert kv.put(f"{behavior}/long?acquire={long}&flags=7") and kv.put(f"{behavior}/short?acquire={short}")
    assert not kv.put(f"{behavior}/long?acquire={other}")
    held = kv.entry(f"{behavior}/long")
    kv.destroy(long)
    kv.destroy(short)
    entry = kv.entry(f"{behavior}/long")
    if behavior == "delete":
        assert entry is None
    else:
        assert (entry.get("Session"), entry["Flags"], entry["LockIndex"]) == (None, 7, 1)
        assert entry["ModifyIndex"] > held["ModifyIndex"]
    poll("the short delay ends", lambda: kv.put(f"{behavior}/short?acquire={other}"), 30)
    assert not kv.put(f"{behavior}/long?acquire={other}")
    assert kv.call("PUT", f"kv/free?acquire={long}").body.startswith(b"invalid session")


@pytest.mark.parametrize("action", ["fail", "deregister"])
def test_session_ends_with_its_check(kv, action):
    kv.call("PUT", "agent/check/register", {"Name": action, "TTL": "1h", "Status": "passing"})
    session = kv.session(Checks=["serfHealth", action])
    assert kv.has_session(session)
    kv.call("PUT", f"agent/check/{action}/{action}")
    poll("the session ends", lambda: not kv.has_session(session), 30)
    assert kv.call("PUT", "session/create", {"Checks": [action]}).status == 500


def test_transaction_replaces_a_tree_or_nothing(kv):
    for key in ("tree/a", "tree/b", "tree/c"):
        kv.put(key, "old")
    replace = [operation("delete-tree", "tree/"), operation("set", "tree/b", "new"), operation("get-tree", "tree/")]
    failed = kv.call("PUT", "txn", [*replace, operation("get", "tree/a")])
    assert (failed.status, json.loads(failed.body)["Errors"][0]["OpIndex"]) == (409, 3)
    assert len(kv.call("GET", "kv/tree/?keys").json()) == 3
    _, result = kv.call("PUT", "txn", replace).json()["Results"]
    assert kv.call("GET", "kv/tree/?recurse").json() == [result["KV"]]
    assert result["KV"]["CreateIndex"] == result["KV"]["ModifyIndex"]


@pytest.mark.parametrize("size", [600_000, 8_000_000])
def test_oversized_value_has_the_error_that_terraform_expects(roster, size):
    reply = roster.call("PUT", "kv/state", bytes(size))
    assert reply.status == 413 and b"too large" in reply.body


def test_transaction_deletes_large_values(roster):
    for number in range(34):
        roster.put(f"large/{number}", bytes(512 << 10))
    roster.call("PUT", "txn", [operation("delete", f"large/{number}") for number in range(34)]).json()
    assert roster.call("GET", "kv/large/?keys").status == 404


def test_put_of_the_same_value_removes_a_lease(roster, cluster):
    etcd = EtcdClient(cluster["n1"].client_address)
    etcd.call("Put", key=b"leased", value=b"same", lease=etcd.grant())
    assert roster.put("leased", "same")
    assert etcd.call("Range", key=b"leased").kvs[0].lease == 0


def test_session_ends_with_its_key(roster, cluster):
    session = roster.session()
    assert roster.put(f"orphan?acquire={session}")
    cluster.cli("kv", "delete", f"/consul/sessions/{session}")
    poll("the lock is free", lambda: "Session" not in roster.entry("orphan"), 30)


def test_largest_transaction_runs(roster):
    session = roster.session()
    locks = [operation("lock", f"wide/{number}", Session=session) for number in range(128)]
    assert len(roster.call("PUT", "txn", locks).json()["Results"]) == 128
    assert roster.call("PUT", "txn", [*locks, locks[0]]).status == 413


def test_keys_are_rosters_except_those_with_a_slash(roster, cluster):
    session = roster.session()
    roster.put("shared?flags=5", "from consul")
    assert cluster.cli("kv", "get", "shared") == "from consul"
    cluster.cli("kv", "put", "shared", "from roster")
    cluster.cli("kv", "put", "/registry/secret", "kept")
    assert (roster.call("GET", "kv/shared?raw").body, roster.entry("shared")["Flags"]) == (b"from roster", 5)
    assert roster.call("GET", "kv/%2Fregistry/secret").status == 400
    assert roster.call("DELETE", "kv/?recurse").json()
    assert roster.call("GET", "kv/?keys").json() == []
    assert cluster.cli("kv", "get", "/registry/secret") == "kept" and roster.has_session(session)


@pytest.mark.parametrize(
    ("path", "body", "cause"),
    [
        ("kv/a?cas=x", "", "cas"),
        ("kv/a?flags=-1", "", "flags"),
        ("kv/a?cas=1&acquire=b", "", "Conflicting"),
        ("kv/a//b", "", "slash"),
        ("txn", [{"Node": {"Verb": "get"}}], "only KV"),
        ("txn", [operation("sett", "a")], "sett"),
        ("txn", [operation("set", "a", Value="not base64")], "base64"),
        ("session/create", {"TLL": "10s"}, "TLL"),
    ],
)
def test_bad_input_names_its_cause(roster, path, body, cause):
    reply = roster.call("PUT", path, body)
    assert reply.status == 400 and cause in reply.body.decode()


def test_keys_need_their_setting(harness, cluster):
    client = Client(Agent(harness, cluster.endpoints, name="plain").start().address("consul"))
    for method, path in [("GET", "kv/a"), ("DELETE", "kv/a"), ("PUT", "txn"), ("PUT", "session/create")]:
        reply = client.call(method, path)
        assert reply.status == 400 and b"--keys" in reply.body


@pytest.mark.expected_logs(REJECTED_CALL_LOGS | {"cannot read ZooKeeper's keys": "the agent has no grant for them"})
def test_callers_token_decides(harness, tmp_path):
    cluster = lock_out_anonymous_callers(harness.new_cluster("tokens", size=1).start())
    grants = ["--write-keys", "team/*", "--write-keys", "/consul/sessions/*"]
    (tmp_path / "token").write_text(cluster.create_token("agent", "--read", "*", "--read-keys", "public/*", *grants))
    _, anonymous = start_agent(harness, cluster, "--token-file", tmp_path / "token")
    team = Client(anonymous.address, cluster.create_token("team", *grants))
    session = team.session(TTL="10s")
    assert team.put(f"team/lock?acquire={session}") and team.call("PUT", f"session/renew/{session}").json()
    assert team.call("GET", "kv/public/a").status == 403
    assert Client(anonymous.address, "an-old-consul-token").call("GET", "kv/public/a").status == 403
    for method, path in [("GET", "kv/team/lock"), ("DELETE", "kv/public/a"), ("PUT", f"session/destroy/{session}")]:
        assert anonymous.call(method, path).status == 403
    cluster.cli("auth", "token", "revoke", "team")
    assert team.call("GET", "kv/team/lock").status == 403


def test_metrics_count_responses(roster):
    def metrics():
        lines = roster.call("GET", "/metrics").body.decode().splitlines()
        return dict(line.rsplit(" ", 1) for line in lines if not line.startswith("#"))

    name = 'roster_agent_consul_responses_total{status="4xx"}'
    before = int(metrics()[name])
    assert roster.entry("missing") is None
    after = metrics()
    assert int(after[name]) == before + 1
    assert after["roster_agent_ready"] == "1" and int(after['roster_agent_connections{protocol="consul"}']) >= 1
    texts = (" ".join(after), re.sub(r"\| With `--client-tls`.*", "", read_pages("docs/reference/metrics.md")))
    served, documented = (set(re.findall(r"roster_agent_\w+", text)) for text in texts)
    assert served == documented
