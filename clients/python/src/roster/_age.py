"""Reads the age that a node reports."""

import math

from . import _api as pb


def reported_age(header: pb.Header) -> float:
    """Returns the age of a response in seconds, at the time when the node sent it."""
    if not header.stale:
        return 0.0
    nanoseconds: float = header.age.ToNanoseconds() if header.HasField("age") else math.inf
    return nanoseconds / 1e9
