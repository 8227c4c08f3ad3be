"""Tries every port of a process without credentials, and prints all that it got. Usage: stranger.py PID CA_FILE

It runs in the network namespace of that process, and speaks each protocol to each port, with and without TLS. It
prints a JSON list of [request, status, response]. The status is `served`, `failed`, or `refused` for want of a token.
"""

import json
import re
import socket
import ssl
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import grpc

PROTO = Path(__file__).parents[2] / "proto"
SERVICE, KEY = "payments", "config/password"
TIMEOUT_S = 3
HTTP_REQUESTS = [
    *(f"GET {path}" for path in ("/livez", "/readyz", "/metrics", "/v1/services", f"/v1/services/{SERVICE}")),
    *(f"GET /v1/{path}" for path in (f"keys/{KEY}", "instances", "leases", "cluster", "timeline", "catalog/services")),
    *(f"GET /v1/{path}" for path in (f"health/service/{SERVICE}", f"kv/{KEY}", "agent/self", "catalog/nodes")),
    *(f"PUT /v1/{path}" for path in ("services/intruder/a", "keys/intruder", "kv/intruder", "session/create")),
    *("PUT /v1/agent/service/register", "POST /v3/kv/range", "POST /roster.v1.Registry/List", "GET /eureka/apps"),
]
# The session of a new ZooKeeper client, and the children of the root.
ZOOKEEPER = struct.pack(">iiqiqi16s", 44, 0, 0, 10_000, 0, 16, b"") + struct.pack(">iiii1s?", 14, 1, 8, 1, b"/", False)
REDIS = b"KEYS *\r\nSET intruder 1\r\nQUIT\r\n"


def listening(pid):
    """Returns the protocol, the host and the port of each of the process's ports."""
    lines = subprocess.check_output(["ss", "-Hlntup"], text=True).splitlines()
    fields = [line.split() for line in lines if f"pid={pid}," in line]
    return [(it[0], *it[4].rsplit(":", 1)) for it in fields]


def connect(host, port, uses_tls):
    stream = socket.create_connection((host, port), TIMEOUT_S)
    return ssl._create_unverified_context().wrap_socket(stream) if uses_tls else stream


def try_http(host, port, uses_tls, request):
    with closing(HTTPConnection("localhost")) as connection:
        connection.sock = connect(host, port, uses_tls)
        method, path = request.split()
        body = json.dumps({"Name": "intruder"} if "agent" in path else {}) if method != "GET" else None
        connection.request(method, path, body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        status = {200: "served", 201: "served", 401: "refused", 403: "refused"}.get(response.status, "failed")
        text = response.read().decode(errors="replace")
        # As in Consul, the lists of the catalog are empty instead of refused.
        return "refused" if text.strip() in ("{}", "[]") and path.startswith("/v1/catalog/") else status, text


def try_bytes(host, port, uses_tls, request):
    """Returns the response as a failure. What matters is that it holds no data, and that nothing has changed."""
    received = b""
    with connect(host, port, uses_tls) as stream, suppress(OSError):
        stream.sendall(request)
        while chunk := stream.recv(65_536):
            received += chunk
    return "failed", received.decode(errors="replace")


def try_grpc(channel, method):
    try:
        response = next(channel.stream_stream(method)(iter([b""]), timeout=TIMEOUT_S), b"")
    except grpc.RpcError as error:
        return "refused" if error.code() == grpc.StatusCode.UNAUTHENTICATED else "failed", error.details()
    return "served", response.decode(errors="replace")


def try_dns(protocol, host, port):
    transport = "+tcp" if protocol == "tcp" else "+notcp"
    command = ["dig", f"@{host}", "-p", port, "+short", "+tries=1", "+time=1", transport]
    result = subprocess.run([*command, f"{SERVICE}.service.consul"], capture_output=True, text=True, check=False)
    return "served" if re.search(r"^\d", result.stdout, re.MULTILINE) else "failed", result.stdout


def grpc_methods():
    for path in PROTO.rglob("*.proto"):
        text = path.read_text()
        for service, body in re.findall(r"^service (\w+) \{(.*?)^\}", text, re.MULTILINE | re.DOTALL):
            package = re.search(r"^package (\S+);", text, re.MULTILINE)[1]
            yield from (f"/{package}.{service}/{name}" for name in re.findall(r"^ *rpc (\w+)", body, re.MULTILINE))


def attempts(protocol, host, port, ca):
    yield "DNS", try_dns, protocol, host, port
    if protocol != "tcp":
        return
    options = [("grpc.ssl_target_name_override", "localhost"), ("grpc.enable_http_proxy", 0)]
    secure = grpc.secure_channel(f"{host}:{port}", grpc.ssl_channel_credentials(ca), options)
    for uses_tls, channel in (False, grpc.insecure_channel(f"{host}:{port}", options)), (True, secure):
        target = host, port, uses_tls
        yield from ((request, try_http, *target, request) for request in HTTP_REQUESTS)
        yield from (("Redis", try_bytes, *target, REDIS), ("ZooKeeper", try_bytes, *target, ZOOKEEPER))
        yield from ((method, try_grpc, channel, method) for method in grpc_methods())


def run(attempt):
    name, function, *arguments = attempt
    try:
        return name, *function(*arguments)
    except (OSError, HTTPException) as error:
        return name, "failed", str(error)


def main(pid, ca_file):
    ports = [(protocol, host.replace("0.0.0.0", "127.0.0.1"), port) for protocol, host, port in listening(pid)]
    with ThreadPoolExecutor(32) as pool:
        results = pool.map(run, [it for port in ports for it in attempts(*port, Path(ca_file).read_bytes())])
        print(json.dumps(list(results)))


if __name__ == "__main__":
    main(*sys.argv[1:])
