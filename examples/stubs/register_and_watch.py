"""Registers an instance of the service `hello` and watches the service, until SIGINT or SIGTERM.

Usage: register_and_watch.py ID

docs/use/grpc.md shows how to run it, and docs/use/writing-a-client.md explains its rules.
"""

# mypy: disable-error-code="import-not-found, import-untyped"

import asyncio
import itertools
import os
import random
import re
import signal
import sys
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
from roster.v1 import roster_pb2 as pb
from roster.v1 import roster_pb2_grpc as rpc

SERVICE = "hello"
TTL_S = 5
# A node that can't commit a renewal says so after a quarter of the TTL.
CALL_TIMEOUT_S = 1.5
PROGRESS_INTERVAL_MS = 500
# The watch leaves a node that is silent for this long, or whose state is this old.
WATCH_TIMEOUT_S = 2
DEREGISTER_TIMEOUT_S = 5
# All nodes would return the same error.
PERMANENT_CODES = {
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.OUT_OF_RANGE,
    grpc.StatusCode.UNIMPLEMENTED,
    grpc.StatusCode.UNAUTHENTICATED,
    grpc.StatusCode.PERMISSION_DENIED,
}


class Connection:
    """A connection to one node at a time."""

    def __init__(self, endpoints: list[str]) -> None:
        self.endpoints = itertools.cycle(endpoints)
        self.connect()

    def connect(self) -> None:
        # A new channel connects at once, whereas an old one backs off for up to 120 s. Without the option, the new
        # channel could inherit the backoff of another.
        self.endpoint = next(self.endpoints)
        self.channel = grpc.aio.insecure_channel(self.endpoint, [("grpc.use_local_subchannel_pool", 1)])
        self.registry = rpc.RegistryStub(self.channel)
        self.leases = rpc.LeasesStub(self.channel)

    async def fail_over(self, reason: str) -> None:
        print(f"leaving {self.endpoint}: {reason}", file=sys.stderr)
        failed = self.channel
        self.connect()
        await failed.close()
        await asyncio.sleep(random.uniform(0.05, 0.25))

    async def retry(self, attempt: Callable[[], Awaitable[Any]]) -> Any:
        """Tries one node after the other, until `attempt` succeeds or fails permanently."""
        while True:
            try:
                return await attempt()
            except TimeoutError:
                await self.fail_over("no message in time")
            except grpc.aio.AioRpcError as error:
                if error.code() in PERMANENT_CODES:
                    raise
                await self.fail_over(f"{error.code().name}: {error.details()}")


async def keep_registered(node: Connection, instance: pb.Instance) -> None:
    while True:
        registered = await register(node, instance)
        print(f"registered with lease {registered.instance.lease_id}", flush=True)
        await renew_until_gone(node, registered)


async def register(node: Connection, instance: pb.Instance) -> Any:
    # All attempts have the same request id, so at most one of them is applied.
    request = pb.RegisterRequest(instance=instance, own_lease={"ttl": {"seconds": TTL_S}}, request_id=str(uuid.uuid4()))
    return await node.retry(lambda: node.registry.Register(request, timeout=CALL_TIMEOUT_S))


async def renew_until_gone(node: Connection, registered: pb.RegisterResponse) -> None:
    """Returns when the instance must be registered again."""
    request = pb.RenewRequest(lease_ids=[registered.instance.lease_id])
    while True:
        response = await node.retry(lambda: node.leases.Renew(request, timeout=CALL_TIMEOUT_S))
        result = response.results[0]
        if response.header.cluster_id != registered.header.cluster_id:
            return
        if result.outcome == pb.RenewResult.UNCONFIRMED:
            await node.fail_over("renewal not confirmed")
        elif result.outcome == pb.RenewResult.NOT_FOUND or result.instances == 0:
            return
        else:
            await asyncio.sleep(response.renew_after.ToMilliseconds() / 1000)


async def deregister(node: Connection, instance: pb.Instance) -> None:
    request = pb.DeregisterRequest(key=instance.key, incarnation=instance.incarnation, request_id=str(uuid.uuid4()))
    async with asyncio.timeout(DEREGISTER_TIMEOUT_S):
        await node.retry(lambda: node.registry.Deregister(request, timeout=CALL_TIMEOUT_S))
    print("deregistered")


async def watch(node: Connection) -> None:
    """Prints the serving instances whenever they change."""
    view: dict[str, pb.Instance] = {}
    request = pb.WatchRequest(
        selector={"services": {"names": [SERVICE]}, "serving": True},
        progress_interval={"nanos": PROGRESS_INTERVAL_MS * 1_000_000},
        max_age={"seconds": WATCH_TIMEOUT_S},
    )

    async def follow_stream() -> None:
        stream = node.registry.Watch(request)
        step: list[pb.Change] = []
        while (message := await asyncio.wait_for(stream.read(), WATCH_TIMEOUT_S)) is not grpc.aio.EOF:
            step.extend(message.changes)
            if message.more:
                continue
            if message.kind in (pb.WatchResponse.SNAPSHOT, pb.WatchResponse.CHANGES):
                apply_step(view, message.kind, step)
                step.clear()
            request.after.CopyFrom(message.position)  # the next stream resumes here

    while True:
        await node.retry(follow_stream)
        await node.fail_over("stream closed")


def apply_step(view: dict[str, pb.Instance], kind: int, changes: list[pb.Change]) -> None:
    if kind == pb.WatchResponse.SNAPSHOT:
        view.clear()
    for change in changes:
        if change.kind == pb.Change.PUT:
            view[change.instance.key.id] = change.instance
        elif change.kind == pb.Change.REMOVE:
            view.pop(change.removed.id, None)
    print(f"{pb.WatchResponse.Kind.Name(kind)}: [{' '.join(sorted(view))}]", flush=True)


def parse_endpoints(text: str) -> list[str]:
    """Parses a list such as `a:7400,b:7400,7401`, in which a bare port belongs to the preceding host."""
    endpoints, host = [], None
    for item in text.split(","):
        match = re.fullmatch(r"(?:([^/]+):)?(\d+)", item.strip())
        if not match or not (host := match[1] or host):
            sys.exit(f"invalid endpoint {item!r}: expected host:port")
        endpoints.append(f"{host}:{match[2]}")
    return endpoints


async def main(instance_id: str) -> None:
    endpoints = parse_endpoints(os.environ.get("ROSTER_ENDPOINTS") or "127.0.0.1:7400,7401,7402")
    instance = pb.Instance(
        key={"service": SERVICE, "id": instance_id},
        address="127.0.0.1",
        ports=[{"name": "http", "number": 8080}],
        incarnation=time.time_ns(),
    )
    owner, watcher = Connection(endpoints), Connection(endpoints)
    tasks = asyncio.gather(keep_registered(owner, instance), watch(watcher))
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, tasks.cancel)
    try:
        await tasks
    except asyncio.CancelledError:
        await deregister(owner, instance)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: register_and_watch.py ID")
    try:
        asyncio.run(main(sys.argv[1]))
    except grpc.aio.AioRpcError as error:
        sys.exit(f"{error.code().name}: {error.details()}")
    except TimeoutError:
        sys.exit("cannot deregister: no node confirmed it in time; the instance expires with its lease")
