"""Installs Roster in each documented way, and runs the result."""
