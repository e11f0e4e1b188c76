"""Reads runs and their tasks."""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress

from ._errors import NotFound
from ._pool import Pool
from ._views import Run, Status
from .v1 import runs_pb2 as wire
from .v1 import stubs

_log = logging.getLogger("berth")

_POLL_INTERVAL_S = 5.0
"""A partitioned server sends nothing on a watch, so the client also polls."""
_LAG_S = 0.05


async def get(pool: Pool, run: str) -> Run:
    return Run.from_view((await pool.call(stubs.Runs.Get, wire.GetRunRequest(run=run))).run)


async def tasks(
    pool: Pool, run: str, task: str | None, *, with_outputs: bool
) -> AsyncIterator[wire.TaskView]:
    request = wire.ListTasksRequest(run=run, task=task, with_outputs=with_outputs)
    async for page in pool.pages(stubs.Runs.ListTasks, request):
        for view in page.tasks:
            yield view


async def wait(pool: Pool, run: str) -> Run:
    """Waits for a run to finish."""
    changes = [change async for change in watch(pool, run)]
    return changes[-1]


async def watch(pool: Pool, run: str) -> AsyncGenerator[Run, None]:
    """Yields a run now and whenever its status has changed, until it finishes."""
    current = await get(pool, run)
    yield current

    while not current.ended:
        with suppress(TimeoutError):
            await asyncio.wait_for(_possible_change(pool, current), _POLL_INTERVAL_S)

        previous = current
        current = await get(pool, current.id)
        if current.status != previous.status:
            yield current


async def _possible_change(pool: Pool, run: Run) -> None:
    async with aclosing(pool.stream(stubs.Runs.Watch, wire.WatchRunsRequest(run=run.id))) as changes:
        async for change in changes:
            if change.event.kind == wire.RunEvent.KIND_RUN_ENDED:
                return
            # The start of a run has no event of its own, but it changes a step.
            if run.status == "waiting" and change.event.HasField("step"):
                return
            if change.HasField("snapshot") and Run.from_view(change.snapshot.run).status != run.status:
                # This server may be behind, and may not have seen the run's retry yet.
                return await asyncio.sleep(_LAG_S)


async def watch_all(pool: Pool, tenant: str, job: str) -> AsyncGenerator[Run, None]:
    """Yields the active runs, and then each run whose status has changed."""
    request = wire.WatchRunsRequest(tenant=tenant, job=job)
    active: dict[str, Status] = {}
    # The position of each run's latest snapshot. A reconnect restarts the snapshots at a new position.
    snapshot_positions: dict[str, object] = {}
    in_snapshots = True
    has_gap = False
    # Lists the runs whose end may not have been yielded.
    unseen = wire.ListRunsRequest(tenant=tenant, job=job)

    async def refresh(run_ids: list[str]) -> list[Run]:
        found = []
        for run_id in run_ids:
            try:
                found.append(await get(pool, run_id))
            except NotFound:
                _log.warning("run %s was deleted before the watch saw its result", run_id)
                del active[run_id]
        return found

    async def ended_in_gap(mark: wire.Mark) -> list[Run]:
        # Those that end after the mark follow as events.
        until = mark.time.ToMilliseconds()
        listing = wire.ListRunsRequest()
        listing.CopyFrom(unseen)
        views = [view async for page in pool.pages(stubs.Runs.List, listing) for view in page.runs]
        ended = [
            view for view in views if view.HasField("ended_at") and view.ended_at.ToMilliseconds() <= until
        ]
        return [
            Run.from_view(view) for view in sorted(ended, key=lambda view: view.ended_at.ToMilliseconds())
        ]

    async with aclosing(pool.stream(stubs.Runs.Watch, request)) as changes:
        async for change in changes:
            if change.HasField("mark"):
                request.after.CopyFrom(change.mark.as_of)
            elif change.HasField("event"):
                request.after.CopyFrom(change.event.id)

            runs: list[Run] = []
            if change.HasField("gap"):
                in_snapshots = has_gap = True
            elif change.HasField("snapshot"):
                snapshot_positions[change.snapshot.run.id] = change.snapshot.as_of
                runs = [Run.from_view(change.snapshot.run)]
            elif change.HasField("mark") and in_snapshots:
                # Only active runs have snapshots, so the others have finished.
                absent = [run_id for run_id in active if snapshot_positions.get(run_id) != change.mark.as_of]
                runs = await ended_in_gap(change.mark) if has_gap and unseen.HasField("since") else []
                listed = {run.id for run in runs}
                runs += await refresh([run_id for run_id in absent if run_id not in listed])
                snapshot_positions.clear()
                in_snapshots = has_gap = False
            elif change.event.HasField("run_view"):
                runs = [Run.from_view(change.event.run_view)]
            elif active.get(change.event.run) == "waiting":
                runs = await refresh([change.event.run])

            # Runs finish in the order of the cluster's time.
            if change.mark.HasField("time"):
                unseen.since.CopyFrom(change.mark.time)
            elif change.event.kind == wire.RunEvent.KIND_RUN_ENDED and change.event.HasField("time"):
                unseen.since.CopyFrom(change.event.time)

            # In all other cases, the event for the run's end is still to come.
            reports_end = change.HasField("mark") or change.event.kind == wire.RunEvent.KIND_RUN_ENDED
            for run in runs:
                if run.ended and reports_end:
                    active.pop(run.id, None)
                    yield run
                elif not run.ended and active.get(run.id) != run.status:
                    active[run.id] = run.status
                    yield run
