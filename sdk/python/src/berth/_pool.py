"""Sends requests to a cluster of which some servers have failed."""

import asyncio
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
from ._round import Broken, Round
from ._server import Server
from ._trust import Token

Reply = TypeVar("Reply", bound=Message)

_CONNECT_S = 2.0
_ANSWER_S = 5.0
_EPOCH = "berth-epoch"
"""A restored cluster sets this header. Clients repeat it, which stops servers from before the restore."""


class _Quiet(Exception):
    """A stream has said nothing for a while. Opening it again shows whether its server hangs."""


class Pool:
    def __init__(self, config: Config, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._token = Token.parse(config.token) if config.token else None
        self._headers = {"authorization": f"Bearer {self._token.secret}"} if self._token else {}
        servers = [Server(address, self._token) for address in config.servers]
        self._servers = {server.address: server for server in servers}
        self._configured = list(self._servers)
        self._preferred = servers[0].address
        # A server that hangs must leave time for the others.
        self._try_s = min(_ANSWER_S, timeout_s / min(len(servers), 3))

    async def call(self, method: str, request: Message, reply: type[Reply], key: str | None = None) -> Reply:
        """Asks until a server answers. A request that changes something must have a `key`."""
        async with aclosing(self._ask(method, request, reply, key, streams=False)) as replies:
            return await anext(replies)

    def stream(self, method: str, request: Message, reply: type[Reply]) -> AsyncGenerator[Reply, None]:
        """Yields replies until the caller stops. The caller notes in `request` where to go on."""
        return self._ask(method, request, reply, None, streams=True)

    def close(self) -> None:
        for server in self._servers.values():
            server.close()

    async def _ask(
        self, method: str, request: Message, reply: type[Reply], key: str | None, *, streams: bool
    ) -> AsyncGenerator[Reply, None]:
        address, tries = self._preferred, Round(self._configured, key)
        # A stream gets the whole time again whenever it has worked.
        deadline = monotonic() + self.timeout_s
        while True:
            limit_s = min(self._try_s, deadline - monotonic())
            try:
                async with aclosing(self._try(address, method, request, reply, limit_s, streams)) as replies:
                    async for message in replies:
                        yield message
                        deadline = monotonic() + self.timeout_s
                raise Broken("the server has ended the stream", sent=True)
            except _Quiet:
                deadline = monotonic() + self.timeout_s
            except (Broken, GRPCError) as failure:
                following = tries.after(address, failure, deadline - monotonic())
                address = following.address
                await asyncio.sleep(following.pause_s)

    async def _try(
        self, address: str, method: str, request: Message, reply: type[Reply], limit_s: float, streams: bool
    ) -> AsyncGenerator[Reply, None]:
        now, sent = asyncio.get_running_loop().time(), False
        connect_by, answer_by = now + min(_CONNECT_S, limit_s), now + limit_s
        try:
            async with asyncio.timeout_at(connect_by):
                channel = await self._server(address).channel()
            async with channel.request(
                f"/berth.v1.{method}", Cardinality.UNARY_STREAM, type(request), reply, metadata=self._headers
            ) as call:
                async with asyncio.timeout_at(connect_by) as limit:
                    await call.send_request()
                    limit.reschedule(answer_by)
                    sent = True
                    await call.send_message(request, end=True)
                    await call.recv_initial_metadata()
                    whole = [] if streams else [message async for message in call]
                self._preferred = address
                if call.initial_metadata and _EPOCH in call.initial_metadata:
                    self._headers[_EPOCH] = str(call.initial_metadata[_EPOCH])
                while streams and (message := await self._next(call)):
                    yield message
            for message in whole:
                yield message
        except TimeoutError:
            if sent:
                # The connection may be dead without knowing it.
                self._server(address).close()
            raise Broken("no answer in time", sent=sent) from None
        except ConnectionRefusedError:
            raise Broken("connection refused", sent=sent) from None
        except (OSError, StreamTerminatedError, H2Error, ConfigError) as error:
            raise Broken(str(error) or "the connection broke", sent=sent) from None

    async def _next(self, call: Stream[Message, Reply]) -> Reply | None:
        try:
            async with asyncio.timeout(min(_ANSWER_S, self.timeout_s / 3)):
                return await call.recv_message()
        except TimeoutError:
            raise _Quiet from None

    def _server(self, address: str) -> Server:
        """A configured server, or a leader that one of them has named."""
        if address not in self._servers:
            if not self._token and all(server.is_socket for server in self._servers.values()):
                raise ConfigError("it leads, but only the server of this machine knows you without a token")
            self._servers[address] = Server(address, self._token)
        return self._servers[address]
