"""Notices that the host has lost the address that the library has detected."""

import asyncio
import errno
import socket
from contextlib import suppress
from ipaddress import ip_address

from ._errors import UnavailableError
from ._nodes import Nodes


async def wait_for_new_address(nodes: Nodes, address: str, interval_s: float) -> str:
    """Returns the address that replaces `address`. A changed route alone moves nothing."""
    while True:
        await asyncio.sleep(interval_s)
        if not _is_local(address):
            with suppress(UnavailableError):
                # While the network is down, only a node on this host has a route.
                if (detected := await nodes.local_address()) != address and not ip_address(detected).is_loopback:
                    return detected


def _is_local(address: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True
