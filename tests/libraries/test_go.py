"""The Go modules pass Go's own tools, and the manual's examples run in a module outside the checkout."""

import signal
import time

import pytest

from install.commands import run
from prove.cluster import child_env
from prove.ports import free_port
from prove.runner import REPO_ROOT
from stubs import go_proxy

from .drivers import Driver
from .go_tools import BUILD_VARIABLES, LIBRARY, go, with_grpc
from .programs import examples, get
from .support import TIMEOUT_S, Service, eventually

pytestmark = pytest.mark.full

PAGE = "docs/use/go.md"
# Drain and Close take 6 s together, and Docker kills a process after 10 s.
SHUTDOWN_MAX_S = 7.5


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("single", size=1).start()


def test_sources_pass_gofmt_and_vet(tmp_path):
    assert run("gofmt", "-s", "-d", LIBRARY) == ""
    assert with_grpc(tmp_path)("vet", "./...") == ""


def test_go_tests_pass_with_the_race_detector(cluster, tmp_path):
    options = ["-race", "-vet=off", "-v", "-bench=.", "-benchtime=1x"]
    vectors = REPO_ROOT / "tests/libraries/patience.json"
    variables = {"ROSTER_TEST_ENDPOINTS": cluster.endpoints, "ROSTER_TEST_PATIENCE": str(vectors)}
    variables["ROSTER_TEST_FAILURES"] = str(vectors.with_name("failures.json"))
    output = with_grpc(tmp_path)("test", *options, "./...", **variables)
    assert "--- PASS" in output and "--- SKIP" not in output, output


def test_node_is_reached_by_a_name_that_it_does_not_know(resolver, cluster, service, tmp_path, request):
    resolver.publish({"balancer.test": "127.0.0.1"})
    driver = Driver("go", tmp_path / "driver.log", ROSTER_ENDPOINTS=f"balancer.test:{cluster['n1'].client_port}")
    request.addfinalizer(driver.kill)
    driver.discover("d", service=service.name)
    driver.register("r", service=service.name, port=1, id="a")
    eventually(lambda: driver.ids("d"), ["a"])


def build_example(directory, code, **variables):
    """Builds a program in the module in `directory`, after the manual's commands."""
    (directory / "main.go").write_text(code)
    assert run("gofmt", "-d", directory) == ""
    commands = examples(PAGE)["go-install"].replace("CHECKOUT", str(REPO_ROOT))
    run("sh", "-ec", commands, cwd=directory, **{**BUILD_VARIABLES, **variables})
    go("build", "-o", "example", cwd=directory, **variables)
    return directory / "example"


@pytest.fixture
def module(tmp_path_factory):
    directory = tmp_path_factory.mktemp("module")
    go("mod", "init", "shop", cwd=directory)
    return directory


def test_first_example_prints_what_the_page_shows(cluster, module):
    blocks = examples(PAGE)
    output = run(build_example(module, blocks["go-start"]), ROSTER_ENDPOINTS=cluster.endpoints)
    assert output == blocks["go-start-output"].strip()
    assert Service(cluster, "web").records() == {}


def program(snippet, *imports):
    """Puts a snippet in place of the statements of the first example that follow the client."""
    start = examples(PAGE)["go-start"].partition("\tdefer client.Close()\n")
    head = start[0].replace("import (\n", "import (\n" + "".join(f"\t{it}\n\n" for it in imports))
    body = "".join(f"\t{line}\n" for line in snippet.splitlines())
    return f"{head}{start[1]}{body}\t_, _ = ctx, fmt.Print\n}}\n"


def start_server_example(harness, cluster, module, port):
    code = program(examples(PAGE, port)["go-server"], '"net"', '"net/http"', '"os"', '"os/signal"', '"syscall"')
    server = harness.new_process("server")
    server.spawn([build_example(module, code).rename(module / "server")], child_env(ROSTER_ENDPOINTS=cluster.endpoints))
    eventually(Service(cluster, "web").statuses, {f"127.0.0.1:{port}": "UP"})
    return server


def test_http_examples_call_each_other(harness, cluster, module):
    port, web = free_port(), Service(cluster, "web")
    blocks = examples(PAGE, port)
    server = start_server_example(harness, cluster, module, port)
    assert get(port) == "hello\n"
    caller = build_example(module, program(blocks["go-transport"], '"net/http"'))
    assert run(caller, ROSTER_ENDPOINTS=cluster.endpoints) == "200 OK"
    server.signal(signal.SIGTERM)
    assert (server.wait(TIMEOUT_S), server.output(), web.records()) == (0, "", {})


@pytest.mark.timed
def test_shutdown_without_a_quorum_fits_dockers_grace_period(harness, module):
    cluster = harness.new_cluster("cluster").start()
    port = free_port()
    server = start_server_example(harness, cluster, module, port)
    Service(cluster, "web").wait_for_renewals(f"127.0.0.1:{port}", 1)
    for node in cluster.others("n1"):
        node.kill()
    started_at = time.monotonic()
    server.signal(signal.SIGTERM)
    assert server.wait(TIMEOUT_S) == 0
    assert time.monotonic() - started_at < SHUTDOWN_MAX_S
    assert "cannot confirm the drain" in server.output()


def test_grpc_example_builds_in_a_module(cluster, module, tmp_path):
    for name in go_proxy.MODULES:
        go("mod", "edit", f"-replace={name}={name}@{go_proxy.VERSION}", cwd=module)
    call = 'fmt.Println(conn.Invoke(ctx, "/Payments/Pay", nil, nil))\n'
    snippet = "credentials := grpc.WithInsecure()\n" + examples(PAGE)["go-grpc"] + call
    code = program(snippet, '"google.golang.org/grpc"', '"roster.invalid/roster/rostergrpc"')
    output = run(build_example(module, code, **go_proxy.create(tmp_path)), ROSTER_ENDPOINTS=cluster.endpoints)
    assert 'service "payments" has no serving instance' in output
