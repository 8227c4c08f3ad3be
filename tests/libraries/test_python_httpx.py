"""Tests both httpx transports with real servers."""

import asyncio
import socket
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest

import roster.httpx
from prove.logs import NO_QUORUM_LOGS
from prove.ports import free_port

from .support import eventually


class Echo(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.requests += 1
        body = self.rfile.read(int(self.headers["content-length"])).decode()
        if self.path == "/drop":
            return
        self.send_response(self.server.status)
        self.end_headers()
        if self.server.hangs:
            self.rfile.read()
            return
        self.wfile.write(f"{self.server.server_port} {self.headers['host']} {self.path} {body}".encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def start_server():
    with ExitStack() as cleanup:

        def start():
            server = cleanup.enter_context(ThreadingHTTPServer(("127.0.0.1", free_port()), Echo))
            server.requests, server.status, server.hangs = 0, 200, False
            threading.Thread(target=server.serve_forever, args=[0.01]).start()
            cleanup.callback(server.shutdown)
            return server

        yield start


class Client:
    """Gives both kinds of client one blocking interface."""

    def __init__(self, runner, **options):
        self.runner = runner
        if runner:
            self.client = httpx.AsyncClient(transport=roster.httpx.AsyncTransport(**options))
        else:
            self.client = httpx.Client(transport=roster.httpx.Transport(**options))

    def post(self, url, stream=False):
        result = self.client.send(self.client.build_request("POST", url, content="body"), stream=stream)
        return self.runner.run(result) if self.runner else result

    def close(self, target=None):
        target = target or self.client
        return self.runner.run(target.aclose()) if self.runner else target.close()


@pytest.fixture(params=["sync", "asyncio"])
def new_client(request, environment, cluster):
    environment.setenv("ROSTER_ENDPOINTS", cluster.endpoints)
    with ExitStack() as cleanup:
        runner = cleanup.enter_context(asyncio.Runner()) if request.param == "asyncio" else None

        def create(**options):
            client = Client(runner, **options)
            cleanup.callback(client.close)
            return client

        yield create


def test_refused_request_goes_to_another_instance(new_client, service, start_server):
    port = start_server().server_port
    for number in range(5):
        service.add(f"dead-{number}", free_port())
    service.add("live", port)
    client = new_client(policy="round_robin")
    for _ in range(7):
        response = client.post(f"http://{service.name}/a?b=c")
        assert response.text == f"{port} {service.name} /a?b=c body"
        assert response.url == f"http://{service.name}/a?b=c"


def test_sent_request_is_not_repeated(new_client, service, start_server):
    servers = [start_server(), start_server()]
    for server in servers:
        service.add(str(server.server_port), server.server_port)
    with pytest.raises(httpx.RemoteProtocolError):
        new_client().post(f"http://{service.name}/drop")
    assert sum(server.requests for server in servers) == 1


def test_instance_that_answers_500_is_skipped(new_client, service, start_server):
    servers = [start_server() for _ in range(4)]
    servers[0].status = 500
    for server in servers:
        service.add(str(server.server_port), server.server_port)
    client = new_client(policy="round_robin")
    statuses = [client.post(f"http://{service.name}/").status_code for _ in range(100)]
    # A slow machine may outlast the first skip.
    assert 5 <= statuses.count(500) <= 10
    assert sum(server.requests for server in servers) == 100


def test_instance_that_hangs_after_its_headers_is_skipped(new_client, service, start_server):
    servers = [start_server() for _ in range(2)]
    servers[0].hangs = True
    for server in servers:
        service.add(str(server.server_port), server.server_port)
    client = new_client(policy="round_robin")
    client.client.timeout = httpx.Timeout(30, read=0.2)
    for _ in range(30):
        with suppress(httpx.ReadTimeout):
            client.post(f"http://{service.name}/")
    assert 5 <= servers[0].requests <= 10


def test_failures_are_connect_errors(new_client, service):
    with pytest.raises(httpx.ConnectError, match=f"{service.name}.* no serving instance"):
        new_client().post(f"http://{service.name}/")
    service.add("dead", free_port())
    with pytest.raises(httpx.ConnectError, match="refused|connection attempts failed"):
        new_client().post(f"http://{service.name}/")
    with pytest.raises(httpx.ConnectError, match="cannot discover web"):
        new_client(endpoints=f"127.0.0.1:{free_port()}", timeout=0.1).post("http://web/")


def test_open_response_counts_as_load(new_client, service, start_server):
    for _ in range(2):
        port = start_server().server_port
        service.add(str(port), port)
    client, url = new_client(policy="least_load"), f"http://{service.name}/"
    held = client.post(url, stream=True)
    assert len({client.post(url).text for _ in range(20)}) == 1
    client.close(held)
    answers = set()
    eventually(lambda: answers.add(client.post(url).text) or len(answers), 2)


def test_url_with_a_port_is_used_as_it_is(new_client, start_server):
    port = start_server().server_port
    assert new_client().post(f"http://localhost:{port}/").text == f"{port} localhost:{port} / body"


def test_cache_directory_bridges_an_outage(new_client, service, start_server, tmp_path):
    service.add("a", start_server().server_port)
    url = f"http://{service.name}/"
    expected = new_client(cache_dir=tmp_path).post(url).text
    eventually((tmp_path / f"{service.name}.json").exists)
    assert new_client(cache_dir=tmp_path, endpoints=f"127.0.0.1:{free_port()}").post(url).text == expected


@contextmanager
def unresponsive_port():
    address = ("127.0.0.1", free_port())
    # The kernel ignores further attempts while the backlog is full.
    with socket.create_server(address, backlog=0), socket.create_connection(address):
        yield address[1]


@pytest.mark.full
def test_connect_timeout_goes_to_another_instance(new_client, service, start_server):
    with unresponsive_port() as port:
        live = start_server()
        service.add("full", port, tags=["blue"])
        service.add("live", live.server_port, tags=["blue"])
        service.add("filtered", start_server().server_port)
        client = new_client(policy="round_robin", tags=["blue"])
        client.client.timeout = httpx.Timeout(30, connect=2)
        for _ in range(4):
            client.post(f"http://{service.name}/")
        assert live.requests == 4


def test_request_times_out_before_the_discovery(new_client):
    endpoint = f"127.0.0.1:{free_port()}"
    client = new_client(endpoints=endpoint)
    client.client.timeout = 0.3
    for _ in range(2):
        with pytest.raises(httpx.ConnectTimeout, match=f"cannot discover web within 0.3 s: .*{endpoint}") as raised:
            client.post("http://web/")
        assert isinstance(raised.value, httpx.ConnectError)


@pytest.mark.full
def test_abandoned_start_does_not_fail_a_later_request(new_client, harness):
    cluster = harness.new_cluster("late", size=1)
    client = new_client(endpoints=cluster.endpoints, timeout=2)
    client.client.timeout = 0.1
    with pytest.raises(httpx.ConnectTimeout):
        client.post("http://web/")
    [discovery] = client.client._transport._services._discoveries.values()

    def has_failed():
        if client.runner:
            client.runner.run(asyncio.sleep(0))
        return discovery._worker.is_closed

    eventually(has_failed)
    cluster.start()
    client.client.timeout = 30
    with pytest.raises(httpx.ConnectError, match="no serving instance"):
        client.post("http://web/")


@pytest.mark.timed
def test_attempts_share_the_connect_timeout(new_client, service):
    with ExitStack() as ports:
        for number in range(3):
            service.add(f"full-{number}", ports.enter_context(unresponsive_port()))
        client = new_client()
        client.client.timeout = 1
        started_at = time.monotonic()
        with pytest.raises(httpx.ConnectTimeout) as raised:
            client.post(f"http://{service.name}/")
        assert time.monotonic() - started_at < 1.5
        raised.match(f"{service.name}: timed out: no response from 127.0.0.1:")


@pytest.mark.timed
@pytest.mark.expected_logs(NO_QUORUM_LOGS)
@pytest.mark.parametrize("source", ["stale", "cache"])
def test_older_list_arrives_within_the_timeout(new_client, cluster, service, start_server, tmp_path, source):
    service.add("a", start_server().server_port)
    url = f"http://{service.name}/"
    expected = new_client(cache_dir=tmp_path).post(url).text
    for server in cluster if source == "cache" else cluster.others(service.server.name):
        server.pause()
    client = new_client(cache_dir=tmp_path if source == "cache" else None)
    client.client.timeout = 1
    started_at = time.monotonic()
    assert client.post(url).text == expected
    assert time.monotonic() - started_at < 1.5
