"""No upgrade of the chart costs the quorum, or leaves a half-applied release."""

import json
import shutil
import signal

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.support import eventually
from prove.logs import LAST_NODE_LOGS, MIXED_VERSION_LOGS, STOP_DELAYED_LOGS
from releases.last_release import extract_release, release_binary

from .terminal import TIMEOUT_S

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS | LAST_NODE_LOGS | STOP_DELAYED_LOGS)]

CHART = "cluster/helm/roster"


def uids(terminal):
    return {name: pod["metadata"]["uid"] for name, pod in terminal.host.api.list("pods").items()}


def ready_count(terminal):
    return terminal.run("kubectl get statefulset roster -o jsonpath={.status.readyReplicas}")


def test_voter_keeps_serving_while_another_is_down(terminal):
    terminal.values.clear()
    terminal.set_values(base="insecure: true")
    terminal.run(f"helm install roster {CHART} -f values.yaml --wait")
    before = uids(terminal)
    terminal.host.held_down.add(before["roster-0"])
    terminal.host.pod("roster-0").process.signal(signal.SIGKILL)
    eventually(lambda: ready_count(terminal), "2")

    assert "cannot restart roster-1 while roster-0 isn't ready" in terminal.refused_upgrade("podAnnotations.a=b")
    terminal.run(f"helm upgrade roster {CHART} -f values.yaml --set service.annotations.a=b")
    assert terminal.run("kubectl get validatingadmissionpolicy -o name") == ""
    terminal.run("kubectl rollout restart statefulset/roster")
    eventually(lambda: "STOP_DELAYED" in terminal.roster("cluster status -o json || true", "roster-1"))
    terminal.roster("register web --id a --address 127.0.0.1 --port 80 --permanent", "roster-1")
    assert uids(terminal) == before

    terminal.run("kubectl delete pod roster-0; kubectl rollout status statefulset/roster")
    assert not set(uids(terminal).values()) & set(before.values())
    assert "127.0.0.1" in terminal.roster("list web")


def test_rendered_upgrade_is_refused_while_a_voter_is_down(terminal):
    def apply(flags="", fails=False):
        return terminal.run(f"helm template roster {CHART} --set insecure=true {flags} | kubectl apply -f -", fails)

    def hold_down(name):
        terminal.host.held_down.add(uids(terminal)[name])
        terminal.host.pod(name).process.signal(signal.SIGKILL)
        eventually(lambda: ready_count(terminal), "2")

    def wait_for_rollout():
        terminal.run("kubectl rollout status statefulset/roster")

    apply()
    wait_for_rollout()
    before = uids(terminal)
    # No host provides this pod's volumes, so the rollout is stuck. Taking the change back must be allowed.
    apply("--set tls.secret=missing,insecure=false")
    eventually(lambda: terminal.run("kubectl get statefulset roster -o jsonpath={.status.updatedReplicas}"), "1")
    apply()
    eventually(lambda: ready_count(terminal), "3", TIMEOUT_S)
    wait_for_rollout()
    assert uids(terminal)["roster-1"] == before["roster-1"]

    before = uids(terminal)
    hold_down("roster-0")
    assert "while one isn't ready" in apply("--set podAnnotations.a=b", fails=True)
    assert "while one isn't ready" in terminal.run("kubectl rollout restart statefulset/roster", fails=True)
    apply("--set service.annotations.a=b")
    terminal.roster("register web --id a --address 127.0.0.1 --port 80 --permanent", "roster-1")
    assert uids(terminal) == before

    apply("--set podAnnotations.a=b,upgradeWhileDown=true")
    terminal.run("kubectl delete pod roster-0")
    wait_for_rollout()
    assert not set(uids(terminal).values()) & set(before.values())


@pytest.mark.expected_logs(MIXED_VERSION_LOGS | {"waiting for an unreachable member": "the test restarts each voter"})
def test_last_release_upgrades_without_losing_its_quorum(harness, terminal):
    def use_image(binary):
        shutil.copy(binary, terminal.host.image / "next").replace(terminal.host.image / "roster")

    extract_release(harness.new_dir("released"), CHART).rename(terminal.directory / "released")
    use_image(release_binary())
    terminal.values.clear()
    terminal.set_values(base="insecure: true")
    terminal.run(f"helm install roster released/{CHART} -f values.yaml --wait")
    terminal.roster("register web --id old --address 127.0.0.1 --port 80 --permanent")
    before, running = uids(terminal), set()

    def is_upgraded():
        running.add(sum(pod.process.alive for pod in list(terminal.host.pods.values())))
        return ready_count(terminal) == "3" and not set(uids(terminal).values()) & set(before.values())

    use_image(harness.binary)
    terminal.run(f"helm upgrade roster {CHART} -f values.yaml")
    eventually(is_upgraded, True, TIMEOUT_S)
    terminal.run("kubectl rollout status statefulset/roster")
    assert min(running) == 2
    assert "old" in terminal.roster("list web")
    assert {pod["spec"]["terminationGracePeriodSeconds"] for pod in terminal.host.api.list("pods").values()} == {180}


def test_voter_that_is_down_gets_new_values_and_uninstall_ends(terminal):
    terminal.values.clear()
    terminal.set_values(base="insecure: true")
    terminal.run(f"helm install roster {CHART} -f values.yaml --wait")
    for step in (lambda: terminal.follow("upgrade-while-down"), lambda: terminal.run("helm uninstall roster")):
        terminal.host.held_down.add(uids(terminal)["roster-0"])
        terminal.host.pod("roster-0").process.signal(signal.SIGKILL)
        eventually(lambda: ready_count(terminal), "2")
        terminal.set_values(change="podAnnotations: {a: b}")
        step()
    eventually(lambda: uids(terminal), {}, TIMEOUT_S)


def test_volumes_grow_only_by_the_documented_steps(terminal):
    api = terminal.host.api
    storage_class = {"metadata": {"name": "disks"}, "provisioner": "example.com/disks", "allowVolumeExpansion": True}
    api.call("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class)
    terminal.set_values(base="insecure: true", voters="voters: {count: 1, storage: {size: 10240Mi, className: disks}}")
    terminal.run(f"helm install roster {CHART} -f values.yaml --wait")
    api.call("PATCH", "persistentvolumeclaims/data-roster-0/status", {"status": {"phase": "Bound"}})
    terminal.follow("upgrade")
    before = uids(terminal)

    for setting in ("voters.storage.size=20Gi", "voters.storage.size=10G", "voters.storage.className=other"):
        assert "Change the volumes" in terminal.refused_upgrade(setting)
    history = json.loads(terminal.run("helm history roster -o json"))
    assert [it["status"] for it in history] == ["superseded", "deployed"]

    terminal.set_values(voters="voters: {count: 1, storage: {size: 20Gi, className: disks}}")
    terminal.follow("grow-volumes", "upgrade")
    assert api.list("persistentvolumeclaims")["data-roster-0"]["spec"]["resources"]["requests"] == {"storage": "20Gi"}
    assert uids(terminal) == before

    terminal.set_values(backup="backup: {reader: true, claim: data-roster-0}")
    terminal.follow("upgrade", "upgrade")
    assert "cannot change the backup reader" in terminal.refused_upgrade("backup.claim=other")
