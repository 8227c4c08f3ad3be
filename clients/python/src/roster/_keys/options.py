"""The keyword arguments of keys and locks."""

from collections.abc import Collection, Mapping
from typing import TypedDict, cast

from .. import _options
from .._config import Config, load_config
from .._options import ClusterOptions, Duration, Path


class KeyOptions(TypedDict, total=False):
    """Like `ClusterOptions`, but keys belong to no namespace."""

    endpoints: str | Collection[str] | None
    ca: Path | None
    token: str | None
    token_file: Path | None
    timeout: Duration


class WatchOptions(KeyOptions, total=False):
    """Configures a watched value."""

    cache_file: Path | None


class LockOptions(KeyOptions, total=False):
    """Describes a candidate for a lock or an election."""

    ttl: Duration
    wait: Duration | None
    value: str | bytes


def key_config(options: Mapping[str, object], known: Collection[str] = KeyOptions.__optional_keys__) -> Config:
    if "namespace" in options:
        raise TypeError("unknown option 'namespace': keys belong to no namespace; separate them by a prefix")
    _options.reject_unknown(options, known)
    return load_config(cast(ClusterOptions, options))


def optional_seconds(what: str, value: Duration | None) -> float | None:
    return None if value is None else _options.seconds(what, value)
