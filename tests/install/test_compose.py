"""Builds the image from source with `docker compose up --build`, and checks what each kind of edit compiles again."""

import re
import ssl
import uuid
from contextlib import ExitStack
from pathlib import Path

import pytest

from prove.checks import poll

from .commands import CHECKOUT, copy_checkout, run, succeeds

pytestmark = [pytest.mark.full, pytest.mark.timeout(7200)]

TIMEOUT_S = 60
PLAIN = "cluster/docker-compose.yml"
TLS = "cluster/docker-compose.tls.yml"
PORT_VARIABLES = sorted(set(re.findall(r"ROSTER_\w+_PORT", (CHECKOUT / "docs" / "install.md").read_text())))
ROCKSDB_STAGE = "==> RocksDB"


@pytest.fixture(scope="module")
def compose_program():
    for program in (["docker", "compose"], ["docker-compose"]):
        if succeeds(*program, "version"):
            return program
    pytest.skip("needs Docker Compose")


@pytest.fixture
def builder(base_image):
    """An image with this machine's Rust and trusted CAs. Its unique variable keeps Docker from reusing a build."""
    name = f"roster-test-{uuid.uuid4().hex}"
    toolchain = Path(run("rustc", "--print", "sysroot"))
    with ExitStack() as cleanup:
        run("docker", "create", "--name", name, "--env=CARGO_HTTP_CAINFO=/ca.crt", f"--env=ID={name}", base_image, "sh")
        cleanup.callback(run, "docker", "rm", name)
        run("docker", "cp", "--follow-link", ssl.get_default_verify_paths().cafile, f"{name}:/ca.crt")
        for directory in ("bin", "lib"):
            run("docker", "cp", toolchain / directory, f"{name}:/usr/local")
        run("docker", "commit", "--change", f"LABEL {name}=builder", name, name)
        # The stages that were built on the image inherit its label.
        cleanup.callback(run, "docker", "image", "prune", "--all", "--force", "--filter", f"label={name}")
        yield name


@pytest.fixture
def source(tmp_path):
    return copy_checkout(tmp_path / "source")


@pytest.fixture
def compose(compose_program, builder, source):
    """A function that runs Compose with one of the files in `source`."""
    image = f"{builder}:final"
    variables = dict.fromkeys(PORT_VARIABLES, "0")
    variables.update(ROSTER_IMAGE=image, ROSTER_BUILDER=builder, ROSTER_PROFILE="quick", BUILDKIT_PROGRESS="plain")

    def compose(file, *arguments):
        return run(*compose_program, "--project-name", builder, "--file", file, *arguments, cwd=source, **variables)

    yield compose
    compose(TLS, "down", "--volumes", "--timeout", "0", "--rmi", "all")


def compiled(output: str) -> list[str]:
    return re.findall(r"Compiling ([\w-]+) v", output)


def assert_cluster_works(compose, file: str) -> None:
    container = compose(file, "ps", "--quiet", "n1")
    roster = ("docker", "exec", container, "roster")
    poll("n1 is ready", lambda: succeeds(*roster, "health", "--ready"), TIMEOUT_S)
    run(*roster, "register", "web", "--address", "127.0.0.1", "--port", "8080", "--permanent")
    assert "127.0.0.1:8080" in run(*roster, "list", "web")


@pytest.mark.parametrize("file", [PLAIN, TLS])
def test_only_one_service_builds(compose_program, file):
    config = run(*compose_program, "--file", CHECKOUT / file, "config")
    assert config.partition("\nx-")[0].count(" build:") == 1


@pytest.mark.parametrize("file", [PLAIN, TLS])
def test_documented_variables_change_every_host_port(compose_program, file):
    ports = {name: str(port) for port, name in enumerate(PORT_VARIABLES, 20_000)}
    config = run(*compose_program, "--file", CHECKOUT / file, "config", **ports)
    assert set(re.findall(r'(?:published: "?|- 127\.0\.0\.1:)(\d+)', config)) == set(ports.values())


def test_build_from_source_compiles_only_what_changed(compose, source):
    output = compose(PLAIN, "up", "--detach", "--build")
    assert output.count(ROCKSDB_STAGE) == 1
    assert compiled(output).count("tokio") == 1
    assert_cluster_works(compose, PLAIN)

    for name in ("README.md", "docs/install.md", "scripts/test"):
        with (source / name).open("a") as file:
            file.write("# Edited\n")
    output = compose(PLAIN, "build")
    assert ROCKSDB_STAGE not in output
    assert compiled(output) == []

    # The TLS file must also work when there is no image yet.
    compose(PLAIN, "down", "--volumes", "--timeout", "0", "--rmi", "all")
    marker = uuid.uuid4().hex
    with (source / "src/http/ui/style.css").open("a") as file:
        file.write(f"/* {marker} */\n")
    with (source / "src/lib.rs").open("a") as file:
        file.write("// Edited\n")
    output = compose(TLS, "up", "--detach", "--build")
    assert ROCKSDB_STAGE not in output
    assert compiled(output).count("roster") == 1
    assert [crate for crate in compiled(output) if not crate.startswith("roster")] == []
    assert_cluster_works(compose, TLS)
    compose(TLS, "exec", "-T", "n1", "grep", "--quiet", marker, "/opt/roster/roster")
