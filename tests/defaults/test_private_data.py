"""Other users of a node's machine can't read its data."""

import stat


def test_data_is_private_in_a_shared_directory(harness):
    cluster = harness.new_cluster("single", size=1)
    directory = cluster["n1"].data_dir
    directory.mkdir(parents=True)
    directory.chmod(0o755)
    (directory / "notes.txt").touch()
    cluster.start().cli("kv", "put", "password", "hunter2")
    shared = [it.name for it in directory.iterdir() if it.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)]
    assert (shared, stat.S_IMODE(directory.stat().st_mode)) == (["notes.txt"], 0o755)
