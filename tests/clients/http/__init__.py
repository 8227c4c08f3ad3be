"""Checks the HTTP API: short URLs, Connect calls and event streams."""
