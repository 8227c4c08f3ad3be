"""Runs the examples of the Rust library. tests/install also builds its README's program in a new project."""

import signal

from install.commands import run
from prove.cluster import child_env
from prove.runner import REPO_ROOT

from .drivers import TARGET_DIR
from .programs import examples
from .support import TIMEOUT_S, Service, eventually

EXAMPLES = TARGET_DIR / "debug/examples"


def test_readme_program_finds_itself(cluster):
    program = examples("crates/client/README.md")["rust"]
    assert examples("docs/use/rust.md")["rust"] == program
    assert (REPO_ROOT / "crates/client/examples/hello.rs").read_text().endswith(program)
    assert run(EXAMPLES / "hello", ROSTER_ENDPOINTS=cluster.endpoints) == "http://127.0.0.1:8080/"


def test_keys_program_sees_its_write(cluster):
    assert (
        (REPO_ROOT / "crates/client/examples/keys.rs").read_text().endswith(examples("docs/use/rust.md")["rust-keys"])
    )
    assert run(EXAMPLES / "keys", ROSTER_ENDPOINTS=cluster.endpoints) == "v2"


def test_grpc_client_calls_the_server_until_it_stops(harness, cluster):
    service, server = Service(cluster, "greeter"), harness.new_process("server")
    server.spawn([EXAMPLES / "grpc_server"], child_env(ROSTER_ENDPOINTS=cluster.endpoints))
    eventually(lambda: list(service.statuses().values()), ["UP"])
    assert run(EXAMPLES / "grpc_client", ROSTER_ENDPOINTS=cluster.endpoints) == "Serving"
    server.signal(signal.SIGTERM)
    assert server.wait(TIMEOUT_S) == 0
    assert service.statuses() == {}
