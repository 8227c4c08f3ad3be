"""Every page of the web UI states the facts of the command line's JSON, in seeded states."""

import json
import random
import re
from contextlib import ExitStack, closing, suppress
from threading import Thread
from urllib.parse import quote

import pytest
from kazoo.exceptions import KazooException
from playwright.sync_api import expect

from clients.agent import Agent
from clients.keys.support import start
from clients.mounted import OUTAGE_LOGS
from clients.support import lock_out_anonymous_callers, url
from clients.ui_browser import new_page
from clients.zookeeper.support import connect
from datacenters.sites import Sites
from programs.consul_support import eventually
from programs.outside import program
from prove.logs import REJECTED_CALL_LOGS

from .cli_support import Cli

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS | REJECTED_CALL_LOGS)]

SERVICES = [("default", "web"), ("default", "queue"), ("prod", "web"), ("prod", "shop")]
TTLS = {"3h59m": "14340s", "2h30m5s": "9005s", "45m": "2700s"}
STATUSES = ["up", "starting", "draining", "down"]
# Returns the names and the values of the page's lists, and its table with the cells by their labels.
READ_PAGE = """() => {
  const text = (element) => element.textContent.replaceAll("\\u00a0", " ").trim();
  const all = (selector, read) => [...document.querySelectorAll(`main ${selector}`)].map(read);
  const cells = (row) => Object.fromEntries([...row.cells].map((cell) => [cell.dataset.label, text(cell)]));
  return {
    ...Object.fromEntries(all("dt", (name) => [text(name), text(name.nextSibling)])),
    rows: Object.fromEntries(all("tbody tr", (row) => [row.querySelector(".row-link").hash, cells(row)])),
    badge: all(".heading .status", text).join(),
    lines: all("[aria-label=Value] .line", text),
    members: all(".member h2", text),
    revisions: all(".padded li > .footnote", (it) => text(it).match(/revision (\\d+)/)[1]),
  };
}"""


def generate(cli, seed):
    choose = random.Random(seed)
    for index, (namespace, service) in enumerate(SERVICES):
        for number in range(choose.randint(1, 4)):
            name = [f"{service}/i{number}", "-n", namespace]
            hold = choose.choice([["--permanent"], *(["--ttl", ttl] for ttl in TTLS)])
            record = ["--address", f"10.{seed}.{index}.{number}", "--port", choose.randint(1, 9999), *hold]
            record += ["--zone", choose.choice("ab"), "--version", choose.choice(["v1", "v2"])]
            record += ["--status", choose.choice(["up", *STATUSES]), "--weight", choose.choice([0, 7, 100, 100])]
            cli.run("register", *name, *record)
            if choose.random() < 0.2:
                cli.run("drain", *name)
    for _ in range(8):
        key = f"{choose.choice(['config', 'other'])}/{choose.choice('abc')}"
        cli.put(key, f"{choose.random()}\n{choose.random()}".encode())
    cli.put("other/presence", b"no lock", "--ttl", "45m")


def take_locks(harness, cluster, stack):
    """Returns once two clients of etcd, one of Consul and two of ZooKeeper hold a lock or wait for it."""
    token_file = harness.new_dir("token") / "agent"
    token_file.write_text(cluster.token)
    flags = ["--keys", "--token-file", token_file, "--anonymous", "none"]
    agent = Agent(harness, cluster.endpoints, *flags, protocols=["consul", "zookeeper"]).start()
    for _ in range(2):
        start(harness, cluster, "etcdctl", f"--user=root:{cluster.token}", "lock", "--ttl=600", "by-etcd")
        client = stack.enter_context(connect(agent, timeout_s=30, auth_data=[("digest", f"root:{cluster.token}")]))
        lock = client.Lock("/by-zookeeper", "kazoo")
        Thread(target=wait_for_lock, args=[lock], daemon=True).start()
        stack.callback(lock.cancel)
    consul = [program("consul"), "lock", f"-http-addr={agent.address('consul')}", f"-token={cluster.token}"]
    start(harness, cluster, *consul, "by-consul", "sleep 600")
    cli = Cli(cluster, cluster.token)
    roles = ["holder"] * 3 + ["waiter"] * 2
    eventually(lambda: sorted(it["lock"] for it in cli.json("kv", "list")["keys"] if "lock" in it), roles)


def wait_for_lock(lock):
    with suppress(KazooException):
        lock.acquire()


def pages_of_services(cli, flags, query=""):
    """Yields each route with the facts that it must state."""
    rows = {}
    for summary in cli.json("services", "-A", *flags)["services"]:
        route = f"/services/{summary['namespace']}/{summary['service']}"
        rows[f"#{route}{query}"] = {name.title(): str(summary[name]) for name in STATUSES}
        rows[f"#{route}{query}"]["Health"] = health(summary)
        records = {}
        for record in cli.json("list", summary["service"], "-n", summary["namespace"], *flags)["instances"]:
            own = f"{route}/{record['key']['id']}{query}"
            facts = {name.title(): str(record[name]) or "–" for name in ("zone", "version", "weight")}
            address = ":".join([record["address"], *(str(port["number"]) for port in record["ports"])])
            records[f"#{own}"] = {**facts, "Status": record["status"].title(), "Address": address}
            ttl = {} if query else ttl_of(record)
            yield own, {**facts, **ttl, "Address": record["address"], "badge": record["status"].title()}
        yield route + query, {"rows": records, "badge": health(summary)}
    yield "/services" + query, {"rows": rows, "Services": str(len(rows))}


def health(summary):
    if not summary["serving"]:
        return "Unavailable"
    return "Degraded" if summary["down"] else "Changing" if summary["starting"] + summary["draining"] else "Healthy"


def ttl_of(holder):
    """Knows the TTLs of the seeded state, and not those that the clients of locks choose."""
    return next(({"TTL": text} for text, seconds in TTLS.items() if seconds == holder.get("ttl")), {})


def key_route(key):
    return f"/keys/{quote(key, safe='/_')}"


def pages_of_keys(cli, flags, prefix):
    keys = cli.json("kv", "get", "--prefix", prefix, *flags)["keys"]
    rows = {f"#{key_route(it['key'])}": {"Version": it["version"], "Revision": it["modRevision"]} for it in keys}
    yield f"/keys?view=flat&q={prefix}", {"rows": rows}
    for key in keys:
        facts = {"Created": f"revision {key['createRevision']}", "Changed": f"revision {key['modRevision']}"}
        yield key_route(key["key"]), {**facts, "lines": key["value"].split("\n")}


def pages_of_locks(cli, flags):
    queues = {}
    for key in sorted(cli.json("kv", "get", "--prefix", "", *flags)["keys"], key=lambda it: int(it["createRevision"])):
        if "lock" in key:
            name = key["key"] if "by-consul" in key["key"] else key["key"].rpartition("/")[0] + "/"
            queues.setdefault(f"/locks/{name}", []).append(key)
    assert len(queues) == 3
    tokens = {it: "–" if "consul" in it else keys[0]["createRevision"] for it, keys in queues.items()}
    tokens = {route: {"Fencing token": token} for route, token in tokens.items()}
    yield "/locks", {"rows": {f"#{route}": token for route, token in tokens.items()}}
    for route, keys in queues.items():
        state = {"holder": "Holder", "waiter": "Waiter 1"}
        rows = {f"#{key_route(it['key'])}": {"State": state[it["lock"]]} for it in keys}
        yield route, {"rows": rows, **tokens[route]}


def pages_of_leases(cli, flags):
    leases = cli.json("lease", "list", *flags)["leases"]
    yield "/leases", {"rows": {f"#/leases/{it['leaseId']}": ttl_of(it) for it in leases}}
    for lease in leases:
        counts = [(lease["instances"], "instance"), (lease["keys"], "key")]
        holds = ", ".join(f"{count} {noun}{'s' * (count > 1)}" for count, noun in counts if count) or "0 instances"
        yield f"/leases/{lease['leaseId']}", {**ttl_of(lease), "Holds": holds}


def page_of_changes(cli, flags):
    yield "/changes", {"revisions": [row["revision"] for row in cli.json("changes", *flags)["rows"]]}


def page_of_cluster(cli):
    nodes = [json.loads(line) for line in cli.lines("-o", "json", "cluster", "status")]
    members, state = sorted(node["header"]["node"] for node in nodes), nodes[0]["cluster"]["state"]
    yield "/cluster", {"members": members, "Leader": nodes[0]["leader"], "badge": state.title()}


def reduced(shown, expected):
    """Keeps the facts that are expected, and all rows."""
    facts = {name: shown.get(name) for name in expected}
    if "rows" in expected:
        rows = shown["rows"].items()
        facts["rows"] = {href: {label: row[label] for label in expected["rows"].get(href, {})} for href, row in rows}
    return facts


def compare(harness, server, token, *groups):
    with new_page(harness, requests_may_fail=True) as page:
        page.goto(url(server, "/ui/#/cluster"))
        page.get_by_label("Token", exact=True).fill(token)
        page.keyboard.press("Enter")
        expect(page.locator(".token")).to_be_visible()
        for group in groups:
            pages = list(group)
            assert pages
            for route, expected in pages:
                page.goto(url(server, f"/ui/#{route}"))
                eventually(lambda expected=expected: reduced(page.evaluate(READ_PAGE), expected), expected)
                expect(page.locator("main")).not_to_contain_text(re.compile("undefined|NaN|Infinity"))


@pytest.mark.parametrize("seed", [1, 2])
def test_pages_agree_with_the_command_line(harness, seed):
    with closing(Sites(harness, east=3)) as sites, ExitStack() as stack:
        sites.west.remotes.clear()
        sites.start()
        cluster, server = lock_out_anonymous_callers(sites.east.cluster), sites.east.server
        admin, west = Cli(cluster, cluster.token), Cli(sites.west.cluster)
        narrow = admin.with_token("narrow", "--read", "prod/*", "--read-keys", "config/*")
        generate(admin, seed)
        generate(west, seed + 100)
        take_locks(harness, cluster, stack)

        def common(cli, *flags):
            return pages_of_services(cli, flags), pages_of_keys(cli, flags, "config/"), page_of_changes(cli, flags)

        def all_local(*flags):
            others = pages_of_keys(admin, flags, "other/"), pages_of_locks(admin, flags), pages_of_leases(admin, flags)
            return *common(admin, *flags), *others

        compare(harness, server, admin.token, *all_local(), page_of_cluster(admin))
        compare(harness, server, admin.token, pages_of_services(west, (), "?dc=west"))
        compare(harness, server, narrow.token, *common(narrow))
        for other in cluster.others(server.name):
            other.kill()
        no_quorum = [("/cluster", {"Leader": "None", "Reachable voters": "1 of 3", "badge": "No quorum"})]
        compare(harness, server, admin.token, no_quorum, *all_local("--stale"))
        compare(harness, server, narrow.token, *common(narrow, "--stale"))
