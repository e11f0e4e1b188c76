"""An event loop on a thread of its own. So plain calls also work where a loop runs, as in notebooks."""

import asyncio
import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from concurrent.futures import Future
from contextlib import aclosing, suppress
from typing import TypeVar

from ._errors import Error

T = TypeVar("T")

_AHEAD_MAX = 256
"""So many items wait for the caller, who takes them together. Then their source pauses."""


class Loop:
    def __init__(self, at_end: Callable[[], Awaitable[None]]) -> None:
        self._process: int | None = os.getpid()
        self._stopped = asyncio.Event()
        started: Future[asyncio.AbstractEventLoop] = Future()

        async def serve() -> None:
            started.set_result(asyncio.get_running_loop())
            await self._stopped.wait()
            await at_end()

        self._thread = threading.Thread(target=asyncio.run, args=[serve()], name="berth", daemon=True)
        self._thread.start()
        self._loop = started.result()

    def call(self, work: Callable[[], Awaitable[T]]) -> T:
        future = self._start(work)
        try:
            return future.result()
        finally:
            # The caller may have been interrupted.
            future.cancel()

    def iterate(self, source: AsyncGenerator[T, None]) -> Generator[T, None, None]:
        waiting: asyncio.Queue[T | Exception] = asyncio.Queue(_AHEAD_MAX)

        async def fill() -> None:
            async with aclosing(source):
                try:
                    while True:
                        await waiting.put(await anext(source))
                except Exception as end:
                    await waiting.put(end)

        async def take() -> list[T | Exception]:
            return [await waiting.get(), *(waiting.get_nowait() for _ in range(waiting.qsize()))]

        filling = self._start(fill)
        try:
            with suppress(StopAsyncIteration):
                while True:
                    for item in self.call(take):
                        if isinstance(item, Exception):
                            raise item
                        yield item
        finally:
            filling.cancel()

    def stop(self) -> None:
        if self._process == os.getpid():
            self._process = None
            self._loop.call_soon_threadsafe(self._stopped.set)
            if threading.current_thread() is not self._thread:
                self._thread.join()

    def _start(self, work: Callable[[], Awaitable[T]]) -> Future[T]:
        async def run() -> T:
            return await work()

        if self._process != os.getpid():
            raise Error("this client is closed, or belongs to another process: make a new one")
        return asyncio.run_coroutine_threadsafe(run(), self._loop)
