"""Checks the HTTP API: REST endpoints, Connect calls and event streams."""
