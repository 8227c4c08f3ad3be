"""Builds the parts of requests."""

import uuid

from .. import _api as pb

# The lowest key. As the end of a range, it means that there is no end.
_NUL = b"\0"


def request_id() -> str:
    return str(uuid.uuid4())


def without_value(key: bytes) -> pb.EtcdRangeRequest:
    return pb.EtcdRangeRequest(key=key, keys_only=True)


def with_prefix(prefix: bytes, limit: int) -> pb.EtcdRangeRequest:
    stem = prefix.rstrip(b"\xff")
    end = stem[:-1] + bytes([stem[-1] + 1]) if stem else _NUL
    return pb.EtcdRangeRequest(key=prefix or _NUL, range_end=end, limit=limit, skip_count=True, skip_presets=True)


def queue(name: bytes, order: pb.EtcdRangeRequest.SortOrder, limit: int) -> pb.EtcdRangeRequest:
    """Returns a request for the candidates of a lock, sorted by their arrival."""
    request = with_prefix(name + b"/", limit)
    request.sort_target = pb.EtcdRangeRequest.CREATE
    request.sort_order = order
    return request


def created_at(key: bytes, revision: int) -> pb.EtcdCompare:
    return pb.EtcdCompare(key=key, target=pb.EtcdCompare.CREATE, create_revision=revision)


def changed_at(key: bytes, revision: int) -> pb.EtcdCompare:
    return pb.EtcdCompare(key=key, target=pb.EtcdCompare.MOD, mod_revision=revision)


def delete(key: bytes) -> pb.EtcdRequestOp:
    return pb.EtcdRequestOp(request_delete_range=pb.EtcdDeleteRangeRequest(key=key))
