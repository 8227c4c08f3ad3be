"""Checks that calls leave nothing behind, and that memory stops growing."""
