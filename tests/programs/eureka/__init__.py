"""Tests the agent's Eureka API."""
