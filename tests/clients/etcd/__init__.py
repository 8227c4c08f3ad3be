"""Tests the etcd API of the nodes with python-etcd3 and etcdctl."""

from .. import etcd3_messages

etcd3_messages.load()
