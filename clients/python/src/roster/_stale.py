"""Reads a list from any node that has one, so that a discovery can start without a quorum."""

import asyncio
import math
from dataclasses import dataclass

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
# The time that other nodes get to offer a newer list than the first.
_NEWER_LIST_WAIT_S = 0.2


@dataclass(frozen=True)
class StaleList:
    instances: dict[str, Instance]
    datacenter: str
    # The list includes all writes that were acknowledged before this time. `None` if the node doesn't know.
    current_at: float | None


async def read_stale(nodes: Nodes, selector: pb.Selector, timeout_s: float, has_cache: bool) -> StaleList | None:
    """Returns the newest usable list. Asks all nodes at once, because most of them may hang. With a cached list to
    fall back on, it asks each node only once."""

    async def ask(node: Node) -> StaleList | None:
        while True:
            try:
                stale = await _read_pages(node, selector, timeout_s)
                # A node that doesn't know its age may have just started with an empty disk.
                if stale.current_at is not None or (stale.instances and not has_cache):
                    return stale
            except Error as error:
                log.debug("cannot read a stale list: %s", error)
            if has_cache:
                return None
            await asyncio.sleep(_RETRY_DELAY_S)

    pending = {spawn(ask(node)) for node in nodes}
    try:
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if any(task.result() for task in done):
                if pending:
                    later, pending = await asyncio.wait(pending, timeout=min(_NEWER_LIST_WAIT_S, timeout_s / 4))
                    done |= later
                lists = (stale for task in done if (stale := task.result()))
                return max(lists, key=lambda stale: -math.inf if stale.current_at is None else stale.current_at)
        return None
    finally:
        for task in pending:
            task.cancel()


async def _read_pages(node: Node, selector: pb.Selector, timeout_s: float) -> StaleList:
    request = pb.ListRequest(selector=selector, page_size=PAGE_SIZE)
    request.read.consistency = pb.ReadOptions.STALE
    sent_at = now()
    pages = [await node.call(LIST, request, timeout_s)]
    while pages[-1].next_page_token:
        request.page_token = pages[-1].next_page_token
        pages.append(await node.call(LIST, request, timeout_s))
    age_s = reported_age(pages[0].header)
    instances = {record.key.id: from_record(record) for page in pages for record in page.instances}
    return StaleList(instances, pages[0].datacenter, sent_at - age_s if math.isfinite(age_s) else None)
