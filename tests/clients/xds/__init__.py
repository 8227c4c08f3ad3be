"""Checks Roster's xDS control plane with grpcio and Envoy."""
