"""ZooKeeper's clients, recipes and frameworks."""
