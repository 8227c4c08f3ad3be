"""Compares the node's responses with its OpenAPI document, using schemathesis."""

from __future__ import annotations

import re
import sys
from contextlib import closing
from pathlib import Path

import requests
import schemathesis
from prove.checks import CheckFailed, assert_equal, check, require
from prove.cluster import child_env

from ..etcd_keys import Keys
from ..support import request, url

# The seed is fixed, so that a new failure points to a code change.
SEED = 21
EXAMPLES_PER_OPERATION = 15
TIMEOUT_S = 150
CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
INSTANCE = {"address": "10.0.0.1", "ports": [{"number": 80}], "tags": ["t"], "metadata": {"k": "v"}}
JSON = {"content-type": "application/json"}
BODIES = {"POST": INSTANCE, "PUT": INSTANCE, "PATCH": {"weight": 5}}
# Its response may never end, and OpenAPI 3.1 has no schemas for events.
STREAM_OPERATION = "watchMany"
QUERIES = {
    "listChanges": {"service": "documented"},
    "grantLease": {"ttl": "1h"},
    "getKey": {"key": "documented"},
    "listKeyVersions": {"key": "documented"},
}


@check("openapi-successes")
def every_operation_succeeds_as_documented(harness):
    """Few generated requests are valid, so this check covers the schemas of successful responses."""
    with closing(harness.new_cluster("openapi", size=1).start()) as cluster:
        server = cluster["n1"]
        keys = Keys(server)
        keys.contend("documented", "text")
        keys.put("documented", b"\0")
        schema = schemathesis.openapi.from_dict(request(server, "GET", "/v1/openapi.json").ok())
        operations = [result.ok() for result in schema.get_all_operations()]
        for operation in operations:
            instance = request(server, "PUT", "/v1/services/documented/a?ttl=1h", INSTANCE).ok()["instance"]
            path = operation.path.format(service="documented", id="a", lease=instance["leaseId"])
            method, definition = operation.method.upper(), operation.definition.raw
            query = QUERIES.get(definition["operationId"], "")
            body = BODIES[method] if "requestBody" in definition and "/services/" in path else None
            if definition["operationId"] == STREAM_OPERATION:
                # The stream ends with its only watch, which is invalid.
                body = {"requests": [{"create": {"watchId": 1}}]}
            response = requests.request(
                method, url(server, path), params=query, json=body, headers=JSON, proxies={"http": ""}, timeout=10
            )
            assert_equal(response.status_code, 200, f"status of {method} {path}")
            if definition["operationId"] == STREAM_OPERATION:
                documented = list(definition["responses"]["200"]["content"])
                assert_equal([response.headers["content-type"]], documented, "content type of the stream")
                continue
            try:
                operation.validate_response(response)
            except (AssertionError, BaseExceptionGroup) as error:
                raise CheckFailed(f"{method} {path}: {getattr(error, 'exceptions', error)}") from None
    return f"{len(operations)} operations return 200 with the documented schema"


@check("openapi-fuzzing", timeout_s=TIMEOUT_S + 30)
def generated_requests_get_documented_responses(harness):
    with closing(harness.new_cluster("openapi", size=1).start()) as cluster:
        server = cluster["n1"]
        request(server, "PUT", "/v1/services/web/a?ttl=1h", INSTANCE).ok()

        command = [Path(sys.executable).with_name("schemathesis"), "run", url(server, "/v1/openapi.json")]
        command += ["--checks", CHECKS, "--phases", "fuzzing", "--max-examples", EXAMPLES_PER_OPERATION]
        command += ["--seed", SEED, "--generation-database", "none", "--no-shrink", "--suppress-health-check", "all"]
        command += ["--exclude-operation-id", STREAM_OPERATION]
        process = harness.new_process("schemathesis")
        process.spawn([*command, "--no-color"], child_env(no_proxy="*"), cwd=cluster.root)
        require(process.wait(TIMEOUT_S) == 0, f"schemathesis failed; see {process.log}")
    cases = re.search(r"(\d+) generated", process.output())
    require(cases and int(cases.group(1)) > 0, f"schemathesis sent no requests; see {process.log}")
    return f"{cases.group(1)} generated requests: no 5xx, and all responses conform"
