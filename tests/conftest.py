"""Sets up pytest for all Python tests. The fixtures that they share are in `plugins/fixtures.py`."""

import clients.etcd  # noqa: F401 - it configures protobuf for python-etcd3

pytest_plugins = ["plugins.checks", "plugins.fixtures", "plugins.schedule", "plugins.throttle", "libraries.names"]

# These are programs that the tests start.
collect_ignore = ["clients/programs", "clients/keys/etcd3_plugin.py"]
