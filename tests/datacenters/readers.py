"""Reads a service through each interface of a node. A reader is a function that returns the instances' ports."""

from __future__ import annotations

import json
import re
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from queue import SimpleQueue
from typing import Any

import grpc
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse
from google.protobuf import json_format

from clients.support import parse_events
from libraries.drivers import COMMANDS, Driver
from libraries.support import TIMEOUT_S, eventually
from prove.cluster import child_env
from prove.runner import Harness
from prove.stubs import pb
from prove.view import View

from .sites import Site, select

Reader = Callable[[], list[int]]

# Each of their reads starts a process, or loads certificates.
SLOW_READERS = {"HTTP", "roster list", "roster resolve"}
ADS = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
ENDPOINTS = f"type.googleapis.com/{ClusterLoadAssignment.DESCRIPTOR.full_name}"


def http_get(site: Site, path: str, **headers: str) -> HTTPResponse:
    address = site.server.client_address
    connection = HTTPConnection(address, timeout=TIMEOUT_S)
    if site.authority:
        context = ssl.create_default_context(cafile=site.cluster.client_ca)
        connection = HTTPSConnection(address, timeout=TIMEOUT_S, context=context)
        headers["authorization"] = f"Bearer {site.cluster.token}"
    connection.request("GET", path, headers={"connection": "close", **headers})
    return connection.getresponse()


def http_json(site: Site, path: str, status: int = 200) -> dict[str, Any]:
    with http_get(site, path) as response:
        body = json.load(response)
    assert response.status == status, body
    return body


def remote_metric(site: Site, name: str) -> float:
    with http_get(site, "/metrics") as page:
        return float(re.search(rf'^roster_remote_{name}{{datacenter="west"}} (.*)', page.read().decode(), re.M)[1])


def collect(messages: Iterator[Any]) -> list[Any]:
    """Returns a list to which a thread appends the messages, until their node or their connection goes away."""
    received = []

    def receive() -> None:
        with suppress(grpc.RpcError, OSError, HTTPException):
            for message in messages:
                received.append(message)

    threading.Thread(target=receive, daemon=True).start()
    return received


class Assignments:
    """The endpoints that xDS sends for a target. Each update has the ports for each priority."""

    def __init__(self, site: Site, target: str) -> None:
        self.errors: list[str] = []
        self.updates: list[dict[int, list[int]]] = collect(self._follow(site, target))

    def latest(self) -> dict[int, list[int]] | None:
        return self.updates[-1] if self.updates else None

    def _follow(self, site: Site, target: str) -> Iterator[dict[int, list[int]]]:
        requests = SimpleQueue()
        fields = {"type_url": ENDPOINTS, "resource_names": [target]}
        requests.put(DiscoveryRequest(**fields))
        stream = site.node.channel.stream_stream(ADS, DiscoveryRequest.SerializeToString, DiscoveryResponse.FromString)
        metadata = [("authorization", f"Bearer {site.node.token}")] if site.node.token else []
        try:
            for response in stream(iter(requests.get, None), metadata=metadata):
                acknowledgement = {"version_info": response.version_info, "response_nonce": response.nonce}
                requests.put(DiscoveryRequest(**fields, **acknowledgement))
                self.errors += [error.error_detail.message for error in response.resource_errors]
                yield from (ports_by_priority(resource.value) for resource in response.resources)
        except grpc.RpcError as error:
            self.errors.append(error.details())
        finally:
            requests.put(None)


def ports_by_priority(assignment: bytes) -> dict[int, list[int]]:
    ports = {}
    for locality in ClusterLoadAssignment.FromString(assignment).endpoints:
        for it in locality.lb_endpoints:
            ports.setdefault(locality.priority, []).append(it.endpoint.address.socket_address.port_value)
    return ports


def ports_after(messages: list[pb.WatchResponse]) -> list[int]:
    view = View()
    for message in messages:
        view.apply(message)
    return sorted(record.ports[0].number for record in view.records.values())


def ports_after_json(messages: list[dict[str, Any]]) -> list[int]:
    return ports_after([json_format.ParseDict(message, pb.WatchResponse()) for message in messages])


def ports_in(page: dict[str, Any]) -> list[int]:
    return [instance["ports"][0]["number"] for instance in page["instances"]]


def wait_for_ports(readers: dict[str, Reader], *ports: int) -> float:
    """Returns the time until all readers have the ports. The slow ones read afterwards, and get only one attempt."""

    def wrong(names: set[str]) -> dict[str, list[int]]:
        return {name: got for name in sorted(names) if (got := readers[name]()) != list(ports)}

    elapsed_s = eventually(lambda: wrong(readers.keys() - SLOW_READERS), {})
    assert wrong(SLOW_READERS) == {}
    return elapsed_s


def open_readers(harness: Harness, cleanup: ExitStack, site: Site, datacenter: str) -> dict[str, Reader]:
    """Returns the readers of prod/web, by name."""
    flags = ["web", "--namespace", "prod", "--dc", datacenter]
    path = f"/v1/services/web?namespace=prod&dc={datacenter}"
    request = pb.WatchRequest(selector=select("prod/web", datacenter))
    watched = collect(site.node.registry.Watch(request))
    create = pb.WatchManyRequest(create=pb.CreateWatch(watch_id=1, watch=request))
    multiplexed = collect(site.node.registry.WatchMany(iter([create])))
    events = collect(parse_events(http_get(site, path, accept="text/event-stream")))
    assignments = Assignments(site, f"prod/web@{datacenter}:http")
    command = harness.new_process("watch")
    command.spawn([harness.binary, "watch", *flags, "-o", "json"], child_env(**site.variables))
    readers = {
        "List": lambda: [it.ports[0].number for it in site.page("prod/web", datacenter).instances],
        "Watch": lambda: ports_after(watched),
        "WatchMany": lambda: ports_after(multiplexed),
        "HTTP": lambda: ports_in(http_json(site, path)),
        "HTTP events": lambda: ports_after_json([event.data for event in events]),
        "xDS": lambda: (assignments.latest() or {}).get(0),
        "roster watch": lambda: ports_after_json([json.loads(it) for it in re.findall(r"{.*\n", command.output())]),
        "roster list": lambda: ports_in(json.loads(site.cluster.cli("list", *flags, "-o", "json"))),
        "roster resolve": lambda: [int(it.split(":")[1]) for it in site.cluster.cli("resolve", *flags).split()],
    }
    for kind in COMMANDS:
        driver = Driver(kind, harness.root / f"{kind}.log", ROSTER_NAMESPACE="prod", **site.variables)
        cleanup.callback(driver.kill)
        driver.discover("d", service="web", datacenter=datacenter, policy="round_robin")
        readers[kind] = lambda driver=driver: sorted(set(driver.ports("d", 4)))
    return readers
