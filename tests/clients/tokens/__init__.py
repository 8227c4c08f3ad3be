"""Tests tokens at every entry point of the cluster, with real clients."""

from .. import etcd as _etcd  # noqa: F401 - selects the implementation of protobuf that python-etcd3 needs
