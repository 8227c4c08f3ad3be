"""Chooses a node, fails over to the next one, and learns the cluster's members."""

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace

from . import _api as pb
from ._clock import backoff, jitter, patience
from ._config import Config
from ._credentials import Token, Trust
from ._endpoints import ENDPOINTS_MAX, Endpoint, parse_endpoint
from ._errors import Error, SlowNodeError, UnavailableError
from ._known_cluster import KnownCluster
from ._node import LIST_MEMBERS, Method, Node, Request, Response
from ._tasks import log, wait_for

_MEMBERS_INTERVAL_S = 30.0
# Short-lived programs exit during this delay, so they never ask for the members.
_MEMBERS_DELAY_S = 1.0
_MEMBERS_TIMEOUT_S = 2.0


class Nodes:
    """The configured nodes, followed by the learned ones."""

    def __init__(self, config: Config) -> None:
        self._token = Token(config.token, config.token_file)
        self._tls = Trust(config.ca) if any(it.scheme == "https" for it in config.endpoints) else None
        self._known_cluster = KnownCluster()
        self._nodes = [Node(endpoint, self._tls, self._token, self._known_cluster) for endpoint in config.endpoints]
        self._failed_over = asyncio.Event()
        self.current = jitter.choice(self._nodes)
        self._prefetch_names()

    def __len__(self) -> int:
        return len(self._nodes)

    def __iter__(self) -> Iterator[Node]:
        return iter(self._nodes)

    def fail_over(self, node: Node, error: Error) -> None:
        """Selects the node after `node`, unless a concurrent call has already done so."""
        if node is self.current:
            log.debug("failing over to the next node: %s", error)
            self.current = self._nodes[(self._nodes.index(node) + 1) % len(self)]
            self._failed_over.set()

    def no_response(self) -> UnavailableError:
        """Returns the cause of a timeout that has come before any attempt has failed."""
        return UnavailableError(f"no response from {self.current.endpoint}")

    def is_temporary(self, error: Error, has_succeeded: bool) -> bool:
        """Returns True if a retry may succeed. An operator can still correct a token file that used to work."""
        is_about_token = error.reason in ("TOKEN_INVALID", "NOT_ALLOWED")
        return isinstance(error, UnavailableError) or (is_about_token and has_succeeded and bool(self._token.file))

    async def call(
        self,
        method: Method[Request, Response],
        request: Request,
        on_error: Callable[[Error], None] = lambda _: None,
        has_succeeded: bool = False,
    ) -> Response:
        """Repeats a call until it succeeds or is rejected. Reports each temporary error to `on_error`."""
        failures = timeouts = 0
        while True:
            node = self.current
            try:
                return await node.call(method, request, patience(timeouts, len(self)))
            except Error as error:
                if not self.is_temporary(error, has_succeeded):
                    raise
                failures += 1
                timeouts += isinstance(error, SlowNodeError)
                self.fail_over(node, error)
                on_error(error)
            await asyncio.sleep(backoff(failures, len(self)))

    async def local_address(self) -> str:
        """Returns the local IP address that is used to reach the first routable node."""
        problem = "no node has an IP address"
        for node in [node for node in self._nodes if node.endpoint.scheme != "unix"]:
            endpoint, addresses = node.endpoint, []
            try:
                addresses = await node.name.resolve() if node.name else [endpoint.host]
            except OSError as error:
                problem = f"cannot resolve {endpoint}: {error}"
            # Services more often listen on IPv4 only than on IPv6 only.
            for address in sorted(addresses, key=lambda address: ":" in address):
                family = socket.AF_INET6 if ":" in address else socket.AF_INET
                try:
                    # Connecting a UDP socket sends no packets, but makes the kernel choose a source address.
                    with socket.socket(family, socket.SOCK_DGRAM) as probe:
                        probe.connect((address, endpoint.port))
                        return str(probe.getsockname()[0])
                except OSError as error:
                    problem = f"no route to {endpoint}: {error}"
        raise UnavailableError(f"cannot detect this host's address: {problem}")

    async def learn_members(self) -> None:
        """Keeps the nodes up to date, so that the client outlives those that it was configured with."""
        while True:
            await asyncio.sleep(_MEMBERS_DELAY_S)
            self._failed_over.clear()
            self._prefetch_names()
            if self.current.endpoint.scheme != "unix":
                try:
                    await self._update_members(self.current)
                except Error as error:
                    log.debug("cannot list the members: %s", error)
            await wait_for(self._failed_over, _MEMBERS_INTERVAL_S)

    def _prefetch_names(self) -> None:
        """Looks up all host names in the background, so that a failover doesn't depend on DNS."""
        for node in self._nodes:
            if node.name is not None:
                node.name.refresh()

    async def _update_members(self, source: Node) -> None:
        request = pb.ListMembersRequest(local=True)
        response = await source.call(LIST_MEMBERS, request, _MEMBERS_TIMEOUT_S)
        # The members of the wrong cluster would keep the client there after DNS has been corrected.
        if self._known_cluster.is_in_doubt and any(node.name for node in self._nodes if not node.cluster_id):
            return
        cluster_id = response.header.cluster_id
        members: list[Endpoint] = []
        for member in response.members[:ENDPOINTS_MAX]:
            with suppress(ValueError):
                endpoint = parse_endpoint(member.client_address, source.endpoint)
                # Only the client's own configuration can allow a token in plain text.
                endpoint = replace(endpoint, says_http=source.endpoint.says_http)
                if not (self._token.secret() and endpoint.exposes_token()):
                    members.append(endpoint)
        for node in [node for node in self._nodes if node.cluster_id]:
            if node.cluster_id != cluster_id or node.endpoint not in members:
                self._nodes.remove(node)
                node.disconnect()
        if self.current not in self._nodes:
            self.current = self._nodes[0]
        for endpoint in members:
            # An advertised address must not turn TLS off, or point to a local socket.
            if endpoint.scheme != source.endpoint.scheme or any(node.endpoint == endpoint for node in self._nodes):
                continue
            node = Node(endpoint, self._tls, self._token, self._known_cluster, cluster_id)
            try:
                # The name may not resolve on this host, or may point to another cluster.
                await node.call(LIST_MEMBERS, request, _MEMBERS_TIMEOUT_S)
                self._nodes.append(node)
                log.debug("learned a member: %s", endpoint)
            except Error as error:
                log.debug("ignoring a member: %s", error)
            finally:
                node.disconnect()

    def disconnect(self) -> None:
        for node in self._nodes:
            node.disconnect()
