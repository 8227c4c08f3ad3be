"""Runs the example programs of each release with today's binary and libraries.

Never edit the files in `programs/`. Their suffix keeps formatters and linters away. `api.binpb` is the descriptor set
of the release's `proto/roster/v1`. tests/tidy/released_programs.rs runs the Rust programs.
"""

import re
import subprocess
from pathlib import Path

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from grpc_tools import protoc

from install.commands import run
from libraries.go_tools import LIBRARY, go
from libraries.programs import Programs, get
from libraries.support import eventually
from prove.ports import free_port

PROGRAMS = Path(__file__).parent / "programs"
# The file of its release from which each program was copied.
ORIGINS = {
    "client.py.txt": "README.md",
    "output.txt": "README.md",
    "backend.py.txt": "examples/greeter/backend.py",
    "frontend.py.txt": "examples/greeter/frontend.py",
    "hello.rs.txt": "crates/client/examples/hello.rs",
    "keys.rs.txt": "crates/client/examples/keys.rs",
    "main.go.txt": "docs/use/go.md",
}


def generate_released_stubs(release, out):
    descriptors = PROGRAMS / release / "api.binpb"
    files = FileDescriptorSet.FromString(descriptors.read_bytes()).file
    flags = [f"--descriptor_set_in={descriptors}", f"--python_out={out}", f"--grpc_python_out={out}"]
    assert protoc.main(["protoc", *flags, *(file.name for file in files if file.package == "roster.v1")]) == 0


@pytest.fixture
def node(harness):
    return harness.new_cluster("single", size=1).start()["n1"]


@pytest.mark.parametrize("release", ["9021821", "967fb615"])
def test_grpc_client_prints_its_documented_output(harness, node, release):
    programs = Programs(harness, node.client_address)
    generate_released_stubs(release, programs.directory)
    # The programs name the default ports, which a test can't reserve.
    code = re.sub(r"127\.0\.0\.1:740\d", node.client_address, (PROGRAMS / release / "client.py.txt").read_text())
    output = programs.run(code, PYTHONPATH=programs.directory)
    assert output == (PROGRAMS / release / "output.txt").read_text()


def test_frontend_of_21ca797e_finds_its_backend(harness, node):
    programs = Programs(harness, node.client_address)
    back_port = free_port()
    front_port = free_port()
    programs.start(PROGRAMS / "21ca797e/backend.py.txt", back_port)
    programs.start(PROGRAMS / "21ca797e/frontend.py.txt", front_port)
    eventually(lambda: get(front_port, "/Ada"), f"Hello, Ada, from port {back_port}\n")


@pytest.mark.full
def test_go_program_of_18740b0c_finds_its_instance(node, tmp_path):
    (tmp_path / "main.go").write_text((PROGRAMS / "18740b0c/main.go.txt").read_text())
    go("mod", "init", "shop", cwd=tmp_path)
    go("mod", "edit", "-replace", f"roster.invalid/roster={LIBRARY}", cwd=tmp_path)
    go("mod", "tidy", cwd=tmp_path)
    go("build", "-o", "example", cwd=tmp_path)
    assert run(tmp_path / "example", ROSTER_ENDPOINTS=node.client_address) == "http://127.0.0.1:8080/"


@pytest.mark.full
def test_programs_are_those_of_their_releases():
    """Needs the repository's history, which the default tier does without."""
    copies = list(PROGRAMS.glob("*/*.txt"))
    assert {copy.name for copy in copies} == set(ORIGINS)
    for copy in copies:
        command = ["git", "show", f"{copy.parent.name}:{ORIGINS[copy.name]}"]
        assert copy.read_bytes() in subprocess.check_output(command, cwd=PROGRAMS), copy
