"""The cache file of a discovery."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from google.protobuf import json_format

from . import _api as pb
from ._cache_file import CacheFile
from ._instance import Instance, from_record, to_record


class ListCache(CacheFile[Sequence[Instance]]):
    def __init__(self, path: Path, selector: pb.Selector) -> None:
        super().__init__(path, "selector")
        self._selector = json_format.MessageToDict(selector)

    def _encode(self, content: Sequence[Instance]) -> dict[str, Any]:
        records = [json_format.MessageToDict(to_record(instance)) for instance in content]
        return {"selector": self._selector, "instances": records}

    def _decode(self, fields: dict[str, Any]) -> Sequence[Instance]:
        if fields["selector"] != self._selector:
            raise ValueError("it belongs to another service, namespace, datacenter or filter")
        records = json_format.ParseDict({"instances": fields["instances"]}, pb.ListResponse()).instances
        if not all(record.key.id and record.address and record.weight for record in records):
            raise ValueError("an instance is incomplete")
        return [from_record(record) for record in records]
