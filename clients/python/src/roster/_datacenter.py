"""Selects the datacenter that a list or a watch reads."""

from . import _api as pb

_FIELD = "datacenter"


def in_datacenter(name: str | None) -> list[pb.Match]:
    return [] if name is None else [pb.Match(field=_FIELD, op=pb.Match.IN, values=[name])]


def names_datacenter(selector: pb.Selector) -> bool:
    return any(match.field == _FIELD for match in selector.matches)


def latest(selector: pb.Selector, page_size: int) -> pb.ListRequest:
    """Returns a request for a linearizable list, or for a stale one if the selector names a datacenter."""
    request = pb.ListRequest(selector=selector, page_size=page_size)
    if names_datacenter(selector):
        request.read.consistency = pb.ReadOptions.STALE
    return request
