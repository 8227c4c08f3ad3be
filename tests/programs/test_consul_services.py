"""Registrations, the catalog, filters and DNS behave as in Consul."""

from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import pytest

from .consul_support import SYSTEMS, eventually, pick, start_system


@pytest.fixture(scope="module", params=SYSTEMS)
def apis(module_harness, request):
    return start_system(module_harness, request.param)


REGISTRATIONS = {
    "ordered": {"Tags": ["z", "", "a", "z", "two\nlines"]},
    "long": {"Tags": ["b" * 1_500, "a" * 5_000]},
    "many": {
        "Tags": [str(number) for number in range(200)],
        "Meta": {f"k{number}": "v" for number in range(64)},
    },
    "underscore": {"ID": "_nomad-task-1"},
    "slash": {"ID": "pg/node 1/ä"},
    "long-id": {"ID": "i" * 400},
    "odd #name/1": {},
    "tagged": {"TaggedAddresses": {"grpc": {"Address": "grpc://h:1", "Port": 1}}},
    "brackets": {"Address": "[::1]"},
    "absolute": {"Address": "db.example."},
    "heavy": {"Weights": {"Passing": 65_535, "Warning": 0}},
    "meta": {
        "Meta": {"check": "mine", "k" * 128: "a\tb", "empty": ""},
        "EnableTagOverride": True,
    },
}


@pytest.mark.parametrize("name", REGISTRATIONS)
def test_registration_is_read_back(apis, name):
    api, reader = apis
    fields = {"ID": name, **REGISTRATIONS[name]}
    # A critical check makes the agent use the metadata key `check`.
    api.register(name, Check={"TTL": "1h"}, **fields)
    eventually(
        lambda: [pick(it["Service"], fields) for it in reader.get(f"health/service/{quote(name)}")],
        [fields],
    )
    [entry] = reader.get(f"catalog/service/{quote(name)}")
    assert {key: entry[f"Service{key}"] for key in fields} == fields
    assert name in reader.get("catalog/services")
    local = api.get(f"agent/service/{quote(fields['ID'])}")
    assert (pick(local, fields), local["Address"]) == (fields, fields.get("Address", ""))
    api.put(f"agent/service/deregister/{quote(fields['ID'])}")
    eventually(lambda: reader.ids(quote(name)), [])


def test_service_has_its_node_and_no_invented_check(apis):
    api, reader = apis
    api.register("plain", Address="10.0.0.7")
    eventually(
        lambda: [it["Address"] for it in reader.get("catalog/service/plain")],
        ["127.0.0.1"],
    )
    assert reader.get("health/checks/plain") == []
    assert reader.ids("consul?passing") == ["consul"]
    assert reader.call("GET", "health/service/plain?ns=other").status == 400


def test_names_ignore_case(apis):
    api, reader = apis
    api.register("mixed", ID="lower")
    api.register("Mixed", ID="upper")
    eventually(lambda: reader.ids("MIXED"), ["lower", "upper"])
    before = reader.call("GET", "health/service/Mixed").headers["X-Consul-Index"]
    api.put("agent/service/deregister/upper")
    assert reader.ids(f"Mixed?index={before}") == ["lower"]


def test_content_hash_blocks_until_a_change(apis):
    api, _ = apis
    api.register("hashed")
    seen = api.call("GET", "agent/service/hashed").headers["X-Consul-ContentHash"]
    assert api.get(f"agent/service/hashed?hash={seen}&wait=10ms")["ContentHash"] == seen
    with ThreadPoolExecutor() as pool:
        pending = pool.submit(api.get, f"agent/service/hashed?hash={seen}")
        api.register("hashed", Port=1)
        assert pending.result()["Port"] == 1


def test_catalog_keeps_nodes_services_and_checks(apis):
    api, reader = apis
    node = {"Node": "rack/7", "Address": "10.1.0.1", "NodeMeta": {"rack": "7"}}
    check = {
        "Name": "ping",
        "ServiceID": "db",
        "Status": "passing",
        "Definition": {"TCP": "h:1", "Interval": "5s"},
    }
    api.put("catalog/register", {**node, "Service": {"Service": "db"}, "Check": check})
    api.put("catalog/register", {**node, "Service": {"Service": "db", "Port": 5432}})
    [entry] = reader.get("health/service/db?consistent&passing&node-meta=rack:7")
    assert pick(entry["Service"], ["Address", "Port"]) == {"Address": "", "Port": 5432}
    assert [pick(it, check) for it in entry["Checks"]] == [check]
    assert reader.ids("db?node-meta=rack:8") == []

    api.put("catalog/register", {**node, "Address": "10.1.0.2", "Check": {"Name": "disk"}})
    assert api.statuses("node/rack/7") == {"disk": "critical", "ping": "passing"}
    assert api.resolve("db.service.consul") == []
    api.put("catalog/deregister", {"Node": "rack/7", "CheckID": "disk"})
    api.put("catalog/register", {**node, "SkipNodeUpdate": True})
    assert api.resolve("db.service.consul") == ["10.1.0.2"]

    api.put("catalog/register", {**node, "Service": {"ID": "db", "Service": "renamed"}})
    assert [it["Service"] for it in api.get("catalog/node-services/rack/7")["Services"]] == ["renamed"]
    api.put("catalog/deregister", {"Node": "rack/7", "ServiceID": "db"})
    assert api.get("catalog/node/rack/7")["Services"] == {}
    api.put("catalog/deregister", {"Node": "rack/7"})
    assert api.call("PUT", "catalog/register", {**node, "Check": check}).status >= 400
    assert api.get("catalog/node/rack/7") is None


def test_concurrent_registrations_agree_on_their_node(apis):
    def register(number):
        service = {"Service": "racing", "ID": str(number)}
        apis[number % 2].put(
            "catalog/register",
            {"Node": "busy", "Address": f"10.2.0.{number}", "Service": service},
        )

    with ThreadPoolExecutor() as pool:
        list(pool.map(register, range(3)))
    address = apis[0].get("catalog/node/busy?consistent")["Node"]["Address"]
    assert [it["Address"] for it in apis[0].get("catalog/service/racing")] == [address] * 3


FILTERS = {
    "Service.Port==1": "a",
    'Service.Port != "1"': "bc",
    "blue in Service.Tags": "ab",
    "Service.Tags not contains `v1.2`": "bc",
    "Service.Tags is empty": "c",
    "env in Service.Meta and Service.Meta.env != prod": "b",
    'Service.Meta["env"] != "pro\\u0064"': "bc",
    "Service.Meta is not empty": "ab",
    "ro in Service.Meta.env": "a",
    "Service.Meta.env matches `^p\\w+$`": "ac",
    'Service.ID not matches "(?i)A|B"': "c",
    "Checks.Status == passing": "abc",
    "Checks.Status != passing": "b",
    "not Checks.Status == critical": "ac",
    "Service.ID == a or Service.ID == b and Service.Port == 3": "a",
    " ( Service.ID == a or Service.ID == b ) and not (Service.Port == 1)": "b",
    'Service.Kind == "" and Service.Connect.Native == false and Node.Node == host1': "abc",
}
INVALID_FILTERS = [
    "Service.Prot == 1",
    "Service.Port == x",
    "Service.Tags == a",
    "Service.Port is empty",
    "Service.ID = a",
    "(Service.ID == a",
    'Service.ID == "a',
    "Service.ID == a and",
    "Service.ID matches `(`",
]


def test_filters_select_entries(apis):
    api, reader = apis
    api.register("filtered", ID="a", Port=1, Tags=["blue", "v1.2"], Meta={"env": "prod"})
    api.register(
        "filtered",
        ID="b",
        Port=2,
        Tags=["blue"],
        Meta={"env": "test"},
        Check={"TTL": "1h"},
    )
    api.register("filtered", ID="c", Port=3)
    eventually(lambda: reader.ids("filtered"), ["a", "b", "c"])
    assert {text: "".join(reader.ids(f"filtered?filter={quote(text)}")) for text in FILTERS} == FILTERS
    assert list(api.get("agent/services?filter=Meta.env==test")) == ["b"]
    assert list(api.get("agent/checks?filter=ServiceName==filtered")) == ["service:b"]
    for text in INVALID_FILTERS:
        assert reader.call("GET", f"health/service/none?filter={quote(text)}").status >= 400, text


def test_dns_answers_for_nodes_aliases_and_addresses(apis):
    api, reader = apis
    api.register("named", Address="10.3.0.1")
    api.register("alias", Address="named.service.consul")
    api.put(
        "catalog/register",
        {"Node": "Six", "Address": "fd00::6", "NodeMeta": {"rack": "6"}},
    )
    expected = {
        "host1.node.consul A": ["127.0.0.1"],
        "six.node.dc1.consul AAAA": ["fd00::6"],
        "six.node.consul TXT": ['"rack=6"'],
        "unknown.node.consul A": [],
        "consul.service.consul A": ["127.0.0.1"],
        "alias.service.consul A": ["named.service.consul.", "10.3.0.1"],
        "1.0.3.10.in-addr.arpa PTR": ["named.service.dc1.consul."],
        f"6.{'0.' * 29}d.f.ip6.arpa PTR": ["Six.node.dc1.consul."],
    }
    eventually(
        lambda: {question: reader.resolve(*question.split()) for question in expected},
        expected,
    )
    assert api.resolve("consul", "NS") == ["host1.node.dc1.consul."]
    assert [record.split()[2] for record in reader.resolve("_named._tcp.consul", "SRV")] == ["8080"]
