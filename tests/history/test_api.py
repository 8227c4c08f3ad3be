"""The History service of a cluster that requires tokens."""

import queue
import time
from contextlib import ExitStack, closing
from functools import partial

import pytest
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest

from access.token_support import closed_cluster
from clients.support import lock_out_anonymous_callers
from programs.etcd.client import Client, b64, error_of, under
from prove.checks import assert_equal, poll
from prove.client import WatchStream, expect_error, instance_key, new_instance, register, select_all, select_services
from prove.stubs import pb

from . import api_support as api

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def cluster(module_harness):
    cluster = module_harness.new_cluster("history")
    for server in cluster:
        server.flags.update(config=module_harness.repo_root / "cluster/mounts.toml")
    return lock_out_anonymous_callers(cluster.start())


@pytest.fixture
def node(cluster):
    """A follower, so that authors have to be forwarded."""
    return cluster.follower().node


@pytest.fixture
def etcd(node):
    with closing(Client(node.address)) as client:
        yield client


def test_etcd_and_its_gateway_write_versions(cluster, node, etcd):
    key, started_at = b"config/etcd/a", time.time()
    ann, bob = (api.bearer(cluster.create_token(name, "--write-keys", "config/*")) for name in ("ann", "bob"))
    etcd.call("Put", ann, key=key, value=b"\xff\r\n")
    etcd.http("/v3/kv/put", {"key": b64(key), "value": b64(b"gateway")}, bob)
    etcd.call("Txn", ann, success=[{"request_txn": {"success": [{"request_put": {"key": key, "value": b"txn"}}]}}])
    is_missing = {"key": key, "version": 0}
    assert not etcd.call("Txn", ann, compare=[is_missing], success=[{"request_put": {"key": key}}]).succeeded
    etcd.http("/v3/kv/deleterange", {"key": b64(key)}, bob)
    etcd.call("Put", bob, key=key)
    etcd.call("DeleteRange", ann, **under(b"config/etcd"))

    expected = [(b"\xff\r\n", "ann"), (b"gateway", "bob"), (b"txn", "ann"), (None, "bob"), (b"", "bob"), (None, "ann")]
    assert [api.versions(it, key) for it in cluster.nodes] == 3 * [expected]
    assert all(started_at - 1 <= it.time.seconds <= time.time() for it in api.list_versions(node, key).versions)


def test_other_keys_have_no_versions(node, etcd):
    call = partial(etcd.call, metadata=api.bearer(node.token))
    call("Put", key=b"configuration")
    call("Put", key=b"config/leased", lease=call("LeaseGrant", ttl=600).id)
    responses = [api.list_versions(node, key) for key in (b"configuration", b"config/leased")]
    assert [(len(it.versions), it.versioned, it.has_lease) for it in responses] == [(0, False, False), (0, True, True)]


def test_mounted_key_names_who_removed_its_instance(node, etcd):
    key = b"/services/mounted/10.0.0.1:80"
    etcd.call("Put", api.bearer(node.token), key=key, value=b'{"host": "10.0.0.1", "port": 80}')
    etcd.call("DeleteRange", api.bearer(node.token), key=key)
    assert api.story(node, "mounted") == [("DEREGISTERED", "admin")]


def test_claimed_author_must_be_a_name(node):
    register(node, new_instance("claimed", "a"), permanent=True)

    def deregister(name):
        request = pb.DeregisterRequest(key=instance_key("claimed", "a"))
        node.registry.Deregister(request, metadata=(("roster-on-behalf-of", name),))

    assert "roster-on-behalf-of" in expect_error(lambda: deregister("a b"), "INVALID_ARGUMENT", "INVALID_FIELD").message
    unrecorded = pb.RegisterRequest(instance=new_instance("unrecorded", "a"))
    claim = (("roster-on-behalf-of", "a b"),)
    error = expect_error(
        lambda: node.registry.Register(unrecorded, metadata=claim), "INVALID_ARGUMENT", "INVALID_FIELD"
    )
    assert "roster-on-behalf-of" in error.message
    deregister("ann")
    assert api.story(node, "claimed") == [("DEREGISTERED", "ann via admin")]


def test_lost_services_come_in_pages(cluster, node):
    api.lose(node, "a", "b", "c", namespace="page")
    api.lose(node, "a", namespace="page-2")

    def pages(**fields):
        found, token = [], ""
        while token or not found:
            page = api.list_lost(cluster.nodes[len(found) % 3], page_token=token, **fields)
            found.append([f"{it.namespace}/{it.service}" for it in page.services])
            token = page.next_page_token
        return found

    assert pages(namespace="page", page_size=2) == [["page/a", "page/b"], ["page/c"]]
    assert pages(namespace="page", page_size=3) == [["page/a", "page/b", "page/c"]]
    assert pages(all_namespaces=True, page_size=1)[-4:] == [["page/a"], ["page/b"], ["page/c"], ["page-2/a"]]
    assert error_of(api.list_lost, node, page_token="nonsense")[0] == "INVALID_ARGUMENT"


@pytest.mark.expected_logs({"call rejected": "the test makes calls without a grant"})
def test_history_follows_grants(cluster, node):
    api.lose(node, "own", "other")
    reader = node.with_token(cluster.create_token("reader", "--read", "own", "--read-keys", "config/own"))
    writer = node.with_token(cluster.create_token("writer", "--write", "own"))
    viewer = node.with_token(cluster.create_token("viewer", "--read", "default/*"))
    for call in (
        lambda: api.explain(reader, "other"),
        lambda: api.explain(reader, "own", "elsewhere"),
        lambda: api.list_watchers(reader, "other"),
        lambda: api.list_versions(reader, b"config/other"),
        lambda: api.list_versions(writer, b"config/own"),
        lambda: api.list_lost(reader),
        lambda: api.list_lost(viewer, all_namespaces=True),
        lambda: api.dismiss(reader, "own"),
        lambda: api.dismiss(writer, "other"),
    ):
        expect_error(call, "PERMISSION_DENIED", "NOT_ALLOWED")
    assert error_of(api.explain, node.with_token(None), "own")[0] == "UNAUTHENTICATED"

    assert api.list_versions(reader, b"config/own").versioned
    assert len(api.list_watchers(reader, "own").nodes) == 3
    assert api.dismiss(writer, "own").changed
    assert api.story(reader, "own") == [("EXPIRED", ""), ("DISMISSED", "writer")]
    assert [it.service for it in api.list_lost(viewer).services] == ["other"]


def open_xds(node, service, metadata):
    """Returns a call whose requests stay open."""
    kind = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
    path = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
    requests = queue.SimpleQueue()
    requests.put(DiscoveryRequest(type_url=kind, resource_names=[service], node={"id": "envoy"}))
    call = node.channel.stream_stream(path, DiscoveryRequest.SerializeToString)(
        iter(requests.get, None), metadata=metadata
    )
    call.add_done_callback(lambda _: requests.put(None))
    return call


def test_watchers_of_all_nodes_are_listed_until_they_close(cluster):
    def are_listed(expected):
        for asked in cluster.nodes:
            nodes = api.list_watchers(asked, "web").nodes
            assert_equal([it.error for it in nodes], 3 * [""], "errors")
            found = {(on.node, it.token, it.by_name, it.watches) for on in nodes for it in on.watchers}
            assert_equal(found, expected, "watchers")
            assert all(it.address == "127.0.0.1" for on in nodes for it in on.watchers)
        return True

    n1, n2, n3 = cluster.nodes
    register(n1, new_instance("web", "a"), permanent=True)
    tokens = {name: cluster.create_token(name, "--read", "web") for name in ("grpc", "sse", "etcd", "xds")}
    with closing(Client(n2.address)) as client:
        with ExitStack() as watches:
            for _ in range(2):
                watches.enter_context(WatchStream(n1.with_token(tokens["grpc"]), select_services("web"))).next()
            watches.enter_context(WatchStream(n1, select_services("unrelated"))).next()
            headers = [*api.bearer(tokens["sse"]), ("Accept", "text/event-stream")]
            assert watches.enter_context(client.open("/v1/services/web", headers=headers)).status == 200
            watches.callback(client.watch(api.bearer(tokens["etcd"]), **under(b"/services/web")).cancel)
            watches.callback(open_xds(n3, "web", api.bearer(tokens["xds"])).cancel)
            watches.enter_context(WatchStream(n3, select_all())).next()
            expected = {
                ("n1", "grpc", True, 2),
                ("n2", "sse", True, 1),
                ("n2", "etcd", True, 1),
                ("n3", "xds", True, 1),
                ("n3", "admin", False, 1),
            }
            poll("the watchers are listed", lambda: are_listed(expected), api.TIMEOUT_S, 0.5)
        poll("the watchers are gone", lambda: are_listed(set()), api.TIMEOUT_S, 0.5)


def test_large_versions_come_in_pages(harness):
    node, key = harness.new_cluster("large", size=1).start()["n1"].node, b"config/large"
    values = [b"a" * (600 << 10), b"b" * (1536 << 10), b"c" * (600 << 10), b"d"]
    with closing(Client(node.address)) as etcd:
        for value in values:
            etcd.call("Put", key=key, value=value)
    pages = [api.list_versions(node, key)]
    while pages[-1].more:
        pages.append(api.list_versions(node, key, max_revision=pages[-1].versions[-1].revision - 1))
    assert [len(page.versions) for page in pages] == [2, 1, 1]
    assert [it.value for page in pages for it in page.versions] == values[::-1]


def test_versions_outlast_compaction_other_writes_and_a_restart(harness):
    cluster, key = closed_cluster(harness), b"config/kept"
    server = cluster["n1"]
    with closing(Client(server.client_address)) as etcd:
        call = partial(etcd.call, metadata=api.bearer(cluster.token))
        revisions = [call("Put", key=key, value=b"%d" % number).header.revision for number in range(22)]
        assert api.versions(server.node, key) == [(b"%d" % number, "admin") for number in range(2, 22)]
        before = api.list_versions(server.node, key).versions
        call("Compact", revision=revisions[-1])
        assert "compacted" in error_of(call, "Range", key=key, revision=revisions[-2])[1]
        for _ in range(40):
            call("Put", key=b"other", value=bytes(256 << 10))
    poll("a snapshot has the versions", lambda: server.metric("roster_snapshot_bytes") > 256 << 10, api.TIMEOUT_S, 0.5)
    server.kill()
    cluster.heal()
    assert api.list_versions(server.node, key).versions == before
