"""Checks the agent's ZooKeeper adapter with kazoo and zkCli."""
