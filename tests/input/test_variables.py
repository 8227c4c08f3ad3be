"""The documented variables that no other test sets or reads."""

from prove.checks import http_get
from prove.cluster import run_cli


def test_failover_benchmark_names_the_leader(harness, tmp_path):
    cluster = harness.new_cluster("single", size=1).start()
    # The command fails, which ends the benchmark.
    command = f"printenv ROSTER_LEADER ROSTER_LEADER_ENDPOINT > '{tmp_path}/leader'; false"
    flags = ["--kill-command", command, "--settle=1ms", "--rate=1", "--timeout=60s"]
    result = run_cli(harness.binary, cluster.endpoints, "bench", "failover", *flags, timeout_s=90)
    assert (tmp_path / "leader").exists(), result.stderr
    assert (tmp_path / "leader").read_text().split() == ["n1", cluster.endpoints]


def test_ui_is_served_from_a_directory(harness, tmp_path):
    (tmp_path / "app.js").write_text("// edited")
    cluster = harness.new_cluster("single", size=1)
    cluster["n1"].env = {"ROSTER_UI_DIR": str(tmp_path)}
    with http_get(f"http://{cluster.start().endpoints}/ui/app.js") as page:
        assert page.read() == b"// edited"
