"""Holds a call open, over gRPC or plain TCP, and then ends it in a given way."""

import queue
import socket
import struct
from contextlib import contextmanager, suppress
from enum import Enum
from http.client import HTTPResponse

import grpc

from prove import http2

TIMEOUT_S = 60
# The timeout of a call that is meant to time out.
SHORT_TIMEOUT_MS = 300


class Ending(Enum):
    ANSWER = "answer"
    TIMEOUT = "timeout"
    CANCELLATION = "cancellation"
    BROKEN_CONNECTION = "broken-connection"


def connect(address):
    return socket.create_connection(tuple(address.split(":")), TIMEOUT_S)


def end_connection(connection, ending):
    """Resets the connection, or waits until the server closes it. To cancel, closes the client's direction first."""
    if ending is Ending.BROKEN_CONNECTION:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        return
    if ending is Ending.CANCELLATION:
        with suppress(OSError):  # The server has already reset it.
            connection.shutdown(socket.SHUT_WR)
    assert http2.wait_for_close(connection), "the server has kept the connection open"


@contextmanager
def tcp_call(address, request, ending, answer):
    """Sends `request`. For `Ending.ANSWER`, `answer` gets the connection and completes the call."""
    with connect(address) as connection:
        connection.sendall(request)
        yield
        if ending is Ending.ANSWER:
            answer(connection)
        else:
            end_connection(connection, ending)


def http_request(method, path, body="", accept="application/json"):
    headers = {"Host": "localhost", "Accept": accept, "Content-Type": "application/json", "Content-Length": len(body)}
    lines = [f"{method} {path} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    return "\r\n".join([*lines, "", body]).encode()


def http_status(connection):
    with HTTPResponse(connection) as response:
        response.begin()
        response.read()
        return response.status


def read_until(connection, text):
    received = b""
    while text.encode() not in received:
        part = connection.recv(1 << 16)
        assert part, f"the connection has ended without {text!r}: {received[-300:]}"
        received += part


def unfinished_request(address, request, ending, check_response):
    """Holds back the last byte of a request."""

    def answer(connection):
        connection.sendall(request[-1:])
        check_response(connection)

    return tcp_call(address, request[:-1], ending, answer)


class GrpcStream:
    """A call of any shape on an existing connection."""

    def __init__(self, channel, path, timeout_s):
        self._requests = queue.SimpleQueue()
        method = channel.stream_stream(path, lambda message: message.SerializeToString())
        self.call = method(iter(self._requests.get, None), timeout=timeout_s)

    def send(self, message):
        self._requests.put(message)

    def end_requests(self):
        self._requests.put(None)

    def read_until(self, text):
        assert any(text.encode() in message for message in self.call), f"the stream has ended without {text!r}"

    def finish(self):
        """Ends the requests, and reads the responses up to a successful end."""
        self.end_requests()
        return list(self.call)


@contextmanager
def grpc_call(server, path, request, ending, answer, has_more_requests=False):
    """Sends `request`, unless it is None. For `Ending.ANSWER`, `answer` gets the `GrpcStream`. Only
    `Ending.BROKEN_CONNECTION` closes the connection, which would hide the streams that are left on it."""
    if ending is Ending.BROKEN_CONNECTION:
        body = b"" if request is None else http2.grpc_message(request)
        with http2.connect(server.client_port) as connection:
            connection.sendall(http2.grpc_call(1, path, body, ends=not has_more_requests))
            yield
            end_connection(connection, ending)
        return
    stream = GrpcStream(server.node.channel, path, SHORT_TIMEOUT_MS / 1000 if ending is Ending.TIMEOUT else TIMEOUT_S)
    try:
        if request is not None:
            stream.send(request)
        if not has_more_requests:
            stream.end_requests()
        yield
        if ending is Ending.ANSWER:
            answer(stream)
        elif ending is Ending.TIMEOUT:
            with suppress(grpc.RpcError):
                list(stream.call)
            # The node's own timer may fire first.
            codes = (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED, grpc.StatusCode.UNAVAILABLE)
            assert stream.call.code() in codes, f"{stream.call.code()}: {stream.call.details()}"
    finally:
        stream.call.cancel()
        stream.end_requests()
