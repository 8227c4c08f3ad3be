"""Calls the service `greeter` by the weights of its SRV records, and reports as tests/clients/caller.py does.

The argument is the port of the DNS server.
"""

import functools
import json
import random
import sys
import time

import dns.message
import dns.query
import grpc

CALL_INTERVAL_S = 0.003
QUERY_INTERVAL_S = 0.1


def resolve():
    question = dns.message.make_query("_grpc._tcp.greeter.default.svc.roster", "SRV", use_edns=True)
    response = dns.query.udp(question, "127.0.0.1", 10, int(sys.argv[1]))
    hosts = {records.name: records[0].address for records in response.additional}
    return {f"{hosts[it.target]}:{it.port}": it.weight for records in response.answer for it in records}


@functools.cache
def hello_at(address):
    return grpc.insecure_channel(address).unary_unary("/Greeter/Hello")


choices, resolved_at = random.Random(1), 0.0
while True:
    started_at, greeter, error = time.monotonic(), None, None
    if started_at - resolved_at > QUERY_INTERVAL_S:
        weights, resolved_at = resolve(), started_at
    try:
        [address] = choices.choices(list(weights), list(weights.values()))
        greeter = hello_at(address)(b"", timeout=10).decode()
    except (grpc.RpcError, IndexError) as failure:
        error = str(failure)
    call = {"started_at": started_at, "ended_at": time.monotonic(), "greeter": greeter, "error": error}
    print(json.dumps(call), flush=True)
    time.sleep(CALL_INTERVAL_S)
