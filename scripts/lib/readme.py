"""Runs the examples in README.md. Usage: readme.py CHECKOUT DIR ENDPOINTS

An example is a fenced block after a comment `<!-- example: NAME -->`:

  tour            shell commands, which must all succeed
  stubs           shell commands that generate the gRPC stubs
  client          a Python program that uses the stubs
  client-output   the expected output of the program

The README uses the ports of scripts/up. To avoid conflicts with other programs, these are replaced with the test
cluster's ports. The examples otherwise run verbatim.
"""

import difflib
import pathlib
import re
import subprocess
import sys

EXAMPLE_TIMEOUT_S = 60
README_ENDPOINTS = ("127.0.0.1:7400", "127.0.0.1:7401", "127.0.0.1:7402")


def parse_examples(text):
    """Returns the named code blocks."""
    found = dict(re.findall(r"<!-- example: ([a-z-]+) -->\n+```[a-z]*\n(.*?)```\n", text, re.DOTALL))
    named = re.findall(r"<!-- example: ([a-z-]+) -->", text)
    if sorted(found) != sorted(named):
        sys.exit(f"FAIL readme: an example has no code block, or its name isn't unique: {named}")
    return found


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


def main():
    checkout, work_dir, endpoints = pathlib.Path(sys.argv[1]), pathlib.Path(sys.argv[2]), sys.argv[3].split(",")
    text = (checkout / "README.md").read_text()
    for documented, actual in zip(README_ENDPOINTS, endpoints):
        text = text.replace(documented, actual)
    blocks = parse_examples(text)
    for required in ("tour", "stubs", "client", "client-output"):
        if required not in blocks:
            sys.exit(f"FAIL readme: the README has no example `{required}`")

    # The examples refer to proto/ by a relative path. Link it into the work directory to keep the checkout clean.
    (work_dir / "proto").symlink_to(checkout / "proto")

    run("tour", ["bash", "-euo", "pipefail", "-c", blocks["tour"]], work_dir)
    print("PASS readme_tour every command succeeds")

    run("stubs", ["bash", "-euo", "pipefail", "-c", blocks["stubs"]], work_dir)
    print("PASS readme_stubs all commands succeed")

    (work_dir / "client.py").write_text(blocks["client"])
    output = run("client", [sys.executable, "client.py"], work_dir)
    if output != blocks["client-output"]:
        difference = difflib.unified_diff(
            blocks["client-output"].splitlines(), output.splitlines(), "README.md", "output", lineterm=""
        )
        sys.exit("FAIL readme_client: unexpected output\n" + "\n".join(difference))
    print("PASS readme_client prints what the README shows")


if __name__ == "__main__":
    main()
