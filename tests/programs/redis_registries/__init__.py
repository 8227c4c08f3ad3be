"""The usual ways to keep a registry in Redis."""
