"""Tests all protocols together: under faults, and next to clients that misbehave."""

from .. import etcd  # noqa: F401 - it configures protobuf for python-etcd3
