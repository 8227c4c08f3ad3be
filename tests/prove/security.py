"""The attacks in tests/attacks.md that no other test covers. Each docstring starts with its row in that page."""

from __future__ import annotations

import os
import re
import shutil
import socket
import struct
import subprocess
import time
import tomllib
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import grpc

from . import http2
from . import import_check_modules
from .checks import CHECKS, CheckFailed, CheckSkipped, assert_equal, check, poll, require
from .client import (
    CHANNEL_OPTIONS,
    NodeClient,
    WatchStream,
    batch_register,
    expect_error,
    list_all,
    new_instance,
    register,
    select_services,
)
from .cluster import child_env
from .logs import EVICTION_LOGS, EVICTION_MESSAGE
from .operations import Authority
from .stubs import pb

MESSAGE_MAX_BYTES = 2 << 20


def raw_call(node: NodeClient, method: str, request: bytes, **options) -> str:
    """Sends any bytes as a request, and returns the name of the status code."""
    try:
        node.channel.unary_unary(f"/roster.v1.Registry/{method}")(request, timeout=20, **options)
    except grpc.RpcError as error:
        return error.code().name
    return "OK"


@check("security-random-peer-frames")
def random_peer_frames(harness):
    """S5. Frames with valid lengths and random contents, on new connections and inside calls, have no effect on the
    leader. ROSTER_ABUSE_S sets the duration."""
    rng, count = harness.rng, 0
    with closing(harness.new_cluster("frames").start()) as cluster:
        leader = cluster.leader()
        before = leader.node.status().header
        deadline = time.monotonic() + float(os.environ.get("ROSTER_ABUSE_S", "2"))
        while time.monotonic() < deadline:
            method = rng.choice(["Append", "Vote", "InstallSnapshot", "Forward", "Hello"])
            frames = [http2.grpc_call(1, f"/roster.internal.v1.Peer/{method}", rng.randbytes(20), ends=False)]
            for _ in range(20):
                payload = rng.randbytes(rng.choice([0, 4, 5, 6, 8, 100]))
                frames.append(http2.frame(rng.randrange(11), rng.randrange(64), rng.choice([0, 1, 1, 3]), payload))
            with http2.connect(leader.peer_port) as connection, suppress(ConnectionError):
                connection.sendall(b"".join(frames[rng.randrange(2) :]))
                connection.settimeout(0.2)
                http2.wait_for_close(connection)
            count += 1
        after = leader.node.status().header
        assert_equal((after.term, after.revision), (before.term, before.revision), "term and revision")
        cluster.assert_same_state()
    return f"{count} connections with 20 random frames each"


@check("security-peer-audit")
def peer_audit(harness):
    """S4. A call for another cluster is audited. An identity probe isn't, so it can't use up the log's rate limit."""
    with closing(harness.new_cluster("peer-audit", size=1).start()) as cluster:
        server = cluster["n1"]
        with grpc.insecure_channel(f"127.0.0.1:{server.peer_port}", CHANNEL_OPTIONS) as channel:
            hello = channel.unary_unary("/roster.internal.v1.Peer/Hello")
            hello(b"", timeout=10)
            hello(b"", timeout=10, metadata=[("roster-cluster-id", "1" * 16)])
        poll("the call is audited", lambda: "wrong cluster" in server.output(), 10)
        assert_equal(server.output().count("peer call rejected"), 1, "audited calls")


@check("security-message-size")
def message_size(harness):
    """S15. The limit is exact, and neither a large declared length nor a compressed message takes memory."""

    def padded_request(size: int) -> bytes:
        # If a scalar field occurs twice, the last value wins. Pad with a long page token, followed by an empty one.
        selector = pb.ListRequest(selector=select_services("none")).SerializeToString()
        empty_token = pb.ListRequest(page_token="x").SerializeToString()[:1] + b"\0"
        padding = pb.ListRequest(page_token="x" * (size - len(selector) - len(empty_token) - 4))
        request = padding.SerializeToString() + selector + empty_token
        assert_equal(len(request), size, "size of the request")
        return request

    with closing(harness.new_cluster("sizes", size=1).start()) as cluster, ExitStack() as stack:
        server = cluster["n1"]
        codes = [raw_call(server.node, "List", padded_request(MESSAGE_MAX_BYTES + extra)) for extra in (0, 1)]
        assert_equal(codes, ["OK", "INVALID_ARGUMENT"], "results at the limit and one byte above it")
        before = server.resident_mib()
        for _ in range(20):
            connection = stack.enter_context(http2.connect(server.client_port))
            body = struct.pack(">BI", 0, 100 << 20) + bytes(1_000)
            connection.sendall(http2.grpc_call(1, "/roster.v1.Registry/List", body, ends=False))
        code = raw_call(server.node, "List", bytes(100 << 20), compression=grpc.Compression.Gzip)
        assert_equal(code, "UNIMPLEMENTED", "result of 100 MiB of compressed zeros")
        growth = server.resident_mib() - before
        require(growth < 8, f"the node's memory grew by {growth:.1f} MiB")
    return f"2 MiB accepted, one more byte rejected; {growth:.1f} MiB more memory for 21 messages of 100 MiB"


@check("security-hostile-names")
def hostile_names(harness):
    """S16. Names with NUL, paths, escape codes, lookalike characters or invalid UTF-8 are rejected."""
    names = ["we\0b", "../web", "..", "web/../db", "web\n", "\x1b[2Jweb", "w\u0435b", "\uff57eb", "web\u200b"]
    with closing(harness.new_cluster("names", size=1).start()) as cluster:
        node = cluster["n1"].node
        for name in names:
            for field in ("namespace", "service", "id"):
                instance = new_instance(**{"service": "web", "id": "a", field: name})
                path = f"instance.key.{field}"
                expect_error(lambda: register(node, instance), "INVALID_ARGUMENT", "INVALID_FIELD", path=path)
        instance = new_instance("SERVICE", "a", metadata={"KEY": "VALUE"})
        for text in (b"SERVICE", b"KEY", b"VALUE"):
            request = pb.RegisterRequest(instance=instance).SerializeToString().replace(text, b"\xff" * len(text))
            assert_equal(raw_call(node, "Register", request), "INVALID_ARGUMENT", f"invalid UTF-8 in place of {text}")
        assert_equal(list_all(node), (1, {}), "revision and records")
    return f"{len(names)} names in 3 fields and 3 invalid encodings rejected; nothing written"


@check("security-unfinished-handshakes")
def unfinished_handshakes(harness):
    """S18. The node closes 500 connections that stop in the middle of the TLS handshake, and serves others."""
    cluster = Authority(harness.new_dir("ca")).secure(harness.new_cluster("handshakes", size=1))
    with closing(cluster.start()), ExitStack() as stack:
        server, address = cluster["n1"], ("127.0.0.1", cluster["n1"].client_port)
        connections = [stack.enter_context(socket.create_connection(address, timeout=25)) for _ in range(500)]
        for connection in connections:
            connection.sendall(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03")
        started_at = time.monotonic()
        with closing(NodeClient(server.name, server.client_address, server.node.ca, cluster.token)) as node:
            # The attackers' handshakes time out after 20 s, so this call can't have waited for that.
            node.status(timeout=3)
        served_s = time.monotonic() - started_at
        require(all(map(http2.wait_for_close, connections)), "a connection is still open")
        closed_s = time.monotonic() - started_at
        require(closed_s < 25, f"the connections were closed after {closed_s:.1f} s")
    return f"another client was served after {served_s * 1000:.0f} ms; all closed after {closed_s:.1f} s"


@check("security-settings-flood")
def settings_flood(harness):
    """S21. 20 connections open 1,000 streams each, and keep resizing the streams' flow-control windows with SETTINGS
    frames. The node closes these connections."""
    with closing(harness.new_cluster("settings-flood", size=1).start()) as cluster, ExitStack() as stack:
        server = cluster["n1"]
        path, initial_window = "/roster.v1.Leases/KeepAlive", 4
        streams = b"".join(http2.grpc_call(2 * number + 1, path, b"", ends=False) for number in range(1_000))
        sizes = [struct.pack(">HI", initial_window, size) for size in (1_000, 2_000)]
        flood = b"".join(http2.frame(http2.SETTINGS, 0, 0, size) for size in sizes) * 1_000
        connections = [stack.enter_context(http2.connect(server.client_port)) for _ in range(20)]
        for connection in connections:
            connection.sendall(streams)
            http2.wait_for_response(connection)
        for connection in connections:
            with suppress(ConnectionError):
                connection.sendall(flood)
        started_at = time.monotonic()
        server.node.status(timeout=20)
        served_s = time.monotonic() - started_at
        require(all(map(http2.wait_for_close, connections)), "a connection is still open")
        closed_s = time.monotonic() - started_at
        # After 10 s, the node would also close them for not answering its pings.
        require(closed_s < 8, f"the connections were closed after {closed_s:.1f} s")
    return f"another client was served after {served_s * 1000:.0f} ms; all closed after {closed_s:.1f} s"


@check("security-unread-lists", expected_logs=EVICTION_LOGS)
def unread_lists(harness):
    """S22. 500 clients each request a page of 1.5 MiB, and never read it. The node must not buffer all 750 MiB."""
    with closing(harness.new_cluster("unread-lists", size=1).start()) as cluster, ExitStack() as stack:
        server, selector = cluster["n1"], select_services("large")
        metadata = {f"k{number}": "x" * 4_000 for number in range(10)}
        batch_register(server.node, [new_instance("large", f"{number}", metadata=metadata) for number in range(40)])
        call = http2.grpc_call(1, "/roster.v1.Registry/List", http2.grpc_message(pb.ListRequest(selector=selector)))
        before = server.resident_mib()
        # If all calls came at once, admission control might reject most of them.
        for _ in range(25):
            connections = [stack.enter_context(http2.connect(server.client_port)) for _ in range(20)]
            for connection in connections:
                connection.sendall(call)
            for connection in connections:
                http2.wait_for_response(connection)
        poll("the node closes connections", lambda: EVICTION_MESSAGE in server.output(), 30)
        register(server.node, new_instance("small", "a"))
        started_at = time.monotonic()

        def is_listed():
            try:
                return len(list_all(server.node, selector, timeout=30)[1]) == 40
            except grpc.RpcError as error:
                raise CheckFailed(error.details()) from None

        poll("another client gets the large list", is_listed, 60)
        growth = server.resident_mib(peak=True) - before
        require(growth < 600, f"the node's memory grew by {growth:.0f} MiB")
    return f"{growth:.0f} MiB more memory; another client got the list after {time.monotonic() - started_at:.1f} s"


@check("security-stopped-watcher")
def stopped_watcher(harness):
    """S23. A client with 10,000 watches stops reading its socket. Another watcher of the same service doesn't lag."""
    selector = select_services("watched")
    watch = pb.WatchRequest(selector=selector, now=True)
    creates = [pb.WatchManyRequest(create=pb.CreateWatch(watch_id=id, watch=watch)) for id in range(1, 1_001)]
    body = b"".join(map(http2.grpc_message, creates))
    with closing(harness.new_cluster("stopped", size=1).start()) as cluster:
        server, lags = cluster["n1"], []
        with ExitStack() as stack:
            for count in range(1_000, 10_001, 1_000):
                connection = stack.enter_context(http2.connect(server.client_port))
                connection.sendall(http2.grpc_call(1, "/roster.v1.Registry/WatchMany", body, ends=False))
                poll(f"the node has {count} watches", lambda: server.metric("roster_watches") == count, 10, 0.01)
            healthy = stack.enter_context(WatchStream(server.node, selector, snapshot=True))
            healthy.next()
            # After 15 s, the node closes the connections, because they don't answer its pings.
            while len(lags) < 50 and server.metric("roster_watches") == 10_001:
                register(server.node, new_instance("watched", f"{len(lags)}", metadata={"pad": "x" * 1_000}))
                acknowledged_at = time.monotonic()
                healthy.until(lambda message: message.changes)
                lags.append(time.monotonic() - acknowledged_at)
    require(len(lags) >= 5, f"inconclusive: the watches ended after {len(lags)} writes")
    require(max(lags) < 1, f"the other watcher lagged by {max(lags):.1f} s")
    return f"the other watcher lagged by at most {max(lags) * 1000:.0f} ms"


@check("security-log-growth")
def log_growth(harness):
    """Writes that change nothing don't enlarge the snapshot, so the log that they leave behind stays small."""

    def used_mib() -> int:
        sizes = []
        for path in server.data_dir.rglob("*"):
            with suppress(FileNotFoundError):
                sizes.append(path.stat().st_size)
        return sum(sizes) >> 20

    # Random values don't shrink on disk.
    instances = [new_instance("web", f"i{it}", metadata={"a": harness.rng.randbytes(2_000).hex()}) for it in range(400)]
    with closing(harness.new_cluster("log", size=1).start()) as cluster:
        server, peak = cluster["n1"], 0
        for _ in range(650):
            batch_register(server.node, instances)
            peak = max(peak, used_mib())
        require(peak < 600, f"the data directory grew to {peak} MiB")
    return f"1 GiB of writes took at most {peak} MiB of disk"


@check("security-dependencies")
def dependencies(harness):
    """S28. All dependencies come from crates.io with a checksum, none is OpenSSL, and our crates forbid `unsafe`."""

    def load(path):
        return tomllib.loads((harness.repo_root / path).read_text())

    packages = [package for package in load("Cargo.lock")["package"] if "source" in package]
    crates_io = "registry+https://github.com/rust-lang/crates.io-index"
    foreign = [package["name"] for package in packages if package["source"] != crates_io or "checksum" not in package]
    assert_equal(foreign, [], "packages from other sources")
    banned = {"openssl", "openssl-sys", "native-tls"} & {package["name"] for package in packages}
    assert_equal(banned, set(), "banned packages")
    workspace = load("Cargo.toml")["workspace"]
    assert_equal(workspace["lints"]["rust"]["unsafe_code"], "forbid", "level of the lint unsafe_code")
    for manifest in ["Cargo.toml", *harness.repo_root.glob("crates/*/Cargo.toml")]:
        assert_equal(load(manifest)["lints"], {"workspace": True}, f"lints of {manifest}")
    return f"{len(packages)} packages"


@check("security-licences", timeout_s=600)
def licences(harness):
    """S28. Every crate in the binary has a licence that allows its use under Apache-2.0."""
    program = shutil.which("cargo-deny", path=f"{os.environ['PATH']}:{os.environ['ROSTER_CACHE']}/cargo-deny/bin")
    if not program:
        raise CheckSkipped("needs cargo-deny: install it, or install micromamba and run scripts/setup --full")
    command = [program, "--locked", "check", "--config", ".config/deny.toml", "licenses"]
    result = subprocess.run(command, cwd=harness.repo_root, capture_output=True, text=True, check=False)
    require(result.returncode == 0, result.stderr)
    return result.stdout


@check("security-no-fault-injection")
def no_fault_injection(harness):
    """S30. The binary contains neither the crate `fail`, nor the name of the variable that controls it."""
    binary = Path(harness.binary).read_bytes()
    assert_equal([text for text in (b"FAILPOINTS", b"/fail-0.") if text in binary], [], "strings in the binary")


# Runs a command as nobody, with all file systems read-only except for the directory $0/data. $1 is the binary.
CONFINE = """
mount --bind "$0/data" "$0/data" && mount --bind "$1" "$0/roster" || exit
for target in / /tmp /var/tmp /dev/shm "$0"; do
  mount -o remount,bind,ro "$(findmnt -no TARGET -T "$target" | tail -n 1)" || exit
done
shift 2
exec setpriv --reuid 65534 --regid 65534 --clear-groups "$0/roster" "$@"
"""


@check("security-read-only-root")
def read_only_root(harness):
    """S30. A node needs neither root nor any writable directory besides its own."""
    if os.geteuid() or subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode:
        raise CheckSkipped("needs root and mount namespaces")
    with closing(harness.new_cluster("confined", size=1)) as cluster:
        server = cluster["n1"]
        (cluster.root / "roster").touch()
        (cluster.root / "data").mkdir()
        os.chown(cluster.root / "data", 65534, 65534)
        command = server.command(data_dir=cluster.root / "data")
        server.spawn(["unshare", "--mount", "sh", "-c", CONFINE, cluster.root, command[0], *command], child_env())
        server.connect()
        cluster.wait_ready()
        require(os.statvfs(f"/proc/{server.pid}/root/tmp").f_flag & os.ST_RDONLY, "/tmp is writable")
        assert_equal(Path(f"/proc/{server.pid}/status").read_text().split("Uid:")[1].split()[0], "65534", "user")
        register(server.node, new_instance("confined", "a"))
        require("saved 1 instance" in cluster.cli("snapshot", "save", cluster.root / "backup"), "the backup is empty")
        assert_equal(server.terminate()[0], 0, "exit code")
    return "registers, saves a backup and stops"


@check("security-page-names-existing-tests")
def page_names_existing_tests(harness):
    """tests/attacks.md has the rows S1 to S32, and each test that it names exists."""
    rows = re.findall(r"(?m)^\| S(\d+) \|(.*)", (harness.repo_root / "tests" / "attacks.md").read_text())
    assert_equal([int(number) for number, _ in rows], list(range(1, 33)), "rows")
    sources = "".join(path.read_text() for path in (harness.repo_root / "tests" / "service").rglob("*.rs"))
    sources += "".join(path.read_text() for path in (harness.repo_root / "tests" / "access").glob("test_*.py"))
    import_check_modules()
    known = {check.name for check in CHECKS} | set(re.findall(r"(?:fn|def) (\w+)", sources))
    named = {name for _, row in rows for name in re.findall(r"`([a-z]+(?:[-_]\w+)+)`", row.split("|")[1])}
    assert_equal(sorted(named - known), [], "unknown tests")
    return f"{len(named)} tests"
