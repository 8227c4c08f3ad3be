"""Proxies between an agent and a node."""

import json
import socket
import sys
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

from prove.checks import poll
from prove.ports import free_port


class Link:
    """A TCP proxy. Once it is cut, it still accepts connections, but passes nothing on."""

    def __init__(self, listener, target_port):
        self.listener, self.target_port = listener, target_port
        self.port = listener.getsockname()[1]
        self.is_open = threading.Event()
        self.is_open.set()

    def cut(self):
        self.is_open.clear()

    def accept(self):
        with suppress(OSError):
            while True:
                threading.Thread(target=self.serve, args=[self.listener.accept()[0]], daemon=True).start()

    def serve(self, client):
        with suppress(OSError), client, socket.create_connection(("127.0.0.1", self.target_port)) as node:
            threading.Thread(target=self.forward, args=(client, node), daemon=True).start()
            self.forward(node, client)

    def forward(self, source, sink):
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while (data := source.recv(1 << 16)) and self.is_open.wait():
                sink.sendall(data)
            self.is_open.wait()
            sink.shutdown(socket.SHUT_RDWR)


@contextmanager
def open_link(target_port):
    with socket.create_server(("127.0.0.1", free_port())) as listener:
        link = Link(listener, target_port)
        threading.Thread(target=link.accept, daemon=True).start()
        try:
            yield link
        finally:
            link.is_open.set()
            listener.shutdown(socket.SHUT_RDWR)


def start_sidecar(harness, target_port):
    """Starts Envoy as an HTTP/2 proxy, which answers pings itself. Returns its port."""
    port, types = free_port(), "type.googleapis.com/envoy.extensions"

    def address(number):
        return {"address": {"socket_address": {"address": "127.0.0.1", "port_value": number}}}

    route = {"match": {"prefix": "/"}, "route": {"cluster": "node", "timeout": "0s"}}
    manager = {
        "@type": f"{types}.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "sidecar",
        "route_config": {"virtual_hosts": [{"name": "node", "domains": ["*"], "routes": [route]}]},
        "http_filters": [{"name": "router", "typed_config": {"@type": f"{types}.filters.http.router.v3.Router"}}],
    }
    listener = {**address(port), "filter_chains": [{"filters": [{"name": "http", "typed_config": manager}]}]}
    endpoints = [{"lb_endpoints": [{"endpoint": address(target_port)}]}]
    cluster = {"name": "node", "http2_protocol_options": {}}
    cluster["load_assignment"] = {"cluster_name": "node", "endpoints": endpoints}
    config = harness.new_dir("sidecar") / "envoy.json"
    config.write_text(json.dumps({"static_resources": {"listeners": [listener], "clusters": [cluster]}}))
    process = harness.new_process("envoy")
    options = ["--config-path", config, "--disable-hot-restart", "--concurrency", 1]
    process.spawn([Path(sys.executable).with_name("envoy"), *options])
    poll("Envoy is ready", lambda: "starting main dispatch loop" in process.output(), 60)
    return port
