"""Checks when the server deletes container nodes."""

from contextlib import closing

import pytest

from clients.mounted import OUTAGE_LOGS
from prove.checks import poll

from .wire import CONTAINER, OPEN_ACL, Session

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]


def test_only_emptied_containers_disappear(deployment):
    owner, reader = deployment.connect(0), deployment.connect(1)
    owner.create("/app")
    with closing(Session(deployment.addresses[0])) as session:
        for name in ("unused", "occupied", "deleted", "closed"):
            _, stat = session.ok("createContainer", f"/app/{name}", b"", OPEN_ACL, CONTAINER)
            assert stat.ephemeralOwner == 0
        session.ok("close")
    for name in ("occupied", "deleted", "closed"):
        owner.create(f"/app/{name}/child", ephemeral=name == "closed")

    deployment.kill_leader_and_first_agent()
    events = []
    assert reader.exists("/app/deleted", events.append) and reader.exists("/app/closed", events.append)
    owner.delete("/app/deleted/child")
    owner.stop()
    poll("both containers are deleted", lambda: [event.type for event in events] == ["DELETED"] * 2, 30)
    assert sorted(reader.get_children("/app")) == ["occupied", "unused"]
