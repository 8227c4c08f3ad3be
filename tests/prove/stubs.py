"""Generates the Python stubs from `proto/` at run time.

`pb` contains all messages, enums and stubs of `roster.v1`, across all its files. It is empty until `generate_stubs` has
run.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import grpc_tools
from grpc_tools import protoc


class GeneratedPackage:
    """Exposes the generated messages, enums and stubs of `roster.v1` as attributes."""

    def __init__(self):
        self._names = {}
        self.files = []  # one FileDescriptor per .proto file

    def __getattr__(self, name):
        try:
            return self.__dict__["_names"][name]
        except KeyError:
            raise AttributeError(f"roster.v1 has no {name} (or the stubs haven't been generated yet)") from None

    def add(self, module) -> None:
        """Adds the public names of a generated module."""
        if hasattr(module, "DESCRIPTOR"):
            self.files.append(module.DESCRIPTOR)
        for name, value in vars(module).items():
            if not name.startswith("_"):
                self._names[name] = value


pb = GeneratedPackage()


def generate_stubs(proto: Path, out: Path) -> None:
    """Compiles `proto/roster/v1/*.proto` into `out` and populates `pb`. `google.rpc.Status` is not generated here:
    it must come from the installed package, which `grpc_status` also uses to parse error details."""
    files = sorted(str(path.relative_to(proto)) for path in (proto / "roster" / "v1").glob("*.proto"))
    if not files:
        raise RuntimeError(f"no .proto files under {proto}/roster/v1")
    out.mkdir(parents=True, exist_ok=True)
    well_known = Path(grpc_tools.__file__).parent / "_proto"
    arguments = ["protoc", f"-I{proto}", f"-I{well_known}", f"--python_out={out}", f"--grpc_python_out={out}", *files]
    if protoc.main(arguments) != 0:
        raise RuntimeError(f"protoc failed on {files}")
    sys.path.insert(0, str(out))
    for path in sorted(out.glob("roster/v1/*_pb2.py")) + sorted(out.glob("roster/v1/*_pb2_grpc.py")):
        pb.add(importlib.import_module(f"roster.v1.{path.stem}"))
