"""Runs the commands that a new user would type, with real curl."""

from __future__ import annotations

import json
import subprocess
import time

from prove.checks import assert_equal, check, poll, require
from prove.cluster import child_env

from ..support import CURL, EventStream, parse_events, request, url

BODY = '{"address": "127.0.0.1", "ports": [{"name": "http", "number": 8081}]}'


def curl(*arguments: str) -> str:
    """Runs curl and returns its output."""
    result = subprocess.run([*CURL, "--max-time", "10", *arguments], capture_output=True, text=True, check=False)
    require(result.returncode == 0, f"curl {' '.join(arguments)}: {result.stderr}")
    return result.stdout


@check("curl-examples")
def curl_registers_lists_and_watches(harness):
    server = harness.healthy_cluster().follower()
    base = f"localhost:{server.client_port}"
    registered = json.loads(curl("-X", "PUT", f"{base}/v1/services/web/a?ttl=30s", "-d", BODY))
    instance = registered["instance"]
    assert_equal(instance["key"], {"namespace": "default", "service": "web", "id": "a"}, "key")
    assert_equal((registered["outcome"], registered["renewAfter"]), ("CREATED", "10s"), "outcome and renewAfter")
    for version in ("--http1.0", "--http1.1", "--http2-prior-knowledge"):
        listed = json.loads(curl(version, f"{base}/v1/services/web?serving"))
        assert_equal(listed["instances"], [instance], f"instances with {version}")

    watch = harness.new_process("curl")
    watch.spawn([*CURL, "-N", "-H", "accept: text/event-stream", f"{base}/v1/services/web"])

    def events_of_kind(kind):
        lines = watch.log.read_bytes().splitlines(keepends=True)
        return [event for event in parse_events(lines) if event.data["kind"] == kind]

    snapshot = poll("curl prints the snapshot", lambda: events_of_kind("SNAPSHOT"), 10)[0]
    header = registered["header"]
    assert_equal(snapshot.id, f"{header['clusterId']}:{header['revision']}", "id of the snapshot")
    assert_equal([change["instance"] for change in snapshot.data["changes"]], [instance], "snapshot")
    curl("--fail", "-X", "PATCH", f"{base}/v1/services/web/a", "-d", '{"status": "DRAINING"}')
    change = poll("curl prints the change", lambda: events_of_kind("CHANGES"), 10)[0].data["changes"][0]
    assert_equal(change["instance"]["status"], "DRAINING", "status in the change")
    watch.kill()
    require(json.loads(curl("-X", "DELETE", f"{base}/v1/services/web/a"))["existed"], "DELETE didn't find web/a")
    return "PUT, GET over three HTTP versions, an event stream, PATCH and DELETE"


@check("curl-front-page")
def front_page_lists_urls_or_redirects(harness):
    server = harness.healthy_cluster()["n1"]
    text = curl("--fail", url(server, "/"))
    for path in ("/v1/services", "/v1/openapi.json", "/ui/"):
        require(path in text, f"GET / doesn't mention {path}: {text!r}")
    followed = curl("--fail", "-L", "-H", "accept: text/html", "-w", "\n%{url_effective}", url(server, "/"))
    assert_equal(followed.splitlines()[-1], url(server, "/ui/"), "where browsers end up")
    return "text for curl, the UI for browsers"


@check("curl-loop")
def put_loop_keeps_an_instance_alive(harness):
    ttl_s = 3
    server = harness.healthy_cluster().follower()
    stop_file = harness.new_dir("curl-loop") / "stop"
    put = [*CURL, "--fail", "-X", "PUT", url(server, f"/v1/services/looped/a?ttl={ttl_s}s"), "-d", BODY]
    with EventStream(server, "/v1/services/looped") as stream:
        loop = harness.new_process("curl-loop")
        loop.spawn(["sh", "-c", 'until [ -e "$0" ]; do "$@"; echo; sleep 0.5; done', stop_file, *put], child_env())
        created = stream.until("the instance appears", lambda event: event.data["changes"]).data["changes"][0]
        # Without renewals, the lease would expire within its TTL plus one second.
        poll("the loop outlasts the TTL", lambda: loop.output().count("UNCHANGED") >= 2 * (ttl_s + 1.5), 30)
        current = request(server, "GET", "/v1/services/looped/a").ok()
        assert_equal(current["instance"], created["instance"], "the instance after its renewals")
        assert_equal(current["header"]["revision"], created["revision"], "revision after the renewals")

        stop_file.touch()
        stopped_at = time.monotonic()
        removal = stream.until("the instance expires", lambda event: event.data["changes"])
        assert_equal(removal.data["changes"][0]["reason"], "EXPIRED", "reason for the removal")
    return f"renewals left the revision unchanged; expired {removal.received_at - stopped_at:.1f} s after the loop"
