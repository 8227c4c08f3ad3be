"""Runs the examples of the Python library's pages: from the checkout, and after installing it as a user would."""

import os
import re
import sys

import pytest

from install.commands import copy_checkout, run
from prove.ports import free_port
from prove.runner import REPO_ROOT

from .programs import examples

PAGES = ("clients/python/README.md", "docs/use/python.md")


def programs_with_output() -> list:
    """Returns the code of each example that shows its output, with that output."""
    port = free_port()
    blocks = {name: block for page in PAGES for name, block in examples(page, port).items()}
    blocks |= {name: block for name, block in examples("README.md", port).items() if name.startswith("library")}
    found = [(code, blocks[f"{name}-output"]) for name, code in blocks.items() if f"{name}-output" in blocks]
    assert len(found) == sum(name.endswith("-output") for name in blocks) > 0
    return found


def test_examples_print_what_the_pages_show(programs):
    for code, output in programs_with_output():
        assert programs.run(code) == output


def new_venv(directory):
    run(sys.executable, "-m", "venv", directory)
    return directory / "bin/python"


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    """A git repository with the checkout's files, and with the library's wheel in `dist`, built from its sdist."""
    directory = copy_checkout(tmp_path_factory.mktemp("repository"))
    run("git", "init", "--quiet", cwd=directory)
    run("git", "add", "clients", cwd=directory)
    run("git", "-c", "user.name=test", "-c", "user.email=test@example.invalid", "commit", "-qm", "test", cwd=directory)
    python = new_venv(tmp_path_factory.mktemp("build"))
    run(python, "-m", "pip", "install", "build")
    run(python, "-m", "build", "--outdir", "dist", "clients/python", cwd=directory)
    return directory


def requirements(source, repository):
    if source == "git":
        [documented] = set(re.findall(r'pip install "(.*)"', "".join((REPO_ROOT / it).read_text() for it in PAGES)))
        return [documented.replace("URL", f"file://localhost{repository}")]
    if source == "checkout":
        [documented] = re.findall(r"`pip install (.*?)`", (REPO_ROOT / "README.md").read_text())
        return [f"{repository / documented}[httpx]"]
    [package] = repository.glob("dist/*.whl")
    oldest = re.findall(
        r'"(grpclib|protobuf|httpx)>=([\d.]+)', (repository / "clients/python/pyproject.toml").read_text()
    )
    return [f"{package}[httpx]", *(map("==".join, oldest) if source == "oldest-dependencies" else [])]


@pytest.mark.full
@pytest.mark.parametrize("source", ["git", "checkout", "oldest-dependencies"])
def test_examples_run_in_a_new_environment(source, repository, cluster, tmp_path):
    python = new_venv(tmp_path / "venv")
    run(python, "-m", "pip", "install", *requirements(source, repository))
    for code, output in programs_with_output():
        assert (
            run(python, "-c", code, cwd=tmp_path, ROSTER_ENDPOINTS=cluster.endpoints, PYTHONPATH="") == output.strip()
        )


@pytest.mark.full
def test_installed_types_catch_a_mistake(repository, tmp_path):
    python = new_venv(tmp_path / "venv")
    run(python, "-m", "pip", "install", *requirements("wheel", repository))
    code = examples(PAGES[0])["readme"] + 'roster.register("web", port=8.0)  # type: ignore[arg-type]\n'
    mypy = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", os.devnull, "--python-executable", python]
    assert run(*mypy, "-c", code, cwd=tmp_path, PYTHONPATH="").startswith("Success")
