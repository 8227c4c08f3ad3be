"""Tests keys, locks, elections and queues with `roster`, etcdctl and python-etcd3."""
