"""Checks the mounts in docs/use/mounts.md with the calls, keys and values of each framework's etcd registry.

The frameworks themselves don't run here. The checks follow the sources of kitex-contrib/registry-etcd (8bbb757),
go-kratos/kratos (668db92c2) and zeromicro/go-zero (11f21098d).
"""

from __future__ import annotations

import json
import uuid

from etcd3 import etcdrpc
from manual.examples import example
from prove.checks import assert_equal, check, require

from ..agent import start_cluster
from ..support import request
from .support import HOST, TIMEOUT_S, WatchStream, connect, get_range, instances, prefix, register

# A WatchRequest with a `progress_request`, which is newer than python-etcd3's generated code.
PROGRESS_REQUEST = etcdrpc.WatchRequest.FromString(b"\x1a\x00")


def framework_client(harness):
    def start():
        mounts = harness.new_dir("mounts") / "frameworks.toml"
        mounts.write_text(example("docs/use/mounts.md", "frameworks"))
        return start_cluster(harness, "frameworks", mounts, size=1)

    server = harness.fixture("frameworks", start)["n1"]
    return server, connect(server)


def values(client, start: str) -> dict:
    return {meta.key.decode(): json.loads(found) for found, meta in client.get_prefix(start)}


@check("frameworks-kitex")
def kitex_registers_and_resolves(harness):
    server, client = framework_client(harness)
    start, lease = "kitex/registry-etcd/echo/", client.lease(60)
    tagged = {"network": "tcp", "address": f"{HOST}:8888", "weight": 10, "tags": {"idc": "a"}}
    plain = {"network": "tcp", "address": "[fd00::1]:8888", "weight": 0, "tags": None}
    client.put(start + tagged["address"], json.dumps(tagged), lease)
    client.put(start + plain["address"], json.dumps(plain), lease)
    fields = [(found["address"], found["weight"], found["metadata"]) for found in instances(server, "echo").values()]
    assert_equal(sorted(fields), [(HOST, 100, {"idc": "a"}), ("fd00::1", 100, {})], "instances")

    register(server, "echo", "native", 80, weight=70)
    native = {"network": "tcp", "address": f"{HOST}:80", "weight": 7, "tags": {}}
    expected = [tagged, plain, native]
    assert_equal(values(client, start), {start + found["address"]: found for found in expected}, "resolved instances")
    assert_equal(client.delete(start + plain["address"]), True, "deregistration")
    assert_equal(len(instances(server, "echo")), 2, "remaining instances")


@check("frameworks-kratos")
def kratos_registers_and_watches(harness):
    server, client = framework_client(harness)
    id, start = str(uuid.uuid1()), "/microservices/helloworld"  # kratos doesn't end the prefix with a slash.
    endpoints = [f"grpc://{HOST}:9000", f"http://{HOST}:8000"]
    written = {"id": id, "name": "helloworld", "version": "v1.2.0", "metadata": {"k": "v"}, "endpoints": endpoints}
    with WatchStream(client, **prefix(start)) as watch:
        watch.send(PROGRESS_REQUEST)
        progress = watch.next()
        assert_equal((progress.watch_id, len(progress.events), progress.canceled), (-1, 0, False), "progress response")
        client.put(f"{start}/{id}", json.dumps(written), client.lease(15))
        watch.expect(("PUT", f"{start}/{id}".encode()))
        assert_equal(values(client, start), {f"{start}/{id}": written}, "instances in etcd")
        instance = instances(server, "helloworld")[id]
        ports = {port["name"]: port["number"] for port in instance["ports"]}
        actual = [instance["address"], instance["version"], ports]
        assert_equal(actual, [HOST, "v1.2.0", {"grpc": 9000, "http": 8000}], "the instance in Roster")
        client.delete(f"{start}/{id}")
        watch.expect(("DELETE", f"{start}/{id}".encode()))

    # An application without a version and metadata, whose servers listen on different addresses.
    bare = written | {"version": "", "metadata": None, "endpoints": ["grpcs://[fd00::1]:9000", "http://10.0.0.2:8000"]}
    client.put(f"{start}/{id}", json.dumps(bare), client.lease(15))
    register(server, "helloworld", "native", 80)
    native = {"id": "native", "name": "helloworld", "version": "", "metadata": {}, "endpoints": [f"http://{HOST}:80"]}
    assert_equal(values(client, start), {f"{start}/{id}": bare, f"{start}/native": native}, "values")


@check("frameworks-go-zero")
def go_zero_publishes_and_subscribes(harness):
    server, client = framework_client(harness)
    version = client.maintenancestub.Status(etcdrpc.StatusRequest(), TIMEOUT_S).version
    require([int(part) for part in version.split(".")[:2]] >= [3, 5], f"RejectOldCluster may reject etcd {version}")
    register(server, "user.rpc", "native", 80)
    listing = get_range(client, **prefix("user.rpc/"))
    assert_equal([(kv.key, kv.value) for kv in listing.kvs], [(b"user.rpc/native", f"{HOST}:80".encode())], "keys")

    lease = client.lease(10)
    name, address = f"user.rpc/{lease.id}".encode(), f"{HOST}:8080".encode()
    with WatchStream(client, **prefix("user.rpc/"), start_revision=listing.header.revision + 1) as subscriber:
        client.put(name, address, lease)
        assert_equal(subscriber.expect(("PUT", name))[0].kv.value, address, "value")
        assert_equal(instances(server, "user.rpc")[str(lease.id)]["ports"][0]["number"], 8080, "port in Roster")
        # The publisher watches its own key, and puts it again if it is deleted.
        with WatchStream(client, key=name, filters=["NOPUT"]) as publisher:
            request(server, "DELETE", f"/v1/services/user.rpc/{lease.id}").ok()
            publisher.expect(("DELETE", name))
            client.put(name, address, lease)
        lease.revoke()
        subscriber.expect(("DELETE", name), ("PUT", name), ("DELETE", name))
