"""Transports for httpx that send requests for `http://SERVICE/` to the instances of the service.

    client = httpx.Client(transport=roster.httpx.Transport())
    client.get("http://web/")

If no connection can be opened, the request goes to another instance. A request that may have been sent is never
repeated. A URL with an IP address or a port is used as it is. httpx drops the scheme's default port, so
`http://web:80/` still names a service.

The wait for the first list of a service, and all attempts to connect, share the request's connect timeout.
"""

import ipaddress
import math
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Generic, TypeVar, Unpack

import httpx

from . import _discovery, _sync
from ._balancer import Pick
from ._clock import now
from ._discovery import BaseDiscovery
from ._errors import Error
from ._options import DiscoverOptions

__all__ = ["AsyncTransport", "Transport"]

D = TypeVar("D", bound=BaseDiscovery)

_NOT_SENT = (httpx.ConnectError, httpx.ConnectTimeout)
# Each attempt but the last gets half of the remaining connect timeout, so further ones would be too short.
_TIMEOUTS_MAX = 3
# A timeout of 0 would make the socket non-blocking.
_ATTEMPT_MIN_S = 0.01


class _DiscoveryTimeoutError(httpx.ConnectTimeout, httpx.ConnectError):
    """The request's timeout has passed before the first list. Programs catch `ConnectError` for a missing list."""


class _Services(Generic[D]):
    """The discoveries of a transport, which are created on first use."""

    def __init__(self, kind: type[D], options: DiscoverOptions, cache_dir: str | Path | None) -> None:
        if "cache_file" in options:
            raise TypeError("unknown option 'cache_file': a transport follows several services, so pass cache_dir")
        if cache_dir is not None and not Path(cache_dir).is_dir():
            raise ValueError(f"invalid cache_dir {str(cache_dir)!r}: not a directory")
        # Reports invalid options before the first request.
        BaseDiscovery("any", options)
        self._kind = kind
        self._options = options
        self._cache_dir = None if cache_dir is None else Path(cache_dir).absolute()
        self._discoveries: dict[str, D] = {}

    @contextmanager
    def starting(self, request: httpx.Request) -> Iterator[D]:
        """Provides the discovery for a request. Forgets it if it fails to start, so that the next request retries."""
        service = request.url.host
        discovery = self._discoveries.get(service)
        if discovery is not None and discovery._worker.is_closed:
            # Its start has failed after the last request had timed out.
            self._forget(service, discovery)
            discovery = self._discoveries.get(service)
        if discovery is None:
            options = self._options.copy()
            if self._cache_dir is not None:
                options["cache_file"] = self._cache_dir / f"{service}.json"
            try:
                discovery = self._discoveries.setdefault(service, self._kind(service, options))
            except ValueError as error:
                raise httpx.ConnectError(str(error), request=request) from error
        try:
            yield discovery
        except TimeoutError as error:
            raise _DiscoveryTimeoutError(str(error), request=request) from error
        except Error as error:
            self._forget(service, discovery)
            raise httpx.ConnectError(str(error), request=request) from error

    def _forget(self, service: str, discovery: D) -> None:
        if self._discoveries.get(service) is discovery:
            self._discoveries.pop(service, None)

    def take_all(self) -> list[D]:
        discoveries, self._discoveries = self._discoveries, {}
        return list(discoveries.values())


class _Attempts:
    """Chooses the instances for the attempts of one request."""

    def __init__(self, discovery: BaseDiscovery, request: httpx.Request, waited_s: float) -> None:
        self._balancer = discovery._view.balancer
        self._request = request
        self._tried: set[str] = set()
        self._timeouts = 0
        self._remaining_s = _connect_timeout(request) - waited_s
        self._attempt_s = self._started_at = 0.0
        try:
            self.pick: Pick = discovery.pick()
        except Error as error:
            raise httpx.ConnectError(str(error), request=request) from error

    def request(self) -> httpx.Request:
        """Returns a copy for the current pick. Cookies and redirects keep using the original, with the service's name,
        which also remains the `Host` header and the name in the certificate."""
        original = self._request
        extensions = {"sni_hostname": original.url.host, **original.extensions}
        is_last = self._timeouts + 1 >= _TIMEOUTS_MAX or not self._balancer.has_other({*self._tried, self.pick.address})
        self._attempt_s = max(self._remaining_s if is_last else self._remaining_s / 2, _ATTEMPT_MIN_S)
        self._started_at = now()
        if math.isfinite(self._attempt_s):
            extensions["timeout"] = {**extensions["timeout"], "connect": self._attempt_s}
        return httpx.Request(
            original.method,
            original.url.copy_with(host=self.pick.host, port=self.pick.port),
            headers=original.headers,
            stream=original.stream,
            extensions=extensions,
        )

    def advance(self, error: httpx.TransportError) -> None:
        """Reports the current pick, and picks another instance. Raises an error if none is left, or no time."""
        self.pick.refused()
        self._tried.add(self.pick.address)
        self._timeouts += isinstance(error, httpx.ConnectTimeout)
        if math.isfinite(self._remaining_s):
            # The attempt may also have waited for the pool, which has a timeout of its own.
            self._remaining_s -= min(now() - self._started_at, self._attempt_s)
        may_retry = self._timeouts < _TIMEOUTS_MAX and self._remaining_s > 0
        if may_retry and (other := self._balancer.pick_other(self._tried)):
            self.pick = other
        elif isinstance(error, httpx.ConnectTimeout):
            message = f"cannot connect to {self._request.url.host}: timed out: no response from {self.pick.address}"
            raise httpx.ConnectTimeout(message, request=self._request) from error
        else:
            raise error


def _connect_timeout(request: httpx.Request) -> float:
    timeout_s: float | None = request.extensions.get("timeout", {}).get("connect")
    return math.inf if timeout_s is None else timeout_s


def _names_service(url: httpx.URL) -> bool:
    try:
        ipaddress.ip_address(url.host)
    except ValueError:
        return url.port is None
    return False


class _Body(httpx.SyncByteStream, httpx.AsyncByteStream):
    """A response body that counts as a call in flight until it is closed."""

    def __init__(self, stream: httpx.SyncByteStream | httpx.AsyncByteStream, pick: Pick, in_flight: ExitStack) -> None:
        self._stream = stream
        self._pick = pick
        self._in_flight = in_flight

    def __iter__(self) -> Iterator[bytes]:
        assert isinstance(self._stream, httpx.SyncByteStream)
        try:
            yield from self._stream
        except httpx.ReadTimeout:
            self._pick.failed()
            raise

    async def __aiter__(self) -> AsyncIterator[bytes]:
        assert isinstance(self._stream, httpx.AsyncByteStream)
        try:
            async for chunk in self._stream:
                yield chunk
        except httpx.ReadTimeout:
            self._pick.failed()
            raise

    def close(self) -> None:
        assert isinstance(self._stream, httpx.SyncByteStream)
        self._in_flight.close()
        self._stream.close()

    async def aclose(self) -> None:
        assert isinstance(self._stream, httpx.AsyncByteStream)
        self._in_flight.close()
        await self._stream.aclose()


def _hold_until_closed(response: httpx.Response, pick: Pick, in_flight: ExitStack) -> httpx.Response:
    if response.is_server_error:
        pick.failed()
    if not response.is_closed:
        response.stream = _Body(response.stream, pick, in_flight.pop_all())
    return response


class Transport(httpx.BaseTransport):
    """A transport for `httpx.Client`. It takes the options of `roster.discover`, and sends through `transport`."""

    def __init__(
        self,
        transport: httpx.BaseTransport | None = None,
        *,
        cache_dir: str | Path | None = None,
        **options: Unpack[DiscoverOptions],
    ) -> None:
        self._services = _Services(_sync.Discovery, options, cache_dir)
        self._transport = transport or httpx.HTTPTransport()

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        if not _names_service(request.url):
            return self._transport.handle_request(request)
        started_at = now()
        with self._services.starting(request) as discovery:
            discovery._start(_connect_timeout(request))
        attempts = _Attempts(discovery, request, now() - started_at)
        while True:
            with ExitStack() as in_flight:
                in_flight.enter_context(attempts.pick)
                try:
                    response = self._transport.handle_request(attempts.request())
                    return _hold_until_closed(response, attempts.pick, in_flight)
                except _NOT_SENT as error:
                    attempts.advance(error)

    def close(self) -> None:
        for discovery in self._services.take_all():
            discovery.close()
        self._transport.close()


class AsyncTransport(httpx.AsyncBaseTransport):
    """A transport for `httpx.AsyncClient`. It takes the options of `roster.discover`, and sends through `transport`."""

    def __init__(
        self,
        transport: httpx.AsyncBaseTransport | None = None,
        *,
        cache_dir: str | Path | None = None,
        **options: Unpack[DiscoverOptions],
    ) -> None:
        self._services = _Services(_discovery.Discovery, options, cache_dir)
        self._transport = transport or httpx.AsyncHTTPTransport()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if not _names_service(request.url):
            return await self._transport.handle_async_request(request)
        started_at = now()
        with self._services.starting(request) as discovery:
            await discovery._start(_connect_timeout(request))
        attempts = _Attempts(discovery, request, now() - started_at)
        while True:
            with ExitStack() as in_flight:
                in_flight.enter_context(attempts.pick)
                try:
                    response = await self._transport.handle_async_request(attempts.request())
                    return _hold_until_closed(response, attempts.pick, in_flight)
                except _NOT_SENT as error:
                    attempts.advance(error)

    async def aclose(self) -> None:
        for discovery in self._services.take_all():
            await discovery.close()
        await self._transport.aclose()
