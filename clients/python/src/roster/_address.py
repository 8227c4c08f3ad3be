"""Detects the address of this host, and notices when the host loses it (docs/use/addresses.md)."""

import asyncio
import errno
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address

from . import _api as pb
from ._errors import Error, RejectedError, UnavailableError
from ._node import LIST_MEMBERS
from ._nodes import Nodes

_ANY_PORT = 9
# Linux's IPV6_ADDR_PREFERENCES and IPV6_PREFER_SRC_PUBLIC, which choose a stable address over a temporary one.
_PREFER_STABLE = (socket.IPPROTO_IPV6, 72, 2)


async def host_address(nodes: Nodes, source: str, on_error: Callable[[Error], None] = lambda _: None) -> str:
    """Returns the address under which other hosts reach this one. Waits for a node if `source` is loopback."""
    if not ip_address(source).is_loopback:
        return source
    if nodes.host_address and _is_local(nodes.host_address):
        return nodes.host_address
    request = pb.ListMembersRequest(local=True, with_host_addresses=True)
    try:
        response = await nodes.call(LIST_MEMBERS, request, on_error)
    except RejectedError:
        # The registration gets a more specific rejection.
        return source
    # The node may be in a container, or behind a tunnel.
    address = nodes.host_address = next(filter(_is_local, response.host_addresses), source)
    return address


async def wait_for_new_address(nodes: Nodes, address: str, interval_s: float) -> str:
    """Returns the address that replaces `address`. A changed route alone moves nothing."""
    while True:
        await asyncio.sleep(interval_s)
        if not _is_local(address):
            nodes.host_address = None
            with suppress(UnavailableError):
                # While the network is down, only a node on this host has a route.
                detected = await host_address(nodes, await source_address(nodes))
                if detected != address and not ip_address(detected).is_loopback:
                    return detected


async def source_address(nodes: Nodes) -> str:
    """Returns the source address for the first node on another host that has a route, or else loopback."""
    problem, loopback = "no node has an IP address", None
    for node in [node for node in nodes if node.endpoint.scheme != "unix"]:
        endpoint, addresses = node.endpoint, []
        try:
            addresses = await node.name.resolve() if node.name else [endpoint.host]
        except OSError as error:
            problem = f"cannot resolve {endpoint}: {error}"
        # Services more often listen on IPv4 only than on IPv6 only.
        for address in sorted(addresses, key=lambda address: ":" in address):
            try:
                source = _source_for(address)
            except OSError as error:
                problem = f"no route to {endpoint}: {error}"
                continue
            if not ip_address(source).is_loopback:
                return source
            loopback = loopback or source
    if loopback is None:
        raise UnavailableError(f"cannot detect this host's address: {problem}")
    return loopback


def _source_for(remote: str) -> str:
    """Connecting a UDP socket sends no packets, but makes the kernel choose a source address."""
    with _socket_for(remote) as probe:
        if probe.family == socket.AF_INET6 and sys.platform == "linux":
            with suppress(OSError):
                probe.setsockopt(*_PREFER_STABLE)
        probe.connect((remote, _ANY_PORT))
        return str(probe.getsockname()[0])


def _is_local(address: str) -> bool:
    try:
        with _socket_for(address) as probe:
            probe.bind((address, 0))
            # With `ip_nonlocal_bind`, only this step fails.
            probe.connect((address, _ANY_PORT))
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EINVAL, errno.ENETUNREACH)
    return True


def _socket_for(address: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
