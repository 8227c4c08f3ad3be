"""The scenario that every installed binary must pass, as both server and client."""

import json
import re
from contextlib import ExitStack

from prove.checks import poll
from prove.cluster import Cluster, Process

TIMEOUT_S = 60
REGISTER = ("register", "web", "--address", "127.0.0.1", "--port", "8080")


def listed(cluster: Cluster) -> dict[str, object]:
    """Returns the records of the service, by instance id."""
    page = json.loads(cluster.cli("list", "web", "-o", "json", "--timeout", f"{TIMEOUT_S}s"))
    return {instance["key"]["id"]: instance for instance in page["instances"]}


def changes(watcher: Process) -> list[tuple[str, str]]:
    """Returns the sign and the instance id of each change that `roster watch` has printed."""
    return re.findall(r"^([-+~]) .*\b(renewed|abandoned)\b", watcher.output(), re.MULTILINE)


def assert_survives_leader_kill(cluster: Cluster) -> None:
    """Registers, keeps alive, lists and watches while the leader is killed with SIGKILL."""
    leader = cluster.leader()
    # Both clients start on the leader, so that they have to fail over.
    endpoints = ",".join(server.client_address for server in [leader, *cluster.others(leader.name)])
    roster = (cluster.binary, "--endpoints", endpoints)
    watcher = Process(cluster.root / "watcher.log")
    owner = Process(cluster.root / "owner.log")
    with ExitStack() as cleanup:
        cleanup.callback(watcher.kill)
        cleanup.callback(owner.kill)
        watcher.spawn([*roster, "watch", "web"])
        owner.spawn([*roster, *REGISTER, "--id", "renewed", "--ttl", "6s", "--hold"])
        poll("the watch shows the registration", lambda: changes(watcher), TIMEOUT_S)
        before = listed(cluster)
        assert list(before) == ["renewed"]

        leader.kill()
        cluster.leader(timeout_s=TIMEOUT_S)
        # This lease is younger and longer, so the first one outlives it only if the new leader renews it.
        cluster.cli(*REGISTER, "--id", "abandoned", "--ttl", "12s")
        poll("the watch shows the expiry", lambda: ("-", "abandoned") in changes(watcher), TIMEOUT_S)

        assert changes(watcher) == [("+", "renewed"), ("+", "abandoned"), ("-", "abandoned")], watcher.output()
        assert "watch resumed" in watcher.output()
        assert listed(cluster) == before
