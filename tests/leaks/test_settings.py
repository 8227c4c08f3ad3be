"""The settings for a node's threads and histories take effect."""

from pathlib import Path

import pytest

from prove.client import batch_register, new_instance


def thread_names(server):
    return [path.read_text().strip() for path in Path(f"/proc/{server.pid}/task").glob("*/comm")]


@pytest.mark.parametrize("source", ["flag", "variable", "file"])
def test_threads_are_started(harness, source):
    cluster = harness.new_cluster("cluster", size=1)
    server, config = cluster["n1"], cluster.root / "roster.toml"
    config.write_text("threads = 40" if source == "file" else "threads = 1")
    server.flags.update(config=config, threads=40 if source == "flag" else None)
    server.env = {"ROSTER_THREADS": "40"} if source == "variable" else {}
    cluster.start()
    # Threads for blocking work have the same name.
    assert thread_names(server).count("api") >= 40


def test_history_keeps_the_configured_number_of_changes(harness):
    cluster = harness.new_cluster("cluster", size=1)
    server = cluster["n1"]
    server.flags["history_changes"] = 1_000
    cluster.start()
    for service in "abc":
        batch_register(server.node, [new_instance(service, str(number)) for number in range(500)])
    assert server.metric("roster_watch_history_changes") == 1_000
