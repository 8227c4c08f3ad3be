"""Runs the examples of the last release, as its history has them, with today's nodes and libraries."""

import re
import signal

import pytest

from install.commands import run
from last_release import extract_release
from libraries.go_tools import BUILD_VARIABLES, go
from libraries.programs import Programs, get
from libraries.support import TIMEOUT_S, Service, eventually
from manual.examples import parse_examples
from prove.ports import free_port
from prove.runner import REPO_ROOT

pytestmark = pytest.mark.full

PYTHON_PAGES = ("clients/python/README.md", "docs/use/python.md")
# The changelog has this step. The old method returned loopback on a node's host.
UPGRADE_STEP = ("client.endpoints().local_address()", "client.local_address()")


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    paths = ["README.md", "docs", "examples", "proto", "crates/client", "clients/python/README.md"]
    return extract_release(tmp_path_factory.mktemp("release"), *paths)


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("single", size=1).start()


@pytest.fixture
def programs(harness, cluster):
    with Programs(harness, cluster.endpoints) as programs:
        yield programs


def examples(page, port=8080):
    return parse_examples(page.read_text().replace("8080", str(port)))


def test_python_examples_print_their_output(release, programs):
    port = free_port()
    blocks = {name: block for page in PYTHON_PAGES for name, block in examples(release / page, port).items()}
    blocks |= {name: block for name, block in examples(release / "README.md", port).items() if "library" in name}
    names = [name for name in blocks if f"{name}-output" in blocks]
    assert names
    for name in names:
        assert programs.run(blocks[name]) == blocks[f"{name}-output"], name


def test_greeter_finds_its_backend(release, programs):
    back_port = free_port()
    front_port = free_port()
    programs.start(release / "examples/greeter/backend.py", back_port)
    programs.start(release / "examples/greeter/frontend.py", front_port)
    eventually(lambda: get(front_port, "/Ada"), f"Hello, Ada, from port {back_port}\n")


def test_programs_with_the_released_stubs_work(release, cluster, programs):
    blocks = examples(release / "docs/use/grpc.md")
    run("sh", "-ec", blocks["stubs"], cwd=release, PATH=programs.variables["PATH"])
    # The script names the default ports, which a test can't reserve.
    code = re.sub(r"127\.0\.0\.1:740\d", cluster.endpoints, blocks["client"])
    assert programs.run(code, PYTHONPATH=release) == blocks["client-output"]

    program = programs.start(release / "examples/stubs/register_and_watch.py", "mine", PYTHONPATH=release)
    service = Service(cluster, "hello")
    eventually(lambda: list(service.statuses().values()), ["UP"])
    service.add("other", 9000)
    eventually(lambda: "other" in program.output())
    program.signal(signal.SIGTERM)
    assert program.wait(TIMEOUT_S) == 0
    assert list(service.records()) == ["other"]


def test_go_example_prints_its_output(release, cluster, tmp_path):
    blocks = examples(release / "docs/use/go.md")
    (tmp_path / "main.go").write_text(blocks["go-start"])
    go("mod", "init", "shop", cwd=tmp_path)
    run("sh", "-ec", blocks["go-install"].replace("CHECKOUT", str(REPO_ROOT)), cwd=tmp_path, **BUILD_VARIABLES)
    go("build", "-o", "example", cwd=tmp_path)
    assert run(tmp_path / "example", ROSTER_ENDPOINTS=cluster.endpoints) == blocks["go-start-output"].strip()


def other_examples(root):
    """Returns the examples for programs that today's tests build and run, by their pages and names."""
    pages = [root / "crates/client/README.md", *root.glob("docs/use/*.md")]
    found = {f"{page.relative_to(root)}: {name}": block for page in pages for name, block in examples(page).items()}
    files = [*root.glob("crates/client/examples/*.rs"), *root.glob("examples/stubs/*.*")]
    return found | {str(file.relative_to(root)): file.read_text() for file in files}


def test_other_examples_are_among_the_tested_ones(release):
    """Building these takes minutes. If you change one, run the release's version in this file instead."""
    released = other_examples(release)
    tested = set(other_examples(REPO_ROOT).values())
    assert "crates/client/examples/hello.rs" in released
    upgraded = {name: code.replace(*UPGRADE_STEP) for name, code in released.items()}
    assert [name for name, code in upgraded.items() if code not in tested] == []
