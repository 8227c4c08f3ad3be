"""An operator's shell, in which the examples of docs/operate/kubernetes.md run unchanged."""

import os
import subprocess
from pathlib import Path

from manual.examples import parse_examples, read_pages
from programs.outside import program
from prove.runner import REPO_ROOT

PAGES = ["docs/operate/kubernetes.md", "docs/use/kubernetes.md"]
EXAMPLES = parse_examples(read_pages(*PAGES))
TIMEOUT_S = 300


class Terminal:
    def __init__(self, harness, host):
        self.host = host
        self.directory = harness.new_dir("terminal")
        (self.directory / "cluster").symlink_to(REPO_ROOT / "cluster")
        (self.directory / "kubectl").symlink_to(Path(__file__).with_name("kubectl.sh"))
        self.values = {}
        self.env = {
            "PATH": f"{self.directory}:{host.image}:{program('helm').parent}:{os.environ['PATH']}",
            "HOME": self.directory,
            "KUBECONFIG": host.api.kubeconfig,
            "REAL_KUBECTL": program("kubectl"),
            "LAUNCHERS": host.launchers,
        }

    def run(self, script, fails=False):
        """Returns the output of a script, or its error output if it is expected to fail."""
        command = ["timeout", str(TIMEOUT_S), "bash", "-eo", "pipefail", "-c", script]
        result = subprocess.run(command, cwd=self.directory, env=self.env, input="", capture_output=True, text=True)
        assert bool(result.returncode) == fails, f"{script}\nexit {result.returncode}\n{result.stdout}{result.stderr}"
        return result.stderr if fails else result.stdout

    def follow(self, *examples):
        for name in examples:
            self.run(EXAMPLES[name])

    def set_values(self, **parts):
        """Adds or replaces named parts of values.yaml."""
        self.values |= parts
        (self.directory / "values.yaml").write_text("\n".join(self.values.values()))

    def refused_upgrade(self, setting):
        return self.run(f"helm upgrade roster cluster/helm/roster -f values.yaml --set {setting}", fails=True)

    def roster(self, arguments, pod="roster-0"):
        return self.run(f"kubectl exec {pod} -- roster {arguments}")
