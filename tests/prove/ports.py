"""Hands out ports that no other test process uses, even while their servers are down.

A process reserves whole blocks of ports. It holds each block by binding an abstract Unix socket with the block's name,
which the kernel releases however the process ends.

Shell scripts run `ports.py COUNT PID`, which prints COUNT ports and keeps them reserved until that process exits.
"""

import os
import select
import socket
import sys
import threading
from collections.abc import Iterator

BLOCK_SIZE = 100
# Stay below the ephemeral port range, so that an outgoing connection can't take a killed node's port.
BLOCKS = range(15_000, 30_000, BLOCK_SIZE)


def is_unused(port: int) -> bool:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(type=kind) as probe:
            try:
                probe.bind(("", port))
            except OSError:
                return False
    return True


def reserve_ports() -> Iterator[int]:
    reservations = []
    for first in BLOCKS:
        reservation = socket.socket(socket.AF_UNIX)
        try:
            reservation.bind(f"\0roster-test-ports-{first}")
        except OSError:
            reservation.close()
            continue
        reservations.append(reservation)
        yield from filter(is_unused, range(first, first + BLOCK_SIZE))
    raise OSError(f"no free port between {BLOCKS.start} and {BLOCKS.stop}")


_ports = reserve_ports()
_lock = threading.Lock()


def free_port() -> int:
    """Returns a port that is free for TCP and UDP. No port is returned twice."""
    with _lock:
        return next(_ports)


def main() -> None:
    count, owner_pid = map(int, sys.argv[1:])
    owner = os.pidfd_open(owner_pid)
    print(*(free_port() for _ in range(count)), flush=True)
    if os.fork() == 0:
        # The caller waits for the end of the output.
        os.closerange(0, 3)
        select.select([owner], [], [])


if __name__ == "__main__":
    main()
