"""Sends requests to a cluster, with failover between its servers.

All requests go through `_request`, which treats a unary call as a stream of one message. It starts with the
server that answered last. `_attempt` makes one try, and after a failure `RetryState` picks the next server or
raises the final error.

A stream is resumable if its caller keeps the request up to date with its position, so that it can be sent
again at any time. Any other stream cannot be repeated once it has yielded a message.
"""

import asyncio
import copy
import logging
import random
import ssl
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import dataclass
from time import monotonic
from typing import Any

from grpclib.client import Stream
from grpclib.const import Cardinality
from grpclib.exceptions import GRPCError, StreamTerminatedError
from h2.exceptions import H2Error

from ._config import Config
from ._errors import ConfigError, Internal, Unavailable
from ._method import Method, Reply, Request, StreamingMethod, UnaryMethod
from ._retry import RetryState, TransportError, resume_delay_s
from ._server import Server
from ._tls import Token
from .v1 import stubs
from .v1.tokens_pb2 import WhoAmIRequest

_log = logging.getLogger("berth")

PAGE_SIZE = 1000
_SENT_ONCE = (
    stubs.Keys.RotateAuthority,
    stubs.Keys.RotateSecretsKey,
    stubs.Events.EmitSigned,
)
"""These writes take no idempotency key, and repeating them is not safe."""
_CONNECT_TIMEOUT_S = 2.0
_RESPONSE_TIMEOUT_S = 5.0
_RECONNECT_DELAY_S = 1.0
_TENANT_HEADER = "berth-tenant"
"""Makes the servers confine a request to a tenant and its descendants (`docs/design/interfaces.md`)."""
_EPOCH_HEADER = "berth-epoch"
"""A restored cluster sets this header. Clients echo it, which fences servers from before the restore."""


class _StreamIdle(Exception):
    """A stream was idle for too long. Reopening it reveals whether the server has hung."""


@dataclass
class _ConnectionState:
    """What a pool and its copies know about the cluster."""

    preferred: str
    has_answered: bool = False
    outage_reported: bool = False


class Pool:
    def __init__(self, config: Config, timeout_s: float, tenant: str | None = None) -> None:
        self.timeout_s = timeout_s
        self._token = None if config.token is None else Token.parse(config.token)
        self._headers = {"authorization": f"Bearer {self._token.secret}"} if self._token else {}
        if tenant is not None:
            self._headers[_TENANT_HEADER] = tenant

        servers = [Server(address, self._token, config.ca_file) for address in config.servers]
        self._servers = {server.address: server for server in servers}
        self._configured = list(self._servers)
        # A client outside an ingress cannot reach the servers' own addresses.
        self._follows_leader = not any(server.is_https for server in servers)
        self._state = _ConnectionState(servers[0].address)

        # A hung server must not use up the whole timeout.
        self._attempt_timeout_s = min(_RESPONSE_TIMEOUT_S, timeout_s / min(len(servers), 3))
        self._reconnects = False

    def reconnecting(self) -> "Pool":
        """Returns a pool with the same connections, for waits and streams.

        Once any server has answered, its reads outlast outages. They also wait for a restored cluster to
        resume.
        """
        pool = copy.copy(self)
        pool._reconnects = True
        return pool

    async def call(
        self, method: UnaryMethod[Request, Reply], request: Request, key: str | None = None
    ) -> Reply:
        """Retries until a server responds. Writes must have an idempotency `key`."""
        async with aclosing(self._request(method, request, key, resumable=False)) as replies:
            async for reply in replies:
                return reply
        raise Internal(f"the response to {method.name} has no message")

    async def pages(self, method: UnaryMethod[Any, Reply], request: Any) -> AsyncGenerator[Reply, None]:
        """Yields all pages of a list."""
        request.page_size = PAGE_SIZE
        while True:
            page: Any = await self.call(method, request)
            yield page
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def stream(
        self, method: StreamingMethod[Request, Reply], request: Request
    ) -> AsyncGenerator[Reply, None]:
        """Yields responses until the caller stops. The caller updates `request` with the resume position."""
        return self._request(method, request, None, resumable=True)

    def stream_once(
        self, method: StreamingMethod[Request, Reply], request: Request
    ) -> AsyncGenerator[Reply, None]:
        """Yields responses until the server ends the stream. Fails over only before the first one."""
        return self._request(method, request, None, resumable=False)

    def close(self) -> None:
        for server in self._servers.values():
            server.close()

    async def _request(
        self, method: Method[Request, Reply], request: Request, key: str | None, *, resumable: bool
    ) -> AsyncGenerator[Reply, None]:
        send_once = method in _SENT_ONCE
        attempt_timeout_s = self.timeout_s if send_once else self._attempt_timeout_s
        address = self._state.preferred
        retry = RetryState(self._configured, key, send_once=send_once, follows_leader=self._follows_leader)

        # A stream's deadline is reset after each message.
        deadline = monotonic() + self.timeout_s
        can_repeat = True

        while True:
            limit_s = min(attempt_timeout_s, deadline - monotonic())
            try:
                async with aclosing(self._attempt(address, method, request, limit_s, resumable)) as replies:
                    async for message in replies:
                        yield message
                        can_repeat = resumable
                        deadline = monotonic() + self.timeout_s
                if not resumable:
                    return
                raise TransportError("the server closed the stream", sent=True)
            except _StreamIdle:
                deadline = monotonic() + self.timeout_s
            except (TransportError, GRPCError) as failure:
                if isinstance(failure, GRPCError) and failure.details is not None:
                    self._state.has_answered = True

                if self._reconnects and (delay_s := resume_delay_s(failure)):
                    await asyncio.sleep(delay_s)
                    # The deadline limits outages, and this server has responded.
                    deadline = monotonic() + self.timeout_s
                    continue

                # With no time remaining, `on_failure` raises the final error instead of retrying.
                remaining_s = deadline - monotonic() if can_repeat else 0
                try:
                    next_attempt = retry.on_failure(address, failure, remaining_s)
                except Unavailable as outage:
                    outlasts_outages = self._reconnects and self._state.has_answered
                    if key or retry.failed_permanently() or not outlasts_outages:
                        raise

                    await self._pause_for(outage)
                    # Start over in a random order. Otherwise hung servers at the start of the list could use
                    # up each new deadline before a working one is tried.
                    addresses = random.sample(self._configured, len(self._configured))
                    address = addresses[0]
                    retry = RetryState(addresses, key)
                    deadline = monotonic() + self.timeout_s
                else:
                    address = next_attempt.address
                    await asyncio.sleep(next_attempt.delay_s)

    async def _pause_for(self, outage: Unavailable) -> None:
        if not self._state.outage_reported:
            self._state.outage_reported = True
            _log.warning("lost contact with the cluster; still waiting: %s", outage)
        await asyncio.sleep(min(_RECONNECT_DELAY_S, self.timeout_s))

    async def _attempt(
        self, address: str, method: Method[Request, Reply], request: Request, limit_s: float, resumable: bool
    ) -> AsyncGenerator[Reply, None]:
        """Sends a request to one server, and yields its responses.

        `limit_s` covers a whole unary call, but only the headers of a stream. A `TransportError` tells
        whether the request was `sent`, in which case the server may have applied it.
        """
        streaming = isinstance(method, StreamingMethod)
        now = asyncio.get_running_loop().time()
        connect_by = now + min(_CONNECT_TIMEOUT_S, limit_s)
        respond_by = now + limit_s
        sent = False

        try:
            async with asyncio.timeout_at(connect_by):
                channel = await self._server(address).channel()

            async with channel.request(
                f"/berth.v1.{method.name}",
                Cardinality.UNARY_STREAM,
                method.request,
                method.reply,
                metadata=self._headers,
            ) as call:
                async with asyncio.timeout_at(connect_by) as limit:
                    await call.send_request()
                    limit.reschedule(respond_by)
                    sent = True
                    await call.send_message(request, end=True)
                    await call.recv_initial_metadata()
                    messages = [] if streaming else [message async for message in call]

                self._state.preferred = address
                self._state.has_answered = True
                self._state.outage_reported = False
                if call.initial_metadata and _EPOCH_HEADER in call.initial_metadata:
                    self._headers[_EPOCH_HEADER] = str(call.initial_metadata[_EPOCH_HEADER])

                while streaming and (message := await self._next(address, call, resumable)):
                    yield message
            for message in messages:
                yield message
        except TimeoutError:
            if sent:
                # The connection may be half-open.
                self._server(address).close()
            raise TransportError("request timed out", sent=sent) from None
        except ConnectionRefusedError:
            raise TransportError("connection refused", sent=sent) from None
        except (ssl.SSLCertVerificationError, ConfigError) as error:
            raise TransportError(str(error), sent=sent, permanent=True) from None
        except (OSError, StreamTerminatedError, H2Error) as error:
            raise TransportError(str(error) or "connection lost", sent=sent) from None

    async def _next(self, address: str, call: Stream[Request, Reply], resumable: bool) -> Reply | None:
        """Returns a stream's next message, or `None` at its end.

        Silence may mean that the server has hung. To find out, a resumable stream is reopened, and for any
        other the server is probed with a separate request.
        """
        idle_s = min(_RESPONSE_TIMEOUT_S, self.timeout_s / 3)
        message = asyncio.create_task(call.recv_message())
        try:
            while True:
                await asyncio.wait([message], timeout=idle_s)
                if message.done():
                    return message.result()
                if resumable:
                    raise _StreamIdle
                await self._probe(address)
        finally:
            message.cancel()
            await asyncio.gather(message, return_exceptions=True)

    async def _probe(self, address: str) -> None:
        """Raises `TransportError` unless the server responds, if only with an error."""
        # grpclib's HTTP/2 keepalive is private, and closes TLS gracefully, which a hung server delays.
        with suppress(GRPCError):
            async for _ in self._attempt(
                address, stubs.Tokens.WhoAmI, WhoAmIRequest(), self.timeout_s, False
            ):
                pass

    def _server(self, address: str) -> Server:
        """Returns a configured server, or a leader that one of them redirected to."""
        if address not in self._servers:
            if not self._token and all(server.is_socket for server in self._servers.values()):
                raise ConfigError("cannot connect to the leader: only the local socket works without a token")
            self._servers[address] = Server(address, self._token)
        return self._servers[address]
