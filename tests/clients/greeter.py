"""A gRPC server that answers every call with its name: `python -m clients.greeter NAME PORT [HOST]`.

It also serves the standard health service, and finishes its calls before it exits on SIGTERM. With the name
`failing`, it passes its health check, but fails every call.
"""

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
from grpc_health.v1 import health, health_pb2_grpc

SHUTDOWN_GRACE_S = 5


def main() -> None:
    name, port, host = [*sys.argv[1:], "127.0.0.1"][:3]

    def greet(_request, context):
        if name == "failing":
            context.abort(grpc.StatusCode.UNAVAILABLE, "the database is down")
        return name.encode()

    # Block the signal before gRPC starts its threads, which inherit the mask.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    hello = grpc.unary_unary_rpc_method_handler(greet)
    server = grpc.server(ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("Greeter", {"Hello": hello})])
    health_pb2_grpc.add_HealthServicer_to_server(health.HealthServicer(), server)
    server.add_insecure_port(f"{host}:{port}")
    server.start()
    print(f"greeter pid {os.getpid()}", flush=True)
    signal.sigwait({signal.SIGTERM})
    server.stop(SHUTDOWN_GRACE_S).wait()


if __name__ == "__main__":
    main()
