"""Packages the binary under test, and runs the result. scripts/package itself installs each package in a container."""

import os
import re
import uuid
from pathlib import Path

import pytest

from manual.examples import example
from programs.outside import program
from prove.checks import poll
from releases.last_release import release_binary

from .commands import CHECKOUT, copy_checkout, run, succeeds
from .failover import assert_survives_leader_kill

pytestmark = [pytest.mark.full, pytest.mark.timeout(7200)]

# This release's unit has no user of its own, so its data directory must change its owner.
FIRST_PACKAGING = "967fb615"
RELEASE_WITH_AGENT = "21ca797e"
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
    """A package of the last release's binary, with the units and scripts of the first package."""
    run("git", "archive", "--output", tmp_path / "source.tar", FIRST_PACKAGING, cwd=CHECKOUT)
    run("tar", "-xf", "source.tar", cwd=tmp_path)
    # Skip that script's own tests, whose container may be too old for a binary that was built on this machine.
    run("sed", "-i", r"/^test_[a-z]*$/d", tmp_path / "scripts" / "package")
    return package(tmp_path, release_binary())


@pytest.fixture
def released_agent_files(packages, tmp_path):
    """A package of the binary under test, with the units and conffiles of a release."""
    [deb] = packages.glob("*.deb")
    root = tmp_path / "root"
    run("dpkg-deb", "--raw-extract", deb, root)
    conffiles = ["/etc/roster.toml", "/etc/roster-agent.toml", "/etc/roster-agent.env"]
    for path in [*conffiles, "/usr/lib/systemd/system/roster-agent.service"]:
        text = run("git", "show", f"{RELEASE_WITH_AGENT}:cluster/{Path(path).name}", cwd=CHECKOUT)
        (root / path[1:]).write_text(text + "\n")
    (root / "DEBIAN/conffiles").write_text("\n".join(conffiles) + "\n")
    run("dpkg-deb", "-Znone", "--build", root, tmp_path / "released.deb")
    return tmp_path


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
    assert machine.run("find /etc -maxdepth 1 -name 'roster*'") == ""


def test_deb_sample_closes_the_agent(machine, packages):
    machine.install(packages)
    machine.run("systemctl start roster")
    machine.wait_for("roster health --ready")
    machine.run(r"""
        roster auth token create agent --write '*' >/etc/roster-agent.token
        roster auth token create ops --admin >/root/ops.token
        roster auth anonymous none --token-file /root/ops.token
        sed -i -E 's/^# (ROSTER_TOKEN_FILE)/\1/' /etc/roster-agent.env
        systemctl start roster-agent
    """)
    url = "127.0.0.1:8500/v1/agent/self"
    machine.wait_for(f'curl -f -H "X-Consul-Token: $(cat /etc/roster-agent.token)" {url}')
    assert machine.run(f"curl -s -o /dev/null -w '%{{http_code}}' {url}") == "403"


def start_secured_node(machine):
    """Returns the commands that give a shell the admin's access."""
    machine.run(r"""
        cd /root && roster cert certs n1 && cp -r certs/n1 /etc/roster-tls && chown -R roster /etc/roster-tls
        cp certs/ca.crt . && install -m 0644 ca.crt /etc/roster-ca.crt
        sed -i '1i tls = "/etc/roster-tls"' /etc/roster.toml && systemctl start roster
    """)
    machine.wait_for("roster health --ready --data-dir /var/lib/roster")
    machine.run("roster auth token create ops --admin --data-dir /var/lib/roster >/root/ops.token")
    return "cd /root; export ROSTER_ENDPOINTS=localhost:7400 ROSTER_CA=/root/ca.crt ROSTER_TOKEN_FILE=/root/ops.token\n"


def test_deb_node_outlasts_sighup_and_timer_saves_backups(machine, packages):
    machine.install(packages)
    as_admin, pid = start_secured_node(machine), machine.pid("roster")
    machine.run("systemctl kill --signal HUP roster")
    machine.wait_for("journalctl --identifier roster | grep 'ignoring SIGHUP'")
    machine.run(as_admin + example("docs/operate/backup.md", "backup-timer"))
    machine.run("roster snapshot inspect /var/lib/roster-backup/latest; systemctl is-active roster-backup.timer")
    metrics = machine.run("curl -f --cacert /root/ca.crt https://localhost:7400/metrics")
    assert re.search(r"^roster_backup_age_seconds \d", metrics, re.MULTILINE)
    assert machine.pid("roster") == pid


def test_deb_agent_takes_the_place_of_consul(machine, packages):
    machine.install(packages)
    run("docker", "cp", program("consul"), f"{machine.name}:/usr/bin/consul")
    as_admin = start_secured_node(machine)
    machine.run(r"""
        useradd --system consul && install -d -o consul -m 0700 /etc/consul.d /opt/consul && cd /etc/consul.d
        consul tls ca create && consul tls cert create -client
        echo 'data_dir = "/opt/consul" bind_addr = "127.0.0.1" server = true bootstrap = true' >consul.hcl
        chown consul * && cd /etc/systemd/system
        printf '%s\n' '[Service]' User=consul Restart=on-failure 'ExecStart=consul agent -config-dir /etc/consul.d' \
            >consul.service
        printf '%s\n' '[Unit]' Requires=consul.service After=consul.service '[Service]' 'ExecStart=sleep infinity' \
            >web.service
        systemctl daemon-reload && systemctl start web
    """)
    machine.wait_for("""curl -f -X PUT 127.0.0.1:8500/v1/agent/service/register -d '{"Name": "web", "Port": 80}'""")
    pid = machine.pid("web")
    steps = ("switch-consul-agents", "swap-files", "swap-check", "swap-units")
    script = "".join(example("docs/operate/switch.md", name) for name in steps)
    for old, new in {"NODE": "web-1", " IP ": " 127.0.0.1 ", "registry-1.internal": "localhost"}.items():
        script = script.replace(old, new)
    machine.run(as_admin + script)
    machine.wait_for(as_admin + "roster list web | grep web-1")
    assert (machine.pid("consul"), machine.pid("web")) == (0, pid)

    machine.run("systemctl stop web roster-agent; systemctl start web")
    machine.wait_for("curl -f --cacert /etc/consul.d/consul-agent-ca.pem https://localhost:8501/readyz")
    assert machine.pid("consul") == 0
    assert machine.run("curl -s -o /dev/null -w '%{http_code}' 127.0.0.1:8500/v1/kv/a") == "403"


def test_deb_upgrade_keeps_scripts_and_port_53(machine, released_agent_files, packages):
    machine.install(released_agent_files)
    machine.run(r"""
        sed -i 's/127.0.0.1/localhost/' /etc/roster-agent.env
        sed -i 's/:8600"/:53"\nenable-script-checks = true/' /etc/roster-agent.toml
        printf '[Service]\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n' |
            install -D -m 644 /dev/stdin /etc/systemd/system/roster-agent.service.d/port.conf
    """)
    machine.install(packages)
    assert "localhost" in machine.run("cat /etc/roster-agent.env")
    machine.run("systemctl start roster roster-agent")
    machine.wait_for("curl -f 127.0.0.1:8500/readyz")
    check = '{"Args": ["sh", "-c", "curl -f localhost:7400/livez >/dev/null"], "Interval": "1s"}'
    service = f'{{"Name": "web", "Port": 8080, "Check": {check}}}'
    machine.run(f"curl -f -X PUT 127.0.0.1:8500/v1/agent/service/register -d '{service}'")
    machine.wait_for("curl -f 127.0.0.1:8500/v1/agent/health/service/name/web")
    # Docker lets every user bind low ports, so also look for the capability.
    assert "CapEff:\t0000000000000400" in machine.run(f"cat /proc/{machine.pid('roster-agent')}/status")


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
