"""The record of one worker of an ASGI server, which a reload hands over to the worker's replacement.

Each worker has its own id, so that they neither fence nor deregister each other. A server has as many slots as it has
workers, and a worker needs one to register. A replacement thus waits for the id of an old worker, whose drain then
applies to it. The old worker serves until the replacement has overwritten its record.
"""

import asyncio
import os
import sys
import time
from contextlib import ExitStack, suppress

from . import _api as pb
from . import _exit
from ._asgi_server import Server, younger_workers
from ._claims import Claim, claim_lowest, has_flag, set_flag
from ._errors import Error
from ._options import RegisterOptions
from ._registration import Registration
from ._tasks import log, spawn, stop, wait_for

# The startup waits this long for a rejection. If the cluster is unavailable, the application starts anyway.
_STARTUP_WAIT_S = 3.0
_POLL_INTERVAL_S = 0.05
_PROBE_WARNING_S = 5.0
# The workers that are joining share one flag, which is clear for a moment when its holder has registered.
_IDLE_POLLS = 4


class WorkerRegistration(Registration):
    """A registration that is STARTING until its port accepts connections."""

    def __init__(self, service: str, options: RegisterOptions) -> None:
        super().__init__(service, {**options, "wait": False})
        self._serving_status = pb.Instance.Status.Name(self._record.status or pb.Instance.UP)
        self._record.status = pb.Instance.STARTING
        self._server = Server()
        self._slot_count = self._server.workers if sys.platform == "linux" else None
        self._group = f"{options.get('namespace') or os.environ.get('ROSTER_NAMESPACE', '')}/{service}"
        self._port = self._record.ports[0].number
        self._server_name = f"{self._group}/{self.id}/{self.address}:{self._port}"
        self._slot: Claim | None = None
        self._claims = ExitStack()
        self._joining = ExitStack()
        self._announcing: asyncio.Task[None] | None = None
        self._leaving: asyncio.Task[None] | None = None
        self._on_sigterm = _OnSigterm(self)

    async def join(self) -> None:
        """Starts the registration. Raises a rejection that arrives in time."""
        await self
        if not self._is_enabled:
            return
        if self._slot_count:
            # This flag stays until the process ends.
            set_flag(f"loaded/{self._server_name}/{os.getpid()}")
        _exit.postpone_sigterm(even_if_handled=True)
        self._announcing = spawn(self._announce())
        # uvicorn only stops an old worker once its replacement has started.
        lacks_slot = self._slot_count and self._slot is None
        if not lacks_slot and not await self._settle(_STARTUP_WAIT_S):
            log.warning("starting without a registration; still trying: %s", self._last_error())

    async def leave(self, is_serving: bool) -> None:
        """Hands the record over if the server is reloading, and otherwise removes it."""
        self._leaving = self._leaving or spawn(self._leave(is_serving))
        await asyncio.shield(self._leaving)

    def _exit_handle(self) -> _exit.Closable:
        return self._on_sigterm

    async def _claim_id(self, instance_id: str) -> str | None:
        if sys.platform != "linux":
            return f"{instance_id}-{os.getpid()}"
        if self._slot_count and self._slot is None:
            _hold(self._joining, set_flag(f"joining/{self._server_name}"))
            self._slot = _hold(self._claims, claim_lowest(f"slot/{self._server_name}", self._slot_count))
            if self._slot is None:
                return None
            # The slot may come from a worker that has started after this one.
            self._record.incarnation = time.time_ns()
            # STARTING would interrupt the service of a record that is taken over.
            if await _accepts_connections(self.address, self._port) and self._is_starting():
                self._record.status = getattr(pb.Instance, self._serving_status)
        claim = _hold(self._claims, claim_lowest(f"{self._group}/{instance_id}"))
        assert claim is not None
        return instance_id if claim.number == 1 else f"{instance_id}-{claim.number}"

    async def _announce(self) -> None:
        while not await wait_for(self._settled, _POLL_INTERVAL_S):
            if self._slot_count:
                # The flag may have belonged to another worker, which has registered by now.
                _hold(self._joining, set_flag(f"joining/{self._server_name}"))
        if self._slot_count:
            _hold(self._claims, set_flag(f"listed/{self._group}/{self.id}"))
        self._joining.close()
        await self._wait_for_port()
        # SIGTERM or the application may have changed the status in the meantime.
        if self._is_starting():
            # After a timeout, the change is still sent in the background. A rejection is logged.
            with suppress(Error):
                await self.update(status=self._serving_status)

    async def _wait_for_port(self) -> None:
        message = "staying STARTING until %s accepts connections on port %d; check the server's host and port"
        loop = asyncio.get_running_loop()
        warning = loop.call_later(_PROBE_WARNING_S, log.warning, message, self.address, self._port)
        try:
            while self._is_starting() and not await _accepts_connections(self.address, self._port):
                await asyncio.sleep(_POLL_INTERVAL_S)
        finally:
            warning.cancel()

    def _is_starting(self) -> bool:
        return self._record.status == pb.Instance.STARTING and self.state not in ("failed", "closed")

    async def _leave(self, is_serving: bool) -> None:
        await stop(self._announcing)
        self._joining.close()
        is_replaced = self._slot is not None and self.state == "registered" and await self._hand_over()
        if is_serving and not is_replaced:
            await self.drain()
        await self.close()
        if is_serving and self._slot_count:
            await self._server.stop_accepting()

    async def _hand_over(self) -> bool:
        """Offers the id to workers that are starting. Returns True once one of them has registered with it."""
        younger = younger_workers()
        self._retire()
        self._claims.close()
        idle_polls = 0
        with suppress(TimeoutError):
            async with asyncio.timeout(_exit.HANDOVER_TIMEOUT_S):
                while idle_polls < _IDLE_POLLS and not has_flag(f"listed/{self._group}/{self.id}"):
                    await asyncio.sleep(_POLL_INTERVAL_S)
                    loading = (it for it in younger if not has_flag(f"loaded/{self._server_name}/{it.pid}"))
                    is_expected = any(it.is_running() for it in loading) or has_flag(f"joining/{self._server_name}")
                    idle_polls = 0 if is_expected else idle_polls + 1
        return has_flag(f"listed/{self._group}/{self.id}")

    async def _close(self) -> None:
        await stop(self._announcing)
        await super()._close()
        self._joining.close()
        self._claims.close()


class _OnSigterm:
    """Makes SIGTERM hand the record over, while the application's own `drain` keeps its meaning."""

    def __init__(self, registration: WorkerRegistration) -> None:
        self._registration = registration

    async def drain(self) -> bool:
        await self._registration.leave(is_serving=True)
        return True

    async def close(self, *, failure: str | None = None) -> None:
        await self._registration.close(failure=failure)


def _hold(stack: ExitStack, claim: Claim | None) -> Claim | None:
    if claim is not None:
        stack.callback(claim.release)
    return claim


async def _accepts_connections(host: str, port: int) -> bool:
    try:
        async with asyncio.timeout(1):
            _, writer = await asyncio.open_connection(host, port)
    except OSError:
        return False
    writer.close()
    return True
