"""Lets python-etcd3 share a process with the other clients.

Its generated code only loads with protobuf's slow implementation in Python, which would apply to all tests, and it
claims the same names as proto/etcd. So its messages are built from the descriptors in that code, in a separate pool.
The programs in `programs` run in processes of their own, with the code as it is.
"""

import ast
import importlib.util
import re
import sys
from pathlib import Path
from types import ModuleType

from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.internal import builder

MODULES = ("kv_pb2", "auth_pb2", "rpc_pb2")
# The environment of a program that imports python-etcd3 with a current version of protobuf.
PROGRAM_VARIABLES = {"PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"}


def load():
    """Must run before python-etcd3 is imported."""
    directory = Path(importlib.util.find_spec("etcd3").origin).with_name("etcdrpc")
    pool = DescriptorPool()
    for name in MODULES:
        literal = re.search(r"serialized_pb=_b\((.*)\)", (directory / f"{name}.py").read_text())[1]
        module = ModuleType(f"etcd3.etcdrpc.{name}")
        module.DESCRIPTOR = pool.AddSerializedFile(ast.literal_eval(literal).encode("latin1"))
        builder.BuildTopDescriptorsAndMessages(module.DESCRIPTOR, module.__name__, vars(module))
        sys.modules[module.__name__] = module
    package = importlib.import_module("etcd3.etcdrpc")
    for name in MODULES:
        setattr(package, name, sys.modules[f"etcd3.etcdrpc.{name}"])
