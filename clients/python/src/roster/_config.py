"""Combines the arguments and the environment into the configuration of a connection to a cluster."""

import os
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar

from . import _options
from ._credentials import CaFile, parse_token, read_ca, read_token
from ._endpoints import DEFAULT_ENDPOINTS, Endpoint, parse_endpoints
from ._options import ClusterOptions

T = TypeVar("T")

_DEFAULT_TIMEOUT_S = 10.0


@dataclass(frozen=True)
class Config:
    """A validated configuration. Equal ones share their connections."""

    endpoints: tuple[Endpoint, ...]
    ca: CaFile | None
    token: str | None = field(repr=False)
    token_file: Path | None
    namespace: str = field(compare=False)
    timeout_s: float = field(compare=False)


def load_config(options: ClusterOptions) -> Config:
    endpoints = _setting(options, "endpoints", _endpoints) or parse_endpoints(DEFAULT_ENDPOINTS)
    ca = _setting(options, "ca", _ca)
    if ca is not None:
        endpoints = [it if it.scheme == "unix" else replace(it, scheme="https", says_http=False) for it in endpoints]
    has_token = options.get("token") is not None
    if has_token and options.get("token_file") is not None:
        raise ValueError("pass either token or token_file, not both")
    token_file = None if has_token else _setting(options, "token_file", _token_file)
    token = None if token_file else _setting(options, "token", _token)
    for endpoint in endpoints:
        if (token or token_file) and endpoint.exposes_token():
            raise ValueError(
                f"refusing to send a token in plain text to {endpoint}: for TLS, set ROSTER_CA or write "
                f"https://{endpoint}; on a trusted network without TLS, write http://{endpoint}"
            )
    return Config(
        endpoints=tuple(dict.fromkeys(endpoints)),
        ca=ca,
        token=token,
        token_file=token_file,
        namespace=_setting(options, "namespace", lambda value: _options.name("namespace", value)) or "default",
        timeout_s=_options.seconds("timeout", options.get("timeout", _DEFAULT_TIMEOUT_S), low=0.001),
    )


def is_registration_enabled(option: object) -> bool:
    if option is not None:
        return _options.boolean("enabled", option)
    return _options.boolean("ROSTER_REGISTER", os.environ.get("ROSTER_REGISTER") or True)


def _setting(options: ClusterOptions, name: str, parse: Callable[[Any], T]) -> T | None:
    """Parses an argument or else its variable. An error names the source of the value."""
    source, value = name, options.get(name)
    if value is None:
        source = f"ROSTER_{name.upper()}"
        value = os.environ.get(source) or None
    try:
        return None if value is None else parse(value)
    except ValueError as error:
        raise ValueError(f"{source}: {error}") from None
    except TypeError as error:
        raise TypeError(f"{source}: {error}") from None


def _endpoints(value: Any) -> list[Endpoint]:
    return parse_endpoints(value if isinstance(value, str) else ",".join(value))


def _token(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError("expected a str")
    return parse_token(value)


def _ca(value: _options.Path) -> CaFile:
    try:
        return CaFile(Path(value).absolute(), read_ca(Path(value)))
    except ValueError as error:
        raise ValueError(f"cannot use {value}: {error}") from None


def _token_file(value: _options.Path) -> Path:
    path = Path(value)
    # The usual error includes the path, and would leak the secret.
    if str(path).startswith("roster_") and not path.exists():
        raise ValueError("no such file; to pass the token itself, use token or ROSTER_TOKEN")
    try:
        read_token(path)
    except ValueError as error:
        raise ValueError(f"cannot use {path}: {error}") from None
    return path.absolute()
