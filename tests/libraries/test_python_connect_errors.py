"""Tests which errors of real clients make `pick` skip an instance."""

import asyncio
import errno
import socket
import urllib.request
from contextlib import ExitStack

import aiohttp
import grpc
import httpx
import pytest
import requests

import roster
from prove.ports import free_port
from roster._balancer import Balancer

TIMEOUT_S = 0.3


def with_socket(port):
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
        connection.recv(1)


async def with_asyncio(port):
    async with asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            await reader.read()
        finally:
            writer.close()


async def with_aiohttp(port):
    timeout = aiohttp.ClientTimeout(sock_connect=TIMEOUT_S, sock_read=TIMEOUT_S)
    async with aiohttp.ClientSession(timeout=timeout) as session:
        await session.get(f"http://127.0.0.1:{port}")


async def with_async_httpx(port):
    async with httpx.AsyncClient(timeout=TIMEOUT_S) as client:
        await client.get(f"http://127.0.0.1:{port}")


CLIENTS = {
    "socket": with_socket,
    "urllib": lambda port: urllib.request.urlopen(f"http://127.0.0.1:{port}", timeout=TIMEOUT_S),
    "requests": lambda port: requests.get(f"http://127.0.0.1:{port}", timeout=TIMEOUT_S),
    "httpx": lambda port: httpx.get(f"http://127.0.0.1:{port}", timeout=TIMEOUT_S),
    "async-httpx": lambda port: asyncio.run(with_async_httpx(port)),
    "asyncio": lambda port: asyncio.run(with_asyncio(port)),
    "aiohttp": lambda port: asyncio.run(with_aiohttp(port)),
}


def is_skipped_after(call, *arguments):
    balancer = Balancer("web", "round_robin", None, None)
    balancer.set_instances([roster.Instance(name, name) for name in "ab"])
    with pytest.raises((OSError, httpx.HTTPError, grpc.RpcError)), balancer.pick() as pick:
        call(*arguments)
    return pick.host not in {balancer.pick().host for _ in range(2)}


def fail(error):
    raise error


@pytest.mark.full
@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("server, is_skipped", [("closed", True), ("full", True), ("silent", False)])
def test_only_a_failure_to_connect_skips(client, server, is_skipped, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    address = ("127.0.0.1", free_port())
    with ExitStack() as sockets:
        if server != "closed":
            sockets.enter_context(socket.create_server(address, backlog=0))
        if server == "full":
            # The kernel ignores further attempts while the backlog is full.
            sockets.enter_context(socket.create_connection(address))
        assert is_skipped_after(CLIENTS[client], address[1]) == is_skipped


def test_grpc_failure_to_connect_skips():
    with grpc.insecure_channel(f"127.0.0.1:{free_port()}", [("grpc.enable_http_proxy", 0)]) as channel:
        assert is_skipped_after(channel.unary_unary("/a/b"), b"")


@pytest.mark.parametrize("error", [OSError(errno.EHOSTUNREACH, ""), OSError(errno.ENETUNREACH, ""), socket.gaierror()])
def test_unreachable_host_is_skipped(error):
    assert is_skipped_after(fail, error)


def test_retry_is_not_blamed_for_the_first_attempt():
    try:
        raise ConnectionRefusedError
    except OSError:
        assert not is_skipped_after(fail, ConnectionResetError())
