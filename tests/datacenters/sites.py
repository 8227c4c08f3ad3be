"""Datacenters that mirror each other through a link with faults.

sites = new_sites(secure=True, imports="prod/*", max_age="3s").start()
sites.west.add("prod/web/w1", 8080)
sites.sync()
sites.link.cut()
assert sites.east.read("prod/web", "any") == ("west", ["w1"])
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from itertools import permutations, product
from pathlib import Path
from typing import Any

import grpc

from libraries.support import eventually
from prove.client import NodeClient, instance_key, new_instance, parse_error, register, select_services, stale_read
from prove.cluster import Server
from prove.operations import Authority
from prove.peer_proxy import PeerProxy
from prove.ports import free_port
from prove.runner import Harness
from prove.stubs import pb


def select(service: str, datacenter: str | None, **fields: Any) -> pb.Selector:
    """Returns the selector for `[NAMESPACE/]SERVICE` in a datacenter."""
    namespace, _, name = service.rpartition("/")
    matches = [] if datacenter is None else [pb.Match(field="datacenter", op=pb.Match.IN, values=[datacenter])]
    return select_services(name, namespace=namespace, matches=matches, **fields)


def split_key(path: str) -> tuple[str, str, str]:
    """Returns the service, id and namespace of `[NAMESPACE/]SERVICE/ID`."""
    *namespace, service, id = path.split("/")
    return service, id, "".join(namespace)


class Site:
    """One datacenter. Changes to `remotes`, its `[[remote]]` tables by name, take effect with `start`."""

    def __init__(self, harness: Harness, name: str, size: int, secure: bool) -> None:
        self.name = name
        self.cluster = harness.new_cluster(name, size=size)
        self.config = self.cluster.root / "roster.toml"
        self.remotes: dict[str, dict[str, Any]] = {}
        self.authority = Authority(harness.new_dir(f"{name}-ca")) if secure else None
        if self.authority:
            self.authority.secure(self.cluster)
        for server in self.cluster:
            server.flags["config"] = self.config

    @property
    def server(self) -> Server:
        return self.cluster["n1"]

    @property
    def node(self) -> NodeClient:
        return self.server.node

    @property
    def variables(self) -> dict[str, str]:
        """The environment of a client, which has the admin token if there is one."""
        values = {"ENDPOINTS": self.cluster.endpoints, "CA": self.cluster.client_ca, "TOKEN": self.cluster.token}
        return {f"ROSTER_{name}": str(value) for name, value in values.items() if value}

    def write_config(self) -> None:
        lines = [f'datacenter = "{self.name}"']
        for name, table in self.remotes.items():
            settings = {"name": name, **table}
            lines.append("[[remote]]")
            lines += [f"{key} = {json.dumps(it, default=str)}" for key, it in settings.items() if it is not None]
        self.config.write_text("\n".join(lines) + "\n")

    def start(self) -> None:
        self.write_config()
        self.cluster.start()

    def kill(self) -> None:
        for server in self.cluster:
            server.kill()

    def restore(self, backup: Path) -> None:
        """Replaces the cluster with a new one at the same addresses."""
        self.kill()
        for server in self.cluster:
            shutil.rmtree(server.data_dir)
        self.server.flags["restore"] = backup
        self.start()

    def add(self, path: str, port: int = 8080, **fields: Any) -> pb.RegisterResponse:
        """Registers the permanent instance `[NAMESPACE/]SERVICE/ID`, by default on the loopback address."""
        fields = {"address": "127.0.0.1", "ports": [pb.Port(name="http", number=port)], **fields}
        return register(self.node, new_instance(*split_key(path), **fields), permanent=True)

    def remove(self, path: str) -> pb.DeregisterResponse:
        return self.node.registry.Deregister(pb.DeregisterRequest(key=instance_key(*split_key(path))))

    def position(self) -> pb.Position:
        return self.node.registry.List(pb.ListRequest(selector=select("none", None))).position

    def page(self, service: str, datacenter: str | None, max_age_s: float | None = None) -> pb.ListResponse:
        return self.node.registry.List(pb.ListRequest(selector=select(service, datacenter), read=stale_read(max_age_s)))

    def read(self, service: str, datacenter: str | None, max_age_s: float | None = None) -> tuple[str, list[str]] | str:
        """Returns the datacenter and the ids of a list, or the reason of its error."""
        try:
            page = self.page(service, datacenter, max_age_s)
        except grpc.RpcError as error:
            return parse_error(error).reason
        return page.datacenter, [instance.key.id for instance in page.instances]

    def mirror(self, name: str, node: str = "n1") -> pb.RemoteDatacenter:
        response = self.cluster[node].node.datacenters.ListDatacenters(pb.ListDatacentersRequest())
        return next(remote for remote in response.remotes if remote.name == name)

    def state(self, name: str) -> str:
        return pb.RemoteDatacenter.State.Name(self.mirror(name).state)

    def wait_for(self, remote: Site) -> None:
        """Waits until the mirrors on all running nodes have the writes that `remote` has acknowledged."""
        wanted = remote.position()

        def has_arrived(server: Server) -> bool:
            position = self.mirror(remote.name, server.name).position
            return position.cluster_id == wanted.cluster_id and position.revision >= wanted.revision

        eventually(lambda: all(has_arrived(server) for server in self.cluster if server.alive))


class Link:
    """The network between the datacenters. An end is a datacenter, such as `east`, or a node, such as `east/n2`."""

    def __init__(self, sites: list[Site]) -> None:
        self._servers = {f"{site.name}/{server.name}": server for site in sites for server in site.cluster}
        self._proxy = PeerProxy(lambda: {name: server.pid for name, server in self._servers.items() if server.alive})
        self._ports = {name: self.expose(name, server.client_port) for name, server in self._servers.items()}

    def _nodes(self, end: str) -> list[str]:
        return [name for name in self._servers if end in (name, name.partition("/")[0])]

    def expose(self, name: str, port: int) -> int:
        """Returns a port that leads to `port` through the link."""
        exposed = free_port()
        self._proxy.add(name, exposed, port)
        return exposed

    def endpoints(self, end: str) -> list[str]:
        return [f"127.0.0.1:{self._ports[name]}" for name in self._nodes(end)]

    def delay(self, round_trip_s: float) -> None:
        assert round_trip_s >= self._proxy.round_trip_s, "a shorter delay would reorder bytes"
        self._proxy.round_trip_s = round_trip_s

    def throttle(self, bytes_per_s: int, receiver: str = "east") -> None:
        self._proxy.bytes_per_s.update(dict.fromkeys(self._nodes(receiver), bytes_per_s))

    def block(self, sender: str, receiver: str) -> None:
        """Holds back the bytes in one direction."""
        for pair in product(self._nodes(sender), self._nodes(receiver)):
            self._proxy.delay(*pair)

    def cut(self, a: str = "east", b: str = "west") -> None:
        self.block(a, b)
        self.block(b, a)

    def heal(self) -> None:
        """Ends all faults except the delay."""
        self._proxy.bytes_per_s.clear()
        self._proxy.heal()

    def close(self) -> None:
        self._proxy.close()


class Sites:
    """The datacenters east and west, and any further ones. `sizes` gives the number of nodes by name; the default is 1.

    With `secure`, each has its own CA, and gives each other one a token of that one's name, which can read `imports`.
    """

    def __init__(
        self,
        harness: Harness,
        secure: bool = False,
        imports: str | None = None,
        max_age: str | None = None,
        **sizes: int,
    ) -> None:
        sizes = {"east": 1, "west": 1, **sizes}
        self._sites = {name: Site(harness, name, size, secure) for name, size in sizes.items()}
        self.east = self["east"]
        self.west = self["west"]
        self.link = Link(list(self))
        for site, remote in permutations(self, 2):
            table = {"endpoints": self.link.endpoints(remote.name), "import": imports, "max-age": max_age}
            if remote.authority:
                table["ca"] = shutil.copy(remote.authority.certificate, site.cluster.root / f"{remote.name}-ca.crt")
                table["token-file"] = site.cluster.root / f"{remote.name}.token"
            site.remotes[remote.name] = table

    def __getitem__(self, name: str) -> Site:
        return self._sites[name]

    def __iter__(self) -> Iterator[Site]:
        return iter(self._sites.values())

    def start(self) -> Sites:
        """Starts all datacenters, and waits for their mirrors."""
        for site in self:
            site.start()
        for site, remote in permutations(self, 2):
            if remote.authority:
                self.issue_token(site, remote)
        self.sync()
        return self

    @staticmethod
    def issue_token(site: Site, remote: Site) -> None:
        table = site.remotes[remote.name]
        table["token-file"].write_text(remote.cluster.create_token(site.name, "--read", table["import"] or "*"))

    def sync(self) -> None:
        """Waits until all mirrors have all acknowledged writes."""
        for site in self:
            for name in site.remotes:
                site.wait_for(self[name])

    def close(self) -> None:
        for site in self:
            site.cluster.close()
        self.link.close()
