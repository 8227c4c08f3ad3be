"""Sample data for the web UI, which resembles a small online shop, and the screenshots of it in docs/images."""

from __future__ import annotations

import shutil
from base64 import b64encode
from contextlib import closing

from playwright.sync_api import expect

from prove.checks import require
from prove.client import grant_lease
from prove.cluster import Server
from prove.runner import new_harness

from .etcd_keys import Keys
from .support import EventStream, request
from .ui_browser import new_page, visit

SCREENSHOT_MAX_BYTES = 250_000
# The namespace, name, number of instances and version of each service.
SERVICES = [
    ("default", "api-gateway", 6, "3.2.0"),
    ("default", "cart", 4, "1.18.2"),
    ("default", "catalog", 8, "5.0.1"),
    ("default", "checkout", 9, "2.13.4"),
    ("default", "inventory", 3, "1.4.0"),
    ("default", "payments", 6, "4.7.1"),
    ("default", "search", 12, "7.1.0"),
    ("default", "thumbnails", 2, "0.9.3"),
    ("analytics", "clickstream", 16, "2.0.0"),
    ("staging", "checkout", 2, "2.14.0"),
]
# A rolling upgrade of checkout, and a few failures elsewhere.
UPDATES = [
    ("thumbnails", 1, {"status": "DOWN", "setMetadata": {"check": "connection refused"}}),
    ("thumbnails", 2, {"status": "DOWN", "setMetadata": {"check": "connection refused"}}),
    ("search", 4, {"status": "DOWN", "setMetadata": {"check": "http 503"}}),
    ("search", 9, {"status": "DOWN", "setMetadata": {"check": "timeout"}}),
    ("api-gateway", 6, {"status": "STARTING"}),
    ("checkout", 1, {"status": "DRAINING"}),
    ("checkout", 1, {"status": "STARTING", "version": "2.14.0", "weight": 10, "addTags": ["canary"]}),
    ("checkout", 1, {"status": "UP"}),
    ("checkout", 2, {"status": "STARTING", "version": "2.14.0"}),
    ("checkout", 3, {"status": "DRAINING"}),
]
CONFIG = """\
server:
  port: 9090
  timeout: 2s
payments:
  provider: acme
  retries: 3
  currencies: [EUR, USD]
features:
  gift_cards: true
  one_click: false
"""
# Each version of CONFIG replaces parts of the previous one.
CONFIG_EDITS = [
    {},
    {"timeout: 2s": "timeout: 5s"},
    {"gift_cards: true": "gift_cards: false"},
    {"retries: 3": "retries: 5\n  backoff: 200ms", "USD]": "USD, GBP]", "one_click: false": "one_click: true"},
]
KEYS = {
    "config/cart/limits.json": '{"maxItems": 100, "maxTotal": "5000.00"}',
    "config/search/synonyms": "sofa, couch\ntv, television\n",
    "flags/dark-mode": "on",
    "flags/new-checkout": "10%",
    "maintenance": "false",
    "schema-version": "42",
    "thumbnails/1041": "products/1041.jpg",
}
# The route of each screen, and a text that appears once all of its data has arrived.
SCREENS = {
    "services": ("/services", "thumbnails"),
    "service": ("/services/default/checkout", "status UP -> DRAINING"),
    "instance": ("/services/default/checkout/checkout-1", "On time"),
    "cluster": ("/cluster", "Cluster id"),
    "keys": ("/keys", "schema-version"),
    "key": ("/keys/config/checkout/app.yaml", "4 lines added, 3 removed"),
    "locks": ("/locks", "worker-2"),
    "lock": ("/locks/scheduler/", "Waiter 2"),
    "leases": ("/leases", "api-gateway/api-gateway-1"),
}


def sample_node(harness):
    """Returns a node of the cluster with the sample data. Checks add their own data under the name "test"."""
    cluster = harness.healthy_cluster()

    def fill():
        register_sample(cluster["n1"])
        return cluster

    return harness.fixture("sample", fill)["n1"]


def register_sample(server: Server, headers: dict | None = None) -> None:
    """Registers the sample. Nothing renews its leases, but they last much longer than the tests."""
    shared_lease = grant_lease(server.node, ttl=3600).lease.lease_id
    for subnet, (namespace, service, size, version) in enumerate(SERVICES, 1):
        hold = f"lease={shared_lease}" if namespace == "analytics" else "ttl=1800s"
        for number in range(1, size + 1):
            path = f"/v1/services/{service}/{service}-{number}?namespace={namespace}&{hold}"
            request(server, "PUT", path, _instance(subnet, number, version)).ok()
    for service, number, update in UPDATES:
        request(server, "PATCH", f"/v1/services/{service}/{service}-{number}", update).ok()
    _put_keys(server, headers)


def _put_config(server: Server, config: str, headers: dict | None) -> None:
    body = {"key": b64encode(b"config/checkout/app.yaml").decode(), "value": b64encode(config.encode()).decode()}
    request(server, "POST", "/v3/kv/put", body, headers).ok()


def _put_keys(server: Server, headers: dict | None) -> None:
    keys = Keys(server)
    config = CONFIG
    for edits in CONFIG_EDITS:
        for old, new in edits.items():
            config = config.replace(old, new)
        _put_config(server, config, headers)
    for key, value in KEYS.items():
        keys.put(key, value)
    for number in (2, 1, 3):
        keys.contend("scheduler", f"scheduler-{number}")
    for _ in range(2):
        keys.contend("migrations")
    keys.put("/locks/reindex", bytes(range(16)), keys.grant())
    keys.put("thumbnails/1041/owner", "worker-2", keys.grant())


def _instance(subnet: int, number: int, version: str) -> dict:
    return {
        "address": f"10.0.{subnet}.{10 + number}",
        "ports": [{"name": "grpc", "number": 9090}, {"name": "metrics", "number": 9100, "protocol": "http"}],
        "region": "eu-west",
        "zone": f"eu-west-1{'abc'[(number - 1) % 3]}",
        "version": version,
        "metadata": {"commit": "9f3c2e1", "host": f"node-{subnet}{number:02}", "team": "storefront"},
    }


def _lose_mailer(server: Server, headers: dict) -> None:
    for number, ttl in enumerate(("60s", "2s", "3s"), 1):
        request(server, "PUT", f"/v1/services/mailer/mailer-{number}?ttl={ttl}", _instance(11, number, "1.2.0")).ok()
    request(server, "DELETE", "/v1/services/mailer/mailer-1", None, headers).ok()


def _provoke_conflict(page, server: Server, headers: dict) -> None:
    page.get_by_role("button", name="Edit").click()
    box = page.get_by_role("textbox", name="Value")
    config = box.input_value()
    box.fill(config.replace("timeout: 5s", "timeout: 3s"))
    _put_config(server, config.replace("9090", "9091"), headers)
    for name in ("Review changes", "Save"):
        page.get_by_role("button", name=name).click()
    expect(page.locator(".warning")).to_contain_text("by deployer")


def _push_and_crash(server: Server, headers: dict) -> None:
    for number in range(1, 7):
        request(server, "PUT", f"/v1/services/reports/reports-{number}?ttl=60s", _instance(12, number, "2.0.0")).ok()
        if number > 2:
            request(server, "DELETE", f"/v1/services/reports/reports-{number - 2}", None, headers).ok()
    for name in ("database", "pool", "timeout", "tls", "workers"):
        body = {"key": b64encode(f"config/reports/{name}".encode()).decode(), "value": "MA=="}
        request(server, "POST", "/v3/kv/put", body, headers).ok()
    for number in (5, 6):
        request(server, "DELETE", f"/v1/services/reports/reports-{number}?failure=exit+status+1", None, headers).ok()


def write_screenshots() -> None:
    """Replaces the screenshots in docs/images. Install fonts-inter and fonts-jetbrains-mono first."""
    harness = new_harness("clients")
    cluster = harness.healthy_cluster()
    server, grants = cluster["n1"], ("--write", "*", "--write-keys", "*")
    tokens = {name: cluster.create_token(name, *grants) for name in ("alice", "deployer", "api-gateway")}
    deployer, gateway = ({"authorization": f"Bearer {tokens[name]}"} for name in ("deployer", "api-gateway"))
    cluster.wait_ready()
    _lose_mailer(server, deployer)
    register_sample(server, deployer)

    def save(name: str) -> None:
        path = harness.repo_root / "docs" / "images" / f"{name}.png"
        expect(page.locator(".nodes")).to_contain_text("leader")
        expect(page.locator("main")).not_to_contain_text("Loading")
        page.screenshot(path=path, full_page=True)
        size = path.stat().st_size
        require(size < SCREENSHOT_MAX_BYTES, f"{path} has {size} bytes, want less than {SCREENSHOT_MAX_BYTES}")
        print(f"wrote {path} ({size // 1000} kB)")

    shots = {
        "services": ("/services", "Dismiss"),
        "services-dark": ("/services", "Dismiss"),
        "lost": ("/services/default/mailer", "alice"),
        **{name: SCREENS[name] for name in ("service", "instance", "cluster")},
        "keys": SCREENS["key"],
    }
    watch = EventStream(cluster["n2"], "/v1/instances?service=checkout&service=mailer", gateway)
    with closing(watch), new_page(harness) as page:
        page.add_init_script(f"sessionStorage.setItem('roster-token', '{tokens['alice']}')")
        for name, screen in shots.items():
            page.emulate_media(color_scheme="dark" if name.endswith("-dark") else "light")
            visit(page, server, *screen)
            save(name)
        _provoke_conflict(page, server, deployer)
        save("conflict")
        page.get_by_role("button", name="Cancel").click()
        _push_and_crash(server, deployer)
        visit(page, server, "/changes?service=reports&prefix=config/reports/", "exit status 1")
        save("changes")
    harness.close()
    shutil.rmtree(harness.root)


if __name__ == "__main__":
    write_screenshots()
