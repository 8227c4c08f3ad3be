"""The JSON gateway."""

import json
import subprocess
from contextlib import closing
from unittest.mock import ANY

import pytest

from clients.support import lock_out_anonymous_callers
from manual.examples import example
from prove.checks import poll
from prove.logs import REJECTED_CALL_LOGS

from .client import Client, b64, under

HEADER = {"cluster_id": ANY, "member_id": ANY, "revision": ANY, "raft_term": ANY}


def test_version_and_health(etcd):
    version = etcd.http("/version")
    assert version == {"etcdserver": etcd.call("Status").version, "etcdcluster": version["etcdserver"][:4] + "0"}
    assert etcd.http("/health")["health"] == "true"


@pytest.mark.parametrize("prefix", ["/v3", "/v3beta"])
def test_keys(etcd, key, prefix):
    name = b64(key)
    put = {"key": name, "value": b64(b"\xff\xfe"), "unknown": None}
    compare = {"key": name, "target": "CREATE", "createRevision": 0}
    txn = {"compare": [compare], "success": [{"requestPut": put}]}
    response = etcd.http(f"{prefix}/kv/txn", txn)
    assert response == {"header": HEADER, "succeeded": True, "responses": [{"response_put": {"header": ANY}}]}
    assert etcd.http(f"{prefix}/kv/txn", txn) == {"header": HEADER}
    revision = response["header"]["revision"]
    kv = {"key": name, "create_revision": revision, "mod_revision": revision, "version": "1", "value": "//4="}
    found = etcd.http(f"{prefix}/kv/range", {"key": name, "sort_order": 1, "limit": "5"})
    assert found == {"header": HEADER, "kvs": [kv], "count": "1"}
    deleted = etcd.http(f"{prefix}/kv/deleterange", {"key": name, "prev_kv": True})
    assert deleted == {"header": HEADER, "deleted": "1", "prev_kvs": [kv]}


def test_example_in_the_manual(etcd):
    script = example("docs/use/etcd.md", "gateway").replace("127.0.0.1:7400", f"--noproxy '*' {etcd.address}")
    output = subprocess.check_output(["sh", "-ec", script], text=True)
    assert '"value":"Ymx1ZQ=="' in output and '"health":"true"' in output


def test_leases(etcd, key):
    lease = {"header": HEADER, "ID": "77", "TTL": "600"}
    assert etcd.http("/v3/lease/grant", {"ID": 77, "TTL": 600}) == lease
    etcd.call("Put", key=key, lease=77)
    with etcd.open("/v3/lease/keepalive", b'{"ID": 77}{"ID": "78"}\n') as lines:
        assert list(map(json.loads, lines)) == [{"result": lease}, {"result": {"header": HEADER, "ID": "78"}}]
    described = etcd.http("/v3/kv/lease/timetolive", {"ID": 77, "keys": True})
    assert described == {**lease, "TTL": ANY, "grantedTTL": "600", "keys": [b64(key)]}
    assert {"ID": "77"} in etcd.http("/v3/lease/leases", b"")["leases"]
    etcd.http("/v3/lease/revoke", {"ID": 77})
    assert etcd.http("/v3/lease/timetolive", {"ID": 77})["TTL"] == "-1"
    message = "etcdserver: requested lease not found"
    assert etcd.http("/v3/lease/revoke", {"ID": 77}, status=404) == {"error": message, "message": message, "code": 5}


def test_members_and_status(etcd, key):
    etcd.call("Put", key=key)
    status = etcd.http("/v3/maintenance/status", {})
    names = {"header", "version", "dbSize", "dbSizeInUse", "leader", "raftIndex", "raftTerm", "raftAppliedIndex"}
    assert set(status) == names
    member = {"ID": status["leader"], "name": ANY, "peerURLs": [ANY], "clientURLs": [f"http://{etcd.address}"]}
    assert etcd.http("/v3/cluster/member/list", {})["members"] == [member]
    etcd.http("/v3/maintenance/alarm", {"action": "GET"})


def test_watch(etcd, key):
    with etcd.open("/v3/watch", {"create_request": {"key": b64(key), "filters": []}}) as lines:
        assert json.loads(next(lines)) == {"result": {"header": HEADER, "created": True}}
        kv = {"key": b64(key), "mod_revision": ANY}
        etcd.call("Put", key=key)
        assert json.loads(next(lines))["result"]["events"] == [{"kv": {**kv, "create_revision": ANY, "version": "1"}}]
        etcd.call("DeleteRange", key=key)
        assert json.loads(next(lines))["result"]["events"] == [{"type": "DELETE", "kv": kv}]


def test_large_values_are_written_and_watched(etcd, key):
    value = b64(b"x" * ((1536 << 10) - 200))
    for suffix in (b"/a", b"/b"):
        etcd.http("/v3/kv/put", {"key": b64(key + suffix), "value": value})
    create = {"key": b64(key + b"/"), "range_end": b64(key + b"0"), "prev_kv": True}
    with etcd.open("/v3/watch", {"create_request": create}) as lines:
        next(lines)
        etcd.call("DeleteRange", **under(key))
        events = json.loads(next(lines))["result"]["events"]
    assert [event["prev_kv"]["value"] == value for event in events] == [True, True]


def test_waiter_for_a_lock_times_out(etcd, key):
    held = etcd.http("/v3/lock/lock", {"name": b64(key)})
    assert etcd.http("/v3/lock/lock", {"name": b64(key)}, {"Grpc-Timeout": "1S"}, status=504)["code"] == 4
    etcd.http("/v3/lock/unlock", {"key": held["key"]})
    poll("no candidate is left", lambda: etcd.call("Range", **under(key)).count == 0, 30)


@pytest.mark.parametrize("body", [b"{", b"[]", {}, {"key": "not base64"}, {"key": "YQ==", "sort_target": "CREAT"}])
def test_bad_input(etcd, body):
    assert etcd.http("/v3/kv/range", body, status=400)["code"] == 3


def test_errors_name_their_cause(roster):
    for path, body, status, text in [
        ("/v3alpha/kv/range", {"key": "not base64"}, 400, "key: invalid base64"),
        ("/v3/kv/range", None, 405, "use POST"),
        ("/v2/keys/a", None, 404, "use version 3"),
        ("/v3/auth/user/add", {}, 501, "roster auth token"),
        ("/v3/lease/keepalive", b"{}" * 1001, 400, "at most 1000 messages"),
    ]:
        assert text in str(roster.http(path, body, status=status))


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_web_pages_cannot_write(roster, key):
    put = {"key": b64(key)}
    for origin in ("null", "http://page.example"):
        for kind in ("text/plain", "application/x-www-form-urlencoded", "text/plain; application/json"):
            roster.http("/v3/kv/put", put, {"Origin": origin, "Content-Type": kind}, status=415)
    rebound = {"Host": "page.example", "Content-Type": "application/json"}
    assert "--allowed-host" in roster.http("/v3/kv/put", put, rebound, status=403)["message"]
    roster.http("/v3/kv/put", put, {**rebound, "Authorization": "other"}, status=403)
    roster.http("/v3/kv/put", put, {**rebound, "Authorization": "roster_made_up"}, status=401)
    roster.http("/v3/auth/authenticate", {}, {**rebound, "Authorization": "roster_made_up"}, status=403)
    assert roster.call("Range", key=key).count == 0


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_tokens(harness):
    cluster = lock_out_anonymous_callers(harness.new_cluster("tokens", size=1).start())
    password = cluster.create_token("app", "--write-keys", "app/*")
    put = {"key": b64(b"app/a"), "value": b64(b"x" * 5000)}
    with closing(Client(cluster["n1"].client_address)) as client:
        assert client.http("/v3/kv/put", put, status=400)["error"] == "etcdserver: user name is empty"
        assert "authentication failed" in client.http("/v3/auth/authenticate", {"password": "x"}, status=400)["error"]
        token = client.http("/v3/auth/authenticate", {"name": "app", "password": password})["token"]
        headers = {"Authorization": token}
        for form in (headers, {"Authorization": f"Bearer {token}"}, {"Grpc-Metadata-Token": token}):
            client.http("/v3/kv/put", put, form)
        client.http("/v3/lock/lock", {"name": b64(b"app/lock")}, headers)
        other = {"name": b64(b"other"), "key": b64(b"other/1"), "leader": {"key": b64(b"other/1")}}
        election = [f"election/{name}" for name in ("campaign", "proclaim", "leader", "observe", "resign")]
        for path in ("kv/put", "lock/lock", "lock/unlock", *election):
            assert "etcdserver: permission denied" in str(client.http(f"/v3/{path}", other, headers, status=403))
        with client.open("/v3/watch", {"create_request": {"key": put["key"]}}, headers) as lines:
            next(lines)
            cluster.cli("auth", "token", "revoke", "app")
            assert [json.loads(line)["error"]["message"] for line in lines] == ["etcdserver: invalid auth token"]
