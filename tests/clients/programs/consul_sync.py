"""A web service and its clients, with py-consul and dnspython.

consul_sync.py HOST PORT serve SERVICE ID ADDRESS tcp|http    registers a web server until SIGTERM
consul_sync.py HOST PORT watch SERVICE                        prints the healthy instances whenever they change
consul_sync.py HOST DNS_PORT resolve SERVICE                  prints the instances that DNS returns
"""

import json
import signal
import sys
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import consul
import dns.resolver
import requests


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.path == "/health" else 404)
        self.end_headers()


def serve(host, port, service, service_id, address, kind):
    client = consul.Consul(host=host, port=port)
    server = HTTPServer((address, 0), Handler)
    if kind == "tcp":
        check = consul.Check.tcp(address, server.server_port, "1s", timeout="2s", deregister="1m")
    else:
        check = consul.Check.http(f"http://{address}:{server.server_port}/health", "1s", timeout="2s")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    client.agent.service.register(
        service, service_id=service_id, address=address, port=server.server_port, tags=["v1"], check=check
    )
    try:
        print(json.dumps(f"{address}:{server.server_port}"), flush=True)
        server.serve_forever()
    finally:
        client.agent.service.deregister(service_id)


def watch(host, port, service):
    client = consul.Consul(host=host, port=port)
    index = None
    while True:
        try:
            index, entries = client.health.service(service, passing=True, index=index, wait="30s")
        except (consul.ConsulException, requests.RequestException):
            time.sleep(0.5)
            continue
        print(json.dumps(sorted("{Address}:{Port}".format(**entry["Service"]) for entry in entries)), flush=True)


def resolve(host, port, service):
    resolver = dns.resolver.Resolver(configure=False)
    resolver.port = port
    resolver.nameservers = [host]
    addresses = resolver.resolve(f"{service}.service.consul", "A")
    records = resolver.resolve(f"{service}.service.consul", "SRV")
    print(json.dumps(sorted(f"{a.address}:{srv.port}" for a, srv in zip(addresses, records))))


if __name__ == "__main__":
    host, port, command, *arguments = sys.argv[1:]
    {"serve": serve, "watch": watch, "resolve": resolve}[command](host, int(port), *arguments)
