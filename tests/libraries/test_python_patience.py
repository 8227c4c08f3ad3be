"""Tests how the Python library treats slow and silent nodes, with scripted ones."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from grpclib.const import Handler, Status
from grpclib.exceptions import GRPCError
from grpclib.server import Server

import roster
from prove.ports import free_port
from roster import _api as pb
from roster._clock import now
from roster._config import load_config
from roster._datacenter import in_datacenter
from roster._follower import Follower
from roster._keys.methods import RANGE
from roster._node import LIST, REGISTER, RENEW
from roster._nodes import Nodes
from roster._patience import Patience, renewal_late_s
from roster._session import _sessions, use_session
from roster._stale import read_stale

from .support import TIMEOUT_S

pytestmark = pytest.mark.usefixtures("environment")

VECTORS = json.loads(Path(__file__).with_name("patience.json").read_text())
SHORT_S = 0.1


def milliseconds(seconds):
    return round(seconds * 1000)


def patience_of(patience_ms):
    """Returns a patience that has this value at the time 0."""
    patience = Patience()
    for time in [-32, -16, 0][4 - (patience_ms // 2000).bit_length() :]:
        patience.on_timeout(time)
    assert milliseconds(patience.seconds(0)) == patience_ms
    return patience


@pytest.mark.parametrize("sequence", VECTORS["sequences"], ids=lambda it: it["name"])
def test_patience_follows_the_events(sequence):
    patience = Patience()
    for step in sequence["steps"]:
        time = step["at_ms"] / 1000
        if step["event"] == "timeout":
            patience.on_timeout(time)
        elif step["event"] != "none":
            patience.on_response(time, is_late={"late": True, "prompt": False}[step["event"]])
        assert milliseconds(patience.seconds(time)) == step["patience_ms"], step


@pytest.mark.parametrize("case", VECTORS["limits"])
def test_limits_follow_the_patience(case):
    patience = patience_of(case["patience_ms"])
    assert milliseconds(patience.age_limit_s(0)) == case["age_limit_ms"]
    assert milliseconds(patience.pause_max_s(0)) == case["pause_max_ms"]


@pytest.mark.parametrize("case", VECTORS["renewals"])
def test_renewals_follow_the_patience_and_the_ttl(case):
    ttl_s = case["ttl_ms"] / 1000
    assert milliseconds(patience_of(case["patience_ms"]).renewal_timeout_s(0, ttl_s)) == case["timeout_ms"]
    assert milliseconds(renewal_late_s(ttl_s)) == case["late_after_ms"]


class HungNode:
    """Accepts connections, and sends nothing."""

    def __init__(self):
        self.port = free_port()
        self.connections = 0
        self.closed = asyncio.Event()

    async def serve(self, reader, writer):
        self.connections += 1
        await reader.read()
        writer.close()
        self.closed.set()


class ScriptedNode:
    """Passes each call of one method to `respond`."""

    def __init__(self, method, respond):
        self.port = free_port()
        handler = Handler(respond, method.cardinality, method.request, method.response)
        self._mapping = {f"/{method.package}.{method.name}": handler}

    def __mapping__(self):
        return self._mapping


@asynccontextmanager
async def client_of(node, scheme="http", has_others=True):
    """Starts a node, and provides a client that is on it."""
    async with asyncio.timeout(TIMEOUT_S), AsyncExitStack() as cleanup:
        if isinstance(node, HungNode):
            server = await asyncio.start_server(node.serve, "127.0.0.1", node.port)
        else:
            server = Server([node])
            await server.start("127.0.0.1", node.port)
        cleanup.callback(server.close)
        others = f",{free_port()}" if has_others else ""
        nodes = Nodes(load_config({"endpoints": f"{scheme}://127.0.0.1:{node.port}{others}"}))
        cleanup.callback(nodes.disconnect)
        nodes.current = next(iter(nodes))
        yield nodes


async def time_out(nodes):
    with pytest.raises(roster.UnavailableError, match="no response from"):
        await nodes.current.call(LIST, pb.ListRequest(), SHORT_S)


@pytest.mark.parametrize(("scheme", "has_others"), [("http", True), ("https", True), ("https", False)])
def test_timeouts_keep_the_connection_and_the_handshake(scheme, has_others):
    async def main():
        node = HungNode()
        async with client_of(node, scheme, has_others) as nodes:
            for _ in range(3):
                await asyncio.gather(time_out(nodes), time_out(nodes))
            assert not node.closed.is_set()
            nodes.disconnect()
            await node.closed.wait()
            assert node.connections == 1

    asyncio.run(main())


@pytest.mark.parametrize("has_others", [False, True], ids=["at-once-if-single", "after-the-limit"])
def test_silent_connection_is_replaced(monkeypatch, has_others):
    if has_others:
        monkeypatch.setattr("roster._channel.SILENCE_MAX_S", SHORT_S)
        monkeypatch.setattr("roster._channel.MIN_S", SHORT_S)

    async def main():
        node = HungNode()
        async with client_of(node, has_others=has_others) as nodes:
            for _ in range(2):
                await time_out(nodes)
                if not has_others:
                    nodes.fail_over(nodes.current, nodes.no_response())
                await node.closed.wait()
                node.closed.clear()
            assert node.connections == 2

    asyncio.run(main())


@pytest.mark.parametrize("is_slow", [False, True])
def test_slow_session_outlives_its_user_but_not_its_loop(is_slow):
    config = load_config({"endpoints": f"127.0.0.1:{free_port()}"})

    async def use_forever():
        with use_session(other := load_config({"endpoints": f"127.0.0.1:{free_port()}"})) as session:
            configs.append(other)
            session.nodes.patience.on_timeout(now())
            await asyncio.Event().wait()

    async def main():
        with use_session(config) as first:
            if is_slow:
                first.nodes.patience.on_timeout(now())
        with use_session(config) as second:
            assert (second is first) == is_slow
        await asyncio.wait([asyncio.create_task(use_forever())], timeout=0)

    configs = [config]
    asyncio.run(main())
    assert len(configs) == 2 and not any(it in configs for _, it in _sessions)


def test_call_sends_its_deadline():
    remaining = []

    async def respond(stream):
        remaining.append(stream.deadline.time_remaining())
        await stream.send_message(pb.ListResponse())

    async def main():
        async with client_of(ScriptedNode(LIST, respond)) as nodes:
            await nodes.attempt(nodes.current, LIST, pb.ListRequest(), TIMEOUT_S)

    asyncio.run(main())
    assert 0 < remaining[0] <= TIMEOUT_S


@pytest.mark.parametrize(
    ("method", "outcome", "is_late", "patience_s", "is_working"),
    [
        (LIST, pb.ListResponse(), False, 2, False),
        (LIST, pb.ListResponse(), True, 4, False),
        (REGISTER, pb.RegisterResponse(), False, 2, True),
        (LIST, GRPCError(Status.UNAVAILABLE), False, 2, False),
        (LIST, GRPCError(Status.UNAVAILABLE), True, 4, False),
        (RANGE, GRPCError(Status.RESOURCE_EXHAUSTED, "etcdserver: too many requests"), False, 4, True),
        (RENEW, pb.RenewResponse(results=[{"outcome": "RENEWED"}]), False, 2, True),
        (RENEW, pb.RenewResponse(results=[{"outcome": "UNCONFIRMED"}]), False, 2, False),
        (RENEW, pb.RenewResponse(results=[{"outcome": "UNCONFIRMED"}]), True, 4, False),
    ],
)
def test_outcome_decides_the_patience_and_stale_reads(method, outcome, is_late, patience_s, is_working):
    asked = []

    async def respond(stream):
        if isinstance(outcome, GRPCError):
            raise outcome
        await stream.send_message(outcome)

    async def read(node):
        asked.append(node)
        raise roster.UnavailableError("down")

    async def main():
        async with client_of(ScriptedNode(method, respond)) as nodes:
            started_at = now()
            attempt = nodes.attempt(nodes.current, method, method.request(), TIMEOUT_S, 0 if is_late else TIMEOUT_S)
            await asyncio.gather(attempt, return_exceptions=isinstance(outcome, GRPCError))
            assert nodes.patience.seconds(now()) == patience_s
            await read_stale(nodes, read, started_at, TIMEOUT_S, has_cache=True)
            assert len(asked) == (0 if is_working else 2)
            # Only a patience of 2 s lets a failover ask for the members.
            nodes.fail_over(nodes.current, roster.UnavailableError("down"))
            assert nodes._failed_over.is_set() == (patience_s == 2)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("ages_s", "messages"),
    [([0.2, 1.2, 2.2, 3.2], 3), ([0.6, 1.6, 2.6, 3.6], 3), ([30, 30, 30], 2)],
    ids=["cut-off", "late-before-the-limit", "old-from-the-start"],
)
@pytest.mark.parametrize(("datacenter", "patience_s"), [(None, 4), ("west", 2)])
def test_watch_leaves_an_old_node_in_time(monkeypatch, ages_s, messages, datacenter, patience_s):
    clock, delivered = [0.0], []
    monkeypatch.setattr("roster._follower.now", lambda: clock[0])

    class Watches:
        async def watch(self, node, request, timeout_s, receive):
            for age_s in ages_s:
                message = pb.WatchResponse(kind=pb.WatchResponse.PROGRESS, header=pb.Header(stale=True))
                message.header.age.FromMilliseconds(milliseconds(age_s))
                delivered.append(message)
                receive(message, None)
                clock[0] += 1

    nodes = Nodes(load_config({"endpoints": f"127.0.0.1:{free_port()}"}))
    follower = Follower(nodes, Watches(), pb.Selector(matches=in_datacenter(datacenter)), None)
    with pytest.raises(roster.UnavailableError, match="outdated"):
        asyncio.run(follower._watch_on(nodes.current))
    assert len(delivered) == messages
    assert nodes.patience.seconds(clock[0]) == patience_s
