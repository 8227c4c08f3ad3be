"""Connections and constants that the Redis checks share."""

from __future__ import annotations

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from ..agent import Agent
from ..mounted import TIMEOUT_S

PROTOCOLS = (2, 3)
# The SHA-1 hashes of the two Lua scripts of hertz's Redis registry.
REGISTER_SCRIPT = "4bd117fec1b841554056d0dedc0b94d25af7f399"
DEREGISTER_SCRIPT = "754453807129723dd74624bc436513113d4e9345"


def connect(agent: Agent, protocol: int = 3, **options) -> redis.Redis:
    """Returns a client that never retries, so that it can't hide a closed connection."""
    options.update(protocol=protocol, decode_responses=True, socket_timeout=TIMEOUT_S, retry=Retry(NoBackoff(), 0))
    return redis.Redis("127.0.0.1", agent.ports["redis"], **options)


def encode(*arguments: str) -> bytes:
    """Returns a command in RESP. The arguments must be ASCII."""
    return (f"*{len(arguments)}\r\n" + "".join(f"${len(text)}\r\n{text}\r\n" for text in arguments)).encode()
