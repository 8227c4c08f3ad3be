"""Shares connections, streams and renewals among the users of one event loop and configuration."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from . import _fork, _uwsgi
from ._clock import now
from ._config import Config
from ._nodes import Nodes
from ._patience import MIN_S
from ._renewer import Renewer
from ._shared_watches import SharedWatches
from ._shutdown import Shutdown
from ._tasks import spawn

_LINGER_S = 20.0


class Session:
    def __init__(self, config: Config) -> None:
        self.nodes = Nodes(config)
        self.renewer = Renewer(self.nodes)
        self.watches = SharedWatches()
        self.shutdown = Shutdown()
        self.users = 0
        self._learning = spawn(self.nodes.learn_members())

    def should_linger(self) -> bool:
        """A program that retries after a timeout needs the patience and the connections, or it would never succeed."""
        is_loop_stopping = self._learning.cancelling() or not self._learning.get_loop().is_running()
        return self.nodes.patience.seconds(now()) > MIN_S and not is_loop_stopping and not _uwsgi.forks_unsafely()

    def close(self) -> None:
        self._learning.cancel()
        self.renewer.close()
        self.nodes.disconnect()


_sessions: dict[tuple[asyncio.AbstractEventLoop, Config], Session] = {}


@contextmanager
def use_session(config: Config) -> Iterator[Session]:
    """Provides the shared session, which ends with its last user, or a little later while the nodes are slow."""
    _fork.check()
    key = (asyncio.get_running_loop(), config)
    if key not in _sessions:
        _sessions[key] = Session(config)
    session = _sessions[key]
    session.users += 1
    try:
        yield session
    finally:
        if session.users == 1 and session.should_linger():
            spawn(asyncio.sleep(_LINGER_S)).add_done_callback(lambda _: _release(key))
        else:
            _release(key)


def _release(key: tuple[asyncio.AbstractEventLoop, Config]) -> None:
    _sessions[key].users -= 1
    if _sessions[key].users == 0:
        _sessions.pop(key).close()
