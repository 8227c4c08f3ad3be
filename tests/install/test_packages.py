"""Packages the binary under test, and runs the result. scripts/package itself installs each package in a container."""

import os
import uuid
from pathlib import Path

import pytest

from prove.checks import poll

from .commands import CHECKOUT, copy_checkout, run, succeeds
from .failover import assert_survives_leader_kill

pytestmark = [pytest.mark.full, pytest.mark.timeout(7200)]

RELEASE = "967fb615"
TIMEOUT_S = 60
SYSTEMD_IMAGE = """\
FROM {base}
RUN apt-get update && apt-get install -y --no-install-recommends curl dbus libnss-systemd systemd
ENV container=docker
# Docker mounts the container's control groups read-only. Without that mount, systemd makes its own.
CMD umount --recursive /sys/fs/cgroup && exec /lib/systemd/systemd
"""
# systemd needs to mount file systems for the units' sandboxes.
SYSTEMD_OPTIONS = ("--cap-add=SYS_ADMIN", "--security-opt=apparmor=unconfined", "--cgroupns=private", "--tmpfs=/run")


def package(source: Path, binary: str) -> Path:
    """Packages a binary with the fastest compression, and returns the directory of the packages."""
    print(run(source / "scripts" / "package", ROSTER_BIN=binary, XZ_OPT="-0", DPKG_DEB_COMPRESSOR_LEVEL="1"))
    return source / "dist"


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    return package(copy_checkout(tmp_path_factory.mktemp("source")), os.environ["ROSTER_BIN"])


@pytest.fixture
def released_packages(tmp_path):
    run("git", "archive", "--output", tmp_path / "source.tar", RELEASE, cwd=CHECKOUT)
    run("tar", "-xf", "source.tar", cwd=tmp_path)
    # Skip that script's own tests, whose container may be too old for a binary that was built on this machine.
    run("sed", "-i", r"/^test_[a-z]*$/d", tmp_path / "scripts" / "package")
    return package(tmp_path, run(CHECKOUT / "scripts" / "build-release", RELEASE).splitlines()[-1])


class Machine:
    """A container that runs systemd."""

    def __init__(self, name: str):
        self.name = name

    def run(self, command: str) -> str:
        return run("docker", "exec", self.name, "sh", "-ec", command)

    def wait_for(self, command: str) -> None:
        poll(command, lambda: succeeds("docker", "exec", self.name, "sh", "-ec", command), TIMEOUT_S)

    def install(self, packages: Path) -> None:
        [deb] = packages.glob("*.deb")
        run("docker", "cp", deb, f"{self.name}:/roster.deb")
        self.run("dpkg --install /roster.deb")

    def pid(self, unit: str) -> int:
        return int(self.run(f"systemctl show --property MainPID --value {unit}"))

    def runs_as_own_user(self, unit: str) -> bool:
        uid = self.run(f"stat --format %u /proc/{self.pid(unit)}")
        return f"\n{unit}:x:{uid}:" in self.run("cat /etc/passwd")


@pytest.fixture
def machine(image_for_binary, tmp_path_factory):
    context = tmp_path_factory.mktemp("systemd")
    (context / "Dockerfile").write_text(SYSTEMD_IMAGE.format(base=image_for_binary))
    image = "roster-test-systemd"
    run("docker", "build", "--tag", image, context)
    machine = Machine(f"roster-test-{uuid.uuid4().hex}")
    try:
        run("docker", "run", "--detach", "--network=none", *SYSTEMD_OPTIONS, "--name", machine.name, image)
        machine.wait_for("systemctl is-active multi-user.target")
        yield machine
        print(machine.run("journalctl --lines 40"))
    finally:
        run("docker", "rm", "--force", machine.name)


def test_binary_from_archive_survives_leader_kill(packages, tmp_path, start_cluster):
    [archive] = packages.glob("*.tar.xz")
    run("tar", "--strip-components=1", "-xf", archive, cwd=tmp_path)
    assert_survives_leader_kill(start_cluster(tmp_path / "roster"))


def test_deb_runs_node_and_agent_under_systemd(machine, packages):
    machine.install(packages)
    assert machine.pid("roster") == 0
    machine.run("systemctl enable --now roster roster-agent")
    machine.wait_for("curl -f 127.0.0.1:8500/readyz")
    machine.run("""curl -f -X PUT 127.0.0.1:8500/v1/agent/service/register -d '{"Name": "web", "Port": 8080}'""")
    assert "127.0.0.1:8080" in machine.run("roster list web")
    assert machine.runs_as_own_user("roster")
    assert machine.runs_as_own_user("roster-agent")

    machine.run("dpkg --purge roster")
    assert (machine.pid("roster"), machine.pid("roster-agent")) == (0, 0)
    assert machine.run("ls /var/lib/roster/")


def test_deb_upgrade_keeps_data_and_configuration(machine, released_packages, packages):
    machine.install(released_packages)
    machine.run("""sed -i 's/^name = .*/name = "edited"/' /etc/roster.toml; systemctl enable --now roster""")
    machine.wait_for("roster health --ready")
    machine.run("roster register web --id old --address 127.0.0.1 --port 8080 --permanent")
    assert not machine.runs_as_own_user("roster")
    pid = machine.pid("roster")

    machine.install(packages)
    assert machine.pid("roster") == pid
    machine.run("systemctl restart roster")
    machine.wait_for("roster health --ready")
    assert machine.runs_as_own_user("roster")
    machine.run("roster register web --id new --address 127.0.0.1 --port 8081 --permanent")
    assert sorted(machine.run("roster resolve web").split()) == ["127.0.0.1:8080", "127.0.0.1:8081"]
    assert "edited" in machine.run("roster cluster members")
