"""Tests programs that have generated their own `roster.v1` stubs, with the library installed beside them."""

import os
import shutil
import subprocess
import sys

import pytest

from prove.runner import REPO_ROOT

from .drivers import LIBRARY

IMPORT_STUBS = "from roster.v1 import roster_pb2 as pb, roster_pb2_grpc as rpc\n"
USE_BOTH = """
import grpc, os, sys
with grpc.insecure_channel(os.environ["ROSTER_ENDPOINTS"].split(",")[0]) as channel:
    with roster.register(sys.argv[1], id="a"):
        response = rpc.RegistryStub(channel).List(pb.ListRequest(selector={"services": {"names": [sys.argv[1]]}}))
        print(response.instances[0].key.id, pb.Instance(other_version=1).other_version)
"""


@pytest.fixture(scope="module")
def stubs(tmp_path_factory):
    """Stubs from another version of the API, in which one field is missing and one is new."""
    directory = tmp_path_factory.mktemp("own-stubs")
    proto = shutil.copytree(REPO_ROOT / "proto", directory / "proto")
    instance = proto / "roster/v1/instance.proto"
    instance.write_text(instance.read_text().replace("bool kept = 27;", "int32 other_version = 99;"))
    protoc = [sys.executable, "-m", "grpc_tools.protoc", "-Iproto", "--python_out=.", "--grpc_python_out=."]
    subprocess.run(
        [*protoc, *(it.relative_to(directory) for it in proto.glob("roster/v1/*"))], cwd=directory, check=True
    )
    return directory


@pytest.mark.parametrize(
    "imports", ["import roster\n" + IMPORT_STUBS, IMPORT_STUBS + "import roster\n"], ids=["1", "2"]
)
def test_stubs_beside_the_script_work_in_either_order(programs, service, stubs, imports):
    shutil.copytree(stubs / "roster", programs.directory / "roster")
    assert programs.run(imports + USE_BOTH, service.name) == "a 1\n"


@pytest.mark.full
def test_stubs_may_follow_the_library_on_the_path(programs, service, stubs):
    code = IMPORT_STUBS + "import roster\n" + USE_BOTH
    assert programs.run(code, service.name, PYTHONPATH=f"{LIBRARY}{os.pathsep}{stubs}") == "a 1\n"


@pytest.mark.full
def test_stubs_may_be_added_to_the_path_later(programs, service, stubs):
    code = f"import roster, sys; sys.path.insert(0, {str(stubs)!r})\n" + IMPORT_STUBS + USE_BOTH
    assert programs.run(code, service.name) == "a 1\n"
