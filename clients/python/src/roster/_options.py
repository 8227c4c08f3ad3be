"""The keyword arguments of the API, and the checks of their types."""

import math
import re
from collections.abc import Collection, Mapping
from datetime import timedelta
from os import PathLike
from typing import Literal, TypedDict, get_args

from ._balancer import Policy

Status = Literal["starting", "up", "draining", "down"]
Duration = float | timedelta
Path = str | PathLike[str]


class ClusterOptions(TypedDict, total=False):
    """Selects the cluster. An option that is missing or `None` comes from its `ROSTER_*` variable."""

    endpoints: str | Collection[str] | None
    namespace: str | None
    ca: Path | None
    token: str | None
    token_file: Path | None
    timeout: Duration


class UpdateOptions(TypedDict, total=False):
    """The fields that can change while an instance is registered."""

    status: Status
    weight: int
    version: str
    tags: Collection[str]
    metadata: Mapping[str, str]


class RegisterOptions(ClusterOptions, UpdateOptions, total=False):
    """Describes an instance."""

    port: int
    ports: Mapping[str, int]
    address: str | None
    id: str | None
    region: str
    zone: str
    ttl: Duration
    wait: bool


class DiscoverOptions(ClusterOptions, total=False):
    """Configures a discovery and its balancer."""

    datacenter: str | None
    policy: Policy
    zone: str | None
    port: str | None
    cache_file: Path | None
    empty_grace: Duration


def reject_unknown(options: Mapping[str, object], known: Collection[str]) -> None:
    for name in options:
        if name not in known:
            raise TypeError(f"unknown option {name!r}: expected one of {', '.join(sorted(known))}")


def seconds(what: str, value: object, low: float = 0.0, high: float = math.inf) -> float:
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"invalid {what} {value!r}: expected a number of seconds or a timedelta")
    if not low <= value <= high:
        limits = f"at least {low:g}" if high == math.inf else f"{low:g} to {high:g}"
        raise ValueError(f"invalid {what} {value!r}: expected {limits} seconds")
    return value


def integer(what: str, value: object, low: int, high: int) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"invalid {what} {value!r}: expected an int")
    if not low <= value <= high:
        raise ValueError(f"invalid {what} {value!r}: expected {low} to {high}")
    return value


def text(what: str, value: object) -> str:
    if not isinstance(value, str):
        raise TypeError(f"invalid {what} {value!r}: expected a str")
    return value


def choice(what: str, value: object, literal: object) -> str:
    if value not in get_args(literal):
        raise ValueError(f"invalid {what} {value!r}: expected one of {', '.join(map(repr, get_args(literal)))}")
    return str(value)


def datacenter(value: object) -> str | None:
    if value is None:
        return None
    checked = text("datacenter", value)
    if not re.fullmatch(r"[A-Za-z0-9_-]{1,63}", checked):
        raise ValueError(f"invalid datacenter {value!r}: expected 'any', or 1 to 63 ASCII letters, digits, '-' or '_'")
    return checked.lower()


def name(what: str, value: object, punctuation: str = "._-") -> str:
    """Checks the name of a namespace, a service or an instance."""
    checked = text(what, value)
    if not re.fullmatch(rf"[A-Za-z0-9]([A-Za-z0-9{punctuation}]{{0,251}}[A-Za-z0-9])?", checked):
        raise ValueError(
            f"invalid {what} {value!r}: expected 1 to 253 ASCII letters, digits and characters of {punctuation!r}, "
            "with a letter or digit at both ends"
        )
    return checked
