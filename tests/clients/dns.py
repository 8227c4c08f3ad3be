"""Checks the agent's DNS server with dnspython, dig, HAProxy and Caddy."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import time
from contextlib import ExitStack, closing, suppress
from http.client import HTTPException

import dns.flags
import dns.message
import dns.query
import dns.rcode

from prove.checks import CheckFailed, assert_equal, check, http_get, poll, require
from prove.cluster import free_port
from prove.logs import AGENT_OUTAGE_LOGS, NO_QUORUM_LOGS

from .agent import Agent, shared_agent
from .consul.support import TIMEOUT_S, WebServer, add_instance, api, env_without_proxy, own_agent, wait_for
from .support import mutate

HAPROXY_DRAIN_S = 2.5
# A proxy has settled on a set of servers when this many requests in a row have gone to them.
SETTLED_REQUESTS = 20


def query(agent: Agent, name: str, kind: str = "A", tcp: bool = False, **options) -> dns.message.Message:
    """Sends a query. Parses each record of the response into its own RRset, so that duplicates remain visible."""
    send, message = dns.query.tcp if tcp else dns.query.udp, dns.message.make_query(name, kind, **options)
    return send(message, "127.0.0.1", TIMEOUT_S, agent.ports["dns"], one_rr_per_rrset=True)


def answers(agent: Agent, name: str, kind: str = "A") -> list[str] | str:
    """Returns the sorted answers, or the name of the error."""
    response = query(agent, name, kind)
    return dns.rcode.to_text(response.rcode()) if response.rcode() else sorted(str(r[0]) for r in response.answer)


def assert_answers(agent: Agent, expected: dict) -> None:
    """Asserts the results of queries that are given as `NAME TYPE`."""
    actual = {question: answers(agent, *question.split()) for question in expected}
    assert_equal({q: result for q, result in actual.items() if result != expected[q]}, {}, "wrong answers")


def add_instances(harness, service: str, count: int) -> Agent:
    """Registers instances at 10.0.0.N with the port 8000 + N, and waits until the shared agent knows them."""
    cluster, agent = harness.healthy_cluster(), shared_agent(harness)
    for number in range(1, count + 1):
        add_instance(cluster, f"{service}/i{number}", f"10.0.0.{number}", 8000 + number)
    wait_for("all instances", lambda: len(query(agent, f"{service}.service.consul", tcp=True).answer), count)
    return agent


@check("names")
def names_select_serving_instances(harness):
    cluster, agent = harness.healthy_cluster(), shared_agent(harness)
    ports = [{"name": "http", "number": 80}, {"name": "admin", "number": 81}]
    add_instance(cluster, "web/a", "10.0.0.7", ports=ports, tags=["blue"], zone="east")
    add_instance(cluster, "web/b", "2001:db8::1")
    add_instance(cluster, "web/down", "10.0.0.8", status="DOWN")
    add_instance(cluster, "web/draining", "10.0.0.9", status="DRAINING")
    add_instance(cluster, "web/weightless", "10.0.0.10")
    api(cluster, "PATCH", "services/web/weightless", {"weight": 0})
    add_instance(cluster, "web/a", "10.0.1.1", namespace="staging")
    add_instance(cluster, "broken/a", "10.0.2.1", status="DOWN")
    add_instance(cluster, "named/a", "db.example.com")
    add_instance(cluster, "green.web/a", "10.0.3.1")
    add_instance(cluster, "web/c", "10.0.0.11", tags=["green"])
    add_instance(cluster, "pink.Web/a", "10.0.3.2")
    add_instance(cluster, "Mixed/a", "10.0.4.1")
    add_instance(cluster, "Both/a", "10.0.5.1")
    add_instance(cluster, "both/a", "10.0.5.2")
    wait_for("the last instance", lambda: answers(agent, "both.service.consul"), ["10.0.5.2"])
    expected = {
        "web.default.svc.roster A": ["10.0.0.11", "10.0.0.7"],
        "web.default.svc.roster AAAA": ["2001:db8::1"],
        "web.staging.svc.roster A": ["10.0.1.1"],
        "web.service.consul A": ["10.0.0.11", "10.0.0.7"],
        "web.service.dc1.consul A": ["10.0.0.11", "10.0.0.7"],
        "_blue._tag.web.default.svc.roster A": ["10.0.0.7"],
        "_east._zone.web.default.svc.roster A": ["10.0.0.7"],
        "_admin._tcp.web.default.svc.roster SRV": ["1 65535 81 0a000007.addr.roster."],
        "blue.web.service.consul SRV": ["1 65535 80 0a000007.addr.dc1.consul."],
        "_both._tcp.service.consul SRV": ["1 65535 8080 0a000502.addr.dc1.consul."],
        "0a000007.addr.roster A": ["10.0.0.7"],
        "0a000007.addr.dc1.consul A": ["10.0.0.7"],
        "named.service.consul A": ["db.example.com."],
        "named.service.consul SRV": ["1 65535 8080 db.example.com."],
        # A service name with a dot takes precedence over TAG.SERVICE. If service names differ only in case, the
        # lowercase name wins.
        "green.web.service.consul A": ["10.0.3.1"],
        "pink.Web.service.consul A": ["10.0.3.2"],
        "mIXED.Default.SVC.roster A": ["10.0.4.1"],
        "Both.service.consul A": ["10.0.5.2"],
        "web.default.svc.roster TXT": [],
        "both.default.svc.roster AAAA": [],
        "default.svc.roster A": [],
        "svc.roster A": [],
        "service.consul A": [],
        "broken.default.svc.roster A": "NXDOMAIN",
        "unknown.service.consul SRV": "NXDOMAIN",
        "red.web.service.consul A": "NXDOMAIN",
        "zz000007.addr.roster A": "NXDOMAIN",
        "example.com A": "REFUSED",
    }
    assert_answers(agent, expected)
    assert_equal({record.ttl for record in query(agent, "web.service.consul").answer}, {0}, "TTLs")
    for name, kind in (("unknown.service.consul", "A"), ("web.service.consul", "TXT")):
        negative_ttls = [min(soa.ttl, soa[0].minimum) for soa in query(agent, name, kind).authority]
        assert_equal(negative_ttls, [1], f"negative TTL of {name} {kind}")
    return f"{len(expected)} queries"


@check("weights")
def largest_weight_is_65535(harness):
    cluster, agent = harness.healthy_cluster(), shared_agent(harness)
    for weight in (20, 100):
        add_instance(cluster, f"weighted/w{weight}", f"10.0.0.{weight}", weight=weight)

    def weights():
        return sorted(record[0].weight for record in query(agent, "weighted.service.consul", "SRV").answer)

    wait_for("the weights", weights, [13107, 65535])


@check("order")
def records_rotate_but_stay_paired(harness):
    cluster = harness.healthy_cluster()
    add_instances(harness, "paired", 5)
    add_instance(cluster, "paired/i1-again", "10.0.0.1", 9001)
    # The agent remembers the order of records per client, so use a new agent that has seen no SRV queries.
    with own_agent(harness, cluster) as agent:

        def addresses():
            return [record[0].address for record in query(agent, "paired.service.consul").answer]

        first = addresses()
        assert_equal(sorted(first), [f"10.0.0.{number}" for number in range(1, 6)], "addresses")
        poll("the order changes", lambda: addresses()[0] != first[0], TIMEOUT_S)

        # Query without pausing, so that some pairs of SRV and A queries straddle the boundary between two seconds.
        count, deadline = 0, time.monotonic() + 2.5
        while time.monotonic() < deadline:
            ports = [record[0].port for record in query(agent, "paired.service.consul", "SRV").answer]
            assert_equal((len(ports), [f"10.0.0.{port % 1000}" for port in ports[:5]]), (6, addresses()), "pairs")
            count += 1
    return f"{count} pairs of answers matched"


@check("truncation")
def additional_records_are_dropped_first(harness):
    agent = add_instances(harness, "ten", 10)
    add_instances(harness, "hundred", 100)

    def summary(service: str, kind: str, **options) -> tuple:
        response = query(agent, f"{service}.default.svc.roster", kind, **options)
        return bool(response.flags & dns.flags.TC), len(response.answer), len(response.additional)

    assert_equal(summary("ten", "SRV", use_edns=0, payload=1232), (False, 10, 10), "TC and counts with EDNS")
    truncated, answer_count, additional_count = plain = summary("ten", "SRV")
    require(not truncated and answer_count == 10 > additional_count, f"TC and counts without EDNS: got {plain}")
    assert_equal(summary("hundred", "SRV", tcp=True), (False, 100, 100), "TC and counts over TCP")
    assert_equal(summary("hundred", "SRV", use_edns=0, payload=16384), (False, 100, 100), "a large payload size")
    for options, limit in (({}, 512), ({"use_edns": 0, "payload": 800}, 800), ({"use_edns": 0, "payload": 1500}, 1500)):
        response = query(agent, "hundred.default.svc.roster", **options)
        require(response.answer and not response.flags & dns.flags.TC, f"want a subset without TC with {options}")
        require(limit - 50 < len(response.wire) <= limit, f"got {len(response.wire)} bytes, want nearly {limit}")


@check("labelled-datacenter")
def datacenter_may_have_a_label(harness):
    agent = add_instances(harness, "labelled", 2)
    counts = [len(query(agent, f"labelled.service.{name}.dc.consul").answer) for name in ("dc1", "other")]
    assert_equal(counts, [2, 0], "answers for this datacenter and an unknown one")


@check("dig")
def dig_gets_all_records_over_tcp(harness):
    agent = add_instances(harness, "sixty", 60)
    for options in (["SRV", "+tcp"], ["A", "+noedns", "+tcp"]):
        command = ["dig", "-r", "@127.0.0.1", "-p", str(agent.ports["dns"]), "sixty.default.svc.roster", *options]
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        require("ANSWER: 60," in output, f"dig printed {output[:400]}")
        assert_equal(len(set(re.findall(r"\sIN\s+A\s+([\d.]+)", output))), 60, f"number of addresses with {options}")
    return "60 SRV and 60 A records, both over TCP"


@check("bad-input")
def bad_input_harms_nobody_else(harness):
    agent = add_instances(harness, "unharmed", 1)
    address, message = ("127.0.0.1", agent.ports["dns"]), dns.message.make_query("unharmed.service.consul", "SRV", 0)
    valid = message.to_wire()
    response = dns.message.make_response(message).to_wire()
    pointer_loop = valid[:12] + b"\xc0\x0c\x00\x01\x00\x01"
    with socket.socket(type=socket.SOCK_DGRAM) as udp, ExitStack() as stack:
        # The agent must ignore a DNS response. Otherwise, two servers could keep replying to each other forever.
        udp.settimeout(TIMEOUT_S)
        udp.sendto(b"\xff\xff" + response[2:], address)
        udp.sendto(b"\x00\x00" + valid[2:], address)
        assert_equal(udp.recv(2), b"\x00\x00", "id of the first response")

        for unfinished in [b"", b"\x00", b"\xff\xff" + valid] * 50:
            stack.enter_context(socket.create_connection(address, TIMEOUT_S)).sendall(unfinished)
        for packet in [b"", valid[:12], pointer_loop, *(mutate(harness.rng, valid) for _ in range(500))]:
            udp.sendto(packet, address)
            with socket.create_connection(address, TIMEOUT_S) as tcp, suppress(ConnectionError):
                tcp.sendall(len(packet).to_bytes(2) + packet)
            assert_equal(answers(agent, "unharmed.service.consul"), ["10.0.0.1"], f"answers after {packet!r}")
        assert_equal(len(query(agent, "unharmed.service.consul", tcp=True).answer), 1, "number of answers over TCP")
    return "answered beside 150 stalled connections, after 500 mutated queries over UDP and TCP"


@check("no-quorum", expected_logs=AGENT_OUTAGE_LOGS | NO_QUORUM_LOGS)
def old_answers_are_served_up_to_max_age(harness):
    name = "web.default.svc.roster"
    with closing(harness.new_cluster("no-quorum").start()) as cluster:
        add_instance(cluster, "web/a", "10.0.0.1")
        with (
            own_agent(harness, cluster, "--dns-ttl", "30s") as default,
            own_agent(harness, cluster, "--dns-max-age", "3s", name="host2") as strict,
        ):
            assert_equal(query(default, name).answer[0].ttl, 30, "TTL")
            # An idle cluster must not look outdated.
            deadline = time.monotonic() + 4
            while time.monotonic() < deadline:
                assert_equal(answers(strict, name), ["10.0.0.1"], "answers of an idle cluster")
                time.sleep(0.1)
            for node in cluster.others(cluster.follower().name):
                node.kill()
            killed_at = time.monotonic()
            wait_for("the view is too old", lambda: answers(strict, name), "SERVFAIL")
            failed_s = time.monotonic() - killed_at
            assert_equal(answers(default, name), ["10.0.0.1"], "answers without --dns-max-age")
            cluster.heal()
            add_instance(cluster, "web/b", "10.0.0.2")
            for agent in (default, strict):
                wait_for("the new instance", lambda: answers(agent, name), ["10.0.0.1", "10.0.0.2"])
    return f"SERVFAIL {failed_s:.1f} s after the loss of the quorum with --dns-max-age 3s"


def check_proxy(harness, service: str, port: int, command: list, config: str, server_port: int = 0) -> tuple:
    """Verifies that a proxy follows new and drained instances without an error.

    Returns the number of requests, and the seconds for which the drained instance still got some."""
    cluster, directory, process = harness.healthy_cluster(), harness.new_dir(service), harness.new_process(service)
    responses = []

    def send():
        try:
            with http_get(f"http://127.0.0.1:{port}/") as response:
                return response.read().decode()
        except (OSError, HTTPException) as error:
            raise CheckFailed(f"request failed: {error!r}") from None

    def wait_for_servers(*addresses: str) -> None:
        start, deadline = len(responses) + SETTLED_REQUESTS, time.monotonic() + TIMEOUT_S
        while len(responses) < start or {address for _, address in responses[-SETTLED_REQUESTS:]} != {*addresses}:
            require(time.monotonic() < deadline, f"requests don't go to exactly {addresses}")
            responses.append((time.monotonic(), send()))

    with ExitStack() as stack:

        def add_server(address: str) -> None:
            server = stack.enter_context(WebServer(address, server_port))
            add_instance(cluster, f"{service}/{address}", address, server.server_port)

        add_server("127.0.0.2")
        (directory / "config").write_text(config)
        # HAProxy is in /usr/sbin, which isn't in every user's PATH.
        paths = {"PATH": os.environ["PATH"] + ":/usr/sbin", "XDG_CONFIG_HOME": directory, "XDG_DATA_HOME": directory}
        process.spawn([*command, "config"], env_without_proxy(**paths), cwd=directory)
        stack.callback(process.kill)
        wait_for("the proxy forwards requests", send, "127.0.0.2")
        add_server("127.0.0.3")
        add_server("127.0.0.4")
        wait_for_servers("127.0.0.2", "127.0.0.3", "127.0.0.4")
        drained_at = time.monotonic()
        api(cluster, "PATCH", f"services/{service}/127.0.0.2", {"status": "DRAINING"})
        wait_for_servers("127.0.0.3", "127.0.0.4")
    return len(responses), max(sent_at for sent_at, address in responses if address == "127.0.0.2") - drained_at


@check("haproxy")
def haproxy_drops_a_drained_instance(harness):
    port = free_port()
    config = f"""
        resolvers roster
            nameserver agent {shared_agent(harness).address("dns")}
            accepted_payload_size 1232
        listen web
            mode http
            bind 127.0.0.1:{port}
            balance roundrobin
            timeout connect 5s
            timeout client 5s
            timeout server 5s
            server-template web 5 _http._tcp.haproxy.default.svc.roster resolvers roster init-addr none\n"""
    count, drained_s = check_proxy(harness, "haproxy", port, ["haproxy", "-db", "-f"], config)
    require(drained_s <= HAPROXY_DRAIN_S, f"dropped after {drained_s:.1f} s, want at most {HAPROXY_DRAIN_S} s")
    return f"dropped after {drained_s:.1f} s; none of {count} requests failed"


@check("caddy")
def caddy_finds_instances(harness):
    port, server_port = free_port(), free_port()
    config = f"""
        {{
            admin off
            default_bind 127.0.0.1
        }}
        :{port} {{
            reverse_proxy {{
                lb_policy round_robin
                dynamic a caddy.default.svc.roster {server_port} {{
                    resolvers {shared_agent(harness).address("dns")}
                    refresh 1s
                }}
            }}
        }}\n"""
    command = ["caddy", "run", "--adapter", "caddyfile", "--config"]
    count, drained_s = check_proxy(harness, "caddy", port, command, config, server_port)
    return f"dropped a drained instance after {drained_s:.1f} s; none of {count} requests failed"
