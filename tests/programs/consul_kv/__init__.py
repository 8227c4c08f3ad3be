"""Consul's KV store, transactions and sessions."""
