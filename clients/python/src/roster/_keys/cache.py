"""The cache file of a watched value."""

from pathlib import Path
from typing import Any

from google.protobuf import json_format

from .. import _api as pb
from .._cache_file import CacheFile
from .entry import decode_key


class ValueCache(CacheFile[pb.EtcdRangeResponse]):
    """Holds the response to a linearizable read, which also records that a key doesn't exist."""

    def __init__(self, path: Path, key: bytes) -> None:
        super().__init__(path, "watched_key")
        self._key = key

    def _encode(self, content: pb.EtcdRangeResponse) -> dict[str, Any]:
        return {"watched_key": decode_key(self._key), "read": json_format.MessageToDict(content)}

    def _decode(self, fields: dict[str, Any]) -> pb.EtcdRangeResponse:
        if fields["watched_key"] != decode_key(self._key):
            raise ValueError("it belongs to another key")
        if not isinstance(fields["read"], dict):
            raise ValueError("the value is incomplete")
        read = json_format.ParseDict(fields["read"], pb.EtcdRangeResponse())
        if not read.header.cluster_id or not all(it.key == self._key and it.mod_revision for it in read.kvs):
            raise ValueError("the value is incomplete")
        return read
