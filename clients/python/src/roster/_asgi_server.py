"""What a worker can learn about the server that runs it. ASGI has no interface for that."""

import asyncio
import os
import sys
import traceback
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from . import _exit

# The time for a client to send its request after connecting.
_REQUEST_DELAY_S = 0.25


class Server:
    """The server of this process. Create it during the lifespan's startup."""

    def __init__(self) -> None:
        self._uvicorn = _instance_of("uvicorn.server", "Server", [getattr(_exit.own_handler(), "__self__", None)])
        callers = [frame.f_locals.get("self") for frame, _ in traceback.walk_stack(sys._getframe())]
        gunicorn = _instance_of("gunicorn.arbiter", "Arbiter", callers)
        self.workers: int | None = None
        """The number of workers that a master keeps on the port, or `None` if no master is known."""
        if gunicorn is not None:
            self.workers = gunicorn.num_workers
        elif self._uvicorn is not None and self._uvicorn.config.workers > 1:
            self.workers = self._uvicorn.config.workers

    async def stop_accepting(self) -> None:
        """Leaves new connections to other workers. A stopping uvicorn drops those whose request it hasn't read."""
        listeners = [listener for listener in getattr(self._uvicorn, "servers", []) if listener.is_serving()]
        for listener in listeners:
            if isinstance(listener, asyncio.Server):
                # Closing it would drop a connection that is accepted, but has no transport yet.
                for listening in listener.sockets:
                    listener.get_loop().remove_reader(listening.fileno())
            else:
                listener.close()
        if listeners:
            await asyncio.sleep(_REQUEST_DELAY_S)


def _instance_of(module: str, name: str, candidates: list[object]) -> Any:
    kind = getattr(sys.modules.get(module), name, ())
    return next((candidate for candidate in candidates if isinstance(candidate, kind)), None)


@dataclass(frozen=True, order=True)
class Process:
    """A process of this host. They are ordered by their start."""

    started_at: int
    pid: int
    parent: int
    # The start of its name, which stays the same when gunicorn sets a title.
    program: bytes

    def is_running(self) -> bool:
        return _read_process(self.pid) is not None


def _read_process(pid: int) -> Process | None:
    try:
        name, _, rest = Path(f"/proc/{pid}/stat").read_bytes().partition(b"(")[2].rpartition(b")")
    except OSError:
        return None
    fields = rest.split()
    return Process(int(fields[19]), pid, int(fields[1]), name[:8]) if fields and fields[0] != b"Z" else None


def younger_workers() -> list[Process]:
    """Returns the workers that this worker's master has started after it."""
    with suppress(OSError):
        if me := _read_process(os.getpid()):
            others = (_read_process(int(name)) for name in os.listdir("/proc") if name.isdigit())
            return [it for it in others if it and it > me and (it.parent, it.program) == (me.parent, me.program)]
    return []
