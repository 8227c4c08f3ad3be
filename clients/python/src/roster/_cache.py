"""Stores a discovery's list in a file, so that a program can start while the cluster is unavailable."""

import asyncio
import json
import os
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from google.protobuf import json_format

from . import _api as pb
from ._instance import Instance, from_record, to_record
from ._tasks import log
from ._view import View

_FILE_MAX_BYTES = 256 << 20
_WRITE_INTERVAL_S = 1.0
_START = b'{"selector": '


class CacheFile:
    def __init__(self, path: Path, selector: pb.Selector) -> None:
        self._path = path.absolute()
        if self._path.exists() and not self._path.is_file():
            raise ValueError(f"invalid cache_file {str(path)!r}: not a regular file")
        if not self._path.parent.is_dir():
            raise ValueError(f"invalid cache_file {str(path)!r}: the directory doesn't exist")
        with suppress(FileNotFoundError), self._path.open("rb") as file:
            # A wrong path must not destroy a file.
            if file.read(len(_START)) not in (b"", _START):
                raise ValueError(f"invalid cache_file {str(path)!r}: it exists, and isn't a cache of this library")
        self._selector = json_format.MessageToDict(selector)
        self._can_write = True

    def read(self) -> dict[str, Instance] | None:
        try:
            if self._path.stat().st_size > _FILE_MAX_BYTES:
                raise ValueError("it is larger than 256 MiB")
            content = json.loads(self._path.read_bytes())
            if content["selector"] != self._selector:
                raise ValueError("it belongs to another service, namespace, datacenter or filter")
            records = json_format.ParseDict({"instances": content["instances"]}, pb.ListResponse()).instances
            if not all(record.key.id and record.address and record.weight for record in records):
                raise ValueError("an instance is incomplete")
        except FileNotFoundError:
            return None
        except (OSError, ValueError, LookupError, TypeError, RecursionError, json_format.Error) as error:
            log.warning("ignoring the cache file %s: %s", self._path, error)
            return None
        return {record.key.id: from_record(record) for record in records}

    def is_younger_than(self, age_s: float) -> bool:
        with suppress(OSError):
            return time.time() - self._path.stat().st_mtime < age_s
        return False

    async def follow(self, view: View, written: asyncio.Event) -> None:
        """Writes the list now and after each change, on another thread so that a slow disk doesn't delay renewals."""
        changed = asyncio.Event()
        view.on_change = changed.set
        writing = None
        try:
            while True:
                writing = asyncio.get_running_loop().run_in_executor(None, self._write, view.instances)
                await asyncio.shield(writing)
                written.set()
                await asyncio.sleep(_WRITE_INTERVAL_S)
                await changed.wait()
                changed.clear()
        except asyncio.CancelledError:
            if writing is not None:
                await writing
            if changed.is_set():
                self._write(view.instances)
            raise

    def _write(self, instances: Sequence[Instance]) -> None:
        records = [json_format.MessageToDict(to_record(instance)) for instance in instances]
        temporary = None
        try:
            descriptor, temporary = tempfile.mkstemp(prefix=f".{self._path.name}.", dir=self._path.parent)
            with open(descriptor, "w", encoding="utf-8") as file:
                json.dump({"selector": self._selector, "instances": records}, file)
                file.flush()
                os.fsync(descriptor)
            os.replace(temporary, self._path)
            self._can_write = True
        except OSError as error:
            if self._can_write:
                log.warning("cannot write the cache file %s: %s", self._path, error)
            self._can_write = False
            if temporary is not None:
                with suppress(OSError):
                    os.unlink(temporary)
