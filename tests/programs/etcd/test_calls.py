"""Ranges, watches and errors over gRPC."""

import queue
import re
import socket
import subprocess
from contextlib import closing

import h2.connection
import h2.events
import pytest

from prove.logs import NO_QUORUM_LOGS

from .client import TIMEOUT_S, Client, b64, error_of, under

pytestmark = pytest.mark.expected_logs(NO_QUORUM_LOGS)

LARGE_VALUE = b"x" * ((1536 << 10) - 200)
AUTHORITIES = ["#initially=[127.0.0.1:1]", f"#initially=[{'127.0.0.1:1;' * 30}]", "http://[::1]:2379", "https://a:1"]


def put_all(client, key, values):
    keys = [b"%s/%02d" % (key, number) for number in range(len(values))]
    for name, value in zip(keys, values, strict=True):
        client.call("Put", key=name, value=value)
    return keys


def test_pages_list_more_than_one_response_holds(etcd, key):
    keys = put_all(etcd, key, [LARGE_VALUE] * 12)
    request = {**under(key), "limit": 500}
    page = etcd.call("Txn", success=[{"request_range": request}]).responses[0].response_range
    found = [kv.key for kv in page.kvs]
    assert (page.count, page.more) == (12, len(found) < 12)
    while page.more:
        page = etcd.call("Range", **{**request, "key": found[-1] + b"\0"})
        found += [kv.key for kv in page.kvs]
    assert found == keys


@pytest.mark.parametrize(
    ("target", "order"), [("VALUE", [1, 3, 0, 2]), ("VERSION", [0, 1, 2, 3]), ("KEY", [3, 2, 1, 0])]
)
def test_descending_sort_keeps_ties_in_key_order(etcd, key, target, order):
    keys = put_all(etcd, key, [b"a", b"b", b"a", b"b"])
    found = etcd.call("Range", **under(key), sort_order="DESCEND", sort_target=target)
    assert [keys.index(kv.key) for kv in found.kvs] == order


@pytest.mark.parametrize("fragment", [False, True])
def test_watch_of_the_largest_value(etcd, key, fragment):
    start = etcd.call("Put", key=key, value=LARGE_VALUE).header.revision
    watch = etcd.watch(key=key, start_revision=start, prev_kv=True, fragment=fragment)
    assert len(next(watch).events[0].kv.value) == len(LARGE_VALUE)
    etcd.call("Put", key=key, value=LARGE_VALUE)
    response = next(watch)
    assert not response.fragment
    assert [len(it.kv.value + it.prev_kv.value) for it in response.events] == [2 * len(LARGE_VALUE)]


def test_fragments_fit_the_message_limit(etcd, key):
    keys = put_all(etcd, key, [b"x" * 900_000, LARGE_VALUE, b"x", b"x"] * 2)
    watch = etcd.watch(**under(key), prev_kv=True, fragment=True)
    etcd.call("DeleteRange", **under(key))
    responses = [next(watch)]
    while responses[-1].fragment:
        responses.append(next(watch))
    assert max(response.ByteSize() for response in responses) < 2 << 20
    assert [event.kv.key for response in responses for event in response.events] == keys


@pytest.mark.parametrize("end", [b"a", b"b"])
def test_watch_of_an_empty_range_is_canceled(etcd, end):
    response = next(etcd.stream("Watch", [{"create_request": {"key": b"b", "range_end": end}}]))
    assert (response.created, response.canceled, response.watch_id) == (True, True, -1)
    assert response.cancel_reason == "mvcc: watcher range is empty"


def test_many_watches_share_a_stream(etcd, key):
    ids = {-5, *range(1, 1100)}
    responses = etcd.stream("Watch", [{"create_request": {"key": key, "watch_id": id}} for id in ids])
    assert {next(responses).watch_id for _ in ids} == ids
    etcd.call("Put", key=key)
    assert {next(responses).watch_id for _ in ids} == ids


def test_progress_follows_all_events(roster, key):
    """Kubernetes relies on this from the version that Roster reports."""
    assert tuple(map(int, roster.call("Status").version.split("."))) >= (3, 5, 13)
    start = roster.call("Put", key=key).header.revision
    keys = put_all(roster, key, [LARGE_VALUE, b"x"] * 2)
    end = roster.call("Put", key=key).header.revision
    create = {"create_request": {**under(key), "start_revision": start}}
    responses = roster.stream("Watch", [create, {"progress_request": {}}])
    found = []
    while (response := next(responses)).watch_id != -1:
        found += [event.kv.key for event in response.events]
    assert (found, response.header.revision) == (keys, end)


def test_oversized_message(etcd):
    key = b"x" * (3 << 20)
    for method, fields in [("Put", {"key": key}), ("Watch", {"create_request": {"key": key}})]:
        code, message = error_of(etcd.call, method, **fields)
        assert code == "RESOURCE_EXHAUSTED" and message.startswith("grpc: received message larger than max")


@pytest.mark.parametrize("authority", AUTHORITIES, ids=range(len(AUTHORITIES)))
def test_invalid_authority(etcd, authority):
    with closing(Client(etcd.address, {"grpc.default_authority": authority})) as client:
        assert client.call("Status").leader
    # Like Go, h2 uses Huffman codes, and repeats the authority once other headers have evicted it from HPACK's table.
    connection = h2.connection.H2Connection()
    connection.initiate_connection()
    headers = {":method": "POST", ":scheme": "http", ":path": "/etcdserverpb.Maintenance/Status"}
    headers |= {":authority": authority, "content-type": "application/grpc"}
    with socket.create_connection(etcd.address.split(":"), TIMEOUT_S) as stream:
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for id in range(1, 60, 2):
            connection.send_headers(id, [*headers.items(), ("filler", str(id) * 150)])
            connection.send_data(id, bytes(5), end_stream=True)
            for byte in connection.data_to_send():
                stream.sendall(bytes([byte]))
            ends = []
            while not ends:
                data = stream.recv(65536)
                assert data
                events = connection.receive_data(data)
                ends = [it for it in events if isinstance(it, h2.events.TrailersReceived | h2.events.StreamReset)]
            assert (b"grpc-status", b"0") in ends[0].headers


@pytest.mark.parametrize(
    "method",
    "Cluster/MemberAdd Cluster/MemberRemove Cluster/MemberPromote Maintenance/MoveLeader Maintenance/Snapshot "
    "Maintenance/HashKV Auth/AuthEnable Auth/AuthDisable Auth/AuthStatus Auth/UserAdd Auth/RoleList".split(),
)
def test_unsupported_call_names_an_existing_command(module_harness, roster, method):
    code, message = error_of(roster.channel.unary_unary(f"/etcdserverpb.{method}"), b"", timeout=TIMEOUT_S)
    assert code == "UNIMPLEMENTED"
    command = re.search(r"`roster ([a-z ]+)", message)[1].split()
    subprocess.run([module_harness.binary, *command, "--help"], check=True, capture_output=True)


@pytest.mark.full
def test_require_leader(two_nodes):
    client, other = two_nodes
    required = [("hasleader", "true")]
    no_leader = ("UNAVAILABLE", "etcdserver: no leader")
    renewals = queue.SimpleQueue()
    renewals.put({"id": client.grant()})
    streams = [client.stream("LeaseKeepAlive", iter(renewals.get, None), required), client.watch(required, key=b"a")]
    assert next(streams[0]).ttl == 600

    other.kill()
    assert [error_of(next, stream) for stream in streams] == [no_leader] * 2
    renewals.put(None)
    read = {"key": b"a", "serializable": True}
    client.call("Range", **read)
    assert error_of(client.call, "Range", required, **read) == no_leader
    for method in ("Put", "Status", "MemberList", "Watch", "LeaseKeepAlive", "Lock", "Observe"):
        assert error_of(client.call, method, required) == no_leader, method
    headers = {"Grpc-Metadata-Hasleader": "true"}
    assert client.http("/v3/kv/range", {**read, "key": b64(b"a")}, headers, status=503)["code"] == 14
    error = {"grpc_code": 14, "http_code": 503, "message": no_leader[1], "http_status": "Service Unavailable"}
    assert client.http("/v3/election/observe", {}, headers, status=503) == {"error": error}
    assert client.http("/health", status=503)["health"] == "false"
