"""Tests of TLS and tokens on the ports of nodes and agents."""
