"""Tests the etcd API of the nodes with python-etcd3 and etcdctl."""

import os

# python-etcd3's generated code is too old for the default implementation. This must be set before protobuf is imported.
os.environ["PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION"] = "python"
