"""Runs programs that were written for Consul and etcd, with the original servers as the control."""
