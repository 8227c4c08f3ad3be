"""The plugins of pytest that `conftest.py` loads."""
