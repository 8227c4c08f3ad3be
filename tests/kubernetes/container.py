"""Runs a container's commands in a mount namespace, with this machine's /usr in place of the image."""

import re
import shlex
from pathlib import Path

UNSHARE = ["unshare", "--map-root-user", "--mount"]
ENTRYPOINT = "/opt/roster/roster"
SYSTEM_DIRECTORIES = ["/usr", "/bin", "/lib", "/lib64", "/dev", "/proc"]


def environment(pod, container):
    variables = {"PATH": "/opt/roster:/usr/bin:/bin"}
    for variable in container.get("env", []):
        if "valueFrom" in variable:
            section, field = variable["valueFrom"]["fieldRef"]["fieldPath"].split(".")
            variables[variable["name"]] = pod[section][field]
        else:
            variables[variable["name"]] = expand(variable["value"], variables)
    return variables


def expand(text, variables):
    """Replaces $$ and $(NAME), as Kubernetes does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda match: variables.get(match[1], match[0]) if match[1] else "$", text)


def command(container, variables, address):
    """Returns a container's command line. Pods share one network, so each listens on its own address only."""
    words = container.get("command", [ENTRYPOINT]) + container.get("args", [])
    return [expand(word, variables).replace("0.0.0.0", address) for word in words]


def write_launcher(path, root, mounts, variables):
    """Writes a script that runs its arguments in the read-only `root`. A mount is (source, target, is_read_only)."""
    system = [(Path(name), name, False) for name in SYSTEM_DIRECTORIES if Path(name).exists()]
    steps = [["mount", "--bind", "-r", root, root]]
    for source, target, is_read_only in system + mounts:
        mount_point = root / target.lstrip("/")
        mount_point.mkdir(parents=True, exist_ok=True)
        steps.append(["mount", *(["--bind", "-r"] if is_read_only else ["--rbind"]), source, mount_point])
    steps.append(["exec", "unshare", "--root", root, "env", "-i", *map("=".join, variables.items())])
    script = "\n".join(shlex.join(map(str, step)) for step in steps) + ' "$@"'
    path.write_text(f'exec {shlex.join([*UNSHARE, "sh", "-ec", script, "sh"])} "$@"\n')
