"""Sends requests to a cluster, with failover between its servers."""

import asyncio
import copy
from collections.abc import AsyncGenerator
from contextlib import aclosing
from time import monotonic
from typing import TypeVar

from google.protobuf.message import Message
from grpclib.client import Stream
from grpclib.const import Cardinality
from grpclib.exceptions import GRPCError, StreamTerminatedError
from h2.exceptions import H2Error

from ._config import Config
from ._errors import ConfigError
from ._retry import RetryState, TransportError, resume_delay_s
from ._server import Server
from ._tls import Token

Reply = TypeVar("Reply", bound=Message)

_CONNECT_TIMEOUT_S = 2.0
_RESPONSE_TIMEOUT_S = 5.0
_EPOCH_HEADER = "berth-epoch"
"""A restored cluster sets this header. Clients echo it, which fences servers from before the restore."""


class _StreamIdle(Exception):
    """A stream was idle for too long. Reopening it reveals whether the server has hung."""


class Pool:
    def __init__(self, config: Config, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._token = Token.parse(config.token) if config.token else None
        self._headers = {"authorization": f"Bearer {self._token.secret}"} if self._token else {}
        servers = [Server(address, self._token) for address in config.servers]
        self._servers = {server.address: server for server in servers}
        self._configured = list(self._servers)
        self._preferred = servers[0].address
        # A hung server must not use up the whole timeout.
        self._attempt_timeout_s = min(_RESPONSE_TIMEOUT_S, timeout_s / min(len(servers), 3))
        self._waits_for_resume = False

    def waiting_for_resume(self) -> "Pool":
        """Returns a pool with the same connections, whose requests wait for a restored cluster to resume."""
        pool = copy.copy(self)
        pool._waits_for_resume = True
        return pool

    async def call(self, method: str, request: Message, reply: type[Reply], key: str | None = None) -> Reply:
        """Retries until a server responds. Writes must have an idempotency `key`."""
        async with aclosing(self._request(method, request, reply, key, streaming=False)) as replies:
            return await anext(replies)

    def stream(self, method: str, request: Message, reply: type[Reply]) -> AsyncGenerator[Reply, None]:
        """Yields responses until the caller stops. The caller updates `request` with the resume position."""
        return self._request(method, request, reply, None, streaming=True)

    def close(self) -> None:
        for server in self._servers.values():
            server.close()

    async def _request(
        self, method: str, request: Message, reply: type[Reply], key: str | None, *, streaming: bool
    ) -> AsyncGenerator[Reply, None]:
        address, retry = self._preferred, RetryState(self._configured, key)
        # A stream's deadline is reset after each message.
        deadline = monotonic() + self.timeout_s
        while True:
            limit_s = min(self._attempt_timeout_s, deadline - monotonic())
            try:
                async with aclosing(
                    self._attempt(address, method, request, reply, limit_s, streaming)
                ) as replies:
                    async for message in replies:
                        yield message
                        deadline = monotonic() + self.timeout_s
                raise TransportError("the server closed the stream", sent=True)
            except _StreamIdle:
                deadline = monotonic() + self.timeout_s
            except (TransportError, GRPCError) as failure:
                if self._waits_for_resume and (delay_s := resume_delay_s(failure)):
                    await asyncio.sleep(delay_s)
                    # The deadline limits outages, and this server has responded.
                    deadline = monotonic() + self.timeout_s
                    continue
                next_attempt = retry.on_failure(address, failure, deadline - monotonic())
                address = next_attempt.address
                await asyncio.sleep(next_attempt.delay_s)

    async def _attempt(
        self, address: str, method: str, request: Message, reply: type[Reply], limit_s: float, streaming: bool
    ) -> AsyncGenerator[Reply, None]:
        now, sent = asyncio.get_running_loop().time(), False
        connect_by, respond_by = now + min(_CONNECT_TIMEOUT_S, limit_s), now + limit_s
        try:
            async with asyncio.timeout_at(connect_by):
                channel = await self._server(address).channel()
            async with channel.request(
                f"/berth.v1.{method}", Cardinality.UNARY_STREAM, type(request), reply, metadata=self._headers
            ) as call:
                async with asyncio.timeout_at(connect_by) as limit:
                    await call.send_request()
                    limit.reschedule(respond_by)
                    sent = True
                    await call.send_message(request, end=True)
                    await call.recv_initial_metadata()
                    messages = [] if streaming else [message async for message in call]
                self._preferred = address
                if call.initial_metadata and _EPOCH_HEADER in call.initial_metadata:
                    self._headers[_EPOCH_HEADER] = str(call.initial_metadata[_EPOCH_HEADER])
                while streaming and (message := await self._next(call)):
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
        except (OSError, StreamTerminatedError, H2Error, ConfigError) as error:
            raise TransportError(str(error) or "connection lost", sent=sent) from None

    async def _next(self, call: Stream[Message, Reply]) -> Reply | None:
        try:
            async with asyncio.timeout(min(_RESPONSE_TIMEOUT_S, self.timeout_s / 3)):
                return await call.recv_message()
        except TimeoutError:
            raise _StreamIdle from None

    def _server(self, address: str) -> Server:
        """Returns a configured server, or a leader that one of them redirected to."""
        if address not in self._servers:
            if not self._token and all(server.is_socket for server in self._servers.values()):
                raise ConfigError("cannot connect to the leader: only the local socket works without a token")
            self._servers[address] = Server(address, self._token)
        return self._servers[address]
