"""Sends invalid requests. Each error must name the invalid field, and the node must keep working."""

from __future__ import annotations

import os
import socket
import time

import grpc

from .checks import CheckFailed, assert_equal, check, poll, require
from .client import (
    WatchStream,
    batch_register,
    expect_error,
    grant_lease,
    instance_key,
    list_all,
    new_instance,
    parse_error,
    register,
    renew_and_wait,
    select_all,
    select_services,
    stale_read,
    to_duration,
)
from .error_codes import expect_watch_error, promote, remove, transfer
from .stubs import pb


def expect_invalid_field(node, call, path: str):
    """Asserts that the call fails with INVALID_FIELD for `path` and changes nothing."""
    before = list_all(node, select_services("bad"))
    api_error = expect_error(call, "INVALID_ARGUMENT", "INVALID_FIELD", path=path)
    assert_equal(list_all(node, select_services("bad")), before, f"the list after a request with an invalid {path}")
    return api_error


def bad_instance(**fields):
    """Returns an otherwise valid instance of the service `bad`, with the given fields overridden."""
    return new_instance("bad", "x", **fields)


@check("bad-unknown-service")
def bad_unknown_service(harness):
    """Listing or watching an unknown service returns an empty result, not an error."""
    for node in harness.healthy_cluster().nodes:
        assert_equal(list_all(node, select_services("unknown-service"))[1], {}, "list of an unknown service")
        assert_equal(
            list_all(node, select_services("nobody", namespace="nowhere"))[1], {}, "list of an unknown namespace"
        )
    with WatchStream(harness.healthy_cluster().nodes[0], select_services("unknown-service"), snapshot=True) as stream:
        first = stream.next()
        require(not first.changes and not first.more, "the snapshot of an unknown service isn't empty")
    node = harness.healthy_cluster().nodes[1]
    response = node.registry.Deregister(pb.DeregisterRequest(key=instance_key("unknown-service", "x")))
    require(not response.existed, "Deregister reported that an unknown instance existed")
    return "lists and watch are empty"


@check("bad-names")
def bad_names(harness):
    """Empty, overlong and malformed names are rejected, and the error names the field."""
    node = harness.healthy_cluster().nodes[1]
    cases = [
        ("instance.key.service", new_instance("", "x")),
        ("instance.key.service", new_instance("s" * 254, "x")),
        ("instance.key.service", new_instance("has space", "x")),
        ("instance.key.service", new_instance("-edge", "x")),
        ("instance.key.service", new_instance("a/b", "x")),
        ("instance.key.id", new_instance("bad", "i" * 254)),
        ("instance.key.id", new_instance("bad", "tab\t")),
        ("instance.key.namespace", new_instance("bad", "x", "n" * 254)),
        ("instance.key.namespace", new_instance("bad", "x", "ä")),
    ]
    for path, instance in cases:
        expect_invalid_field(node, lambda i=instance: register(node, i), path)
    expect_invalid_field(node, lambda: node.registry.Get(pb.GetRequest(key=instance_key("", "x"))), "key.service")
    expect_invalid_field(
        node, lambda: node.registry.Deregister(pb.DeregisterRequest(key=instance_key("bad", ""))), "key.id"
    )
    api_error = expect_error(lambda: register(node, pb.Instance()), "INVALID_ARGUMENT", "INVALID_FIELD")
    longest = register(node, new_instance("s" * 253, "i" * 253, "n" * 253), permanent=True)
    assert_equal(len(longest.instance.key.service), 253, "longest service name")
    node.registry.Deregister(pb.DeregisterRequest(key=longest.instance.key))
    return f"{len(cases) + 2} rejected with field paths, an empty instance with {api_error.fields}, 253 bytes accepted"


@check("bad-addresses-and-ports")
def bad_addresses_and_ports(harness):
    """Invalid addresses, ports and weights are rejected, and the error names the field."""
    node = harness.healthy_cluster().nodes[2]
    port = pb.Port
    cases = [
        ("instance.address", bad_instance(address="no spaces here")),
        ("instance.address", bad_instance(address="a" * 300)),
        ("instance.ports[0].number", bad_instance(ports=[port(number=0)])),
        ("instance.ports[1].number", bad_instance(ports=[port(name="a", number=1), port(name="b", number=65_536)])),
        ("instance.ports[0].number", bad_instance(ports=[port(number=-1)])),
        ("instance.ports[0].address", bad_instance(ports=[port(number=1, address="not an address")])),
        ("instance.ports", bad_instance(ports=[port(name=f"p{i}", number=i) for i in range(1, 18)])),
        ("instance.weight", bad_instance(weight=65_536)),
        ("instance.status", bad_instance(status=99)),
        ("instance.incarnation", bad_instance(incarnation=-1)),
    ]
    for path, instance in cases:
        expect_invalid_field(node, lambda i=instance: register(node, i), path)
    for address in ("10.0.0.1", "2001:db8::1", "host.example.org", "localhost"):
        register(node, new_instance("good-address", "x", address=address), permanent=True)
    return f"{len(cases)} rejected with field paths, IPv4, IPv6 and host names accepted"


@check("bad-ttl")
def bad_ttl(harness):
    """TTLs below 1 s or above 24 h, negative ones and malformed durations are rejected."""
    node = harness.healthy_cluster().nodes[0]
    for value in (0.999, 0.0, 24 * 3600 + 0.001, -5.0):
        expect_invalid_field(node, lambda v=value: register(node, bad_instance(), ttl=v), "own_lease.ttl")
        expect_invalid_field(node, lambda v=value: grant_lease(node, v), "ttl")
    request = pb.RegisterRequest(instance=bad_instance())
    request.own_lease.ttl.nanos = 2_000_000_000
    expect_invalid_field(node, lambda: node.registry.Register(request), "own_lease.ttl")
    expect_invalid_field(node, lambda: node.leases.GrantLease(pb.GrantLeaseRequest()), "ttl")
    for value in (1.0, 24 * 3600.0):
        lease = grant_lease(node, value).lease
        assert_equal(lease.ttl.ToMilliseconds(), round(value * 1000), "ttl in ms")
        node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=lease.lease_id))
    expect_invalid_field(node, lambda: grant_lease(node, 5, 77), "lease_id")  # caller-chosen lease ids start at 2^62
    expect_invalid_field(node, lambda: grant_lease(node, 5, -1), "lease_id")
    return "4 out of range and 2 malformed rejected, 1 s and 24 h accepted"


@check("bad-sizes")
def bad_sizes(harness):
    """Oversized tags and metadata, records above 64 KiB and messages above 2 MiB are rejected."""
    node = harness.healthy_cluster().nodes[1]
    entries = {f"k{i:02}": "v" for i in range(65)}
    cases = [
        ("instance.tags", bad_instance(tags=[f"t{i}" for i in range(65)])),
        ("instance.tags[1]", bad_instance(tags=["ok", "t" * 4097])),
        ("instance.metadata", bad_instance(metadata=entries)),
        ("instance.version", bad_instance(version="v" * 300)),
    ]
    for path, instance in cases:
        expect_invalid_field(node, lambda i=instance: register(node, i), path)
    register(node, new_instance("good-size", "x", tags=[f"t{i}" for i in range(64)]), permanent=True)
    exact = instance_of_size(64 << 10)
    register(node, exact, permanent=True)
    node.registry.Deregister(pb.DeregisterRequest(key=exact.key))
    oversized = instance_of_size((64 << 10) + 1)
    expect_invalid_field(node, lambda: register(node, oversized), "instance")
    big = pb.RegisterRequest(instance=bad_instance(metadata={"k": "v" * (3 << 20)}))
    try:
        node.registry.Register(big)
    except grpc.RpcError as error:
        api_error = parse_error(error)
        expected = ("RESOURCE_EXHAUSTED", "INVALID_ARGUMENT", "OUT_OF_RANGE")
        require(api_error.code in expected, f"unexpected error for a 3 MiB message: {api_error}")
    else:
        raise CheckFailed("a 3 MiB message was accepted")
    list_all(node, select_services("bad"))
    return f"{len(cases) + 1} rejected with field paths, 64 KiB accepted, 3 MiB rejected with {api_error.code}"


def instance_of_size(size: int):
    """Returns an instance that encodes to exactly `size` bytes. Defaults are set explicitly, because the server
    includes them in the size."""
    instance = new_instance("sized", "x", namespace="default", weight=100, status=pb.Instance.UP)
    for number in range(16):
        instance.metadata[f"k{number:02}"] = "v" * 4000
    instance.metadata["last"] = ""
    missing = size - instance.ByteSize()
    for length in range(max(0, missing - 8), missing + 1):
        instance.metadata["last"] = "v" * length
        if instance.ByteSize() == size:
            return instance
    raise CheckFailed(f"cannot build a record of {size} bytes: got {instance.ByteSize()}")


@check("bad-batches")
def bad_batches(harness):
    """Batches with too many instances, with duplicate keys or with neither `lease_id` nor `permanent` are rejected."""
    node = harness.healthy_cluster().nodes[2]
    too_many = [new_instance("bad", f"{i}") for i in range(1001)]
    expect_invalid_field(node, lambda: batch_register(node, too_many), "instances")
    expect_invalid_field(
        node, lambda: batch_register(node, [new_instance("bad", "a"), new_instance("bad", "a")]), "instances[1].key"
    )
    without_lease = pb.BatchRegisterRequest(instances=[new_instance("bad", "a")])
    invalid = ("INVALID_ARGUMENT", "INVALID_FIELD")
    expect_error(lambda: node.registry.BatchRegister(without_lease), *invalid, outcome="not_applied")
    ids = list(range(1, 10_002))
    expect_invalid_field(node, lambda: node.leases.Renew(pb.RenewRequest(lease_ids=ids)), "lease_ids")
    return "1,001 instances, duplicate keys, a missing lease mode and 10,001 renewals rejected"


@check("bad-unknown-lease")
def bad_unknown_lease(harness):
    """Register, BatchRegister and GetLease fail on an unknown lease. RevokeLease and Renew succeed, but report that
    the lease wasn't found."""
    node = harness.healthy_cluster().nodes[0]
    unknown_id = 424_242_424_242
    not_found = ("NOT_FOUND", "LEASE_NOT_FOUND")
    expect_error(lambda: register(node, bad_instance(), lease=unknown_id), *not_found, outcome="not_applied")
    expect_error(lambda: batch_register(node, [bad_instance()], lease=unknown_id), *not_found, outcome="not_applied")
    expect_error(lambda: node.leases.GetLease(pb.GetLeaseRequest(lease_id=unknown_id)), *not_found)
    revoked = node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=unknown_id))
    require(not revoked.existed, "Revoke reported that an unknown lease existed")
    response = renew_and_wait(node, [unknown_id])
    assert_equal(response.results[0].outcome, pb.RenewResult.NOT_FOUND, "renewal")
    assert_equal(list_all(node, select_services("bad"))[1], {}, "records")
    return "rejected by Register, Batch and Get, reported by Revoke and Renew"


@check("bad-positions-and-tokens")
def bad_positions_and_tokens(harness):
    """Future revisions and invalid page tokens are rejected. A position from another cluster resets the watch."""
    cluster = harness.healthy_cluster()
    node = cluster.nodes[1]
    page = node.registry.List(pb.ListRequest(selector=select_services("none")))
    future = pb.Position(cluster_id=page.position.cluster_id, revision=page.position.revision + 10_000)
    api_error = expect_watch_error(node, pb.WatchRequest(selector=select_services("none"), after=future))
    assert_equal((api_error.code, api_error.reason), ("OUT_OF_RANGE", "REVISION_IN_FUTURE"), "a future revision")
    other = pb.Position(cluster_id="00000000deadbeef", revision=3)
    with WatchStream(node, select_services("none"), after=other) as stream:
        first = stream.next()
        require(
            first.kind == pb.WatchResponse.SNAPSHOT,
            "resuming from another cluster's position didn't trigger a snapshot",
        )
        assert_equal(first.reset.reason, pb.Reset.OTHER_CLUSTER, "reset")

    batch_register(node, [new_instance("tokens", f"{i}") for i in range(3)])
    token = node.registry.List(pb.ListRequest(selector=select_services("tokens"), page_size=1)).next_page_token
    require(token, "no page token")

    def list_with_token(text, selector=None):
        selector = select_services("tokens") if selector is None else selector
        request = pb.ListRequest(selector=selector, page_size=1, page_token=text)
        return lambda: node.registry.List(request)

    for text in ("garbage", "\u00e9\u00e9", "A" * 5000, token[:-2], token + "x"):
        expect_error(list_with_token(text), "INVALID_ARGUMENT", "INVALID_FIELD", path="page_token")
    expect_error(
        list_with_token(token, select_services("others")), "INVALID_ARGUMENT", "INVALID_FIELD", path="page_token"
    )
    other_cluster = harness.fixture("other-cluster", lambda: harness.new_cluster("other-cluster", size=1).start())
    try:
        foreign_node = other_cluster.nodes[0]
        batch_register(foreign_node, [new_instance("tokens", f"{i}") for i in range(3)])
        foreign_token = foreign_node.registry.List(
            pb.ListRequest(selector=select_services("tokens"), page_size=1)
        ).next_page_token
        try:
            list_with_token(foreign_token)()
        except grpc.RpcError as error:
            api_error = parse_error(error)
            allowed = (("INVALID_ARGUMENT", "INVALID_FIELD"), ("ABORTED", "PAGE_EXPIRED"))
            require(
                (api_error.code, api_error.reason) in allowed,
                f"unexpected error for another cluster's page token: {api_error}",
            )
        else:
            raise CheckFailed("another cluster's page token was accepted")
    finally:
        harness.close_fixture("other-cluster")
    node.registry.List(pb.ListRequest(selector=select_services("tokens"), page_size=1, page_token=token))
    return f"6 invalid tokens rejected, another cluster's with {api_error.reason}; the valid one still works"


@check("bad-selectors-and-options")
def bad_selectors_and_options(harness):
    """Invalid selectors and read options are rejected, never ignored."""
    node = harness.healthy_cluster().nodes[0]
    match = pb.Match
    cases = [
        ("selector", pb.Selector()),
        ("selector.services.names", pb.Selector(services=pb.Services())),
        ("selector.services.names[0]", select_services("not a name")),
        (
            "selector.matches[0].field",
            select_services("a", matches=[match(field="colour", op=match.IN, values=["red"])]),
        ),
        ("selector.matches[0].op", select_services("a", matches=[match(field="zone", op=99, values=["z"])])),
        ("selector.matches[0].op", select_services("a", matches=[match(field="zone", values=["z"])])),
        ("selector.matches[0].values", select_services("a", matches=[match(field="zone", op=match.IN)])),
    ]
    for path, selector in cases:
        api_error = expect_error(
            lambda s=selector: node.registry.List(pb.ListRequest(selector=s)), "INVALID_ARGUMENT", "INVALID_FIELD"
        )
        require(any(f.startswith(path) for f in api_error.fields), f"{api_error} does not name {path}")
        watch_failure = expect_watch_error(node, pb.WatchRequest(selector=selector))
        assert_equal(
            (watch_failure.code, watch_failure.reason),
            ("INVALID_ARGUMENT", "INVALID_FIELD"),
            "Watch error for the same selector",
        )
    reads = [
        ("read.consistency", pb.ReadOptions(consistency=77)),
        ("read.max_age", pb.ReadOptions(consistency=pb.ReadOptions.STALE, max_age=to_duration(-1))),
        ("read.min_revision", pb.ReadOptions(min_revision=-1)),
    ]
    for path, read in reads:
        request = pb.ListRequest(selector=select_services("a"), read=read)
        expect_invalid_field(node, lambda r=request: node.registry.List(r), path)
    request = pb.ListRequest(selector=select_services("a"), page_size=-1)
    expect_invalid_field(node, lambda: node.registry.List(request), "page_size")
    return f"{len(cases) + len(reads) + 1} rejected with field paths"


@check("bad-member-ids")
def bad_member_ids(harness):
    """Missing, negative and too many member ids are rejected, and the error names the field."""
    cluster = harness.healthy_cluster()
    node = cluster.follower().node
    cases = [
        ("member_ids", promote(node)),
        ("member_ids", promote(node, *range(1, 11))),
        ("member_ids[0]", promote(node, 0)),
        ("member_ids[1]", promote(node, 1, -1)),
        ("member_id", remove(node, 0)),
        ("member_id", remove(node, -1)),
        ("to_member_id", transfer(node, -1)),
    ]
    for path, call in cases:
        expect_error(call, "INVALID_ARGUMENT", "INVALID_FIELD", outcome="not_applied", path=path)
    assert_equal(list(cluster.members()), ["n1", "n2", "n3"], "members")
    return f"{len(cases)} rejected with field paths"


@check("bad-bytes-on-both-ports")
def bad_bytes_on_both_ports(harness):
    """A node survives random bytes and malformed HTTP requests on its client and peer ports."""
    cluster = harness.healthy_cluster()
    server = cluster["n2"]
    rng = harness.rng
    preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    count = 0
    for port in (server.client_port, server.peer_port):
        for payload in (
            rng.randbytes(4096),
            preface + rng.randbytes(2000),
            preface + b"\xff\xff\xff\x00\x00\x00\x00\x00\x01" + rng.randbytes(100),
            b"GET /../../etc/passwd HTTP/1.1\r\nHost: x\r\n\r\n",
            b"POST /roster.v1.Registry/Register HTTP/1.1\r\nContent-Length: 99999999\r\n\r\n" + b"x" * 50,
            b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + rng.randbytes(200),
            b"",
        ):
            with socket.create_connection(("127.0.0.1", port), timeout=2) as connection:
                connection.settimeout(0.3)
                try:
                    connection.sendall(payload)
                    while connection.recv(4096):
                        pass
                except OSError:
                    pass
            count += 1
    for name in ("Register", "List", "Watch"):  # well-framed gRPC, ill-formed protobuf
        call = server.node.channel.unary_stream(
            f"/roster.v1.Registry/{name}",
            request_serializer=lambda data: data,
            response_deserializer=lambda data: data,
        )
        try:
            list(call(rng.randbytes(300), timeout=5))
        except grpc.RpcError as error:
            require(error.code().name in ("INTERNAL", "INVALID_ARGUMENT", "UNKNOWN"), f"{name}: {error.code().name}")
        else:
            raise CheckFailed(f"{name} accepted 300 random bytes")
        count += 1
    try:
        server.node.channel.unary_unary("/roster.v1.Registry/NoSuchCall")(b"", timeout=5)
    except grpc.RpcError as error:
        assert_equal(error.code().name, "UNIMPLEMENTED", "status of an unknown method")
    require(server.alive, "the node has exited")
    require("panicked at" not in server.output(), "the node panicked")
    register(server.node, new_instance("after-garbage", "x"), permanent=True)
    for node in cluster.nodes:
        require(
            len(list_all(node, select_services("after-garbage"))[1]) == 1,
            f"{node.name} doesn't list a later registration",
        )
    cluster.assert_same_state()
    return f"{count} invalid inputs, and the node still works"


@check("bad-client-never-reads-its-watches", timeout_s=90)
def bad_client_never_reads_its_watches(harness):
    """Clients that never read their watches must not delay writes or cause unbounded memory growth."""
    cluster = harness.healthy_cluster()
    server = cluster["n3"]
    payload = {f"k{i}": os.urandom(1500).hex() for i in range(8)}  # 24 KB per record
    records = [new_instance("unread", f"{i}", metadata=payload) for i in range(80)]
    batch_register(cluster.nodes[0], records[:40])
    batch_register(cluster.nodes[0], records[40:])
    calls = [server.node.registry.Watch(pb.WatchRequest(selector=select_services("unread"))) for _ in range(40)]
    before = server.resident_mib()
    slowest = 0.0
    for iteration in range(30):
        for instance in records:
            instance.tags[:] = [f"round-{iteration}"]
        started_at = time.monotonic()
        batch_register(cluster.nodes[1], records[:40])
        batch_register(cluster.nodes[1], records[40:])
        slowest = max(slowest, (time.monotonic() - started_at) / 2)
    growth_mib = server.resident_mib() - before
    require(slowest < 3, f"a write took {slowest:.1f} s because of unread watches")
    # The loop wrote 58 MB. A copy for each of the 40 watches would take 2.3 GB.
    require(growth_mib < 700, f"the node's memory grew by {growth_mib:.0f} MiB")
    for call in calls:
        call.cancel()
    for part in (records[:40], records[40:]):
        for instance in part:
            server.node.registry.Deregister(pb.DeregisterRequest(key=instance.key))
    assert_equal(list_all(server.node, select_services("unread"))[1], {}, "remaining instances")
    cluster.assert_same_state()
    return f"40 unread watches, slowest batch {slowest * 1000:.0f} ms, memory grew by {growth_mib:.0f} MiB"


@check("bad-input-leaves-nodes-healthy")
def bad_input_leaves_nodes_healthy(harness):
    """After all the invalid requests, every node is still running, none has panicked, and their states match."""
    cluster = harness.healthy_cluster()
    for server in cluster:
        require(server.alive, f"{server.name} has exited")
        require("panicked at" not in server.output(), f"{server.name} panicked")
        poll(
            "a stale read succeeds",
            lambda s=server: s.node.registry.List(
                pb.ListRequest(selector=select_all(), read=stale_read(), page_size=1)
            ),
            5,
        )
    index = cluster.assert_same_state()
    return f"state hashes agree at index {index}"
