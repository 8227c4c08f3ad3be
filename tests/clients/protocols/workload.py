"""A writer that increments a counter, and threads that read the counter through every protocol."""

from __future__ import annotations

import threading
import time
from collections import Counter
from http.client import HTTPException

from prove.checks import CheckFailed, assert_equal, poll, require
from prove.cluster import Cluster

from ..readers import TEMPORARY_ERRORS, Readers
from ..support import request

TIMEOUT_S = 30
INTERVAL_S = 0.03
COUNTER_PATH = "/v1/services/counter/a"


class Workload:
    """Keeps increasing the port of the only instance of the service `counter`, and reads it through each protocol.

    It fails if a protocol shows a smaller port than before, or other ports than those in `constant`, which maps further
    services to their sorted ports.
    """

    def __init__(self, cluster: Cluster, readers: Readers, constant: dict[str, list[int]] | None = None):
        self.cluster = cluster
        self.written = 1
        self.seen = dict.fromkeys(readers.by_protocol, 0)
        self.durations_s: dict[str, list[float]] = {protocol: [] for protocol in self.seen}
        self.errors: Counter = Counter()
        self._readers = readers
        self._constant = constant or {}
        self._failures: list[str] = []
        self._stopping = threading.Event()
        self._threads: list[threading.Thread] = []

    def __enter__(self):
        self._put(self.cluster.leader(), 1, 0).ok()
        for protocol, read in self._readers.by_protocol.items():
            for service, ports in {"counter": [1], **self._constant}.items():
                poll(f"{protocol} shows {service}", lambda: sorted(read(service)) == ports, TIMEOUT_S)
        for protocol in self.seen:
            self._repeat(protocol, lambda protocol=protocol: self._read(protocol))
        self._repeat("writer", self._write)
        return self

    def __exit__(self, *_):
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        require(not self._failures, "; ".join(self._failures))

    def wait_for_progress(self) -> None:
        """Waits until every protocol shows a write that began after this call."""
        target = self.written + 3

        def has_progressed():
            require(self._failures or min(self.seen.values()) >= target, f"written: {self.written}, seen: {self.seen}")
            return True

        poll(f"every protocol shows port {target}", has_progressed, TIMEOUT_S)
        require(not self._failures, "; ".join(self._failures))

    def wait_for_attempts(self, count: int, *protocols: str) -> None:
        """Waits until each of the protocols has been read `count` more times, successfully or not."""

        def attempts(protocol):
            return len(self.durations_s[protocol]) + self.errors[protocol]

        targets = {protocol: attempts(protocol) + count for protocol in protocols}
        poll("the readers go on", lambda: self._failures or all(attempts(p) >= targets[p] for p in targets), TIMEOUT_S)
        require(not self._failures, "; ".join(self._failures))

    def _repeat(self, name: str, step) -> None:
        def run():
            while not self._stopping.wait(INTERVAL_S):
                try:
                    step()
                except (*TEMPORARY_ERRORS, HTTPException):
                    self.errors[name] += 1
                except Exception as error:  # noqa: BLE001 - the main thread reports it
                    self._failures.append(f"{name}: {error if isinstance(error, CheckFailed) else repr(error)}")
                    return

        self._threads.append(threading.Thread(target=run, daemon=True))
        self._threads[-1].start()

    def _read(self, protocol: str) -> None:
        read, started_at = self._readers.by_protocol[protocol], time.monotonic()
        ports = read("counter")
        self.durations_s[protocol].append(time.monotonic() - started_at)
        require(len(ports) == 1 and ports[0] >= self.seen[protocol], f"got {ports} after {self.seen[protocol]}")
        self.seen[protocol] = ports[0]
        for service, expected in self._constant.items():
            assert_equal(sorted(read(service)), expected, f"ports of {service}")

    def _write(self) -> None:
        server = next((server for server in self.cluster if server.alive), self.cluster["n1"])
        response = request(server, "GET", COUNTER_PATH)
        if response.status == 200:
            current = response.json()["instance"]
            port = current["ports"][0]["number"] + 1
            # The condition keeps a delayed write from undoing a later one.
            if self._put(server, port, current["modRevision"]).status == 200:
                self.written = port
                return
        self.errors["writer"] += 1

    @staticmethod
    def _put(server, port: int, revision):
        instance = {"address": "10.0.0.1", "ports": [{"number": port}]}
        return request(server, "PUT", f"{COUNTER_PATH}?permanent&expect={revision}", instance)
