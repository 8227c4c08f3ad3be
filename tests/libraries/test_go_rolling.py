"""No call of net/http or grpc-go fails while the servers are replaced. Each call takes a second."""

import signal

import pytest

from clients.mounted import OUTAGE_LOGS
from prove.cluster import child_env
from prove.ports import free_port

from .go_tools import RUN_VARIABLES, with_grpc
from .support import TIMEOUT_S, eventually

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

CALLERS = {"http": ["http", "pick"], "grpc": ["grpc"]}
SETTLED_CALLS = 50


@pytest.fixture(scope="module")
def greeter(tmp_path_factory):
    directory = tmp_path_factory.mktemp("greeter")
    with_grpc(directory)("build", "-race", "-o", directory / "greeter", "./rostergrpc/internal/cmd/greeter")
    return directory / "greeter"


class Deployment:
    """Two servers, and callers that start on the first node and learn the others."""

    def __init__(self, harness, greeter, service, protocol):
        self.harness, self.greeter, self.service, self.protocol = harness, greeter, service, protocol
        self.servers = {}
        for name in ("old-1", "old-2"):
            self.start_server(name, free_port())
        eventually(lambda: len(service.records()), 2)
        first_node = service.cluster["n1"].client_address
        self.callers = [self.spawn(first_node, "call", kind, service.name) for kind in CALLERS[protocol]]
        self.wait_for_callers()

    def spawn(self, endpoints, *arguments):
        process = self.harness.new_process("greeter")
        process.spawn([self.greeter, *arguments], child_env(ROSTER_ENDPOINTS=endpoints, **RUN_VARIABLES))
        return process

    def start_server(self, name, port):
        arguments = ["serve", self.protocol, self.service.name, name, port]
        self.servers[name] = (self.spawn(self.service.cluster.endpoints, *arguments), port)

    def wait_for_callers(self):
        def recent_answers():
            recent = [caller.output().splitlines()[-SETTLED_CALLS:] for caller in self.callers]
            return [(len(lines), set(lines)) for lines in recent]

        eventually(recent_answers, [(SETTLED_CALLS, set(self.servers))] * len(self.callers))

    def replace_all(self, keep_ports):
        for old in list(self.servers):
            process, port = self.servers.pop(old)
            stop(process)
            self.start_server(old.replace("old", "new"), port if keep_ports else free_port())
            self.wait_for_callers()

    def assert_no_call_failed(self):
        for caller in self.callers:
            stop(caller)
            assert set(caller.output().splitlines()) == {"old-1", "old-2", "new-1", "new-2"}


def stop(process):
    process.signal(signal.SIGTERM)
    assert process.wait(TIMEOUT_S) == 0, process.output()


@pytest.fixture(params=CALLERS)
def deployment(request, harness, greeter, service):
    return Deployment(harness, greeter, service, request.param)


def test_replacing_instances_fails_no_call(deployment):
    deployment.replace_all(keep_ports=True)
    deployment.assert_no_call_failed()


def test_callers_leave_a_hung_node(deployment, service):
    service.watched_server().pause()
    deployment.replace_all(keep_ports=False)
    deployment.assert_no_call_failed()
