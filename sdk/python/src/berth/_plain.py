"""The client for programs without `await`. Its methods, types and texts are those of the async client."""

import functools
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from typing import Concatenate, ParamSpec, Self, TypeVar

from ._client import AsyncClient
from ._loop import Loop

P = ParamSpec("P")
R = TypeVar("R")


def _calling(
    method: Callable[Concatenate[AsyncClient, P], Awaitable[R]],
) -> Callable[Concatenate["Client", P], R]:
    @functools.wraps(method)
    def call(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> R:
        return self._loop.call(lambda: method(self._client, *args, **kwargs))

    return call


def _iterating(
    method: Callable[Concatenate[AsyncClient, P], AsyncGenerator[R, None]],
) -> Callable[Concatenate["Client", P], Generator[R, None, None]]:
    @functools.wraps(method)
    def iterate(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> Generator[R, None, None]:
        yield from self._loop.iterate(method(self._client, *args, **kwargs))

    return iterate


class Client:
    """A connection to a cluster, which threads can share. `AsyncClient` explains the arguments."""

    def __init__(
        self,
        servers: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        context: str | None = None,
        tenant: str | None = None,
        timeout: float = 15,
    ) -> None:
        self._client = AsyncClient(servers, token=token, context=context, tenant=tenant, timeout=timeout)
        self._loop = Loop(at_end=self._client.close)
        self._stop = weakref.finalize(self, self._loop.stop)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections. Runs go on."""
        self._stop()

    validate = _calling(AsyncClient.validate)
    apply = _calling(AsyncClient.apply)
    start = _calling(AsyncClient.start)
    wait = _calling(AsyncClient.wait)
    run = _calling(AsyncClient.run)
    get = _calling(AsyncClient.get)
    runs = _iterating(AsyncClient.runs)
    tasks = _calling(AsyncClient.tasks)
    outputs = _calling(AsyncClient.outputs)
    result = _calling(AsyncClient.result)
    logs = _iterating(AsyncClient.logs)
    cancel = _calling(AsyncClient.cancel)
    retry = _calling(AsyncClient.retry)
