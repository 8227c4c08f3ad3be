"""Names that one process of a host holds at a time. Linux only.

A name is an abstract socket, which the kernel releases however the process ends.
"""

import errno
import hashlib
import itertools
import os
import socket

from . import _fork

_held: set["Claim"] = set()


class Claim:
    """A name that is held until `release`, or the end of the process."""

    def __init__(self, number: int, descriptor: int) -> None:
        self.number = number
        self._descriptor = descriptor
        _held.add(self)

    def release(self) -> None:
        if self in _held:
            _held.remove(self)
            os.close(self._descriptor)


def claim_lowest(group: str, limit: int | None = None) -> Claim | None:
    """Claims the lowest free number of a group, from 1. Returns `None` if all up to `limit` are taken."""
    claims = (_bind(group, number, socket.SOCK_STREAM) for number in itertools.islice(itertools.count(1), limit))
    return next(filter(None, claims), None)


def set_flag(name: str) -> Claim | None:
    """Sets a flag that other processes can read. Returns `None` if it is set already."""
    return _bind(name, 0, socket.SOCK_DGRAM)


def has_flag(name: str) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return probe.connect_ex(_address(name, 0)) == 0


def _bind(group: str, number: int, kind: socket.SocketKind) -> Claim | None:
    with socket.socket(socket.AF_UNIX, kind) as holder:
        try:
            holder.bind(_address(group, number))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return None
            raise
        return Claim(number, holder.detach())


def _address(group: str, number: int) -> str:
    return f"\0roster-worker-{hashlib.sha256(group.encode()).hexdigest()}-{number}"


def _after_fork() -> None:
    # A child's copy would keep the name taken after the parent has released it.
    for claim in list(_held):
        claim.release()


_fork.on_fork(_after_fork)
