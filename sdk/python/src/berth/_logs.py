"""Reads the logs of a run: all tasks and attempts, each line once, also when a server fails."""

import asyncio
import codecs
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass, replace
from time import monotonic
from typing import Literal

from . import _runs
from ._errors import LogsUnavailable, NotFound
from ._pool import Pool
from .v1 import logs_pb2 as wire

_ATTEMPTS_MAX = 32
"""The most attempts that are read at once. Others wait for their turn."""
_LINES_MAX = 1000
"""The most lines that wait for the caller. Then reading pauses."""
_LINE_LENGTH_MAX = 1 << 16
_UNKNOWN_GAP = 1
"""A gap of this size stands for one of unknown size."""
_PAUSE_S = 0.3
_PAUSE_MAX_S = 3.0


@dataclass(frozen=True)
class Line:
    """A line without its line break. Lines of the stream `berth` say that something is missing."""

    task: str
    index: int | None
    """`None` unless the task is an array."""
    attempt: int
    stream: Literal["stdout", "stderr", "berth"]
    text: str

    def __str__(self) -> str:
        index = "" if self.index is None else f"[{self.index}]"
        return f"{self.task}{index} | {self.text}"


class Splitter:
    """Makes lines of chunks, which can end within a line or a character. It cuts lines that never end."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._rest = ""

    def add(self, data: bytes, *, is_last: bool) -> list[str]:
        *lines, self._rest = (self._rest + self._decoder.decode(data, is_last)).split("\n")
        if self._rest and (is_last or len(self._rest) > _LINE_LENGTH_MAX):
            lines.append(self._rest)
            self._rest = ""
        return lines


class Reading:
    def __init__(self, pool: Pool, run: str, task: str | None, follow: bool) -> None:
        self._pool, self._run, self._task, self._follow = pool, run, task, follow
        self._lines: asyncio.Queue[Line | Exception | None] = asyncio.Queue(_LINES_MAX)
        # Logs that are not followed come one after the other.
        self._turns = asyncio.Semaphore(_ATTEMPTS_MAX if follow else 1)

    async def lines(self) -> AsyncGenerator[Line, None]:
        reader = asyncio.create_task(self._read_all())
        try:
            while isinstance(item := await self._lines.get(), Line):
                yield item
            if item:
                raise item
        finally:
            reader.cancel()
            await asyncio.wait([reader])

    async def _read_all(self) -> None:
        error: Exception | None = None
        try:
            async with asyncio.TaskGroup() as readers:
                async for attempt in self._attempts():
                    await self._turns.acquire()
                    readers.create_task(self._read_attempt(attempt))
        except ExceptionGroup as errors:
            error = errors
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        await self._lines.put(error)

    async def _attempts(self) -> AsyncGenerator[Line, None]:
        """Yields an empty line for each attempt, as soon as it has begun."""
        seen: set[Line] = set()
        pause_s = _PAUSE_S
        while True:
            run = await _runs.get(self._pool, self._run)
            async for task in _runs.tasks(self._pool, run.id, self._task, with_outputs=False):
                for attempt in task.attempts:
                    line = Line(task.name, task.index if task.array else None, attempt.number, "berth", "")
                    if attempt.HasField("started_ms") and line not in seen:
                        seen.add(line)
                        pause_s = _PAUSE_S
                        yield line
            if run.ended or not self._follow:
                return
            # The client asks less often about large runs, and about those in which nothing begins.
            await asyncio.sleep(pause_s * (1 + run.view.tasks // _runs.PAGE_SIZE))
            pause_s = min(1.1 * pause_s, _PAUSE_MAX_S)

    async def _read_attempt(self, attempt: Line) -> None:
        async with asyncio.TaskGroup() as streams:
            streams.create_task(self._read_stream(replace(attempt, stream="stdout")))
            streams.create_task(self._read_stream(replace(attempt, stream="stderr")))
        self._turns.release()

    async def _read_stream(self, line: Line) -> None:
        splitter = Splitter()
        async with aclosing(self._chunks(line)) as chunks:
            async for data, missing in chunks:
                for text in splitter.add(data, is_last=not data):
                    await self._lines.put(replace(line, text=text))
                if missing:
                    await self._lines.put(replace(line, stream="berth", text=f"{line.stream}: {missing}"))

    async def _chunks(self, of: Line) -> AsyncGenerator[tuple[bytes, str], None]:
        """Yields bytes, or why some are missing. The last item has no bytes."""
        stream = wire.LOG_STREAM_STDOUT if of.stream == "stdout" else wire.LOG_STREAM_STDERR
        request = wire.ReadLogsRequest(
            run=self._run,
            task=of.task,
            index=of.index,
            attempt=of.attempt,
            stream=stream,
            follow=self._follow,
        )
        failures, is_last_try = 0, not self._follow
        while True:
            began = monotonic()
            try:
                async with aclosing(self._pool.stream("Logs/Read", request, wire.LogChunk)) as chunks:
                    async for chunk in chunks:
                        request.offset = chunk.offset + len(chunk.data) + chunk.gap_bytes
                        if chunk.gap_bytes == _UNKNOWN_GAP:
                            yield b"", "some output may be missing here; how much is not known"
                        elif chunk.gap_bytes:
                            yield b"", f"{chunk.gap_bytes} bytes are no longer kept"
                        elif chunk.HasField("end"):
                            yield b"", ""
                            return
                        elif chunk.data:
                            yield chunk.data, ""
            except (LogsUnavailable, NotFound) as error:
                if is_last_try:
                    yield b"", str(error)
                    return
                # Nodes need a moment to find a new leader. A failure after a long time is another outage.
                failures = 1 if monotonic() - began > self._pool.timeout_s else failures + 1
                if failures * _PAUSE_S > self._pool.timeout_s:
                    failures, is_last_try = 0, not await self._is_running(of)
                await asyncio.sleep(_PAUSE_S)

    async def _is_running(self, of: Line) -> bool:
        async for task in _runs.tasks(self._pool, self._run, of.task, with_outputs=False):
            if task.index == (of.index or 0):
                return any(one.number == of.attempt and not one.HasField("ended_ms") for one in task.attempts)
        return False
