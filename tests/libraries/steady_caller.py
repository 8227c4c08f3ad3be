"""Calls the service `greeter` at the addresses that the library picks, and reports as tests/clients/caller.py does.

Each call has a new connection and is never repeated, so a single pick of a closed port shows up as a failure.
The optional argument is a datacenter.
"""

import json
import sys
import time

import grpc

import roster

CALL_INTERVAL_S = 0.003

greeters = roster.discover("greeter", policy="round_robin", datacenter=sys.argv[1] if sys.argv[1:] else None)
while True:
    started_at, greeter, error = time.monotonic(), None, None
    try:
        with grpc.insecure_channel(str(greeters.pick()), [("grpc.use_local_subchannel_pool", 1)]) as channel:
            greeter = channel.unary_unary("/Greeter/Hello")(b"", timeout=10).decode()
    except (grpc.RpcError, roster.Error) as failure:
        error = str(failure)
    call = {"started_at": started_at, "ended_at": time.monotonic(), "greeter": greeter, "error": error}
    print(json.dumps(call), flush=True)
    time.sleep(CALL_INTERVAL_S)
