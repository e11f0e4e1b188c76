"""The async client. The synchronous client wraps it.

Each method builds a protobuf request and hands it to `Pool`, which retries and fails over between servers.
`_requests` describes how writes are sent. `_settings` and `_batches` have the methods for their subjects.
"""

import asyncio
import hashlib
import os
import re
import sys
import warnings
from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from datetime import date, datetime, timedelta
from secrets import token_hex
from typing import Any, Self

from . import _blobs, _config, _pins, _results, _runs, _upload
from ._batches import BatchMethods
from ._errors import (
    ConfigError,
    Conflict,
    Error,
    Invalid,
    OutcomeUnknown,
    RunFailed,
    SpecWarning,
    Unavailable,
    UpdateFailed,
)
from ._logs import LogLine, LogReader
from ._method import Reply, Request, StreamingMethod, UnaryMethod
from ._pool import Pool
from ._rejections import describe, errors_among
from ._requests import POLL_INTERVAL_S, writing
from ._settings import SettingsMethods
from ._spec import Job, Spec, as_text, spec_dir
from ._views import (
    Applied,
    Calendar,
    Emitted,
    Erasure,
    ErasurePreview,
    Event,
    JobInfo,
    Node,
    Run,
    Service,
    Task,
    Tenant,
    TokenInfo,
    Usage,
    Why,
)
from ._wire import (
    Amounts,
    as_list,
    encode_amounts,
    encode_date,
    encode_params,
    enum_name,
    reject_empty,
    require_timedelta,
    spell,
)
from .v1 import (
    calendars_pb2,
    events_pb2,
    jobs_pb2,
    nodes_pb2,
    notify_pb2,
    placement_pb2,
    runs_pb2,
    semaphores_pb2,
    services_pb2,
    stubs,
    tasks_pb2,
    tenants_pb2,
    tokens_pb2,
)
from .v1.errors_pb2 import SEVERITY_ERROR
from .v1.job_spec_pb2 import JobSpec
from .v1.types_pb2 import SKIP_REASON_ALREADY_SUCCEEDED, Role


class AsyncClient(SettingsMethods, BatchMethods):
    """An async connection to a cluster, bound to one event loop. Fails over between servers.

    Without arguments, it finds the cluster in the same way as the CLI. An empty argument is an error.
    `timeout` limits each request, in seconds, including retries on other servers. Once any server has
    answered, it does not limit waits, watches and logs, which reconnect until the caller stops them.

    `tenant` confines the client to that tenant and its descendants, as if its token belonged to it, and is
    the tenant of unqualified names. Without it, `BERTH_TENANT` has the same effect as on the CLI.

    An address that starts with `https://` is verified by its host name, against the CAs in `ca_file` or else
    the host's. Use it for an ingress that terminates TLS. Other addresses are verified by the token.

    Methods accept a run as a `Run`, an ID or a unique ID prefix. Writes accept any string as an
    `idempotency_key`: for one day, repeating a request with the same key returns the original response.
    Until a leader has answered, a write with your own key raises `OutcomeUnknown`, never `Unavailable`.
    """

    def __init__(
        self,
        servers: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        context: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        tenant: str | None = None,
        timeout: float = 15,
    ) -> None:
        if tenant is not None and not re.fullmatch(r"[!-~]+", tenant):
            raise ConfigError(f"`tenant` must be the name of a tenant, not {tenant!r}")

        self._pool = Pool(_config.resolve(servers, token, context, ca_file), timeout, tenant)
        self._is_confined = tenant is not None
        self._tenant_variable = None if tenant else _config.read_variable("BERTH_TENANT")
        self._chosen_tenant = tenant or self._tenant_variable or ""
        self._tenant = self._chosen_tenant

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections. Active runs are not affected."""
        self._pool.close()

    async def validate(self, spec: Spec | Job) -> None:
        """Raises `Invalid`, listing all errors, if the cluster would reject the spec."""
        parsed = await self._parse_and_validate(spec)
        await self._read_upload(spec, parsed)

    async def apply(self, spec: Spec | Job, *, idempotency_key: str | None = None) -> Applied:
        """Registers a job and activates its triggers, without starting a run.

        For a service, this starts an update. Pass the result to `wait_for_service`.
        """
        with writing(idempotency_key):
            request = await self._prepare_submit(spec)
            reply = await self._write(stubs.Jobs.Submit, request, idempotency_key)
        _warn_about_dates(reply, request.job)
        return Applied(f"{request.tenant}/{request.job}", reply.version, reply.changed)

    async def job(self, name: str) -> JobInfo:
        """Returns a registered job (`NAME` or `TENANT/NAME`). Its `view` includes the spec."""
        tenant, name = await self._split_name(name)
        request = jobs_pb2.GetJobRequest(tenant=tenant, job=name, with_spec=True)
        reply = await self._pool.call(stubs.Jobs.Get, request)
        return JobInfo.from_view(reply.job)

    async def jobs(
        self, tenant: str | None = None, *, selector: str | None = None
    ) -> AsyncGenerator[JobInfo, None]:
        """Yields the tenant's jobs. `selector` matches labels."""
        reject_empty(tenant=tenant, selector=selector)
        request = jobs_pb2.ListJobsRequest(tenant=tenant or await self._default_tenant(), selector=selector)
        async for page in self._pool.pages(stubs.Jobs.List, request):
            for view in page.jobs:
                yield JobInfo.from_view(view)

    async def pause_job(
        self, name: str, *, until: datetime | None = None, note: str = "", idempotency_key: str | None = None
    ) -> None:
        """Pauses a job's schedule. Active runs continue. A naive `until` is in local time."""
        with writing(idempotency_key):
            pause = jobs_pb2.Pause(note=note)
            if until:
                pause.until.FromDatetime(until.astimezone())

            tenant, name = await self._split_name(name)
            request = jobs_pb2.PauseJobRequest(tenant=tenant, job=name, pause=pause)
            await self._write(stubs.Jobs.Pause, request, idempotency_key)

    async def resume_job(self, name: str, *, idempotency_key: str | None = None) -> None:
        """Resumes a paused or stopped job."""
        with writing(idempotency_key):
            tenant, name = await self._split_name(name)
            request = jobs_pb2.PauseJobRequest(tenant=tenant, job=name, resume=True)
            await self._write(stubs.Jobs.Pause, request, idempotency_key)

    async def stop_job(self, name: str, *, idempotency_key: str | None = None) -> None:
        """Disables a job's schedule and cancels its active runs."""
        with writing(idempotency_key):
            tenant, name = await self._split_name(name)
            request = jobs_pb2.StopJobRequest(tenant=tenant, job=name)
            await self._write(stubs.Jobs.Stop, request, idempotency_key)

    async def dismiss_dates(
        self, name: str, *, start: str | None = None, end: str | None = None, stall: str | None = None
    ) -> int:
        """Gives up on a job's stalled dates, cancels their runs, and returns how many there were.

        `start` and `end` are inclusive days or times, such as "2027-03-10". `stall` selects one cause.
        """
        reject_empty(start=start, end=end, stall=stall)
        tenant, name = await self._split_name(name)
        request = jobs_pb2.DismissDatesRequest(tenant=tenant, job=name, until=end or "", stall=stall or "")
        setattr(request, "from", start or "")

        dates = 0
        while True:
            reply = await self._write(stubs.Jobs.Dismiss, request, None)
            dates += reply.dates
            if not reply.remaining:
                return dates

    async def delete_job(self, name: str, *, idempotency_key: str | None = None) -> None:
        """Deletes a job that has no active runs."""
        with writing(idempotency_key):
            tenant, name = await self._split_name(name)
            request = jobs_pb2.DeleteJobRequest(tenant=tenant, job=name)
            await self._write(stubs.Jobs.Delete, request, idempotency_key)

    async def rollback_job(self, name: str, version: int, *, idempotency_key: str | None = None) -> Applied:
        """Applies the spec of an earlier version as a new version."""
        with writing(idempotency_key):
            tenant, name = await self._split_name(name)
            request = jobs_pb2.RollbackJobRequest(tenant=tenant, job=name, version=version)
            reply = await self._write(stubs.Jobs.Rollback, request, idempotency_key)
        _warn_about_dates(reply, request.job)
        return Applied(f"{tenant}/{name}", reply.version, reply.changed)

    async def set_calendar(
        self,
        name: str,
        holidays: Iterable[date | str],
        *,
        weekdays: Sequence[str] | None = None,
        idempotency_key: str | None = None,
    ) -> None:
        """Creates a business calendar or replaces its holidays, and reschedules the jobs that use it.

        Without `weekdays`, a calendar keeps its working days, and a new one has `mon` to `fri`.
        """
        days = [enum_name(calendars_pb2.Weekday, day) for day in as_list(weekdays or ())]
        with writing(idempotency_key):
            tenant, name = await self._split_name(name)
            request = calendars_pb2.SetCalendarRequest(
                tenant=tenant, name=name, weekdays=days, holidays=map(as_text, holidays)
            )
            request.update_mask.paths.append("holidays" if weekdays is None else "*")
            await self._write(stubs.Calendars.Set, request, idempotency_key)

    async def calendars(self) -> AsyncGenerator[Calendar, None]:
        """Yields the tenant's business calendars."""
        request = calendars_pb2.ListCalendarsRequest(tenant=await self._default_tenant())
        async for page in self._pool.pages(stubs.Calendars.List, request):
            for view in page.calendars:
                holidays = [date.fromisoformat(day) for day in view.holidays]
                weekdays = [spell(calendars_pb2.Weekday, day) for day in view.weekdays]
                yield Calendar(view.tenant, view.name, weekdays, holidays)

    async def delete_calendar(self, name: str, *, idempotency_key: str | None = None) -> None:
        """Deletes a business calendar that no job uses."""
        with writing(idempotency_key):
            tenant, name = await self._split_name(name)
            request = calendars_pb2.DeleteCalendarRequest(tenant=tenant, name=name)
            await self._write(stubs.Calendars.Delete, request, idempotency_key)

    async def start(
        self,
        job: Spec | Job | str,
        params: Mapping[str, object] | None = None,
        *,
        as_of: date | datetime | str | None = None,
        force: bool = False,
        idempotency_key: str | None = None,
    ) -> str:
        """Starts a run with the logical date `as_of` (default: now), and returns its ID.

        `job` is either a spec, which is also registered (`Conflict` if that would replace a job that
        has been applied), or the name of a registered job (`NAME` or `TENANT/NAME`). Only `apply`
        activates a spec's triggers. Parameters set to `None` are omitted.

        A `date` or a number of days ago, such as `"1d"`, stands for that day's scheduled time. Days and naive
        times are in the job's time zone. A warning tells if the run does not count for a scheduled time.

        The run waits while the job is at its limit of concurrent runs, and, with `as_of` or `join: window`,
        until its upstream jobs have succeeded. With `force`, it waits only for its data inputs.
        """
        with writing(idempotency_key):
            return await self._start(job, params, as_of, force, idempotency_key)

    async def wait(self, run: Run | str, *, timeout: float | None = None, check: bool = True) -> Run:
        """Waits for a run to finish. With `check`, raises `RunFailed` unless it succeeded.

        A run that was skipped because its logical date had already succeeded raises nothing.
        Raises `TimeoutError` after `timeout` seconds, without cancelling the run.
        """
        try:
            finished = await asyncio.wait_for(_runs.wait(self._pool.reconnecting(), _id(run)), timeout)
        except TimeoutError:
            raise TimeoutError(f"run {_id(run)} is still active after {timeout} s") from None

        for step in finished.view.steps:
            if step.warning:
                print(f"warning: `{step.name}` {step.warning}", file=sys.stderr)

        is_redundant = finished.view.reason.skip == SKIP_REASON_ALREADY_SUCCEEDED
        if check and finished.status != "succeeded" and not is_redundant:
            raise RunFailed(finished)
        return finished

    async def run(
        self,
        job: Spec | Job | str,
        params: Mapping[str, object] | None = None,
        *,
        force: bool = False,
        idempotency_key: str | None = None,
    ) -> Run:
        """Starts a run and waits for it to succeed. Combines `start` and `wait`.

        Once the run has started, raises only `RunFailed` or `OutcomeUnknown`.
        """
        key = idempotency_key or token_hex(16)
        with writing(idempotency_key):
            run = await self._start(job, params, None, force, key)

        try:
            return await self.wait(run)
        except RunFailed:
            raise
        except Error as error:
            message = f"run {run} has started, but its result is unknown; retry with idempotency_key={key!r}"
            raise OutcomeUnknown(message, key, run) from error

    async def get(self, run: Run | str) -> Run:
        """Returns the current state of a run."""
        return await _runs.get(self._pool, _id(run))

    async def runs(
        self,
        job: str | None = None,
        *,
        active: bool = False,
        selector: str | None = None,
        all_tenants: bool = False,
    ) -> AsyncGenerator[Run, None]:
        """Yields the runs of a job or of the tenant, newest first. With `active`, omits finished runs.

        `selector` keeps the runs of jobs whose labels match, such as `team=data,tier!=3`.
        `all_tenants` covers every tenant that the token can see, such as its tenant's descendants.
        """
        reject_empty(selector=selector)
        tenant, name = await self._select_runs(job, all_tenants)
        request = runs_pb2.ListRunsRequest(tenant=tenant, job=name, active_only=active, selector=selector)
        async for page in self._pool.pages(stubs.Runs.List, request):
            for view in page.runs:
                yield Run.from_view(view)

    def watch(self, run: Run | str) -> AsyncGenerator[Run, None]:
        """Yields a run now and whenever its `status` changes, until it finishes. May skip a brief status."""
        return _runs.watch(self._pool.reconnecting(), _id(run))

    async def watch_runs(
        self, job: str | None = None, *, all_tenants: bool = False
    ) -> AsyncGenerator[Run, None]:
        """Yields the active runs of a job or of the tenant, and then each run whose `status` changes.

        Never ends. If the servers no longer have the changes that it missed, it lists the runs again, and
        yields those that have finished meanwhile. The end of a run can then be yielded twice.

        `all_tenants` covers every tenant that the token can see, including those that are created later.
        """
        tenant, name = await self._select_runs(job, all_tenants)
        async with aclosing(_runs.watch_all(self._pool.reconnecting(), tenant, name)) as runs:
            async for run in runs:
                yield run

    async def tasks(self, run: Run | str, task: str | None = None) -> list[Task]:
        """Returns the tasks of a run, optionally only those named `task`."""
        reject_empty(task=task)
        return await _results.tasks(self._pool, _id(run), task)

    async def why(self, run: Run | str, task: str | None = None) -> Why:
        """Explains why the tasks of a run are waiting, optionally only those named `task`."""
        reject_empty(task=task)
        request = placement_pb2.WhyRequest(run=_id(run), task=task)
        reply = await self._pool.call(stubs.Placement.Why, request)

        # Only its node knows why a task is still being prepared. The rest is useful without that.
        starting: dict[str, str] = {}
        with suppress(Error):
            usage = tasks_pb2.UsageRequest(run=_id(run), task=task)
            async for page in self._pool.pages(stubs.Tasks.Usage, usage):
                for view in page.tasks:
                    if not view.HasField("started_at") and view.progress.note:
                        starting.setdefault(view.task, view.progress.note)
        return Why.from_view(reply, starting)

    async def outputs(self, run: Run | str, task: str) -> dict[str, list[str]]:
        """Returns a task's outputs by key. For an array, the values are in index order."""
        outputs: dict[str, list[str]] = {}
        for item in _results.with_known_outputs(await self.tasks(run, task)):
            for key, values in item.outputs.items():
                outputs.setdefault(key, []).extend(values)
        return outputs

    async def output_file(self, run: Run | str, task: str, key: str, *, index: int | None = None) -> bytes:
        """Returns the contents of the file that a task has written as `KEY<PATH`.

        If the output has several values, as in an array, `index` selects one from the list in `outputs`.
        """
        found = await self.get(run)
        return await _results.output_file(self._pool, found.tenant, await self.tasks(found, task), key, index)

    async def result(self, run: Run | str, task: str, *, allow_pickle: bool = False) -> Any:
        """Returns the return value of a task's function or, for `map`, a list of those that succeeded.

        A pickled result can run any code in this process, so it raises `Invalid` without `allow_pickle`.
        """
        return await _results.result(self._pool, await self.get(run), task, allow_pickle)

    def logs(
        self, run: Run | str, task: str | None = None, *, follow: bool = False
    ) -> AsyncGenerator[LogLine, None]:
        """Yields the log lines of one task or all tasks. With `follow`, continues until the run finishes."""
        reject_empty(task=task)
        pool = self._pool.reconnecting() if follow else self._pool
        return LogReader(pool, _id(run), task, follow).lines()

    async def cancel(
        self,
        run: Run | str,
        *,
        skip_finally: bool = False,
        force: bool = False,
        idempotency_key: str | None = None,
    ) -> None:
        """Requests cancellation of a run. Use `wait` to wait until it has stopped.

        With `skip_finally`, the run's `finally` tasks do not run, and are stopped if they have started.
        `force` implies that, and kills the running tasks without waiting for their `stop_grace`.
        """
        request = runs_pb2.CancelRunRequest(run=_id(run), skip_finally=skip_finally, force=force)
        with writing(idempotency_key):
            await self._write(stubs.Runs.Cancel, request, idempotency_key)

    async def retry(
        self, run: Run | str, *tasks: str, current: bool = False, idempotency_key: str | None = None
    ) -> None:
        """Retries the failed tasks of a finished run, plus `tasks` and everything downstream of them.

        With `current`, the run uses the latest version of its job. A warning names the results that it keeps
        although their files, packages, image or child job may have changed.
        """
        request = runs_pb2.RetryRunRequest(run=_id(run), current=current)
        getattr(request, "from").extend(tasks)
        with writing(idempotency_key):
            reply = await self._write(stubs.Runs.Retry, request, idempotency_key)

        for warning in reply.warnings:
            warnings.warn_explicit(warning, UserWarning, reply.run, 0)

    async def mark_task(
        self,
        run: Run | str,
        task: str,
        *,
        succeeded: bool,
        note: str,
        outputs: dict[str, list[str]] | None = None,
        idempotency_key: str | None = None,
    ) -> None:
        """Marks a task of a finished run as succeeded or failed, and resumes its downstream tasks.

        `outputs` has the values of each key. Without it, tasks that read the marked one's outputs fail.
        """
        if any(isinstance(values, str) for values in (outputs or {}).values()):
            raise TypeError("each key of `outputs` needs a list of values")

        lines = [f"{key}={value}" for key, values in (outputs or {}).items() for value in values or [""]]
        request = runs_pb2.MarkTaskRequest(
            run=_id(run), task=task, succeeded=succeeded, note=note, outputs=lines
        )
        with writing(idempotency_key):
            await self._write(stubs.Runs.MarkTask, request, idempotency_key)

    async def approve(
        self,
        run: Run | str,
        task: str,
        *,
        index: int | None = None,
        comment: str = "",
        idempotency_key: str | None = None,
    ) -> None:
        """Approves a task that is waiting for approval. An array also needs `index`."""
        request = runs_pb2.ApprovalRequest(run=_id(run), task=task, index=index, comment=comment)
        with writing(idempotency_key):
            await self._write(stubs.Runs.Approve, request, idempotency_key)

    async def reject(
        self,
        run: Run | str,
        task: str,
        *,
        index: int | None = None,
        comment: str = "",
        idempotency_key: str | None = None,
    ) -> None:
        """Rejects a task that is waiting for approval, which fails it. An array also needs `index`."""
        request = runs_pb2.ApprovalRequest(run=_id(run), task=task, index=index, comment=comment)
        with writing(idempotency_key):
            await self._write(stubs.Runs.Reject, request, idempotency_key)

    async def emit(
        self,
        name: str,
        data: str = "",
        *,
        id: str | None = None,
        tenant: str | None = None,
        idempotency_key: str | None = None,
    ) -> Emitted:
        """Delivers an event to the tenant's jobs that subscribe to `name`. It is durable once this returns.

        `data` is one line of at most 4,096 bytes, and defaults to the ID. A job ignores an `id` that it has
        already received.
        """
        reject_empty(id=id, tenant=tenant)
        with writing(idempotency_key):
            tenant = tenant or await self._default_tenant()
            request = events_pb2.EmitRequest(tenant=tenant, name=name, id=id, data=data)
            reply = await self._write(stubs.Events.Emit, request, idempotency_key)
        return Emitted(reply.id, list(reply.jobs), list(reply.duplicates))

    async def events(self, job: str) -> AsyncGenerator[Event, None]:
        """Yields the most recent events of a job, newest first."""
        tenant, name = await self._split_name(job)
        request = events_pb2.ListEventsRequest(tenant=tenant, job=name)
        async for page in self._pool.pages(stubs.Events.List, request):
            for view in page.events:
                yield Event.from_view(view)

    async def set_semaphore(self, name: str, permits: int, *, description: str | None = None) -> None:
        """Creates a semaphore (`NAME` or `TENANT/NAME`), or changes its number of permits."""
        with writing():
            tenant, name = await self._split_name(name)
            request = semaphores_pb2.SetSemaphoreRequest(
                tenant=tenant, name=name, permits=permits, description=description
            )
            await self._write(stubs.Semaphores.Set, request, None)

    async def semaphores(self) -> list[semaphores_pb2.SemaphoreView]:
        """Returns the tenant's semaphores, with their holders."""
        request = semaphores_pb2.ListSemaphoresRequest(tenant=await self._default_tenant())
        views: list[semaphores_pb2.SemaphoreView] = []
        async for page in self._pool.pages(stubs.Semaphores.List, request):
            views.extend(page.semaphores)
        return views

    async def delete_semaphore(self, name: str) -> None:
        """Deletes a semaphore that no job uses."""
        with writing():
            tenant, name = await self._split_name(name)
            request = semaphores_pb2.DeleteSemaphoreRequest(tenant=tenant, name=name)
            await self._write(stubs.Semaphores.Delete, request, None)

    async def service(self, name: str) -> Service:
        """Returns a service (`NAME` or `TENANT/NAME`) with its instances."""
        return await self._get_service(self._pool, name, None)

    async def services(self, *, selector: str | None = None) -> AsyncGenerator[Service, None]:
        """Yields the tenant's services, without their instances. `selector` matches labels."""
        reject_empty(selector=selector)
        request = services_pb2.ListServicesRequest(tenant=await self._default_tenant(), selector=selector)
        async for page in self._pool.pages(stubs.Services.List, request):
            for view in page.services:
                yield Service.from_view(view)

    async def wait_for_service(self, change: Applied | str, *, timeout: float | None = None) -> Service:
        """Waits for an update to finish or to reach its canaries. Given a name, waits for the instances.

        Raises `UpdateFailed` once a failed update is reverted or paused, and `Conflict` if a later change
        supersedes it. Raises `TimeoutError` after `timeout` seconds, without stopping the update.
        """
        name, version = (change.job, change.version) if isinstance(change, Applied) else (change, None)
        pool = self._pool.reconnecting()
        async with asyncio.timeout(timeout):
            service = await self._get_service(pool, name, version)
            while service.view.outcome == services_pb2.SERVICE_OUTCOME_PENDING:
                await asyncio.sleep(POLL_INTERVAL_S)
                service = await self._get_service(pool, name, version)

        if service.view.outcome == services_pb2.SERVICE_OUTCOME_SUPERSEDED:
            raise Conflict(f"the update of {name} to version {version} was superseded by a later change")
        if service.view.outcome != services_pb2.SERVICE_OUTCOME_SUCCEEDED:
            raise UpdateFailed(service)
        return service

    async def scale_service(self, name: str, replicas: int) -> None:
        """Sets the number of instances, until a spec with different `replicas` is applied."""
        with writing():
            tenant, name = await self._split_name(name)
            request = services_pb2.ScaleServiceRequest(tenant=tenant, name=name, replicas=replicas)
            await self._write(stubs.Services.Scale, request, None)

    async def restart_service(self, name: str, index: int | None = None) -> None:
        """Replaces one instance or all of them, within the disruption budget."""
        with writing():
            tenant, name = await self._split_name(name)
            request = services_pb2.RestartServiceRequest(tenant=tenant, name=name, instance=index)
            await self._write(stubs.Services.Restart, request, None)

    async def promote_service(self, name: str) -> Applied:
        """Continues an update beyond its canaries or after a pause, and returns it."""
        with writing():
            service = await self.service(name)
            version = service.view.update.version
            request = services_pb2.PromoteServiceRequest(
                tenant=service.tenant, name=service.name, version=version
            )
            await self._write(stubs.Services.Promote, request, None)
        return Applied(f"{service.tenant}/{service.name}", version, False)

    async def rollback_service(self, name: str, version: int | None = None) -> Applied:
        """Starts an update to an earlier version, by default the last stable one, and returns it."""
        with writing():
            service = await self.service(name)
            request = services_pb2.RollbackServiceRequest(
                tenant=service.tenant, name=service.name, version=version
            )
            reply = await self._write(stubs.Services.Rollback, request, None)
        return Applied(f"{service.tenant}/{service.name}", reply.version, reply.version != service.version)

    async def stop_service(self, name: str) -> None:
        """Stops all instances, until the service is applied again."""
        with writing():
            service = await self.service(name)
            request = jobs_pb2.StopJobRequest(tenant=service.tenant, job=service.name)
            await self._write(stubs.Jobs.Stop, request, None)

    async def delete_service(self, name: str, *, timeout: float | None = None) -> None:
        """Stops a service, waits for its instances to exit, and deletes it. Its volumes are kept."""
        with writing():
            await self.stop_service(name)
            service = await self.wait_for_service(name, timeout=timeout)
            request = jobs_pb2.DeleteJobRequest(tenant=service.tenant, job=service.name)
            await self._write(stubs.Jobs.Delete, request, None)

    async def apply_tenant(
        self,
        name: str,
        *,
        parent: str | None = None,
        weight: float | None = None,
        guarantee: Amounts | None = None,
        limit: Amounts | None = None,
        max_running: int | None = None,
        max_queued: int | None = None,
        submissions_per_second: int | None = None,
        memory_overcommit: bool | None = None,
        notify: Sequence[notify_pb2.Notify] = (),
        clear: Sequence[str] = (),
        replace: bool = False,
        force: bool = False,
        idempotency_key: str | None = None,
    ) -> None:
        """Creates a tenant, or changes the given settings and resources and keeps the others.

        Amounts are written as in a spec: `limit={"cpu": 4, "memory": "8Gi"}`. `clear` resets settings or
        single resources, such as `max_running` or `limit.memory`. `replace` resets all that are not given.
        Memory needs a unit, so write a number of bytes as `f"{size}B"`.
        `force` allows limits below the current usage, and guarantees above the cluster's capacity.
        """
        reject_empty(parent=parent)
        spec = tenants_pb2.TenantSpec(
            name=name,
            parent=parent,
            weight=weight,
            guarantee=encode_amounts(guarantee),
            limit=encode_amounts(limit),
            max_running=max_running,
            max_queued=max_queued,
            submissions_per_second=submissions_per_second,
            notify=notify,
        )
        if memory_overcommit is not None:
            spec.memory_overcommit = memory_overcommit

        request = tenants_pb2.ApplyTenantsRequest(tenants=[spec], force=force)
        if replace:
            request.update_mask.paths.append("*")
        elif clear:
            # An explicit mask changes exactly the listed paths, and resets those that have no value.
            request.update_mask.paths.extend([*_present_paths(spec), *as_list(clear)])

        with writing(idempotency_key):
            await self._write(stubs.Tenants.Apply, request, idempotency_key)

    async def tenant(self, name: str | None = None) -> Tenant:
        """Returns a tenant, by default the client's."""
        reject_empty(name=name)
        request = tenants_pb2.GetTenantRequest(name=name or await self._default_tenant())
        reply = await self._pool.call(stubs.Tenants.Get, request)
        return Tenant.from_view(reply.tenant)

    async def tenants(self) -> AsyncGenerator[Tenant, None]:
        """Yields the tenants that the caller can see."""
        request = tenants_pb2.ListTenantsRequest()
        async for page in self._pool.pages(stubs.Tenants.List, request):
            for view in page.tenants:
                yield Tenant.from_view(view)

    async def delete_tenant(self, name: str, *, idempotency_key: str | None = None) -> None:
        """Deletes a tenant that has no children, jobs, volumes, secrets or tokens, and erases its history."""
        request = tenants_pb2.DeleteTenantRequest(name=name)
        with writing(idempotency_key):
            await self._write(stubs.Tenants.Delete, request, idempotency_key)

    async def preview_erasure(self, name: str, *, subtree: bool = False) -> ErasurePreview:
        """Returns what `erase_tenant` would delete, and changes nothing."""
        request = tenants_pb2.EraseTenantRequest(name=name, subtree=subtree, dry_run=True)
        reply = await self._pool.call(stubs.Tenants.Erase, request)
        if reply.warning:
            warnings.warn_explicit(reply.warning, UserWarning, name, 0)
        return ErasurePreview(reply.id, list(reply.tenants), reply.contents)

    async def erase_tenant(
        self, name: str, *, subtree: bool = False, id: str | None = None, idempotency_key: str | None = None
    ) -> None:
        """Starts to stop a tenant's work and delete its data. This cannot be undone. See `wait_for_erasure`.

        A tenant with children requires `subtree`, which erases them too. With `id`, the request fails if the
        name has passed to another tenant.
        """
        reject_empty(id=id)
        request = tenants_pb2.EraseTenantRequest(name=name, subtree=subtree, id=id)
        with writing(idempotency_key):
            reply = await self._write(stubs.Tenants.Erase, request, idempotency_key)
        if reply.warning:
            warnings.warn_explicit(reply.warning, UserWarning, name, 0)

    async def erasure(self, name: str) -> Erasure:
        """Returns the progress of erasing the last deleted tenant with this name."""
        return await _get_erasure(self._pool, name)

    async def erasures(self) -> AsyncGenerator[Erasure, None]:
        """Yields the erasures of all deleted tenants that the caller can see, including complete ones."""
        request = tenants_pb2.ListErasuresRequest()
        async for page in self._pool.pages(stubs.Tenants.ListErasures, request):
            for view in page.erasures:
                yield Erasure.from_view(view)

    async def wait_for_erasure(self, name: str, *, timeout: float | None = None) -> Erasure:
        """Waits until every server and node has erased a tenant, including those that are down.

        Raises `TimeoutError` after `timeout` seconds, without stopping the erasure.
        """
        pool = self._pool.reconnecting()
        async with asyncio.timeout(timeout):
            erasure = await _get_erasure(pool, name)
            while not erasure.complete:
                await asyncio.sleep(POLL_INTERVAL_S)
                erasure = await _get_erasure(pool, name)
        return erasure

    async def release_tenant_name(self, name: str, *, idempotency_key: str | None = None) -> None:
        """Allows a new tenant to take a deleted tenant's name. Only an operator may do this.

        Warns that the new tenant gets whatever node policies, host paths and external stores grant by name.
        """
        request = tenants_pb2.ReleaseTenantNameRequest(name=name)
        with writing(idempotency_key):
            reply = await self._write(stubs.Tenants.ReleaseName, request, idempotency_key)
        warnings.warn_explicit(reply.warning, UserWarning, name, 0)

    async def usage(
        self, tenant: str | None = None, *, first_day: date | None = None, last_day: date | None = None
    ) -> AsyncGenerator[Usage, None]:
        """Yields the daily usage of a tenant and its descendants, or of all visible tenants, even if deleted.

        Days are in UTC and inclusive, and default to the last seven. A day without usage has no row.
        Raises `Invalid` if the range begins before the last 100 days.
        """
        reject_empty(tenant=tenant)
        request = tenants_pb2.TenantUsageRequest(
            tenant=tenant, first_day=str(first_day or ""), last_day=str(last_day or "")
        )
        async for page in self._pool.pages(stubs.Tenants.Usage, request):
            for view in page.rows:
                yield Usage.from_view(view)

    async def create_token(
        self, name: str, role: str, *, lifetime: timedelta | None = None, cluster_wide: bool = False
    ) -> str:
        """Creates a token, and returns it. The servers store only its hash.

        `name` is `TENANT/NAME`, or `/NAME` with `cluster_wide`. `NAME` belongs to the client's `tenant`
        or `BERTH_TENANT`, and is cluster-wide if neither is set. `role` is `viewer`, `submitter`, `admin`
        or `operator`. After `OutcomeUnknown`, revoke the token and create it again.
        """
        if name.startswith("/") != cluster_wide:
            raise Invalid(f"invalid name {name!r}: `/NAME` and `cluster_wide=True` are valid only together")

        tenant, short_name = self._split_token_name(name)
        secret = f"berth_{token_hex(32)}"
        request = tokens_pb2.CreateTokenRequest(
            tenant=tenant,
            name=short_name,
            role=enum_name(Role, role),
            hash=hashlib.sha256(secret.encode()).digest()[:16],
        )
        if lifetime is not None:
            request.lifetime.FromTimedelta(require_timedelta("lifetime", lifetime))

        try:
            with writing():
                reply = await self._write(stubs.Tokens.Create, request, None)
        except OutcomeUnknown as error:
            raise OutcomeUnknown(f"the token `{name}` may exist; revoke it and create it again") from error
        return f"{secret}.{reply.ca_fingerprint}" if reply.ca_fingerprint else secret

    async def tokens(self, tenant: str | None = None) -> AsyncGenerator[TokenInfo, None]:
        """Yields the tokens of a tenant, or all that the caller can see."""
        reject_empty(tenant=tenant)
        request = tokens_pb2.ListTokensRequest(tenant=tenant)
        async for page in self._pool.pages(stubs.Tokens.List, request):
            for view in page.tokens:
                yield TokenInfo.from_view(view)

    async def revoke_token(
        self, name: str, *, keep_created: bool = False, idempotency_key: str | None = None
    ) -> list[str]:
        """Revokes a token and, without `keep_created`, those created with it, whose names it returns."""
        tenant, name = self._split_token_name(name)
        request = tokens_pb2.RevokeTokenRequest(tenant=tenant, name=name, keep_created=keep_created)
        with writing(idempotency_key):
            reply = await self._write(stubs.Tokens.Revoke, request, idempotency_key)
        return list(reply.also_revoked)

    async def node(self, name: str) -> Node:
        """Returns a node."""
        reply = await self._pool.call(stubs.Nodes.Get, nodes_pb2.GetNodeRequest(name=name))
        return Node.from_view(reply.node)

    async def nodes(self) -> AsyncGenerator[Node, None]:
        """Yields all nodes."""
        request = nodes_pb2.ListNodesRequest()
        async for page in self._pool.pages(stubs.Nodes.List, request):
            for view in page.nodes:
                yield Node.from_view(view)

    async def drain_node(
        self,
        name: str,
        *,
        stop_after: timedelta | None = None,
        force: bool = False,
        idempotency_key: str | None = None,
    ) -> None:
        """Starts to drain a node. Its tasks may finish, or are stopped after `stop_after`.

        `force` kills them without their `stop_grace`: after `stop_after`, or else immediately.
        """
        request = nodes_pb2.DrainNodeRequest(name=name, force=force)
        if stop_after is not None:
            request.stop_after.FromTimedelta(require_timedelta("stop_after", stop_after))

        with writing(idempotency_key):
            await self._write(stubs.Nodes.Drain, request, idempotency_key)

    async def undrain_node(self, name: str, *, idempotency_key: str | None = None) -> None:
        """Lets a node accept tasks again."""
        request = nodes_pb2.UndrainNodeRequest(name=name)
        with writing(idempotency_key):
            await self._write(stubs.Nodes.Undrain, request, idempotency_key)

    async def remove_node(self, name: str, *, dead: bool = False, idempotency_key: str | None = None) -> None:
        """Removes an empty node that is lost or drained. `dead` declares that its host runs nothing."""
        request = nodes_pb2.RemoveNodeRequest(name=name, dead=dead)
        with writing(idempotency_key):
            await self._write(stubs.Nodes.Remove, request, idempotency_key)

    async def call(
        self, method: UnaryMethod[Request, Reply], request: Request, *, idempotency_key: str | None = None
    ) -> Reply:
        """Calls any method of `berth.v1.stubs`, with failover. Adds an idempotency key if there is none.

        An unset tenant has the API's default, not the client's. `Keys.RotateAuthority`,
        `Keys.RotateSecretsKey` and `Events.EmitSigned` take no key, so they are sent once, and
        raise `OutcomeUnknown` if the response is lost.
        """
        # `None` means that the request has no such field, and empty bytes that the caller has not set it.
        own_key: bytes | None = getattr(request, "idempotency_key", None)
        if own_key is None:
            if idempotency_key:
                raise Invalid(f"{method.name} takes no idempotency key")
            return await self._pool.call(method, request)

        if own_key and idempotency_key:
            raise Invalid("the request already has an idempotency key; omit the argument `idempotency_key`")

        if own_key:
            try:
                with writing():
                    return await self._pool.call(method, request, own_key.hex())
            except (OutcomeUnknown, Unavailable) as error:
                # The argument `idempotency_key` is hashed, so no value of it reproduces this key.
                message = "the request may have been applied; send the same request again, with the same key"
                cause = error if isinstance(error, Unavailable) else None
                raise OutcomeUnknown(message) from cause

        with writing(idempotency_key):
            return await self._write(method, request, idempotency_key)

    def stream(
        self, method: StreamingMethod[Request, Reply], request: Request
    ) -> AsyncGenerator[Reply, None]:
        """Yields the responses of a streaming method of `berth.v1.stubs`.

        Unlike `logs` and `watch`, it cannot resume, so it raises `Unavailable` if the stream breaks.
        """
        return self._pool.stream_once(method, request)

    async def _get_service(self, pool: Pool, name: str, awaited_version: int | None) -> Service:
        tenant, name = await self._split_name(name)
        request = services_pb2.GetServiceRequest(tenant=tenant, name=name, awaited_version=awaited_version)
        reply = await pool.call(stubs.Services.Get, request)
        return Service.from_view(reply.service)

    async def _start(
        self,
        job: Spec | Job | str,
        params: Mapping[str, object] | None,
        as_of: date | datetime | str | None,
        force: bool,
        idempotency_key: str | None,
    ) -> str:
        formatted = encode_params(params)
        request = await self._prepare_submit(job)
        request.start = True
        request.force = force
        request.params.update(formatted)
        if as_of:
            request.as_of = encode_date(as_of)

        reply = await self._write(stubs.Jobs.Submit, request, idempotency_key)
        _warn_about_dates(reply, request.job)
        if reply.triggers_inactive:
            print(f"warning: the triggers of `{request.job}` are inactive until `apply`", file=sys.stderr)
        return reply.run

    def _split_token_name(self, name: str) -> tuple[str, str]:
        tenant, slash, short_name = name.rpartition("/")
        return (tenant if slash else self._chosen_tenant), short_name

    async def _select_runs(self, job: str | None, all_tenants: bool) -> tuple[str, str]:
        if job is None:
            return ("" if all_tenants else await self._default_tenant()), ""
        if all_tenants:
            raise Invalid("a job belongs to one tenant; pass either `job` or `all_tenants`")
        return await self._split_name(job)

    async def _prepare_submit(self, job: Spec | Job | str) -> jobs_pb2.SubmitRequest:
        if isinstance(job, str):
            tenant, name = await self._split_name(job)
            return jobs_pb2.SubmitRequest(tenant=tenant, job=name)

        spec = await self._parse_and_validate(job)
        if upload := await self._read_upload(job, spec):
            spec.upload = await _blobs.upload(self._pool, spec.tenant, upload)
        return jobs_pb2.SubmitRequest(tenant=spec.tenant, job=spec.name, spec=spec)

    async def _read_upload(self, source: Spec | Job, spec: JobSpec) -> _upload.Upload | None:
        if source.upload and source.data:
            raise Invalid(f"`{source.name}` uploads the project of its functions, so it cannot upload `data`")

        if source.data and any(task.HasField("python") for task in spec.tasks):
            raise Invalid(
                f"`{source.name}` cannot have both `data` and a `python` task, which would install and "
                "import what the data contains; use `exec` or `container`"
            )

        # Resolving runs the packages' build code with this process's credentials (`docs/design/python.md`).
        extra_files = {} if isinstance(source, Spec) else {**source.extra_files}
        if source.upload or (isinstance(source, Job) and not self._is_confined):
            extra_files.update(await _pins.resolve(self._pool, spec, source.upload))
        else:
            _pins.warn_if_unpinned(spec)

        directory = source.upload or source.data
        if directory is None and not extra_files:
            return None

        upload = await asyncio.to_thread(_upload.Upload, directory, extra_files, is_data=bool(source.data))
        if upload.description:
            print(upload.description, file=sys.stderr)
        return upload

    async def _parse_and_validate(self, spec: Spec | Job) -> JobSpec:
        text = jobs_pb2.ParseRequest(
            text=spec.text, name=spec.name, tenant=await self._default_tenant(), spec_dir=spec_dir(spec)
        )
        parsed = await self._pool.call(stubs.Jobs.Parse, text)
        if isinstance(spec, Job):
            parsed.report = describe(parsed.violations, spec)
        if not parsed.HasField("spec"):
            raise Invalid(parsed.report, violations=errors_among(parsed.violations))

        if self._tenant_variable not in (None, parsed.spec.tenant):
            raise Invalid(
                f"{spec.name} specifies tenant {parsed.spec.tenant}, but BERTH_TENANT is "
                f"{self._tenant_variable}; unset it, or remove `tenant` from the spec"
            )

        request = jobs_pb2.ValidateRequest(spec=parsed.spec)
        violations = (await self._pool.call(stubs.Jobs.Validate, request)).violations
        report = describe(violations, spec, [task.name for task in parsed.spec.tasks])
        if any(v.severity == SEVERITY_ERROR for v in violations):
            raise Invalid(report, violations=errors_among(violations))

        of_code = spec.warnings if isinstance(spec, Job) else []
        for warning in filter(None, [*of_code, parsed.report, report]):
            warnings.warn_explicit(warning, SpecWarning, spec.name, 0)
        return parsed.spec


def _warn_about_dates(reply: jobs_pb2.SubmitReply, job: str) -> None:
    for note in reply.date_notes:
        warnings.warn_explicit(note, UserWarning, job, 0)


async def _get_erasure(pool: Pool, name: str) -> Erasure:
    reply = await pool.call(stubs.Tenants.GetErasure, tenants_pb2.GetErasureRequest(name=name))
    return Erasure.from_view(reply.erasure)


def _present_paths(spec: tenants_pb2.TenantSpec) -> Iterator[str]:
    """Yields the update mask's paths for the fields and map keys that are set."""
    for field, value in spec.ListFields():
        if isinstance(value, Mapping):
            yield from (f"{field.name}.{key}" for key in value)
        else:
            yield field.name


def _id(run: Run | str) -> str:
    if isinstance(run, Run):
        return run.id
    if not run:
        raise Invalid(f"invalid run {run!r}: expected a `Run`, an ID or a prefix of an ID")
    return run
