"""Sends the same random requests to Roster and to a real ZooKeeper, and compares replies and events."""

import random
from collections import Counter
from contextlib import closing

import pytest
from kazoo.protocol.states import ZnodeStat

from clients.mounted import OUTAGE_LOGS

from ..outside import start_zookeeper
from . import wire
from .workload import WEIGHTS, Workload

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

ROUNDS = 8
REQUESTS_PER_ROUND = 300
# A session uses the agent whose index is its number modulo 2.
SESSIONS = range(4)


def sign(number):
    return (number > 0) - (number < 0)


class Side:
    """The sessions on one of the two systems."""

    def __init__(self, addresses):
        self.addresses = addresses
        self.owners = {0: None}
        self.sessions = [self.new_session(number) for number in SESSIONS]
        self.zxids = []

    def new_session(self, number):
        session = wire.Session(self.addresses[number % 2])
        self.owners[session.id] = f"session {len(self.owners)}"
        return session

    def call(self, number, request):
        """Returns the reply, and the events that precede it."""
        session = self.sessions[number]
        reply = session.call(*request)
        return reply.error, self.normalize(reply.fields), session.take_events()

    def normalize(self, value):
        """Drops times, and moves zxids to `self.zxids`."""
        if isinstance(value, ZnodeStat):
            stat = value._asdict()
            del stat["ctime"], stat["mtime"]
            self.zxids += [(name, stat.pop(name)) for name in ("czxid", "mzxid", "pzxid")]
            return stat | {"ephemeralOwner": self.owners.get(value.ephemeralOwner, "unknown")}
        return [self.normalize(item) for item in value] if isinstance(value, list) else value

    def sync(self):
        """Brings all sessions up to date, and returns their events."""
        for session in self.sessions:
            session.send("sync", "/")
        for session in self.sessions:
            assert session.receive("sync") == ("OK", ["/"])
        return [session.take_events() for session in self.sessions]

    def replace_session(self, number):
        """Closes a session. Returns the others' events sorted, because its nodes are deleted in any order."""
        with closing(self.sessions[number]) as session:
            session.ok("close")
        self.sessions[number] = self.new_session(number)
        return [sorted(events) for events in self.sync()]

    def reconnect_to_first_agent(self):
        for session in self.sessions[::2]:
            session.close()
            session.connect(self.addresses[0])

    def close(self):
        for session in self.sessions:
            session.close()


class Comparison:
    """One round. It prints each request, which pytest shows after a failure."""

    def __init__(self, seed, agents, zookeeper):
        self.rng = random.Random(seed)
        self.root = f"/seed-{seed}"
        self.workload = Workload(self.rng, self.root)
        self.roster, self.zookeeper = Side(agents), Side([zookeeper] * 2)
        self.observer = wire.Session(zookeeper)
        self.zxids = set()
        self.coverage = Counter()
        self.agent = 0
        self.has_restarted = False
        self.call(0, ("create", self.root, b"", wire.OPEN_ACL, wire.PERSISTENT))

    def compare(self, action, *arguments):
        expected = action(self.zookeeper, *arguments)
        print(action.__name__, *arguments, "->", expected)
        actual = action(self.roster, *arguments)
        assert actual == expected, f"{action.__name__} {arguments}\nRoster:    {actual}\nZooKeeper: {expected}"
        while self.roster.zxids:
            (name, ours), (_, theirs) = self.roster.zxids.pop(), self.zookeeper.zxids.pop()
            if name == "pzxid" and self.has_restarted:
                # A new agent only has an upper bound on the revision at which an ephemeral child went.
                assert all(ours >= pair[0] for pair in self.zxids if pair[1] <= theirs), f"{arguments}: pzxid is low"
                continue
            conflicts = [pair for pair in self.zxids if sign(ours - pair[0]) != sign(theirs - pair[1])]
            assert not conflicts, f"{arguments}: {name} is out of order: {ours} in Roster, {theirs} in ZooKeeper"
            self.zxids.add((ours, theirs))
        return expected

    def call(self, number, request):
        error, fields, events = self.compare(Side.call, number, request)
        self.coverage.update([error, (request[0], error), *(kind for kind, _ in events)])
        if request[0] == "multi":
            self.coverage.update(result[1] if result[0] == "error" else ("multi", result[0]) for result in fields[0])

    def walk(self, path):
        yield path
        for child in self.observer.ok("getChildren", path, False)[0]:
            yield from self.walk(f"{path}/{child}")

    def run(self, count):
        nodes = list(self.walk(self.root))
        for _ in range(count):
            # Only a change of agents needs a sync, which is slow.
            if self.rng.random() < 0.06:
                self.agent = 1 - self.agent
                self.compare(Side.sync)
            number = self.rng.choice(SESSIONS[self.agent :: 2])
            request = self.workload.next_request(number, nodes)
            if request == ("close",):
                self.compare(Side.sync)
                self.compare(Side.replace_session, number)
                self.coverage["close", "OK"] += 1
            else:
                self.call(number, request)
            if request[0] in ("create", "create2", "delete", "multi", "close"):
                nodes = list(self.walk(self.root))
        self.compare_trees()

    def compare_trees(self):
        self.compare(Side.sync)
        for path in self.walk(self.root):
            for number in (0, 1):
                self.call(number, ("getData", path, False))

    def close(self):
        for client in (self.roster, self.zookeeper, self.observer):
            client.close()


def test_random_requests_have_zookeepers_results(harness, deployment):
    zookeeper = start_zookeeper(harness)
    coverage = Counter()
    for seed in range(ROUNDS):
        with closing(Comparison(seed, deployment.addresses, zookeeper)) as comparison:
            comparison.run(REQUESTS_PER_ROUND // 2)
            if seed == ROUNDS // 2:
                deployment.kill_leader()
            elif seed % 2:
                deployment.agents[0].close()
                deployment.agents[0].start()
                comparison.has_restarted = True
                comparison.compare(Side.reconnect_to_first_agent)
            comparison.compare_trees()
            comparison.run(REQUESTS_PER_ROUND // 2)
            coverage += comparison.coverage
    wanted = [(name, "OK") for name in WEIGHTS] + [("multi", name) for name in ("create", "delete", "setData", "check")]
    wanted += ["NoNode", "NodeExists", "NotEmpty", "BadVersion", "BadArguments", "NoChildrenForEphemerals", "NoWatcher"]
    wanted += ["RuntimeInconsistency", "CREATED", "DELETED", "CHANGED", "CHILD"]
    assert [case for case in wanted if coverage[case] < 5] == []
