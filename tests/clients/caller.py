"""A gRPC client that calls greeters in a loop and prints a line of JSON for each call: `python -m clients.caller`.

It runs as a separate process because gRPC has one xDS bootstrap file per process. It knows nothing about Roster.
It holds a shared lock on `--lock` during each call, so that a test can act between two calls.
"""

import argparse
import fcntl
import json
import time
from concurrent.futures import ThreadPoolExecutor

import grpc

CALL_INTERVAL_S = 0.003


def serve_client_status(port: int) -> grpc.Server:
    """Starts the client status discovery service (CSDS), which reports what gRPC has received through xDS."""
    import grpc_csds  # The import is slow, and most callers don't need it.

    server = grpc.server(ThreadPoolExecutor(1))
    grpc_csds.add_csds_servicer(server)
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    return server


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("target")
    parser.add_argument("--timeout", type=float, required=True, help="deadline of each call, in seconds")
    parser.add_argument("--lock", type=open, required=True, help="file to lock during each call")
    parser.add_argument("--csds-port", type=int, help="port for the client status discovery service")
    arguments = parser.parse_args()
    _server = arguments.csds_port and serve_client_status(arguments.csds_port)  # It stops if it is garbage collected.
    hello = grpc.insecure_channel(arguments.target).unary_unary("/Greeter/Hello")
    while True:
        fcntl.flock(arguments.lock, fcntl.LOCK_SH)
        started_at, greeter, error = time.monotonic(), None, None
        try:
            greeter = hello(b"", timeout=arguments.timeout).decode()
        except grpc.RpcError as failure:
            error = f"{failure.code().name}: {failure.details()}"
        call = {"started_at": started_at, "ended_at": time.monotonic(), "greeter": greeter, "error": error}
        print(json.dumps(call), flush=True)
        fcntl.flock(arguments.lock, fcntl.LOCK_UN)
        time.sleep(CALL_INTERVAL_S)


if __name__ == "__main__":
    main()
