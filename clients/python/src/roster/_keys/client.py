"""Makes the calls for keys and locks, on the node that the session has chosen."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from .._config import Config
from .._errors import Error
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
        return await self.nodes.call(method, request, self._on_error, has_succeeded, deadline)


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
