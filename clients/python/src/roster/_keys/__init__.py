"""Stored keys, watched values and locks. They use the nodes' etcd API, because stored keys have no other gRPC API."""
