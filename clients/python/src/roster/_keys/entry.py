"""Converts keys and values between the API and the wire."""

from dataclasses import dataclass

from .. import _api as pb
from .. import _options


@dataclass(frozen=True)
class Entry:
    """A key and its value."""

    key: str
    value: bytes
    revision: int
    """The revision of the key's last change."""

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()


@dataclass(frozen=True)
class Leader(Entry):
    """The key of the candidate that holds a lock or leads an election."""

    token: int
    """The candidate's fencing token."""


def to_entry(stored: pb.EtcdKeyValue) -> Entry:
    return Entry(decode_key(stored.key), stored.value, stored.mod_revision)


def decode_key(key: bytes) -> str:
    # Other clients can write any bytes. As in file names, they survive the way back.
    return key.decode(errors="surrogateescape")


def encode_key(key: object, what: str = "key") -> bytes:
    if key == "":
        raise ValueError(f"invalid {what}: must not be empty")
    return _options.text(what, key).encode(errors="surrogateescape")


def encode_value(value: object) -> bytes:
    if not isinstance(value, str | bytes):
        raise TypeError(f"invalid value of type {type(value).__name__}: expected a str or bytes")
    return value.encode() if isinstance(value, str) else value
