"""Shares connections, streams and renewals among the users of one event loop and configuration."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from . import _fork
from ._config import Config
from ._nodes import Nodes
from ._renewer import Renewer
from ._shared_watches import SharedWatches
from ._shutdown import Shutdown
from ._tasks import spawn


class Session:
    def __init__(self, config: Config) -> None:
        self.nodes = Nodes(config)
        self.renewer = Renewer(self.nodes)
        self.watches = SharedWatches()
        self.shutdown = Shutdown()
        self.users = 0
        self._learning = spawn(self.nodes.learn_members())

    def close(self) -> None:
        self._learning.cancel()
        self.renewer.close()
        self.nodes.disconnect()


_sessions: dict[tuple[asyncio.AbstractEventLoop, Config], Session] = {}


@contextmanager
def use_session(config: Config) -> Iterator[Session]:
    """Provides the shared session, which ends with its last user."""
    _fork.check()
    key = (asyncio.get_running_loop(), config)
    if key not in _sessions:
        _sessions[key] = Session(config)
    session = _sessions[key]
    session.users += 1
    try:
        yield session
    finally:
        session.users -= 1
        if session.users == 0:
            del _sessions[key]
            session.close()
