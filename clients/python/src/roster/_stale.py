"""Reads a list or a value from any node that has one, so that a program can start without a quorum."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeVar

from . import _api as pb
from ._age import reported_age
from ._clock import now
from ._errors import Error
from ._follower import PAGE_SIZE
from ._instance import Instance, from_record
from ._node import LIST, Node
from ._nodes import Nodes
from ._tasks import log, spawn

_RETRY_DELAY_S = 0.5
# The time that other nodes get to offer a newer state than the first.
_NEWER_STATE_WAIT_S = 0.2


@dataclass(frozen=True)
class Stale:
    """The result of a read of one node's state."""

    # It includes all writes that were acknowledged before this time. `None` if the node doesn't know.
    current_at: float | None
    revision: int
    is_empty: bool


@dataclass(frozen=True)
class StaleList(Stale):
    instances: dict[str, Instance]
    datacenter: str


S = TypeVar("S", bound=Stale)


def current_at(sent_at: float, header: pb.Header) -> float | None:
    """Returns the time at which a response was current, given the time of its request."""
    age_s = reported_age(header)
    return sent_at - age_s if math.isfinite(age_s) else None


async def read_stale(
    nodes: Nodes, read: Callable[[Node], Awaitable[S]], started_at: float, limit_s: float, has_cache: bool
) -> S | None:
    """Returns the newest usable result for a caller that waits for `limit_s`. Asks all nodes at once, because most of
    them may hang. With a cache to fall back on, it asks each node only once.

    A cluster that has worked after `started_at` is merely busy, so it gets no further reads.
    """

    async def ask(node: Node) -> S | None:
        while nodes.working_at < started_at:
            try:
                stale = await read(node)
                # A node that doesn't know its age may have just started with an empty disk.
                if stale.current_at is not None or not (stale.is_empty or has_cache):
                    return stale
            except Error as error:
                log.debug("cannot read a node's stale state: %s", error)
                nodes.record_error(error, is_late=False)
            if has_cache:
                break
            await asyncio.sleep(_RETRY_DELAY_S)
        return None

    pending = {spawn(ask(node)) for node in nodes}
    try:
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if any(task.result() for task in done):
                if pending:
                    later, pending = await asyncio.wait(pending, timeout=min(_NEWER_STATE_WAIT_S, limit_s / 4))
                    done |= later
                return max((stale for task in done if (stale := task.result())), key=_recency)
        return None
    finally:
        for task in pending:
            task.cancel()


def _recency(stale: Stale) -> tuple[float, int]:
    return -math.inf if stale.current_at is None else stale.current_at, stale.revision


async def read_list(selector: pb.Selector, timeout_s: float, node: Node) -> StaleList:
    request = pb.ListRequest(selector=selector, page_size=PAGE_SIZE)
    request.read.consistency = pb.ReadOptions.STALE
    sent_at = now()
    pages = [await node.call(LIST, request, timeout_s)]
    while pages[-1].next_page_token:
        request.page_token = pages[-1].next_page_token
        pages.append(await node.call(LIST, request, timeout_s))
    header = pages[0].header
    instances = {record.key.id: from_record(record) for page in pages for record in page.instances}
    return StaleList(current_at(sent_at, header), header.revision, not instances, instances, pages[0].datacenter)
