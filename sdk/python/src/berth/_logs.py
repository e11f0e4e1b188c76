"""Reads the logs of all attempts of a run. Yields each line exactly once, even across a failover.

`LogReader` polls the run for attempts (executions of its tasks), and starts a reader for the stdout and the
stderr of each. The readers feed one bounded queue, which `lines` drains. Each keeps its byte offset in its
request, so a stream that is reopened on another server continues where the last one broke off.
"""

import asyncio
import codecs
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass, replace
from time import monotonic
from typing import Literal

from . import _runs
from ._errors import LogsUnavailable, NotFound
from ._pool import PAGE_SIZE, Pool
from .v1 import logs_pb2 as wire
from .v1 import stubs
from .v1.runs_pb2 import TASK_STATE_ENDED

_ATTEMPTS_MAX = 32
"""Maximum number of attempts that are read concurrently."""
_LINES_MAX = 1000
"""Maximum number of buffered lines. Reading pauses when the buffer is full."""
_LINE_LENGTH_MAX = 1 << 16
_UNKNOWN_GAP = 1
"""Sentinel size for a gap of unknown size."""
_POLL_INTERVAL_S = 0.3
_POLL_INTERVAL_MAX_S = 3.0


@dataclass(frozen=True)
class LogLine:
    """A log line without its line break. Lines in the stream `berth` report missing output."""

    task: str
    index: int | None
    """`None` unless the task is an array."""
    attempt: int
    stream: Literal["stdout", "stderr", "berth"]
    text: str

    def __str__(self) -> str:
        index = "" if self.index is None else f"[{self.index}]"
        return f"{self.task}{index} | {self.text}"


class LineSplitter:
    """Splits chunks into lines. A chunk may end within a line or a character. Very long lines are split."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._partial = ""

    def add(self, data: bytes, *, is_last: bool) -> list[str]:
        text = self._partial + self._decoder.decode(data, is_last)
        *lines, self._partial = text.split("\n")
        if self._partial and (is_last or len(self._partial) > _LINE_LENGTH_MAX):
            lines.append(self._partial)
            self._partial = ""
        return lines


class LogReader:
    def __init__(self, pool: Pool, run: str, task: str | None, follow: bool) -> None:
        self._pool = pool
        self._run = run
        self._task = task
        self._follow = follow
        self._lines: asyncio.Queue[LogLine | Exception | None] = asyncio.Queue(_LINES_MAX)
        """The lines that have been read. The last item is an error, or `None` after a complete read."""
        # Without `follow`, read the attempts sequentially.
        self._slots = asyncio.Semaphore(_ATTEMPTS_MAX if follow else 1)

    async def lines(self) -> AsyncGenerator[LogLine, None]:
        reader = asyncio.create_task(self._read_all())
        try:
            while isinstance(item := await self._lines.get(), LogLine):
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
                    await self._slots.acquire()
                    readers.create_task(self._read_attempt(attempt))
        except ExceptionGroup as errors:
            error = errors

        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        await self._lines.put(error)

    async def _attempts(self) -> AsyncGenerator[LogLine, None]:
        """Yields an empty line to identify each attempt as soon as it starts."""
        seen: set[LogLine] = set()
        delay_s = _POLL_INTERVAL_S
        while True:
            run = await _runs.get(self._pool, self._run)
            # The first request has succeeded. From now on, wait through outages, even without `follow`.
            self._pool = self._pool.reconnecting()

            async for task in _runs.tasks(self._pool, run.id, self._task, with_outputs=False):
                for attempt in task.attempts:
                    line = LogLine(task.name, task.index if task.array else None, attempt.number, "berth", "")
                    if (run.view.compacted or attempt.HasField("started_at")) and line not in seen:
                        seen.add(line)
                        delay_s = _POLL_INTERVAL_S
                        yield line

            if run.ended or not self._follow:
                return

            # Poll less often for large runs and for runs in which nothing starts.
            await asyncio.sleep(delay_s * (1 + run.view.tasks // PAGE_SIZE))
            delay_s = min(1.1 * delay_s, _POLL_INTERVAL_MAX_S)

    async def _read_attempt(self, attempt: LogLine) -> None:
        async with asyncio.TaskGroup() as streams:
            streams.create_task(self._read_stream(replace(attempt, stream="stdout")))
            streams.create_task(self._read_stream(replace(attempt, stream="stderr")))
        self._slots.release()

    async def _read_stream(self, line: LogLine) -> None:
        splitter = LineSplitter()
        async with aclosing(self._chunks(line)) as chunks:
            async for data, missing in chunks:
                for text in splitter.add(data, is_last=not data):
                    await self._lines.put(replace(line, text=text))
                if missing:
                    await self._lines.put(replace(line, stream="berth", text=f"{line.stream}: {missing}"))

    async def _chunks(self, source: LogLine) -> AsyncGenerator[tuple[bytes, str], None]:
        """Yields data, or the reason why data is missing. The last item has no data."""
        stream = wire.LOG_STREAM_STDOUT if source.stream == "stdout" else wire.LOG_STREAM_STDERR
        request = wire.ReadLogsRequest(
            run=self._run,
            task=source.task,
            index=source.index,
            attempt=source.attempt,
            stream=stream,
            follow=self._follow,
        )

        failures = 0
        # While `is_final` is set, an unavailable log is reported as missing instead of being retried.
        is_final = not self._follow
        while True:
            started = monotonic()
            try:
                async with aclosing(self._pool.stream(stubs.Logs.Read, request)) as chunks:
                    async for chunk in chunks:
                        # The log exists, so a later failure is worth retrying even without `follow`.
                        is_final = False
                        request.offset = chunk.offset + len(chunk.data) + chunk.gap_bytes
                        if chunk.gap_bytes == _UNKNOWN_GAP:
                            yield b"", "an unknown amount of output may be missing here"
                        elif chunk.gap_bytes:
                            yield b"", f"{chunk.gap_bytes} bytes are no longer available"
                        elif chunk.HasField("end"):
                            yield b"", ""
                            return
                        elif chunk.data:
                            yield chunk.data, ""
            except (LogsUnavailable, NotFound) as error:
                if is_final:
                    yield b"", str(error)
                    return

                # Nodes need time to find a new leader. A failure after a long read counts as a new outage.
                failures = 1 if monotonic() - started > self._pool.timeout_s else failures + 1
                # The retries have lasted a whole timeout. Make the next failure final, unless the attempt is
                # being followed and still runs.
                if failures * _POLL_INTERVAL_S > self._pool.timeout_s:
                    failures = 0
                    is_final = not (self._follow and await self._is_running(source))
                await asyncio.sleep(_POLL_INTERVAL_S)

    async def _is_running(self, source: LogLine) -> bool:
        async for task in _runs.tasks(self._pool, self._run, source.task, with_outputs=False):
            if task.index == (source.index or 0) and task.state != TASK_STATE_ENDED:
                return any(a.number == source.attempt and not a.HasField("ended_at") for a in task.attempts)
        return False
