"""The HTTP API gives effect to what people write, or says why it can't."""

import json

import pytest

RECORD = {"address": "127.0.0.1"}
PORTS = [{"name": "", "number": 8080, "protocol": "", "address": ""}]


@pytest.mark.parametrize(
    ("query", "fields", "expected"),
    [
        ("", {"ttl": "300s"}, {"ttl": "300s"}),
        ("", {"ttl": "5m"}, {"ttl": "300s"}),
        ("", {"ttl": 300}, {"ttl": "300s"}),
        ("?ttl=300", {"ttl": "5m"}, {"ttl": "300s"}),
        ("/?ttl=30", {}, {"ttl": "30s"}),
        ("?permanent=Yes", {}, {"ttl": None}),
        ("", {"leaseId": "0", "ttl": None}, {"ttl": "15s"}),
        ("", {"status": "down"}, {"status": "DOWN"}),
        ("", {"port": 8080}, {"ports": PORTS}),
        ("", {"ports": [8080]}, {"ports": PORTS}),
        ("", {"address": "[::1]"}, {"address": "::1"}),
        ("", {"address": "db.example."}, {"address": "db.example"}),
    ],
)
def test_put_registers_what_was_meant(call, query, fields, expected):
    instance = call(f"PUT /v1/services/web/a{query}", RECORD | fields)["instance"]
    assert {name: instance[name] for name in expected} == expected


@pytest.mark.parametrize(
    ("line", "body", "cause"),
    [
        ("PUT /v1/services/web/a?ttl=30s", RECORD | {"ttl": "300s"}, "?ttl="),
        ("PUT /v1/services/web/a?permanent", RECORD | {"leaseId": "7"}, "leaseId: contradicts"),
        ("PUT /v1/services/web/a", RECORD | {"modRevision": "7"}, "?expect="),
        ("PUT /v1/services/web/a", RECORD | {"drain": {}}, "/drain"),
        ("PUT /v1/services/web/a", RECORD | {"kept": True}, "kept: is output only"),
        ("PUT /v1/services/web/a", '{"address": "a", "address": "b"}', '"address" has two values'),
        ("PUT /v1/services/web/a", RECORD | {"ports": ["http=80"]}, '"number": 8080'),
        ("PUT /v1/services/web/a", RECORD | {"ports": [1] * 50_000}, "more than 50000 objects and numbers"),
        ("PUT /v1/services/web/a", b'{"zone": "z\xfcrich"}', "not valid UTF-8"),
        ("PUT /v1/services/%E8%AE%A2%E5%8D%95/a", RECORD, "ASCII"),
        ("PATCH /v1/services/web/a", {"tags": ["a"]}, "addTags"),
        ("PATCH /v1/services/web/a", {"metadata": {"a": "b"}}, "setMetadata"),
        ("POST /v1/leases", {"ttl": "30s"}, "?ttl="),
        ("POST /roster.v1.Registry/Register", {"instance": RECORD | {"ttl": "300s"}, "permanent": True}, "only one"),
    ],
)
def test_rejection_shows_the_right_form(call, line, body, cause):
    assert cause in call(line, body, status=400)["message"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_body_may_have_a_byte_order_mark(call, encoding):
    body = json.dumps(RECORD | {"zone": "zürich"}, ensure_ascii=False).encode(encoding)
    assert call("PUT /v1/services/web/a", body)["instance"]["zone"] == "zürich"


def test_lease_id_in_the_body_attaches_the_instance(call):
    lease = call("POST /v1/leases?ttl=1h")["lease"]["leaseId"]
    instance = call("PUT /v1/services/web/b", RECORD | {"leaseId": lease})["instance"]
    assert instance["leaseId"] == lease
    assert "shared lease" in call("PUT /v1/services/web/b", instance | {"ttl": "5s"}, status=400)["message"]
    call(f"DELETE /v1/leases/{lease}")
    call("PUT /v1/services/web/b", RECORD | {"leaseId": lease}, status=404)
    assert call("PUT /v1/services/web/b", instance)["instance"]["ttl"] == "3600s"


@pytest.mark.parametrize("query", ["ttl=1h", "permanent", "lease={}"])
def test_record_from_a_get_keeps_its_lease(call, query):
    lease = call("POST /v1/leases?ttl=1h")["lease"]["leaseId"]
    call(f"PUT /v1/services/web/c?{query.format(lease)}", RECORD)
    record = call("GET /v1/services/web/c")["instance"]
    assert call("PUT /v1/services/web/c", record)["instance"] == record
    assert call("PUT /v1/services/web/c?ttl=2h", record)["instance"]["ttl"] == "7200s"
    del record["leaseId"], record["ttl"]
    assert call("PUT /v1/services/web/c", record)["instance"]["ttl"] == "15s"


@pytest.mark.parametrize(("value", "count"), [("True", 0), ("1", 0), ("off", 1)])
def test_flags_accept_all_spellings(call, value, count):
    call("PUT /v1/services/down/a?permanent", RECORD | {"status": "DOWN"})
    assert len(call(f"GET /v1/services/down/?serving={value}")["instances"]) == count


def test_monitoring_urls_may_end_in_a_slash(call):
    assert call("GET /livez/") == call("GET /livez")


def test_prometheus_keeps_keys_with_the_same_label(call):
    metadata = {"a-b": "1", "a.b": "2", "版本": "3", "环境": "4", "c.d": "5"}
    call("PUT /v1/services/scraped/a?permanent", RECORD | {"ports": PORTS, "metadata": metadata})
    (group,) = call("GET /v1/prometheus?service=scraped")
    labels = {name.removeprefix("__meta_roster_"): value for name, value in group["labels"].items()}
    assert {name: value for name, value in labels.items() if "metadata" in name} == {
        "metadata_a_b": "2",
        "metadata___": "4",
        "metadata_c_d": "5",
        "escaped_metadata_a_2d_b": "1",
        "escaped_metadata_a_2e_b": "2",
        "escaped_metadata__7248__672c_": "3",
        "escaped_metadata__73af__5883_": "4",
    }
