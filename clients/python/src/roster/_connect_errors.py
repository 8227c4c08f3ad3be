"""Recognizes the exceptions with which sockets and client libraries report a failure to connect, or a failed call."""

import errno
import socket
import traceback
from collections.abc import Iterator

_ERRNOS = {errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ENETDOWN}
# The classes of httpx, requests, urllib3 and aiohttp, none of which is a dependency.
_TIMEOUT_CLASSES = {"ConnectTimeout", "ConnectTimeoutError", "ConnectionTimeoutError"}
# The standard library has one class for all timeouts, so only the interrupted function tells them apart.
_CONNECTING_FUNCTIONS = {"create_connection", "open_connection", "sock_connect"}
_GRPC_DETAILS = ("failed to connect to all addresses", "DNS resolution failed", "errors resolving")


def is_connect_error(error: BaseException, earlier: BaseException | None) -> bool:
    """Searches the chain of exceptions, because libraries wrap the error of the socket. `earlier` was already being
    handled when the call began, so it belongs to another call."""
    return any(map(_failed_to_connect, _chain(error, {id(earlier)})))


def is_call_failure(error: BaseException, earlier: BaseException | None) -> bool:
    """Like `is_connect_error`, for a 5xx response, `UNAVAILABLE` or a timeout."""
    return any(map(_failed_call, _chain(error, {id(earlier)})))


def _failed_call(error: BaseException) -> bool:
    classes = {kind.__name__ for kind in type(error).__mro__}
    if "PoolTimeout" in classes:
        return False
    if isinstance(error, TimeoutError) or classes & {"ReadTimeout", "WriteTimeout"}:
        return True
    if "RpcError" in classes and callable(code := getattr(error, "code", None)):
        return getattr(code(), "name", None) in ("UNAVAILABLE", "DEADLINE_EXCEEDED")
    # httpx and requests attach the response. The errors of urllib and aiohttp have the status themselves.
    status = getattr(getattr(error, "response", None), "status_code", None) or getattr(error, "status", None)
    return isinstance(status, int) and status >= 500


def _chain(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        if isinstance(error, BaseExceptionGroup):
            for member in error.exceptions:
                yield from _chain(member, seen)
        error = error.__cause__ or error.__context__


def _failed_to_connect(error: BaseException) -> bool:
    classes = {kind.__name__ for kind in type(error).__mro__}
    if isinstance(error, ConnectionRefusedError | socket.gaierror) or classes & _TIMEOUT_CLASSES:
        return True
    if isinstance(error, TimeoutError):
        # In asyncio, the cause is the cancellation of the function.
        return _was_connecting(error) or (error.__cause__ is not None and _was_connecting(error.__cause__))
    if "RpcError" in classes and callable(details := getattr(error, "details", None)):
        return str(details()).startswith(_GRPC_DETAILS)
    return isinstance(error, OSError) and error.errno in _ERRNOS


def _was_connecting(error: BaseException) -> bool:
    return any(frame.f_code.co_name in _CONNECTING_FUNCTIONS for frame, _ in traceback.walk_tb(error.__traceback__))
