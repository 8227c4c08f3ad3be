"""Runs the examples of the documentation against `roster dev --agent`, and compares their output."""

from __future__ import annotations

import json
import os
import re
import subprocess

from manual.examples import example
from prove.checks import check, poll, require
from prove.cluster import child_env


EXAMPLES = [
    ("docs/use/agent.md", "protocols"),
    ("docs/use/consul.md", "consul"),
    ("docs/use/consul.md", "keys"),
    ("docs/use/dns.md", "dns"),
    ("docs/use/mounts.md", "mounts"),
]


@check("examples")
def examples_print_what_they_show(harness):
    dev = harness.new_process("dev")
    dev.spawn([harness.binary, "dev", "--agent", "--port", "0", "--data-dir", harness.new_dir("dev"), "-o", "json"])
    addresses = json.loads(poll("the addresses", lambda: re.search(r"^{.*}\n", dev.output(), re.MULTILINE), 30)[0])
    ports = {name: addresses[name].split(":")[1] for name in ("consul", "dns", "redis")}
    environment = child_env(ROSTER_ENDPOINTS=addresses["etcd"], ETCDCTL_ENDPOINTS=addresses["etcd"], no_proxy="*")
    environment["PATH"] = f"{os.path.dirname(harness.binary)}:{environment['PATH']}"

    def prints(command: str, expected: str) -> bool:
        result = subprocess.run(command, shell=True, env=environment, capture_output=True, text=True, check=False)
        pattern = ".*".join(map(re.escape, expected.strip().split("…")))
        require(result.returncode == 0 and re.fullmatch(pattern, result.stdout.strip()), f"{command}: {result}")
        return True

    steps = [step for page, name in EXAMPLES for step in re.split(r"^\$ ", example(page, name), flags=re.M)[1:]]
    for step in steps:
        command, _, expected = step.partition("\n")
        command = command.replace(":8500", f":{ports['consul']}").replace("-p 8600", f"-p {ports['dns']}")
        command = command.replace("redis-cli", f"redis-cli -p {ports['redis']}")
        # The agent may need a moment to see a write through etcd.
        poll(command, lambda: prints(command, expected), 10)  # noqa: B023 - called at once
    dev.kill()
    return f"{len(steps)} commands"
