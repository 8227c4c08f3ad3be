"""Decides whether and when a fenced process takes its id back.

Only one server can listen on an address and port. If a later process with that id has come and gone, the earlier one
is still that server.
"""

import asyncio

from . import _api as pb
from ._clock import jitter
from ._errors import Error, RejectedError
from ._node import GET
from ._nodes import Nodes
from ._record import default_id


def fence(error: Error) -> int:
    """Returns the incarnation that has caused a FENCED error, and 0 for other errors."""
    return int(error._metadata.get("incarnation", 0)) if error.reason == "FENCED" else 0


def may_return(record: pb.Instance, error: Error, is_first: bool) -> bool:
    """A process that has never been registered may be the successor of one whose clock was ahead."""
    # A fence at the record's own incarnation means that an operator has deregistered it.
    return (is_first or record.key.id == default_id(record)) and fence(error) > record.incarnation


def incarnation_after(fenced_by: int) -> int:
    """Returns an incarnation that loses to any process that starts later, and differs from other survivors'."""
    return min(fenced_by + jitter.randrange(2, 1000), 2**63 - 1)


async def is_vacant(nodes: Nodes, record: pb.Instance) -> bool:
    try:
        await nodes.call(GET, pb.GetRequest(key=record.key), has_succeeded=True)
    except RejectedError as error:
        if error.reason != "INSTANCE_NOT_FOUND":
            raise
        return True
    return False


async def wait_until_vacant(nodes: Nodes, record: pb.Instance, interval_s: float) -> None:
    """Never returns while `record` is drained: it would serve nobody, and fence a successor that is only paused."""
    while not await is_vacant(nodes, record) or record.status == pb.Instance.DRAINING:
        await asyncio.sleep(interval_s)
