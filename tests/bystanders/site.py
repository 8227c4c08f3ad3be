"""The servers of one case: a node, and the mirror and the agents that its watchers need."""

import itertools
import json
import re
import resource
import time
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from urllib.error import HTTPError

import grpc

from clients.agent import Agent
from leaks.endings import GrpcStream, connect
from prove.checks import http_get, poll

TIMEOUT_S = 600
STREAMS_PER_CHANNEL = 100


class Site(ExitStack):
    """Writes go to `origin`. Watchers use `server`, or the agents in turn."""

    def __init__(self, harness, case, agent_count=1, agent_flags=(), has_metrics=True):
        super().__init__()
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        self.protocol = case.protocol
        self.origin = self.server = self._start_node(harness, "east", harness.repo_root / "cluster/mounts.toml")
        if case.is_remote:
            config = harness.new_dir("config") / "roster.toml"
            config.write_text(f'[[remote]]\nname = "east"\nendpoints = ["{self.origin.client_address}"]\n')
            self.server = self._start_node(harness, "west", config)
            self._wait_for_page(f"{self.server.client_address}/v1/services/a?dc=east")
        # An agent has its metrics on Consul's port, but each protocol takes a share of the file descriptors.
        protocols = {case.protocol, "consul"} if has_metrics else {case.protocol}
        self.agents = []
        for number in range(agent_count if case.protocol else 0):
            flags = [self.server.client_address, *agent_flags, *([] if case.protocol == "redis" else ["--keys"])]
            agent = Agent(harness, *flags, name=f"host{number}", protocols=protocols)
            self.agents.append(self.enter_context(closing(agent)).start())
            if case.is_remote:
                self._wait_for_page(f"{agent.address('consul')}/v1/health/service/a?dc=east")
        self._addresses = itertools.cycle(agent.address(case.protocol) for agent in self.agents)
        self._clients = {}
        self._streams = itertools.count()

    def _start_node(self, harness, name, config):
        cluster = self.enter_context(closing(harness.new_cluster(name, size=1)))
        cluster["n1"].flags.update(config=config, datacenter=name)
        return cluster.start()["n1"]

    @staticmethod
    def _wait_for_page(url):
        def is_served():
            with suppress(HTTPError), http_get(f"http://{url}"):
                return True

        poll(f"{url} is served", is_served, 30)

    @property
    def first_agent(self):
        return self.agents[0].address(self.protocol)

    def next_agent(self):
        return next(self._addresses)

    def client(self, kind, address):
        """Returns a connection that the writes share."""
        if (kind, address) not in self._clients:
            self._clients[kind, address] = self.enter_context(closing(kind(address)))
        return self._clients[kind, address]

    def close_clients(self):
        while self._clients:
            self._clients.popitem()[1].close()

    def http(self, address, method, path, body=None, expected=200):
        connection = self.client(HTTPConnection, address)
        connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse()
        text = response.read()
        assert response.status == expected, text
        return response.headers

    def send(self, request):
        """Sends a request to an agent on a new connection."""
        connection = self.enter_context(connect(self.next_agent()))
        connection.sendall(request)
        return connection

    def stream(self, path, *requests):
        if next(self._streams) % STREAMS_PER_CHANNEL == 0:
            options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
            self._channel = self.enter_context(grpc.insecure_channel(self.server.client_address, options))
        stream = GrpcStream(self._channel, path, TIMEOUT_S)
        self.callback(stream.end_requests)
        for request in requests:
            stream.send(request)
        return stream

    def wakeups(self):
        nodes = {self.origin.client_address, self.server.client_address}
        total = 0
        for address in [*nodes, *(agent.address("consul") for agent in self.agents)]:
            with http_get(f"http://{address}/metrics") as page:
                counts = re.findall(r"^roster\w*_task_wakeups_total\S* (\d+)$", page.read().decode(), re.MULTILINE)
            assert counts
            total += sum(map(int, counts))
        return total

    def cpu_s(self):
        pids = {self.origin.pid, self.server.pid, *(agent.process.pid for agent in self.agents)}
        # Linux derives the id of a process's CPU clock from its pid.
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)
