"""Tests the client libraries against real nodes."""
