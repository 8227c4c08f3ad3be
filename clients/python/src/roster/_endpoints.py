"""Parses endpoints, with the syntax of the command line's `--endpoints`."""

import ipaddress
import re
from dataclasses import dataclass
from typing import Literal

DEFAULT_ENDPOINTS = "127.0.0.1:7400,7401,7402"
ENDPOINTS_MAX = 64
_DEFAULT_PORT = "7400"


@dataclass(frozen=True)
class Endpoint:
    """The client address of a node. For a Unix socket, `host` is the path."""

    scheme: Literal["http", "https", "unix"]
    host: str
    port: int
    # True if the configuration has asked for plain text with `http://`.
    says_http: bool = False

    def exposes_token(self) -> bool:
        """Returns True if a token must not be sent. Every name but `localhost` counts as another host."""
        try:
            address = ipaddress.ip_address(self.host.removeprefix("::ffff:"))
            is_local = address.is_loopback or address.is_unspecified
        except ValueError:
            is_local = self.host.lower() == "localhost"
        return self.scheme == "http" and not self.says_http and not is_local

    def __str__(self) -> str:
        if self.scheme == "unix":
            return f"unix:{self.host}"
        return ("https://" if self.scheme == "https" else "") + host_port(self.host, self.port)


def host_port(host: str, port: int | None) -> str:
    """Formats the authority of a URL."""
    bracketed = f"[{host}]" if ":" in host else host
    return bracketed if port is None else f"{bracketed}:{port}"


def parse_endpoints(text: str) -> list[Endpoint]:
    items = text.split(",")
    if len(items) > ENDPOINTS_MAX:
        raise ValueError(f"too many endpoints: {len(items)}, but at most {ENDPOINTS_MAX} are allowed")
    endpoints: list[Endpoint] = []
    for item in items:
        endpoints.append(parse_endpoint(item.strip(), endpoints[-1] if endpoints else None))
    return endpoints


def parse_endpoint(text: str, previous: Endpoint | None) -> Endpoint:
    """Parses one endpoint. A missing scheme or host comes from the previous one."""
    if not text:
        raise ValueError("empty endpoint: expected a comma-separated list of host:port")
    if socket := re.fullmatch(r"unix:(?://)?(?![0-9]+$)(.+)", text):
        return Endpoint("unix", socket[1], 0)
    try:
        return _parse_tcp(text, None if previous is None or previous.scheme == "unix" else previous)
    except ValueError as error:
        raise ValueError(f"invalid endpoint {text!r}: {error}") from None


def _parse_tcp(text: str, previous: Endpoint | None) -> Endpoint:
    if re.search(r"\s", text):
        raise ValueError("separate endpoints with commas")
    scheme, _, authority = text.removesuffix("/").rpartition("://")
    says_http = scheme.lower() == "http" if scheme else previous is not None and previous.says_http
    scheme = scheme.lower() or (previous.scheme if previous else "http")
    if scheme not in ("http", "https"):
        raise ValueError("expected host:port, https://host:port or unix:PATH")
    if bare_port := re.fullmatch(r":?([0-9]+)", authority):
        if previous is None:
            raise ValueError("missing host; use host:port, or host:7400,7401 for several ports on one host")
        host, port = previous.host, bare_port[1]
    else:
        host, port = _split_authority(authority)
    if not re.fullmatch("[0-9]{1,5}", port) or not 1 <= int(port) <= 65535:
        raise ValueError("expected host:port with a port from 1 to 65535")
    return Endpoint("https" if scheme == "https" else "http", host, int(port), says_http)


def _split_authority(authority: str) -> tuple[str, str]:
    if bracketed := re.fullmatch(r"\[(.*)\](?::(.*))?", authority):
        ipaddress.IPv6Address(bracketed[1])
        return bracketed[1], _DEFAULT_PORT if bracketed[2] is None else bracketed[2]
    host, colon, port = authority.partition(":")
    if ":" in port:
        raise ValueError("IPv6 addresses need brackets, as in [::1]:7400")
    if not is_host_name(host):
        raise ValueError("expected a host name, an IPv4 address or an IPv6 address in brackets")
    return host, port if colon else _DEFAULT_PORT


def is_host_name(text: str) -> bool:
    return re.fullmatch(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?", text, re.ASCII) is not None
