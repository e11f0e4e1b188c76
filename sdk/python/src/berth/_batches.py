"""The client's methods for batches (backfills and repairs), and for the lineage that repairs follow."""

import asyncio
import warnings
from collections.abc import AsyncGenerator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from typing import Literal, Self

from ._errors import BatchFailed, Invalid
from ._pool import Pool
from ._requests import POLL_INTERVAL_S, Requests, writing
from ._wire import encode_date, encode_params, enum_name, reject_empty, spell
from .v1 import batches_pb2, lineage_pb2, stubs
from .v1.batches_pb2 import BatchAction, BatchKind, BatchState, BatchView, DateState

_ENDED = ("succeeded", "failed", "cancelled")


@dataclass(frozen=True)
class Batch:
    """A snapshot of a backfill or a repair. The counts are of dates or windows. `view` is the API message."""

    id: int | None
    """`None` for a preview, and for a backfill that has no dates to run."""
    kind: str
    tenant: str
    job: str
    status: str
    """`running`, `waiting`, `paused`, `failed`, `succeeded`, `cancelled`, or `planned` without an `id`."""
    total: int
    succeeded: int
    failed: int
    params: dict[str, str]
    note: str
    """What the batch waits for, or what has failed. Empty in lists."""
    dates: dict[datetime, str]
    """The state of each logical date of a backfill, such as `pending`. Empty in lists."""
    view: BatchView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: BatchView) -> Self:
        return cls(
            id=view.id or None,
            kind=spell(BatchKind, view.kind),
            tenant=view.tenant,
            job=view.job,
            status=spell(BatchState, view.state),
            total=view.total,
            succeeded=view.succeeded,
            failed=view.failed,
            params=dict(view.params),
            note=view.note,
            dates={day.logical_date.ToDatetime(UTC): spell(DateState, day.state) for day in view.dates},
            view=view,
        )


class BatchMethods(Requests):
    async def backfill(
        self,
        job: str,
        start: date | str,
        end: date | str | None = None,
        params: Mapping[str, object] | None = None,
        *,
        mode: Literal["missing", "failed", "all"] = "missing",
        max_parallel: int = 1,
        newest_first: bool = False,
        downstream: bool = True,
        idempotency_key: str | None = None,
    ) -> Batch:
        """Starts to run a job for its scheduled times from `start` to `end`, which defaults to now.

        Both are inclusive, and written like `as_of` in `start`. `mode` selects the dates that never had a
        run, those without a success, or all. A warning names the dates that are left out.

            batch = client.wait_for_batch(client.backfill("sales", date(2027, 1, 1), params={"region": "eu"}))
        """
        with writing(idempotency_key):
            request = await self._select_dates(job, start, end, params, mode, newest_first)
            request.max_parallel = max_parallel
            request.no_downstream = not downstream
            reply = await self._write(stubs.Batches.Backfill, request, idempotency_key)

        for exclusion in reply.batch.exclusions:
            warnings.warn_explicit(exclusion, UserWarning, job, 0)
        return Batch.from_view(reply.batch)

    async def preview_backfill(
        self,
        job: str,
        start: date | str,
        end: date | str | None = None,
        params: Mapping[str, object] | None = None,
        *,
        mode: Literal["missing", "failed", "all"] = "missing",
        newest_first: bool = False,
    ) -> Batch:
        """Returns the dates that `backfill` would run, and changes nothing. See also `view.exclusions`."""
        request = await self._select_dates(job, start, end, params, mode, newest_first)
        request.dry_run = True
        reply = await self._pool.call(stubs.Batches.Backfill, request)
        return Batch.from_view(reply.batch)

    async def repair(
        self,
        job: str,
        window: str | None = None,
        *,
        only_stale: bool = False,
        max_parallel: int | None = None,
        idempotency_key: str | None = None,
    ) -> Batch:
        """Starts to rebuild a job's data and everything downstream. This method is unstable.

        `window` is one such as `2027-03-01`, or a range `FIRST..LAST`. Omit it for a table, or to rebuild all
        stale windows with `only_stale`.
        """
        with writing(idempotency_key):
            tenant, name = await self._split_name(job)
            request = batches_pb2.RepairRequest(
                tenant=tenant, job=name, window=window, only_stale=only_stale, max_parallel=max_parallel
            )
            reply = await self._write(stubs.Batches.Repair, request, idempotency_key)
        return Batch.from_view(reply.batch)

    async def preview_repair(self, job: str, window: str | None = None, *, only_stale: bool = False) -> Batch:
        """Returns what `repair` would rebuild, in `view.jobs`. This method is unstable."""
        tenant, name = await self._split_name(job)
        request = batches_pb2.PlanRepairRequest(tenant=tenant, job=name, window=window, only_stale=only_stale)
        reply = await self._pool.call(stubs.Batches.PlanRepair, request)
        return Batch.from_view(reply.batch)

    async def batch(self, batch: Batch | int) -> Batch:
        """Returns the current state of a backfill or a repair."""
        return await _get(self._pool, batch)

    async def batches(
        self, job: str | None = None, *, kind: Literal["backfill", "repair"] | None = None
    ) -> AsyncGenerator[Batch, None]:
        """Yields the backfills and repairs of a job or of the tenant, newest first."""
        tenant, name = (await self._default_tenant(), "") if job is None else await self._split_name(job)
        selected = None if kind is None else enum_name(BatchKind, kind)
        request = batches_pb2.ListBatchesRequest(tenant=tenant, job=name, kind=selected)
        async for page in self._pool.pages(stubs.Batches.List, request):
            for view in page.batches:
                yield Batch.from_view(view)

    async def pause_batch(self, batch: Batch | int, *, idempotency_key: str | None = None) -> Batch:
        """Keeps a batch from starting more runs."""
        return await self._control(batch, "pause", idempotency_key)

    async def resume_batch(self, batch: Batch | int, *, idempotency_key: str | None = None) -> Batch:
        """Resumes a paused or failed batch, and runs its failed dates or windows again."""
        return await self._control(batch, "resume", idempotency_key)

    async def cancel_batch(self, batch: Batch | int, *, idempotency_key: str | None = None) -> Batch:
        """Cancels a batch."""
        return await self._control(batch, "cancel", idempotency_key)

    async def wait_for_batch(
        self, batch: Batch | int, *, timeout: float | None = None, check: bool = True
    ) -> Batch:
        """Waits for a batch to end. With `check`, raises `BatchFailed` if it has failed or was cancelled.

        Raises `TimeoutError` after `timeout` seconds, without cancelling the batch.
        """
        if isinstance(batch, Batch) and batch.id is None:
            return batch

        pool = self._pool.reconnecting()
        async with asyncio.timeout(timeout):
            current = await _get(pool, batch)
            while current.status not in _ENDED:
                await asyncio.sleep(POLL_INTERVAL_S)
                current = await _get(pool, batch)

        if check and current.status != "succeeded":
            raise BatchFailed(current)
        return current

    async def datasets(self, tenant: str | None = None) -> AsyncGenerator[lineage_pb2.DatasetView, None]:
        """Yields the tenant's jobs that declare inputs or outputs. This method is unstable."""
        reject_empty(tenant=tenant)
        request = lineage_pb2.ListDatasetsRequest(tenant=tenant or await self._default_tenant())
        async for page in self._pool.pages(stubs.Lineage.ListDatasets, request):
            for view in page.datasets:
                yield view

    async def lineage(self, subject: str, window: str | None = None) -> lineage_pb2.TraceReply:
        """Returns what is upstream and downstream of a URI, a job or a run. This method is unstable."""
        request = lineage_pb2.TraceRequest(
            tenant=await self._default_tenant(), subject=subject, window=window
        )
        return await self._pool.call(stubs.Lineage.Trace, request)

    async def _select_dates(
        self,
        job: str,
        start: date | str,
        end: date | str | None,
        params: Mapping[str, object] | None,
        mode: str,
        newest_first: bool,
    ) -> batches_pb2.BackfillRequest:
        first = encode_date(start)
        last = None if end is None else encode_date(end)
        reject_empty(start=first, end=last)

        tenant, name = await self._split_name(job)
        request = batches_pb2.BackfillRequest(
            tenant=tenant,
            job=name,
            until=last,
            params=encode_params(params),
            mode=enum_name(batches_pb2.BackfillMode, mode),
            newest_first=newest_first,
        )
        setattr(request, "from", first)
        return request

    async def _control(self, batch: Batch | int, action: str, idempotency_key: str | None) -> Batch:
        request = batches_pb2.ControlBatchRequest(id=_id(batch), action=enum_name(BatchAction, action))
        with writing(idempotency_key):
            reply = await self._write(stubs.Batches.Control, request, idempotency_key)
        return Batch.from_view(reply.batch)


async def _get(pool: Pool, batch: Batch | int) -> Batch:
    reply = await pool.call(stubs.Batches.Get, batches_pb2.GetBatchRequest(id=_id(batch)))
    return Batch.from_view(reply.batch)


def _id(batch: Batch | int) -> int:
    number = batch.id if isinstance(batch, Batch) else batch
    if number is None:
        raise Invalid("this batch was never started, because it is a preview or has no dates")
    return number
