"""Tests clusters that mirror each other."""
