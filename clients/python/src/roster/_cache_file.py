"""Stores a list or a value in a file, so that a program can start while the cluster is unavailable."""

import asyncio
import json
import os
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Generic, TypeVar

from google.protobuf import json_format

from ._tasks import log

T = TypeVar("T")

START_TIMEOUT_S = 3.0
"""With a cache file, a start waits only long enough to get past one hung node."""
_FILE_MAX_BYTES = 256 << 20
_WRITE_INTERVAL_S = 1.0


class CacheFile(ABC, Generic[T]):
    """A JSON object, which is recognized by its first field. It is replaced atomically, and has the mode 0600."""

    def __init__(self, path: Path, first_field: str) -> None:
        self._path = path.absolute()
        if self._path.exists() and not self._path.is_file():
            raise ValueError(f"invalid cache_file {str(path)!r}: not a regular file")
        if not self._path.parent.is_dir():
            raise ValueError(f"invalid cache_file {str(path)!r}: the directory doesn't exist")
        start = f'{{"{first_field}": '.encode()
        with suppress(FileNotFoundError), self._path.open("rb") as file:
            # A wrong path must not destroy a file.
            if file.read(len(start)) not in (b"", start):
                raise ValueError(f"invalid cache_file {str(path)!r}: it exists, and isn't a cache of this kind")
        self._can_write = True

    @abstractmethod
    def _encode(self, content: T) -> dict[str, Any]: ...

    @abstractmethod
    def _decode(self, fields: dict[str, Any]) -> T: ...

    def read(self) -> T | None:
        try:
            if self._path.stat().st_size > _FILE_MAX_BYTES:
                raise ValueError("it is larger than 256 MiB")
            return self._decode(json.loads(self._path.read_bytes()))
        except FileNotFoundError:
            return None
        except (OSError, ValueError, LookupError, TypeError, RecursionError, json_format.Error) as error:
            log.warning("ignoring the cache file %s: %s", self._path, error)
            return None

    def is_younger_than(self, age_s: float) -> bool:
        with suppress(OSError):
            return time.time() - self._path.stat().st_mtime < age_s
        return False

    def write(self, content: T) -> asyncio.Future[None]:
        """Writes on another thread, so that a slow disk doesn't delay renewals."""
        return asyncio.get_running_loop().run_in_executor(None, self._write, content)

    async def follow(
        self, current: Callable[[], T], changed: asyncio.Event, on_written: Callable[[], None] = lambda: None
    ) -> None:
        """Writes the current content now and after each change."""
        writing = None
        try:
            while True:
                changed.clear()
                writing = self.write(current())
                await asyncio.shield(writing)
                on_written()
                await asyncio.sleep(_WRITE_INTERVAL_S)
                await changed.wait()
        except asyncio.CancelledError:
            if writing is not None:
                await writing
            if changed.is_set():
                self._write(current())
            raise

    def _write(self, content: T) -> None:
        fields = self._encode(content)
        temporary = None
        try:
            descriptor, temporary = tempfile.mkstemp(prefix=f".{self._path.name}.", dir=self._path.parent)
            with open(descriptor, "w", encoding="utf-8") as file:
                json.dump(fields, file)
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
