"""`roster sync kubernetes` between a real API server and real nodes. The tests write the EndpointSlices themselves."""

import json
import signal

import pytest

from history import api_support as history
from libraries.support import Service, eventually
from prove.logs import REJECTED_CALL_LOGS
from prove.operations import Authority

from .control_plane import ControlPlane
from .sync import API_OUTAGE_LOGS, LABEL, ROSTER_OUTAGE_LOGS, SLICES, Sync, create_service, endpoint, put_slice

pytestmark = pytest.mark.full

A, B, C = (f"{pod}.default.east" for pod in "abc")
PROBLEM_LOGS = dict.fromkeys(["cannot sync an instance", "cannot sync all of a Service"], "the test has bad Services")


@pytest.fixture
def api(harness):
    return ControlPlane(harness, controllers=None)


@pytest.mark.expected_logs(REJECTED_CALL_LOGS | API_OUTAGE_LOGS)
def test_pod_that_leaves_without_terminating_begins_an_outage(harness, api):
    cluster = harness.new_cluster("outages", size=1).start()
    web = Service(cluster, "web")
    create_service(api, "web", labels=LABEL)
    Sync(harness, api, cluster).start()
    for pods, statuses in (
        ([endpoint("a", "10.0.0.1")], {A: "UP"}),
        ([endpoint("a", "10.0.0.1", ready=False, terminating=True)], {A: "DRAINING"}),
        ([], {}),
        ([endpoint("b", "10.0.0.2")], {B: "UP"}),
        ([], {}),
    ):
        put_slice(api, "web", pods)
        eventually(web.statuses, statuses)
    assert history.outages(cluster["n1"].node, "web") == ["its Pod left without terminating"]


@pytest.mark.expected_logs(REJECTED_CALL_LOGS | PROBLEM_LOGS | ROSTER_OUTAGE_LOGS)
def test_endpoints_become_instances_with_tls_and_a_node_down(harness, api):
    cluster = Authority(harness.new_dir("ca")).secure(harness.new_cluster("secured")).start()
    token = cluster.create_token("sync", "--read", "*", "--write", "web*")
    cluster["n3"].kill()
    web = Service(cluster, "web")
    web.add("host", 80)
    web.add(C, 80, metadata={"k8s-cluster": "east", "k8s-namespace": "default"})
    foreign = web.records()

    long_label = f"{'x' * 60}.example.com/team"
    create_service(api, "shop", labels={**LABEL, "team": "red", long_label: "x"}, annotations={"roster/service": "web"})
    pods = [endpoint("a", "10.0.0.1"), endpoint("b", "10.0.0.2", ready=False), endpoint("c", "10.0.0.3")]
    put_slice(api, "shop", pods)
    put_slice(api, "shop", [endpoint("a", "fd00::1")], name="shop-6", family="IPv6")
    create_service(api, "bad-name", annotations={"roster/service": "a b"})
    for name, labels in ("forbidden", LABEL), ("web-unlabelled", {}):
        create_service(api, name, labels=labels)
        put_slice(api, name, pods[:1])

    sync = Sync(harness, api, cluster, token=token)
    report = sync.dry_run()
    assert f"add default/web/{B} 10.0.0.2:8080 DOWN" in report.stdout, report.stderr
    assert 'Service default/bad-name: invalid roster/service "a b"' in report.stderr
    assert web.records() == foreign
    sync.start()
    eventually(web.statuses, {"host": "UP", A: "UP", B: "DOWN", C: "UP"})
    record = web.records()[A]
    assert (record.zone, record.ports[0].name, record.metadata["team"]) == ("a", "http", "red")
    assert {record.address, record.metadata["k8s-second-address"]} == {"10.0.0.1", "fd00::1"}
    eventually(lambda: sync.metric("problems"), 4)
    for text in (long_label, "a b", "somebody else has registered", "forbidden"):
        eventually(lambda text=text: text in sync.process.output())
    assert sync.is_ready() and Service(cluster, "web-unlabelled").records() == {}

    cluster.cli("drain", f"web/{B}")
    cluster.cli("update", f"web/{B}", "--weight", "7")
    put_slice(api, "shop", [endpoint("a", "10.0.0.1", ready=False, terminating=True), endpoint("b", "10.0.0.9")])
    eventually(lambda: (web.statuses()[A], web.records()[B].address), ("DRAINING", "10.0.0.9"))
    assert (web.statuses()[B], web.records()[B].weight) == ("DRAINING", 7)
    cluster.cli("undrain", f"web/{B}")
    assert web.statuses()[B] == "UP"
    cluster.cli("deregister", f"web/{B}")
    eventually(lambda: B in web.records())
    for key in ("k8s-namespace", "k8s-cluster"):
        cluster.cli("update", f"web/{B}", "--meta", f"{key}-")
        eventually(lambda key=key: key in web.records()[B].metadata)

    api.call("PATCH", "services/shop", {"metadata": {"labels": {"roster/sync": None}}})
    eventually(web.records, foreign)
    sync.process.signal(signal.SIGTERM)
    assert sync.process.wait(30) == 0


@pytest.mark.expected_logs(API_OUTAGE_LOGS | {"service lost": "the test stops the API server for good"})
def test_only_a_complete_list_or_the_ttl_removes(harness, api):
    cluster = harness.new_cluster("single", size=1).start()
    web = Service(cluster, "web")
    create_service(api, "web")
    put_slice(api, "web", [endpoint("a", "10.0.0.1"), endpoint("b", "10.0.0.2")])
    sync = Sync(harness, api, cluster, "--ttl=60s").start()
    eventually(web.statuses, {A: "UP", B: "UP"})
    before = web.records()

    sync.process.kill()
    put_slice(api, "web", [endpoint("a", "10.0.0.1")])
    api.server.kill()
    assert "cannot read from Kubernetes" in sync.dry_run().stderr
    sync.start()
    eventually(lambda: "keeping the instances" in sync.process.output())
    assert "doesn't follow Kubernetes" in sync.get("/readyz")[1]
    assert web.records() == before
    api.start_api_server()
    eventually(web.records, {A: before[A]})

    # A restarted API server can't resume the watch.
    api.server.kill()
    eventually(sync.is_ready, False)
    api.start_api_server()
    put_slice(api, "web", [endpoint("c", "10.0.0.3")], name="web-2")
    eventually(lambda: (sync.is_ready(), web.statuses()), (True, {A: "UP", C: "UP"}))
    assert web.records()[A] == before[A]

    api.server.kill()
    eventually(web.records, {}, 120)
    assert sync.process.alive
    assert json.loads(cluster.cli("services", "--lost", "-o", "json"))["services"][0]["service"] == "web"


@pytest.mark.expected_logs(ROSTER_OUTAGE_LOGS | API_OUTAGE_LOGS | PROBLEM_LOGS)
def test_replicas_and_clusters_do_not_fight(harness, api):
    cluster = harness.new_cluster("single", size=1).start()
    web = Service(cluster, "web")
    api.call("POST", "/api/v1/namespaces", {"metadata": {"name": "other"}})
    for namespace in ("default", "other"):
        create_service(api, "web", namespace)
        put_slice(api, "web", [endpoint("a", "10.0.0.1")], namespace=namespace)
    first, second = (Sync(harness, api, cluster, "--from-namespace=default").start() for _ in range(2))
    Sync(harness, api, cluster, "--from-namespace=other").start()
    Sync(harness, api, cluster, "--from-namespace=other", name="west").start()
    others = {"a.other.east": "UP", "a.other.west": "UP"}
    eventually(web.statuses, {A: "UP", **others})
    eventually(lambda: first.is_ready() and second.is_ready())

    # The second replica then gets these changes from both sides at once.
    second.process.signal(signal.SIGSTOP)
    for conditions, status in ({"ready": False}, "DOWN"), ({}, "UP"), ({"terminating": True}, "DRAINING"):
        put_slice(api, "web", [endpoint("a", "10.0.0.1", **conditions)])
        eventually(web.statuses, {A: status, **others})
    api.call("DELETE", SLICES.format("default") + "/web")
    put_slice(api, "web", [endpoint("b", "10.0.0.2")], name="web-2")
    eventually(web.statuses, {B: "UP", **others})
    before, revision = web.records(), cluster["n1"].node.status().header.revision
    first.process.kill()
    second.process.signal(signal.SIGCONT)
    put_slice(api, "web", [endpoint("b", "10.0.0.2"), endpoint("c", "10.0.0.3")], name="web-2")
    eventually(web.statuses, {B: "UP", C: "UP", **others})
    assert {id: record for id, record in web.records().items() if id != C} == before
    eventually(lambda: second.metric("differences"), 0)
    assert cluster["n1"].node.status().header.revision == revision + 1


@pytest.mark.expected_logs(REJECTED_CALL_LOGS | PROBLEM_LOGS | ROSTER_OUTAGE_LOGS | API_OUTAGE_LOGS)
def test_lost_grant_or_role_does_not_stop_the_rest(harness, api):
    cluster = Authority(harness.new_dir("ca")).secure(harness.new_cluster("single", size=1)).start()
    web, db = Service(cluster, "web"), Service(cluster, "db")
    for name in ("web", "db"):
        create_service(api, name)
        put_slice(api, name, [endpoint("a", "10.0.0.1")])
    sync = Sync(harness, api, cluster, token=cluster.token).start()
    eventually(lambda: (web.statuses(), db.statuses()), ({A: "UP"}, {A: "UP"}))
    sync.process.kill()

    rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default"
    rules = [{"apiGroups": ["*"], "resources": ["*"], "verbs": ["list", "watch"]}]
    api.call("POST", f"{rbac}/roles", {"metadata": {"name": "sync"}, "rules": rules})
    binding = {"roleRef": {"kind": "Role", "name": "sync"}, "subjects": [{"kind": "User", "name": "sync"}]}
    api.call("POST", f"{rbac}/rolebindings", {"metadata": {"name": "sync"}, **binding})
    config = json.loads(api.kubeconfig.read_text())
    config["users"][0]["user"]["as"] = "sync"
    api.kubeconfig.write_text(json.dumps(config))
    token = cluster.create_token("web", "--read", "*", "--write", "web")
    sync = Sync(harness, api, cluster, "--from-namespace=default=default,gone=default", token=token).start()
    put_slice(api, "web", [endpoint("b", "10.0.0.2")])
    eventually(web.statuses, {B: "UP"})
    eventually(lambda: 'in the namespace "gone"' in sync.process.output())
    assert not sync.is_ready()
