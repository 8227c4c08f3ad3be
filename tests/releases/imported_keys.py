"""An import from a real etcd, whose journal a fixture holds."""

from programs.importing import EtcdClient, Import
from programs.outside import program
from prove.cluster import Cluster, child_env
from prove.runner import Harness
from stored_data import FIRST_CLIENT_PORT, FIRST_PEER_PORT

# A journal is named after its source's address and cluster id, and etcd derives that id from its peer address.
SOURCE = f"127.0.0.1:{FIRST_CLIENT_PORT - 1}"
SOURCE_PEER = f"http://127.0.0.1:{FIRST_PEER_PORT - 1}"
KEYS = ("kept", "changed", "deleted", "changed-in-roster", "deleted-in-roster", "deleted-early")


def start_source(harness: Harness) -> EtcdClient:
    """Starts an etcd that has the same keys and revisions each time."""
    command = [program("etcd"), "--data-dir", harness.new_dir("etcd"), "--initial-cluster", f"default={SOURCE_PEER}"]
    command += ["--listen-client-urls", f"http://{SOURCE}", "--advertise-client-urls", f"http://{SOURCE}"]
    command += ["--listen-peer-urls", SOURCE_PEER, "--initial-advertise-peer-urls", SOURCE_PEER]
    harness.new_process("etcd").spawn(command, child_env())
    source = EtcdClient(SOURCE)
    source.revision()
    for key in KEYS:
        source.put(f"k/{key}", "old")
    return source


def new_import(harness: Harness, cluster: Cluster) -> Import:
    """Returns an import that keeps its journal in the fixture's directory `import`."""
    job = Import(harness, cluster, "etcd", SOURCE)
    job.env["XDG_STATE_HOME"] = str(cluster.root / "import")
    return job
