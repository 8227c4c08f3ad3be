"""Each kind of watcher, with a write that it would see if that had its name."""

import itertools
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass

from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest

from clients.redis.support import encode as redis_command
from leaks.endings import connect, http_request, read_until
from leaks.node_calls import etcd_request
from programs.etcd.client import b64, under
from programs.zookeeper.wire import OPEN_ACL, PERSISTENT, Session
from prove.client import select_services
from prove.stubs import pb

ADDRESS = "10.9.9.9"
NUMBERS = itertools.count(1)


@dataclass(frozen=True)
class Case:
    name: str
    # Takes a site and names. Returns a socket or a stream, which receives `sign` after a write to one of them.
    watch: Callable
    write: Callable
    protocol: str | None = None
    is_remote: bool = False
    sign: str = ADDRESS

    @property
    def takes_many_names(self):
        return self.protocol != "consul" and self.watch is not etcd_observer

    def check_delivery(self, site, watcher, name):
        self.write(site, name)
        if hasattr(watcher, "read_until"):
            watcher.read_until(self.sign)
        else:
            read_until(watcher, self.sign)


def register(site, name):
    instance = {"address": ADDRESS, "ports": [{"name": "http", "number": next(NUMBERS)}]}
    site.http(site.origin.client_address, "PUT", f"/v1/services/{name}/a?ttl=1h", instance)


def register_on_node(site, name):
    service = {"Service": name, "Port": next(NUMBERS)}
    site.http(site.first_agent, "PUT", "/v1/catalog/register", {"Node": name, "Address": ADDRESS, "Service": service})


def etcd_put(site, name):
    put = {"key": b64(f"/keys/{name}/a".encode()), "value": b64(ADDRESS.encode())}
    site.http(site.origin.client_address, "POST", "/v3/kv/put", put)


def consul_put(site, name):
    site.http(site.first_agent, "PUT", f"/v1/kv/{name}/{ADDRESS}", next(NUMBERS))


def zookeeper_create(site, name):
    site.client(Session, site.first_agent).ok("create", f"/{name}", b"", OPEN_ACL, PERSISTENT)
    site.client(Session, site.first_agent).ok("delete", f"/{name}", -1)


def redis_publish(site, name):
    connection = site.client(connect, site.first_agent)
    connection.sendall(redis_command("PUBLISH", f"{name}:news", ADDRESS))
    read_until(connection, "\n")


def confirmed(stream, count):
    for _ in range(count):
        next(stream.call)
    return stream


def native_watches(site, names):
    def create(number, name):
        watch = pb.WatchRequest(selector=select_services(name))
        if site.server is not site.origin:
            watch.selector.matches.add(field="datacenter", op="IN", values=["east"])
        return pb.WatchManyRequest(create=pb.CreateWatch(watch_id=number, watch=watch))

    requests = itertools.starmap(create, enumerate(names, 1))
    return confirmed(site.stream("/roster.v1.Registry/WatchMany", *requests), len(names))


def xds_stream(site, names):
    kind = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
    path = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
    stream = site.stream(path, DiscoveryRequest(type_url=kind, resource_names=names, node={"id": names[0]}))
    return confirmed(stream, 1)


def etcd_watches(prefix):
    def watch(site, names):
        requests = (etcd_request("Watch", create_request=under(f"{prefix}{name}".encode())) for name in names)
        return confirmed(site.stream("/etcdserverpb.Watch/Watch", *requests), len(names))

    return watch


def etcd_observer(site, names):
    request = etcd_request("Observe", name=f"/keys/{names[0]}".encode())
    stream = site.stream("/v3electionpb.Election/Observe", request)
    stream.end_requests()
    stream.call.initial_metadata()
    return stream


def consul_query(template, status=200):
    def watch(site, names):
        path = template.format(*names)
        index = site.http(site.first_agent, "GET", path, expected=status)["X-Consul-Index"]
        return site.send(http_request("GET", f"{path}&wait=10m&index={index}"))

    return watch


def zookeeper_watches(prefix):
    def watch(site, names):
        session = site.enter_context(closing(Session(site.next_agent())))
        session.ok("setWatches", session.zxid, [], [prefix + name for name in names], [])
        return session.socket

    return watch


def redis_subscriber(command, template):
    def watch(site, names):
        connection = site.send(redis_command(command, *map(template.format, names)))
        read_until(connection, f":{len(names)}\r\n")
        return connection

    return watch


CASES = [
    Case("native", native_watches, register),
    Case("native-mirror", native_watches, register, is_remote=True),
    Case("xds", xds_stream, register),
    Case("etcd-keys", etcd_watches("/keys/"), etcd_put),
    Case("etcd-mount", etcd_watches("/services/"), register),
    Case("etcd-election", etcd_observer, etcd_put),
    Case("consul-service", consul_query("/v1/health/service/{}?passing"), register, "consul"),
    Case("consul-node", consul_query("/v1/catalog/node/{}?stale"), register_on_node, "consul"),
    Case("consul-mirror", consul_query("/v1/health/service/{}?dc=east"), register, "consul", is_remote=True),
    Case("consul-keys", consul_query("/v1/kv/{}/?recurse", 404), consul_put, "consul"),
    Case("zookeeper-nodes", zookeeper_watches("/"), zookeeper_create, "zookeeper", sign="/idle"),
    Case("zookeeper-mount", zookeeper_watches("/services/"), register, "zookeeper", sign="/idle"),
    Case("redis-mount", redis_subscriber("SUBSCRIBE", "service:register:{}"), register, "redis"),
    Case("redis-patterns", redis_subscriber("PSUBSCRIBE", "{}:*"), redis_publish, "redis"),
]
