"""Tests that concurrent test processes never get the same port."""

import os
import socket
import subprocess
import sys

from prove import ports


def ports_for_script(count):
    output = subprocess.check_output([sys.executable, ports.__file__, str(count), str(os.getpid())], timeout=30)
    return [int(port) for port in output.split()]


def test_unbound_ports_stay_reserved():
    count = ports.BLOCK_SIZE + 1
    chosen = ports_for_script(count) + [ports.free_port() for _ in range(count)] + ports_for_script(count)
    assert len(set(chosen)) == 3 * count


def test_udp_port_counts_as_used():
    port = ports.free_port()
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", port))
        assert not ports.is_unused(port)
    assert ports.is_unused(port)
