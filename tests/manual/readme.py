"""Runs the examples in README.md and the other PAGES. Usage: python -m manual.readme CHECKOUT DIR ENDPOINTS FREE_PORT

An example is a fenced block after a comment `<!-- example: NAME -->`:

  run, curl, tour   terminal sessions: lines that start with `$ ` are commands, and the others their standard output
  lookup, client    Python programs, whose output is in the example NAME-output
  stubs             shell commands that generate the gRPC stubs

In expected output, `…` matches anything. Ages, revisions and the widths of columns may differ. To avoid conflicts with
other programs, the README's ports are replaced with free ones. The examples otherwise run verbatim.
"""

import pathlib
import re
import subprocess
import sys

from .examples import parse_examples

PAGES = ("README.md", "docs/use/cli.md", "docs/use/grpc.md", "docs/use/http.md")
EXAMPLE_TIMEOUT_S = 60
README_ENDPOINTS = ("127.0.0.1:7400", "127.0.0.1:7401", "127.0.0.1:7402")


def run(name, command, work_dir):
    """Runs one example and returns its output. Exits if the example fails."""
    try:
        result = subprocess.run(
            command, cwd=work_dir, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=EXAMPLE_TIMEOUT_S
        )
    except subprocess.TimeoutExpired as expired:
        sys.exit(f"FAIL readme_{name}: timed out after {EXAMPLE_TIMEOUT_S} s\n{expired.stdout}\n{expired.stderr}")
    if result.returncode != 0:
        sys.exit(f"FAIL readme_{name}: exit code {result.returncode}\n{result.stdout}\n{result.stderr}")
    return result.stdout


def matches(expected, actual):
    """Returns True if the output of a command is the expected one."""

    def normalize(text):
        text = re.sub(r"(?m) [0-9.]+m?s *(?=$| drained)", " AGE", text)
        return re.sub(" +", " ", re.sub(r"revision [0-9]+", "revision N", text)).strip()

    pattern = ".*".join(re.escape(part) for part in normalize(expected).split("…"))
    return re.fullmatch(pattern, normalize(actual)) is not None


def check_output(name, expected, actual):
    """Exits unless the output matches."""
    if not matches(expected, actual):
        sys.exit(f"FAIL readme_{name}: the page shows\n{expected}\nbut the output is\n{actual}")


def run_session(name, block, work_dir, background):
    """Runs the commands of a terminal session. Adds those that end with `&` to `background`."""
    for command, expected in re.findall(r"(?m)^\$ (.*)\n((?:[^$].*\n)*)", block):
        if command.endswith("&"):
            shell = ["bash", "-c", f"exec {command[:-1]} >background.log 2>&1"]
            background.append(subprocess.Popen(shell, cwd=work_dir))
        else:
            check_output(name, expected, run(name, ["bash", "-euo", "pipefail", "-c", command], work_dir))
    print(f"PASS readme_{name} prints what the page shows")


def run_program(name, blocks, work_dir):
    (work_dir / f"{name}.py").write_text(blocks[name])
    check_output(name, blocks[f"{name}-output"], run(name, [sys.executable, f"{name}.py"], work_dir))
    print(f"PASS readme_{name} prints what the page shows")


def main():
    checkout, work_dir, endpoints = pathlib.Path(sys.argv[1]), pathlib.Path(sys.argv[2]), sys.argv[3].split(",")
    text = "".join((checkout / page).read_text() for page in PAGES).replace("8080", sys.argv[4])
    for documented, actual in zip(README_ENDPOINTS, endpoints):
        text = text.replace(documented, actual)
    blocks = parse_examples(text)
    # The examples refer to proto/ by a relative path. Link it into the work directory to keep the checkout clean.
    (work_dir / "proto").symlink_to(checkout / "proto")

    background = []
    try:
        run_session("run", blocks["run"], work_dir, background)
        run_program("lookup", blocks, work_dir)
    finally:
        for process in background:
            process.terminate()
            process.wait(EXAMPLE_TIMEOUT_S)
    run_session("curl", blocks["curl"], work_dir, [])
    run_session("tour", blocks["tour"], work_dir, [])
    run("stubs", ["bash", "-euo", "pipefail", "-c", blocks["stubs"]], work_dir)
    run_program("client", blocks, work_dir)


if __name__ == "__main__":
    main()
