"""Puts the watches of a session on one WatchMany stream per node, so that an idle client gets one message a second.

A watch sees the messages, errors and timeouts of a Watch stream of its own. Each message also comes with the time at
which the node has sent it.
"""

import asyncio
import itertools
import time
from collections.abc import Callable

from . import _api as pb
from ._clock import now
from ._errors import Error, UnavailableError
from ._node import WATCH_MANY, Node
from ._stream_clock import StreamClock
from ._tasks import ignore_result, spawn

_WATCHES_PER_STREAM_MAX = 1000

Receive = Callable[[pb.WatchResponse, float | None], float]
"""Takes a message and the earliest time at which it was sent. Returns the timeout for the next one."""


class SharedWatches:
    def __init__(self) -> None:
        self._streams: list[_Stream] = []

    async def watch(self, node: Node, request: pb.ResumeWatch, timeout_s: float, receive: Receive) -> None:
        """Passes each message of a watch to `receive`. Only ends with an error."""
        stream = next((it for it in self._streams if it.node is node and it.admits_watch()), None)
        if stream is None:
            stream = _Stream(node)
            self._streams.append(stream)
        try:
            await stream.watch(request, timeout_s, receive)
        finally:
            if stream.is_unused():
                stream.close()
                self._streams.remove(stream)


class _Watch:
    """Ends with the first error of its receiver, its stream or its timer."""

    def __init__(self, node: Node, generation: int, timeout_s: float, receive: Receive) -> None:
        self._loop = asyncio.get_running_loop()
        self.error: asyncio.Future[Error] = self._loop.create_future()
        self._node = node
        self._generation = generation
        self._receive = receive
        self._start_timer(time.monotonic(), timeout_s)

    def deliver(self, message: pb.WatchResponse, sent_at: float | None) -> None:
        if self.error.done():
            return
        try:
            timeout_s = self._receive(message, sent_at)
        except Error as error:
            self.fail(error)
        else:
            self._timer.cancel()
            self._start_timer(time.monotonic(), timeout_s)

    def fail(self, error: Error) -> None:
        if not self.error.done():
            self.error.set_result(error)

    def close(self) -> None:
        self._timer.cancel()

    def _start_timer(self, since: float, timeout_s: float) -> None:
        self._timer = self._loop.call_later(since + timeout_s - time.monotonic(), self._time_out, since, timeout_s)

    def _time_out(self, since: float, timeout_s: float) -> None:
        # On a slow link, a large message can take longer than any timeout.
        if (receiving_at := self._node.receiving_at()) > since:
            self._start_timer(receiving_at, timeout_s)
        elif not self.error.done():
            self.fail(self._node.give_up(self._generation, since))


class _Stream:
    def __init__(self, node: Node) -> None:
        self.node = node
        self._generation = node.generation
        self._secret = node.secret()
        self._ids = itertools.count(1)
        self._watches: dict[int, _Watch] = {}
        # The ids that count towards the node's limit: each until its CANCELED message.
        self._open_ids: set[int] = set()
        self._clock = StreamClock()
        # `None` stands for a ShareProgress request, whose time is noted when it is sent.
        self._requests: asyncio.Queue[pb.WatchManyRequest | None] = asyncio.Queue()
        self._requests.put_nowait(None)
        self._task = spawn(self._run())
        ignore_result(self._task)

    def admits_watch(self) -> bool:
        """A new watch needs the current token, and a connection that hasn't been given up."""
        is_current = (self._generation, self._secret) == (self.node.generation, self.node.secret())
        return is_current and not self._task.done() and len(self._open_ids) < _WATCHES_PER_STREAM_MAX

    def is_unused(self) -> bool:
        return not self._watches

    def close(self) -> None:
        self._task.cancel()

    async def watch(self, request: pb.ResumeWatch, timeout_s: float, receive: Receive) -> None:
        watch_id = request.create.watch_id = next(self._ids)
        watch = self._watches[watch_id] = _Watch(self.node, self._generation, timeout_s, receive)
        self._open_ids.add(watch_id)
        self._requests.put_nowait(pb.WatchManyRequest(resume=request))
        try:
            raise await watch.error
        finally:
            self._watches.pop(watch_id).close()
            if self._watches and watch_id in self._open_ids:
                self._requests.put_nowait(pb.WatchManyRequest(cancel=pb.CancelWatch(watch_id=watch_id)))

    async def _run(self) -> None:
        error: Error = UnavailableError(f"{self.node.endpoint} closed the watch")
        try:
            await self.node.stream(WATCH_MANY, self._next_request, self._dispatch)
        except Error as cause:
            error = cause
        for watch in self._watches.values():
            watch.fail(error)

    async def _next_request(self) -> pb.WatchManyRequest:
        request = await self._requests.get()
        return pb.WatchManyRequest(share_progress=self._clock.request(now())) if request is None else request

    def _dispatch(self, message: pb.WatchResponse) -> None:
        if message.kind == pb.WatchResponse.CANCELED:
            self._open_ids.discard(message.watch_id)
            if watch := self._watches.get(message.watch_id):
                watch.fail(self.node.error_of(message.status, self._secret))
            return
        received_at = now()
        sent_at = self._clock.read(message.clock, received_at)
        if self._clock.restart_if_behind(message.clock, received_at):
            self._requests.put_nowait(None)
        for watch_id in message.watch_ids or [message.watch_id]:
            if watch := self._watches.get(watch_id):
                watch.deliver(message, sent_at)
