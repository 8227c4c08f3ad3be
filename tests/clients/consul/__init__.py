"""Checks the agent's Consul API with py-consul and plain HTTP."""
