"""Finds unexpected log lines. Nodes must log nothing above INFO, except what a check declares as expected."""

from __future__ import annotations

import re
from pathlib import Path

# Matches WARN and ERROR lines, and panics. Other output, such as a fatal error message, is verified by the check that
# causes it.
WARNING_OR_PANIC = re.compile(r"^\d{4}-\d\d-\d\dT\S+Z +(WARN|ERROR) |panicked at")
MAX_REPORTED_LINES = 3
# Warnings that any check may see, because they depend on timing and on the load on the test machine.
ALWAYS_EXPECTED_LOGS = {
    "the disk is slow: a log write is still pending": "fsync can take seconds on a busy machine",
    "alarm raised kind=DISK_SLOW": "fsync can take seconds on a busy machine",
    "alarm raised kind=LINK_SLOW": "a busy machine delays responses",
    "alarm raised kind=OTHER_CLUSTER": "several checks reuse an address in another cluster",
    "alarm raised kind=DISK_SPACE_LOW": "several checks use small disks",
    "alarm raised kind=DISK_FULL": "several checks fill disks",
    "alarm raised kind=TOO_MANY_CONNECTIONS": "several checks flood a node with connections",
    "alarm raised kind=LIMIT_ALMOST_REACHED": "several checks use small limits",
    "alarm raised kind=INSTANCES_KEPT": "several checks use an expiry guard",
    "alarm raised kind=OVERLOADED": "several checks flood a node",
    "lost: deadline has elapsed": "a busy machine delays an agent's connection",
    "rejected a connection to the client port": "several checks try certificates that aren't trusted",
    "rejecting a Eureka request": "the checks see the status of each response",
    "rejecting a request for an unknown host": "the checks see the status of each response",
    "closing a ZooKeeper connection after a bad request": "several checks send garbage to each port",
    "slow call": "calls wait for elections, and for a busy machine",
    "alarm raised kind=NO_QUORUM": "most checks stop or isolate nodes",
    "alarm raised kind=MEMBER_UNREACHABLE": "most checks stop or isolate nodes",
    "alarm raised kind=MEMBER_LAGGING": "a restarted node has to catch up",
}
# For the checks that can leave a node without a quorum for 10 s.
NO_QUORUM_LOGS = {"no contact with a quorum": "the check leaves a node without a quorum"}
# For the checks that cut an agent off from its cluster.
AGENT_OUTAGE_LOGS = {
    "cannot check a client's token": "the check makes the cluster unavailable",
    "cannot detect this host's address": "the check makes the cluster unavailable",
    "cannot maintain a session": "the check makes the cluster unavailable",
    "cannot read ZooKeeper's keys": "the check makes the cluster unavailable",
    "cannot renew leases": "the check makes the cluster unavailable",
    "cannot update an instance": "the check makes the cluster unavailable",
    "local data is stale": "the check makes the cluster unavailable",
}
# Whether these follow a stopped node or a cut link depends on timing, so the harness allows them after such a fault.
INTERRUPTION_LOGS = dict.fromkeys(
    [
        *NO_QUORUM_LOGS,
        *AGENT_OUTAGE_LOGS,
        "cannot renew some leases",
        "cannot follow the instances",
        "cannot send snapshot",
        "automatic membership change failed",
        "cannot update this node's addresses",
        "upgrade is waiting for an unreachable member",
    ],
    "the test stops a node or cuts its links",
)
# The harness allows these once a node was told to stop while half of its cluster was down.
LAST_NODE_LOGS = dict.fromkeys(
    ["timed out waiting for calls in flight", "timed out waiting for client connections to close"],
    "a leader without a quorum may hold an entry that can't be committed",
)
# The harness allows this once a node was started with another binary than the tested one.
MIXED_VERSION_LOGS = {"alarm raised kind=UPGRADE_INCOMPLETE": "a node runs an earlier release, or has done so"}
# For the tests that stop several of the chart's voters, or one while another is down.
STOP_DELAYED_LOGS = {"alarm raised kind=STOP_DELAYED": "the test stops a voter while another is down or stopping"}
# For the checks that make calls without the necessary token.
REJECTED_CALL_LOGS = {"audit: call rejected": "the check makes calls that aren't allowed"}
# For the checks that add TLS to a cluster without tokens.
OPEN_CLUSTER_LOGS = {"callers without a token have admin access": "the check uses TLS without tokens"}
# For the checks that leave more than 256 MiB of responses unread.
EVICTION_MESSAGE = "closing connections with unread responses or incomplete requests"
EVICTION_LOGS = {EVICTION_MESSAGE: "the check doesn't read its responses"}
# For the checks that remove a running node.
REMOVAL_LOGS = {"this node was removed from its cluster": "the check removes a running node"}
# For the tests that cut a datacenter off, or stop it.
STALE_REMOTE_LOGS = {"alarm raised kind=REMOTE_STALE": "the test makes another datacenter unavailable"}
# For the tests with a clone, or with an agent that restarts at another address.
SAME_NAME_LOGS = dict.fromkeys(["is also named", "until its id is free"], "an agent's name is at two addresses")
# For the tests in which an agent reaches another cluster, or a restored one.
REPLACED_CLUSTER_LOGS = {"the cluster has been replaced": "the test gives an agent another cluster"}


def unexpected_lines(text: str, expected: dict) -> list:
    """Returns the unexpected lines of a log. The keys of `expected` are substrings of expected lines."""
    suspicious = [line.strip() for line in text.splitlines() if WARNING_OR_PANIC.search(line)]
    return [line for line in suspicious if not any(part in line for part in expected)]


class LogScanner:
    """Reads the run's logs incrementally, so that each line is attributed to exactly one check."""

    def __init__(self):
        self._offsets: dict = {}
        self._expected_before: dict = {}

    def scan(self, files: list, expected_now: dict) -> list:
        """Returns the unexpected lines since the last call, as `NAME: line`. The previous check's allowlist still
        applies, because its lines may be written after it has finished."""
        expected = {**ALWAYS_EXPECTED_LOGS, **self._expected_before, **expected_now}
        self._expected_before = expected_now
        found = []
        for file in files:
            found += [f"{file.stem}: {line}" for line in unexpected_lines(self._read_new_lines(file), expected)]
        return found

    def _read_new_lines(self, file: Path) -> str:
        """Returns the complete lines appended since the last read."""
        if not file.exists():
            return ""
        with open(file, "rb") as log:
            log.seek(self._offsets.get(file, 0))
            data = log.read()
        complete_lines = data[: data.rfind(b"\n") + 1]
        self._offsets[file] = self._offsets.get(file, 0) + len(complete_lines)
        return complete_lines.decode(errors="replace")


def format_unexpected_lines(lines: list) -> str:
    """Formats unexpected log lines as a failure message."""
    more = f" and {len(lines) - MAX_REPORTED_LINES} more" if len(lines) > MAX_REPORTED_LINES else ""
    return "unexpected log lines: " + " | ".join(lines[:MAX_REPORTED_LINES]) + more
