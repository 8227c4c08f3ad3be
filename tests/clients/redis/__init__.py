"""Checks the agent's Redis adapter with redis-py, go-redis and redis-cli."""
