"""Checks which greeters receive the calls of gRPC clients and Envoy."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter

from prove.checks import assert_equal, check, poll, require
from prove.cluster import free_port
from prove.logs import OPEN_CLUSTER_LOGS
from prove.stubs import pb

from ..mesh import TIMEOUT_S, Mesh
from ..support import CURL, request, start_tls_cluster
from .support import (
    CLIENT_PROBLEM_LOG,
    add_instance,
    assert_no_failures,
    new_mesh,
    shared_greeters,
    start_callers,
    update,
    wait_for_greeters,
)

# With this many calls, a share of 10 % has a standard deviation of 1 percentage point.
WEIGHTED_CALLS = 900
# gRPC waits 15 s for a resource that the control plane doesn't send.
IMMEDIATELY_S = 3.0


@check("weights")
def calls_follow_weights(harness):
    with new_mesh(harness) as mesh:
        mesh.start_greeter("weighted", "heavy", "--weight", "90")
        mesh.start_greeter("weighted", "light", "--weight", "10")
        mesh.wait_for_statuses("weighted", heavy="UP", light="UP")
        callers = start_callers(mesh, "weighted")
        shares = []
        for caller in callers:
            poll(f"{caller.name} makes enough calls", lambda c=caller: len(c.calls()) >= WEIGHTED_CALLS, 60)
            counts = Counter(call.greeter for call in caller.calls())
            percent = 100 * counts["light"] / counts.total()
            require(5 <= percent <= 15, f"calls of {caller.name}: got {dict(counts)}, want 90:10")
            shares.append(f"{caller.name} {100 - percent:.1f}:{percent:.1f}")
        update(mesh, "weighted", "heavy", weight=0)
        wait_for_greeters(callers, "light")
        assert_no_failures(callers)
    return f"{', '.join(shares)}; weight 0 gets no calls"


@check("unknown-service")
def unknown_service_fails_until_it_is_registered(harness):
    a, *_ = shared_greeters(harness)
    with new_mesh(harness) as mesh:
        envoy = mesh.start_envoy("late")
        callers = [mesh.start_xds_caller("late"), mesh.start_envoy_caller(envoy)]
        durations = []
        for caller in callers:
            first = poll(f"{caller.name} finishes a call", caller.calls, TIMEOUT_S)[0]
            duration_s = first.ended_at - first.started_at
            require(first.error and first.error.startswith("UNAVAILABLE"), f"first call of {caller.name}: {first}")
            require(duration_s < IMMEDIATELY_S, f"the first call of {caller.name} took {duration_s:.1f} s")
            durations.append(f"{caller.name} {1000 * duration_s:.0f} ms")
        add_instance(mesh, "late", "a", a)
        wait_for_greeters(callers, "a")

        request(mesh.cluster["n1"], "DELETE", "/v1/services/late/a").ok()
        for caller in callers:
            poll(f"calls of {caller.name} fail again", lambda c=caller: c.calls()[-1].error, TIMEOUT_S)
        assert_equal(envoy.rejected_updates(), [], "updates that Envoy rejected")
    return f"first call failed after: {', '.join(durations)}; both follow when the service appears and disappears"


@check("targets")
def targets_select_namespace_and_port(harness):
    a, b, c = shared_greeters(harness)
    with new_mesh(harness) as mesh:
        grpc_last = [pb.Port(name="admin", number=b.port), pb.Port(name="grpc", number=a.port)]
        add_instance(mesh, "ports", "1", a, ports=grpc_last)
        without_grpc = [pb.Port(number=c.port, protocol="http2"), pb.Port(name="admin", number=a.port)]
        add_instance(mesh, "ports", "1", c, namespace="staging", ports=without_grpc)
        expected = {"ports": "a", "ports:admin": "b", "staging/ports": "c", "staging/ports:admin": "a"}
        expected[f"ports:{b.port}"] = "b"
        callers = {mesh.start_xds_caller(target): name for target, name in expected.items()}
        callers[mesh.start_envoy_caller(mesh.start_envoy("staging/ports"))] = "c"
        for caller, name in callers.items():
            caller.wait_for_greeters(name)
        assert_no_failures(list(callers))
    return f"{', '.join(expected)}; staging/ports through Envoy"


@check("envoy-http1")
def envoy_forwards_to_http1_servers(harness):
    directory, port = harness.new_dir("site"), free_port()
    (directory / "index.html").write_text("hello")
    server = harness.new_process("http-server")
    server.spawn([sys.executable, "-m", "http.server", port, "--bind", "127.0.0.1"], cwd=directory)
    with new_mesh(harness) as mesh:
        instance = {"address": "127.0.0.1", "ports": [{"name": "http", "number": port}]}
        request(mesh.cluster["n1"], "PUT", "/v1/services/site/a?permanent", instance).ok()
        curl = [*CURL, f"127.0.0.1:{mesh.start_envoy('site').port}"]
        poll("curl gets the page", lambda: subprocess.check_output(curl) == b"hello", TIMEOUT_S)
    server.kill()
    return "curl reaches an HTTP/1 server through Envoy"


@check("zones")
def zone_preference_falls_back_to_other_zones(harness):
    a, b, c = shared_greeters(harness)
    with new_mesh(harness) as mesh:
        for greeter, zone in [(a, "a"), (b, "b"), (c, "b")]:
            add_instance(mesh, "zoned", greeter.name, greeter, zone=zone)
        default, preferring = mesh.start_xds_caller("zoned"), mesh.start_xds_caller("zoned", prefer_zone=True)
        default.wait_for_greeters("a", "b", "c")
        preferring.wait_for_greeters("a")
        for status, names in [("DRAINING", "bc"), ("UP", "a"), ("DOWN", "bc")]:
            update(mesh, "zoned", "a", status=status)
            preferring.wait_for_greeters(*names)
        assert_no_failures([default, preferring])
    return "off by default; other zones get calls only while the client's zone is DRAINING or DOWN"


@check("unusual-records")
def unusual_records_do_not_break_a_service(harness):
    a, b, c = shared_greeters(harness)
    with new_mesh(harness) as mesh:
        add_instance(mesh, "unusual", "a", a)
        add_instance(mesh, "unusual", "b-old", b, zone="x", weight=7)
        add_instance(mesh, "unusual", "b-new", b)
        add_instance(mesh, "unusual", "host-name", c, address="localhost")
        add_instance(mesh, "unusual", "no-port", c, ports=[])
        add_instance(mesh, "unusual", "starting", c, status=pb.Instance.STARTING)
        callers = start_callers(mesh, "unusual")
        wait_for_greeters(callers, "a", "b")
        # If two records share an address, the one that changed last wins, even if the other is still UP.
        update(mesh, "unusual", "b-old", status="DRAINING")
        wait_for_greeters(callers, "a")
        assert_no_failures(callers)
    return "a duplicate address is used once; host names and instances without a port are omitted"


@check("invalid-target", expected_logs=CLIENT_PROBLEM_LOG)
def invalid_target_fails_with_a_reason(harness):
    with new_mesh(harness) as mesh:
        # Without this variable, gRPC ignores the error and waits 15 s for the resource.
        caller = mesh.start_xds_caller("-invalid-", GRPC_EXPERIMENTAL_XDS_DATA_ERROR_HANDLING="true")
        first = poll("a call finishes", caller.calls, TIMEOUT_S)[0]
        duration_s = first.ended_at - first.started_at
        require(first.error and "[NAMESPACE/]SERVICE[@DATACENTER][:PORT]" in first.error, f"first call: {first}")
        require(duration_s < IMMEDIATELY_S, f"the first call took {duration_s:.1f} s")
    return first.error


@check("tls", expected_logs=OPEN_CLUSTER_LOGS)
def client_connects_with_tls(harness):
    cluster, tls_flags = start_tls_cluster(harness)
    with Mesh(harness, cluster, f"localhost:{cluster['n1'].client_port}") as mesh:
        mesh.ca_file = tls_flags["tls"] / "ca.crt"
        mesh.start_greeter("secure", "a")
        mesh.wait_for_statuses("secure", a="UP")
        mesh.start_xds_caller("secure").wait_for_greeters("a")
    cluster.close()
