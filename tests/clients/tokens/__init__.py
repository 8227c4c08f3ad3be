"""Tests tokens at every entry point of the cluster, with real clients."""

from .. import etcd as _etcd  # noqa: F401 - it configures protobuf for python-etcd3
