"""Tests that Roster is safe with its default settings."""
