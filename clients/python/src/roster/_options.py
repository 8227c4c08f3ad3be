"""The keyword arguments of the API, and the checks of their types."""

import math
import re
from collections.abc import Collection, Mapping
from configparser import ConfigParser
from datetime import timedelta
from os import PathLike
from typing import Literal, TypedDict, get_args

from ._balancer import Policy

Status = Literal["starting", "up", "draining", "down"]
Duration = float | timedelta | str
Path = str | PathLike[str]

_UNITS_S = {
    **dict.fromkeys(("ms", "msec", "millis"), 0.001),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86400),
}
_NUMBER = r"[0-9]{1,10}(?:\.[0-9]{1,10})?"
_DURATION_PART = rf"({_NUMBER}) *({'|'.join(_UNITS_S)})(?![a-z]) *"
_BOOLEANS = ConfigParser.BOOLEAN_STATES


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

    status: Status | str
    weight: int | str
    version: str
    tags: Collection[str]
    metadata: Mapping[str, str]


class RegisterOptions(ClusterOptions, UpdateOptions, total=False):
    """Describes an instance."""

    port: int | str
    ports: Mapping[str, int | str]
    address: str | None
    id: str | None
    region: str
    zone: str
    ttl: Duration
    wait: bool | str
    enabled: bool | str | None


class DiscoverOptions(ClusterOptions, total=False):
    """Configures a discovery and its balancer."""

    datacenter: str | None
    tags: Collection[str] | None
    version: str | None
    metadata: Mapping[str, str] | None
    policy: Policy | str
    zone: str | None
    port: str | None
    cache_file: Path | None
    empty_grace: Duration


def reject_unknown(options: Mapping[str, object], known: Collection[str]) -> None:
    for name in options:
        if name not in known:
            raise TypeError(f"unknown option {name!r}: expected one of {', '.join(sorted(known))}")


def seconds(what: str, value: object, low: float = 0.0, high: float = math.inf) -> float:
    if isinstance(value, str):
        value = _parse_duration(what, value)
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"invalid {what} {value!r}: expected a number of seconds, a timedelta or a str such as '30s'")
    if not low <= value <= high:
        limits = f"at least {low:g}" if high == math.inf else f"{low:g} to {high:g}"
        raise ValueError(f"invalid {what} {value!r}: expected {limits} seconds")
    return value


def _parse_duration(what: str, value: str) -> float:
    if re.fullmatch(_NUMBER, value.strip()):
        return float(value)
    if not re.fullmatch(f"(?:{_DURATION_PART})+", value.strip()):
        raise ValueError(f"invalid {what} {value!r}: expected a duration such as 15s, 1m30s or 250ms")
    return sum(float(number) * _UNITS_S[unit] for number, unit in re.findall(_DURATION_PART, value))


def boolean(what: str, value: object) -> bool:
    if isinstance(value, bool):
        return value
    if not isinstance(value, str):
        raise TypeError(f"invalid {what} {value!r}: expected a bool")
    if value.strip().lower() not in _BOOLEANS:
        raise ValueError(f"invalid {what} {value!r}: expected one of {', '.join(_BOOLEANS)}")
    return _BOOLEANS[value.strip().lower()]


def integer(what: str, value: object, low: int, high: int) -> int:
    if isinstance(value, str):
        if not re.fullmatch("[-+]?[0-9]{1,20}", value.strip()):
            raise ValueError(f"invalid {what} {value!r}: expected a whole number")
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"invalid {what} {value!r}: expected an int")
    if not low <= value <= high:
        raise ValueError(f"invalid {what} {value!r}: expected {low} to {high}")
    return value


def text(what: str, value: object) -> str:
    if not isinstance(value, str):
        raise TypeError(f"invalid {what} {value!r}: expected a str")
    return value


def tags(value: object) -> list[str]:
    if isinstance(value, str | Mapping) or not isinstance(value, Collection):
        raise TypeError(f"invalid tags {value!r}: expected a list of str")
    return [text("tag", tag) for tag in value]


def metadata(value: object) -> dict[str, str]:
    if not isinstance(value, Mapping):
        raise TypeError(f"invalid metadata {value!r}: expected a dict")
    return {text("metadata key", key): text(f"value of metadata {key!r}", item) for key, item in value.items()}


def choice(what: str, value: object, literal: object) -> str:
    chosen = value.strip().lower().replace("-", "_") if isinstance(value, str) else value
    if chosen not in get_args(literal):
        raise ValueError(f"invalid {what} {value!r}: expected one of {', '.join(map(repr, get_args(literal)))}")
    return str(chosen)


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
