"""Reads runs and their tasks."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress

from ._pool import Pool
from ._views import Run
from .v1 import runs_pb2 as wire

PAGE_SIZE = 1000
_LOOK_EVERY_S = 5.0
"""A server that is cut off from the others says nothing on a watch. So the client also asks."""
_BEHIND_S = 0.05


async def get(pool: Pool, run: str) -> Run:
    return Run.of((await pool.call("Runs/Get", wire.GetRunRequest(run=run), wire.GetRunReply)).run)


async def tasks(
    pool: Pool, run: str, task: str | None, *, with_outputs: bool
) -> AsyncIterator[wire.TaskView]:
    request = wire.ListTasksRequest(run=run, task=task, with_outputs=with_outputs, page_size=PAGE_SIZE)
    while True:
        page = await pool.call("Runs/ListTasks", request, wire.ListTasksReply)
        for view in page.tasks:
            yield view
        if not page.next_page_token:
            return
        request.page_token = page.next_page_token


async def end(pool: Pool, run: str) -> Run:
    """Waits until a run is over."""
    while not (found := await get(pool, run)).ended:
        run = found.id
        with suppress(TimeoutError):
            await asyncio.wait_for(_watch(pool, run), _LOOK_EVERY_S)
    return found


async def _watch(pool: Pool, run: str) -> None:
    request = wire.WatchRunsRequest(run=run)
    async with aclosing(pool.stream("Runs/Watch", request, wire.WatchRunsReply)) as changes:
        async for change in changes:
            if change.event.kind == wire.RunEvent.KIND_RUN_ENDED:
                return
            if change.snapshot.run.state == wire.RUN_STATE_ENDED:
                # This server may not know yet that the run has begun again.
                return await asyncio.sleep(_BEHIND_S)
