"""Checks the watches that a client restores on another agent, as Java's client does."""

from contextlib import closing

import pytest

from clients.mounted import OUTAGE_LOGS

from .wire import Session

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]


@pytest.mark.parametrize("operation", ["setWatches", "setWatches2"])
def test_restored_watches_report_missed_changes(deployment, operation):
    writer, owner = deployment.connect(0), deployment.connect(0)
    for path in ("/same/child", "/changed", "/deleted", "/replaced", "/grown", "/shrunk/child", "/removed", "/party"):
        writer.create(path, makepath=True)
    owner.create("/party/member", ephemeral=True)
    session = deployment.enter_context(closing(Session(deployment.addresses[0])))
    session.ok("sync", "/")
    session.close()

    # The second agent must report changes that it never saw happen.
    deployment.agents[1].close()
    writer.set("/changed", b"1")
    for path in ("/deleted", "/replaced", "/shrunk/child", "/removed"):
        writer.delete(path)
    for path in ("/replaced", "/created", "/grown/child"):
        writer.create(path)
    owner.stop()
    deployment.agents[1].start()
    deployment.kill_leader_and_first_agent()

    session.connect(deployment.addresses[1])
    data = ["/same", "/changed", "/deleted", "/replaced", "/shrunk"]
    children = ["/same", "/changed", "/grown", "/shrunk", "/removed", "/party"]
    persistent_and_recursive = (["/replaced"], ["/grown"]) if operation == "setWatches2" else ()
    session.ok(operation, session.zxid, data, ["/created", "/absent"], children, *persistent_and_recursive)
    assert session.take_events() == [
        *[("CHANGED", "/changed"), ("DELETED", "/deleted"), ("CHANGED", "/replaced"), ("CREATED", "/created")],
        *[("CHILD", "/grown"), ("CHILD", "/shrunk"), ("DELETED", "/removed"), ("CHILD", "/party")],
    ]

    writer.create("/absent")
    writer.delete("/same/child")
    for path in ("/same", "/changed", "/replaced", "/grown/child") * 2:
        writer.set(path, b"2")
    session.ok("sync", "/")
    repeated = [("CHANGED", "/replaced"), ("CHANGED", "/grown/child")] * 2 if persistent_and_recursive else []
    assert session.take_events() == [("CREATED", "/absent"), ("CHILD", "/same"), ("CHANGED", "/same"), *repeated]
