"""Chooses a node, fails over to the next one, and learns the cluster's members."""

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace

from . import _api as pb
from ._channel import SILENCE_MAX_S
from ._clock import backoff, jitter, now
from ._config import Config
from ._credentials import Token, Trust
from ._endpoints import ENDPOINTS_MAX, Endpoint, parse_endpoint
from ._errors import Error, UnavailableError
from ._known_cluster import KnownCluster
from ._node import LIST_MEMBERS, OVERLOADED, Method, Node, Request, Response
from ._patience import LATE_S, MIN_S, Patience
from ._tasks import log, wait_for

_MEMBERS_INTERVAL_S = 30.0
# Short-lived programs exit during this delay, so they never ask for the members.
_MEMBERS_DELAY_S = 1.0
# A node fails a call a tenth of its timeout before the deadline, and at most this long.
_DEADLINE_MARGIN_MAX_S = 0.1


class Nodes:
    """The configured nodes, followed by the learned ones."""

    def __init__(self, config: Config) -> None:
        self._token = Token(config.token, config.token_file)
        self._tls = Trust(config.ca) if any(it.scheme == "https" for it in config.endpoints) else None
        self._known_cluster = KnownCluster()
        self._nodes = [self._new_node(endpoint) for endpoint in config.endpoints]
        self._failed_over = asyncio.Event()
        self.current = jitter.choice(self._nodes)
        self.patience = Patience()
        # The address of this host, if a node has been asked for it.
        self.host_address: str | None = None
        # The last time at which a write, a renewal or OVERLOADED showed that the cluster works.
        self.working_at = -math.inf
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
            self.current.disconnect_if_silent()
            # A single endpoint may be a load balancer, behind which only a new connection leads to another node.
            if self.patience.take_increase() and len(self) == 1:
                node.disconnect()
            # Busy nodes don't suggest that the members have changed.
            if self.patience.seconds(now()) == MIN_S:
                self._failed_over.set()

    def record_error(self, error: Error, is_late: bool) -> None:
        """Adjusts the patience. A quick failure says nothing about the speed of the nodes."""
        if error.reason == OVERLOADED:
            self.working_at = now()
        if not isinstance(error, UnavailableError):
            self.patience.on_response(now(), is_late)
        elif is_late or error.reason == OVERLOADED:
            self.patience.on_timeout(now())

    def pause_s(self, failures: int, error: Error) -> float:
        """Returns the delay of a call or a watch after consecutive failures, of which `error` is the last."""
        pause_max_s = self.patience.pause_max_s(now()) if error.reason == OVERLOADED else 0.0
        return max(backoff(failures, len(self)), jitter.uniform(0, pause_max_s))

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
        deadline: float = math.inf,
    ) -> Response:
        """Repeats a call until it succeeds or is rejected. Reports each temporary error to `on_error`.

        Raises `UnavailableError` at the deadline, which is on a clock that includes suspends, so that no write is
        repeated after the cluster has forgotten its request id.
        """
        failures = 0
        cause: Error = self.no_response()
        timeout_s = self.patience.seconds(now())
        while (remaining_s := deadline - now()) > 0:
            node = self.current
            # A hung leader can fail two attempts: one that is forwarded to it, and one that is sent to it.
            if failures >= 2:
                timeout_s = self.patience.seconds(now())
            try:
                return await self.attempt(node, method, request, min(timeout_s, remaining_s))
            except Error as error:
                if not self.is_temporary(error, has_succeeded):
                    raise
                is_last = deadline - now() <= min(remaining_s / 10, _DEADLINE_MARGIN_MAX_S)
                # An attempt that the deadline has cut short says less than an earlier one.
                if not (failures and is_last):
                    cause = error
                failures += 1
                self.fail_over(node, error)
                on_error(error)
            if is_last:
                break
            await asyncio.sleep(min(self.pause_s(failures, cause), deadline - now()))
        raise UnavailableError(f"timed out: {cause}", cause.reason)

    async def attempt(
        self,
        node: Node,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        late_s: float = LATE_S,
        metadata: dict[str, str] | None = None,
    ) -> Response:
        """Calls one node, and adjusts the patience to the outcome."""
        late_at = now() + late_s
        try:
            response = await node.call(method, request, timeout_s, metadata)
        except Error as error:
            self.record_error(error, now() > late_at)
            raise
        if not _is_unconfirmed(response):
            self.patience.on_response(now(), now() > late_at)
            if method.is_write:
                self.working_at = now()
        elif now() > late_at:
            self.patience.on_timeout(now())
        return response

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

    def _new_node(self, endpoint: Endpoint, cluster_id: str = "") -> Node:
        return Node(endpoint, self._tls, self._token, self._known_cluster, cluster_id)

    def _prefetch_names(self) -> None:
        """Looks up all host names in the background, so that a failover doesn't depend on DNS."""
        for node in self._nodes:
            if node.name is not None:
                node.name.refresh()

    async def _update_members(self, source: Node) -> None:
        response = await source.call(LIST_MEMBERS, pb.ListMembersRequest(local=True), self.patience.seconds(now()))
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
        unknown = set(members) - {node.endpoint for node in self._nodes}
        # An advertised address must not turn TLS off, or point to a local socket.
        candidates = [self._new_node(it, cluster_id) for it in unknown if it.scheme == source.endpoint.scheme]
        await asyncio.gather(*map(self._add_if_reachable, candidates))

    async def _add_if_reachable(self, node: Node) -> None:
        """The name of a member may not resolve on this host, or may point to another cluster."""
        try:
            # The connection ends with this call, so the call must outlast a slow handshake.
            await node.call(LIST_MEMBERS, pb.ListMembersRequest(local=True), SILENCE_MAX_S)
            self._nodes.append(node)
            log.debug("learned a member: %s", node.endpoint)
        except Error as error:
            log.debug("ignoring a member: %s", error)
        finally:
            node.disconnect()

    def disconnect(self) -> None:
        for node in self._nodes:
            node.disconnect()


def _is_unconfirmed(response: object) -> bool:
    results = response.results if isinstance(response, pb.RenewResponse) else []
    return any(result.outcome == pb.RenewResult.UNCONFIRMED for result in results)
