"""Keeps the stubs importable that a program has generated into its own `roster/v1` directory.

Such a directory is part of a namespace package, and this regular package hides it. `pkgutil.extend_path` would miss the
directories that are added to `sys.path` after `roster` has been imported.
"""

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType


class _Finder:
    """Searches all `roster` directories on `sys.path` for the modules that this package doesn't have."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name.rpartition(".")[0] != "roster":
            return None
        directories = [os.path.abspath(os.path.join(entry, "roster")) for entry in sys.path if isinstance(entry, str)]
        return PathFinder.find_spec(name, directories)


def install() -> None:
    sys.meta_path.append(_Finder())
