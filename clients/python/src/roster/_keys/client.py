"""Makes the calls for keys and locks, on the node that the session has chosen."""

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from .._clock import backoff, now, patience
from .._config import Config
from .._errors import Error, SlowNodeError, UnavailableError
from .._node import Method, Request, Response
from .._nodes import Nodes
from .._session import use_session


class KeyClient:
    """Reports each temporary error to `on_error`."""

    def __init__(self, nodes: Nodes, on_error: Callable[[Error], None] = lambda _: None) -> None:
        self.nodes = nodes
        self._on_error = on_error

    async def call(
        self,
        method: Method[Request, Response],
        request: Request,
        deadline: float = math.inf,
        has_succeeded: bool = False,
    ) -> Response:
        """Repeats a call until it succeeds or is rejected. Raises `UnavailableError` at the deadline, which is on a
        clock that includes suspends, so that no write is repeated after the cluster has forgotten its request id."""
        failures = timeouts = 0
        cause: Error = self.nodes.no_response()
        while (remaining_s := deadline - now()) > 0:
            node = self.nodes.current
            timeout_s = min(patience(timeouts, len(self.nodes)), remaining_s)
            try:
                return await node.call(method, request, timeout_s)
            except Error as error:
                if not self.nodes.is_temporary(error, has_succeeded):
                    raise
                # An attempt that the deadline has cut short says less than an earlier one.
                if not failures or now() < deadline:
                    cause = error
                failures += 1
                timeouts += isinstance(error, SlowNodeError)
                self.nodes.fail_over(node, error)
                self._on_error(error)
            await asyncio.sleep(min(backoff(failures, len(self.nodes)), deadline - now()))
        raise UnavailableError(f"timed out: {cause}", cause.reason)


@contextmanager
def use_client(config: Config, on_error: Callable[[Error], None] = lambda _: None) -> Iterator[KeyClient]:
    """Provides a client on the shared connections."""
    with use_session(config) as session:
        yield KeyClient(session.nodes, on_error)


@contextmanager
def described_as(action: str) -> Iterator[None]:
    """Makes each error of the library say what has failed."""
    try:
        yield
    except Error as error:
        raise type(error)(f"cannot {action}: {error}", error.reason) from None
