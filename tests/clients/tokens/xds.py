"""Checks tokens in xDS, with the configurations in docs/use/xds.md."""

from __future__ import annotations

import subprocess

from prove.checks import assert_equal, poll
from prove.client import new_instance, register
from prove.cluster import child_env, free_port
from prove.stubs import pb

from ..mesh import Mesh, documented_example
from .support import TIMEOUT_S, ca_file, revoke, token_check, token_file


def add_instance(cluster, service: str, port: int) -> None:
    instance = new_instance(service, f"{port}", address="127.0.0.1", ports=[pb.Port(name="grpc", number=port)])
    register(cluster.nodes[0], instance, permanent=True)


def wait_for_rejection(server, token_name: str, reason: str) -> None:
    """Waits for the line in the audit log, because xDS clients don't report why they have no resources."""

    def is_logged():
        parts = ("call rejected", token_name, "StreamAggregatedResources", reason)
        return any(all(part in line for part in parts) for line in server.output().splitlines())

    poll(f"the node rejects {token_name} with {reason}", is_logged, TIMEOUT_S)


@token_check("xds-envoy")
def envoy_gets_updates_until_its_token_is_revoked(harness, cluster):
    server = cluster.follower()
    with Mesh(harness, cluster, server.client_address) as mesh:
        mesh.token_file = token_file(cluster, "envoy", "--read", "*")
        add_instance(cluster, "edge", 1001)
        envoy = mesh.start_envoy("edge")
        add_instance(cluster, "edge", 1002)
        poll("Envoy has both instances", lambda: envoy.healthy_ports("edge") == {1001, 1002}, TIMEOUT_S)
        revoke(cluster, "envoy")
        add_instance(cluster, "edge", 1003)
        wait_for_rejection(server, "envoy", "TOKEN_INVALID")
        wait_for_rejection(server, "(unknown)", "TOKEN_INVALID")
        assert_equal(envoy.healthy_ports("edge"), {1001, 1002}, "instances after Envoy has tried to reconnect")


@token_check("xds-grpc")
def grpc_resolves_only_granted_services(harness, cluster):
    server, port = cluster.follower(), free_port()
    with Mesh(harness, cluster, server.client_address) as mesh:
        mesh.start_server("a", port)
        for service in ("greeter", "hidden-greeter"):
            add_instance(cluster, service, port)
        replacements = {"roster.internal:7400": server.client_address, "ca.crt": str(ca_file(cluster))}
        command = ["bash", "-euo", "pipefail", "-c", documented_example("create-token", replacements)]
        env = child_env(ROSTER_TOKEN=cluster.token, no_proxy="*")
        subprocess.run(command, cwd=cluster.root, env=env, stdout=subprocess.DEVNULL, check=True)
        mesh.ca_file, mesh.token_file = ca_file(cluster), cluster.root / "roster.token"
        allowed, forbidden = (mesh.start_xds_caller(name, timeout_s=2) for name in ("greeter", "hidden-greeter"))
        allowed.wait_for_greeters("a")
        wait_for_rejection(server, "checkout", "NOT_ALLOWED")
        assert_equal(forbidden.next_calls(1)[0].greeter, None, "result of a call to the other service")
