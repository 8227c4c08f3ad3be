"""Tests of etcd's API. Those that use the fixture `etcd` also run against a real etcd in the full tier."""
