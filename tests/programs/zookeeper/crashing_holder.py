"""Acquires a lock, prints its node and the time, and crashes. Arguments: server, path, session timeout in seconds."""

import signal
import sys
import time

from kazoo.client import KazooClient

if __name__ == "__main__":
    server, path, timeout_s = sys.argv[1:]
    client = KazooClient(server, float(timeout_s))
    client.start()
    lock = client.Lock(path)
    lock.acquire()
    acquired_ns = time.monotonic_ns()
    # The reply shows that the server has heard from the client after that time.
    client.exists(path)
    print(lock.node, acquired_ns, flush=True)
    signal.raise_signal(signal.SIGKILL)
