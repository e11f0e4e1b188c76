"""An event loop on its own thread, so that blocking calls work inside a running loop, as in notebooks."""

import asyncio
import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from concurrent.futures import Future
from contextlib import aclosing, suppress
from typing import TypeVar

from ._errors import Error

T = TypeVar("T")

_BUFFER_MAX = 256
"""Maximum number of buffered items, which the caller takes in batches. The source pauses when it is full."""


class LoopThread:
    def __init__(self, on_stop: Callable[[], Awaitable[None]]) -> None:
        self._pid: int | None = os.getpid()
        self._stopped = asyncio.Event()
        started: Future[asyncio.AbstractEventLoop] = Future()

        async def serve() -> None:
            started.set_result(asyncio.get_running_loop())
            await self._stopped.wait()
            await on_stop()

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
        buffer: asyncio.Queue[T | Exception] = asyncio.Queue(_BUFFER_MAX)

        async def fill() -> None:
            async with aclosing(source):
                try:
                    while True:
                        await buffer.put(await anext(source))
                except Exception as error:
                    # This includes the `StopAsyncIteration` at the end of the source.
                    await buffer.put(error)

        async def take() -> list[T | Exception]:
            return [await buffer.get(), *(buffer.get_nowait() for _ in range(buffer.qsize()))]

        producer = self._start(fill)
        try:
            with suppress(StopAsyncIteration):
                while True:
                    for item in self.call(take):
                        if isinstance(item, Exception):
                            raise item
                        yield item
        finally:
            producer.cancel()

    def stop(self) -> None:
        # The loop has been stopped already, or its thread stayed behind in the parent of a fork.
        if self._pid != os.getpid():
            return

        self._pid = None
        self._loop.call_soon_threadsafe(self._stopped.set)
        if threading.current_thread() is not self._thread:
            self._thread.join()

    def _start(self, work: Callable[[], Awaitable[T]]) -> Future[T]:
        async def run() -> T:
            return await work()

        if self._pid != os.getpid():
            raise Error("this client is closed or belongs to another process; create a new one")
        return asyncio.run_coroutine_threadsafe(run(), self._loop)
