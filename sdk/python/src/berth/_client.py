"""The async client. The synchronous client wraps it."""

import asyncio
import hashlib
import os
import secrets
import sys
import warnings
from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import date, datetime
from typing import Any, Self

from . import _blobs, _config, _context, _pins, _results, _runs, _upload
from ._errors import (
    Conflict,
    Error,
    GraphError,
    Invalid,
    OutcomeUnknown,
    RunFailed,
    SpecWarning,
    Unavailable,
    UpdateFailed,
)
from ._logs import LogLine, LogReader
from ._pool import Pool, Reply
from ._rejections import errors_among
from ._spec import Job, Spec, as_text, resolved_text
from ._views import Applied, Calendar, Run, Service, Task
from .v1 import calendars_pb2, jobs_pb2, runs_pb2, semaphores_pb2, services_pb2, tokens_pb2
from .v1.errors_pb2 import SEVERITY_ERROR
from .v1.job_spec_pb2 import JobSpec
from .v1.types_pb2 import SKIP_REASON_ALREADY_SUCCEEDED

_SERVICE_POLL_INTERVAL_S = 0.3

_TenantRequest = (
    jobs_pb2.SubmitRequest
    | jobs_pb2.StopJobRequest
    | jobs_pb2.DeleteJobRequest
    | services_pb2.ScaleServiceRequest
    | services_pb2.RestartServiceRequest
    | services_pb2.PromoteServiceRequest
    | services_pb2.RollbackServiceRequest
    | calendars_pb2.SetCalendarRequest
    | calendars_pb2.DeleteCalendarRequest
    | semaphores_pb2.SetSemaphoreRequest
    | semaphores_pb2.DeleteSemaphoreRequest
)
_WriteRequest = (
    _TenantRequest | runs_pb2.CancelRunRequest | runs_pb2.RetryRunRequest | runs_pb2.ApprovalRequest
)


class AsyncClient:
    """An async connection to a cluster, bound to one event loop. Fails over between servers.

    Without arguments, it finds the cluster in the same way as the CLI. `tenant` is the default tenant for
    jobs. `timeout` limits each request, in seconds, including retries on other servers.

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
        tenant: str | None = None,
        timeout: float = 15,
    ) -> None:
        self._pool = Pool(_config.resolve(servers, token, context), timeout)
        self._tenant = tenant or os.environ.get("BERTH_TENANT")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections. Active runs are not affected."""
        self._pool.close()

    async def validate(self, spec: Spec | Job) -> None:
        """Raises `Invalid`, listing all errors, if the cluster would reject the spec."""
        await self._read_upload(spec, await self._parse_and_validate(spec))

    async def apply(self, spec: Spec | Job, *, idempotency_key: str | None = None) -> Applied:
        """Registers a job and activates its triggers, without starting a run.

        For a service, this starts an update. Pass the result to `wait_for_service`.
        """
        with _writing(idempotency_key):
            request = await self._prepare_submit(spec)
            reply = await self._write("Jobs/Submit", request, jobs_pb2.SubmitReply, idempotency_key)
        return Applied(f"{request.tenant}/{request.job}", reply.version, reply.changed)

    async def set_calendar(
        self,
        name: str,
        holidays: Iterable[date | str],
        *,
        weekdays: Sequence[str] = ("mon", "tue", "wed", "thu", "fri"),
        idempotency_key: str | None = None,
    ) -> None:
        """Creates or replaces a business calendar, and reschedules the jobs that use it."""
        with _writing(idempotency_key):
            tenant, name = await self._split_name(name)
            request = calendars_pb2.SetCalendarRequest(
                tenant=tenant, name=name, weekdays=weekdays, holidays=map(as_text, holidays)
            )
            await self._write("Calendars/Set", request, calendars_pb2.SetCalendarReply, idempotency_key)

    async def calendars(self) -> AsyncGenerator[Calendar, None]:
        """Yields the tenant's business calendars."""
        request = calendars_pb2.ListCalendarsRequest(tenant=await self._default_tenant())
        while True:
            page = await self._pool.call("Calendars/List", request, calendars_pb2.ListCalendarsReply)
            for view in page.calendars:
                holidays = [date.fromisoformat(day) for day in view.holidays]
                yield Calendar(view.tenant, view.name, list(view.weekdays), holidays)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    async def delete_calendar(self, name: str, *, idempotency_key: str | None = None) -> None:
        """Deletes a business calendar that no job uses."""
        with _writing(idempotency_key):
            tenant, name = await self._split_name(name)
            request = calendars_pb2.DeleteCalendarRequest(tenant=tenant, name=name)
            await self._write("Calendars/Delete", request, calendars_pb2.DeleteCalendarReply, idempotency_key)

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
        with _writing(idempotency_key):
            return await self._start(job, params, as_of, force, idempotency_key)

    async def wait(self, run: Run | str, *, timeout: float | None = None, check: bool = True) -> Run:
        """Waits for a run to finish. With `check`, raises `RunFailed` unless it succeeded.

        A run that was skipped because its logical date had already succeeded raises nothing.
        Raises `TimeoutError` after `timeout` seconds, without cancelling the run.
        """
        try:
            finished = await asyncio.wait_for(_runs.wait(self._pool.waiting_for_resume(), _id(run)), timeout)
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
        key = idempotency_key or secrets.token_hex(16)
        with _writing(idempotency_key):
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
        self, job: str | None = None, *, active: bool = False, selector: str | None = None
    ) -> AsyncGenerator[Run, None]:
        """Yields the runs of a job or of the tenant, newest first. With `active`, omits finished runs.

        `selector` keeps the runs of jobs whose labels match, such as `team=data,tier!=3`.
        """
        tenant, name = await self._split_name(job or "")
        request = runs_pb2.ListRunsRequest(tenant=tenant, job=name, active_only=active, selector=selector)
        while True:
            page = await self._pool.call("Runs/List", request, runs_pb2.ListRunsReply)
            for view in page.runs:
                yield Run.from_view(view)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    async def tasks(self, run: Run | str, task: str | None = None) -> list[Task]:
        """Returns the tasks of a run, optionally only those named `task`."""
        return await _results.tasks(self._pool, _id(run), task)

    async def outputs(self, run: Run | str, task: str) -> dict[str, list[str]]:
        """Returns a task's outputs by key. For an array, the values are in index order."""
        outputs: dict[str, list[str]] = {}
        for item in await self.tasks(run, task):
            for key, values in item.outputs.items():
                outputs.setdefault(key, []).extend(values)
        return outputs

    async def result(self, run: Run | str, task: str, *, allow_pickle: bool = False) -> Any:
        """Returns the return value of a task's function or, for `map`, a list of those that succeeded.

        A pickled result can run any code in this process, so it raises `Invalid` without `allow_pickle`.
        """
        return await _results.result(self._pool, await self.get(run), task, allow_pickle)

    def logs(
        self, run: Run | str, task: str | None = None, *, follow: bool = False
    ) -> AsyncGenerator[LogLine, None]:
        """Yields the log lines of one task or all tasks. With `follow`, continues until the run finishes."""
        pool = self._pool.waiting_for_resume() if follow else self._pool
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
        with _writing(idempotency_key):
            await self._write("Runs/Cancel", request, runs_pb2.CancelRunReply, idempotency_key)

    async def retry(
        self, run: Run | str, *tasks: str, current: bool = False, idempotency_key: str | None = None
    ) -> None:
        """Retries the failed tasks of a finished run, plus `tasks` and everything downstream of them.

        With `current`, the run uses the latest version of its job.
        """
        request = runs_pb2.RetryRunRequest(run=_id(run), current=current)
        getattr(request, "from").extend(tasks)
        with _writing(idempotency_key):
            await self._write("Runs/Retry", request, runs_pb2.RetryRunReply, idempotency_key)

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
        with _writing(idempotency_key):
            await self._write("Runs/Approve", request, runs_pb2.ApprovalReply, idempotency_key)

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
        with _writing(idempotency_key):
            await self._write("Runs/Reject", request, runs_pb2.ApprovalReply, idempotency_key)

    async def set_semaphore(self, name: str, permits: int, *, description: str | None = None) -> None:
        """Creates a semaphore (`NAME` or `TENANT/NAME`), or changes its number of permits."""
        with _writing():
            tenant, name = await self._split_name(name)
            request = semaphores_pb2.SetSemaphoreRequest(
                tenant=tenant, name=name, permits=permits, description=description
            )
            await self._write("Semaphores/Set", request, semaphores_pb2.SetSemaphoreReply, None)

    async def semaphores(self) -> list[semaphores_pb2.SemaphoreView]:
        """Returns the tenant's semaphores, with their holders."""
        tenant, _ = await self._split_name("")
        request = semaphores_pb2.ListSemaphoresRequest(tenant=tenant)
        views: list[semaphores_pb2.SemaphoreView] = []
        while True:
            page = await self._pool.call("Semaphores/List", request, semaphores_pb2.ListSemaphoresReply)
            views.extend(page.semaphores)
            if not page.next_page_token:
                return views
            request.page_token = page.next_page_token

    async def delete_semaphore(self, name: str) -> None:
        """Deletes a semaphore that no job uses."""
        with _writing():
            tenant, name = await self._split_name(name)
            request = semaphores_pb2.DeleteSemaphoreRequest(tenant=tenant, name=name)
            await self._write("Semaphores/Delete", request, semaphores_pb2.DeleteSemaphoreReply, None)

    async def service(self, name: str) -> Service:
        """Returns a service (`NAME` or `TENANT/NAME`) with its instances."""
        return await self._get_service(name, None)

    async def services(self, *, selector: str | None = None) -> AsyncGenerator[Service, None]:
        """Yields the tenant's services, without their instances. `selector` matches labels."""
        request = services_pb2.ListServicesRequest(tenant=await self._default_tenant(), selector=selector)
        while True:
            page = await self._pool.call("Services/List", request, services_pb2.ListServicesReply)
            for view in page.services:
                yield Service.from_view(view)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    async def wait_for_service(self, change: Applied | str, *, timeout: float | None = None) -> Service:
        """Waits for an update to finish or to reach its canaries. Given a name, waits for the instances.

        Raises `UpdateFailed` once a failed update is reverted or paused, and `Conflict` if a later change
        supersedes it. Raises `TimeoutError` after `timeout` seconds, without stopping the update.
        """
        name, version = (change.job, change.version) if isinstance(change, Applied) else (change, None)
        async with asyncio.timeout(timeout):
            while (service := await self._get_service(name, version)).view.outcome == "pending":
                await asyncio.sleep(_SERVICE_POLL_INTERVAL_S)
        if service.view.outcome == "superseded":
            raise Conflict(f"the update of {name} to version {version} was superseded by a later change")
        if service.view.outcome != "succeeded":
            raise UpdateFailed(service)
        return service

    async def scale_service(self, name: str, replicas: int) -> None:
        """Sets the number of instances, until a spec with different `replicas` is applied."""
        with _writing():
            tenant, name = await self._split_name(name)
            request = services_pb2.ScaleServiceRequest(tenant=tenant, name=name, replicas=replicas)
            await self._write("Services/Scale", request, services_pb2.ScaleServiceReply, None)

    async def restart_service(self, name: str, index: int | None = None) -> None:
        """Replaces one instance or all of them, within the disruption budget."""
        with _writing():
            tenant, name = await self._split_name(name)
            request = services_pb2.RestartServiceRequest(tenant=tenant, name=name, instance=index)
            await self._write("Services/Restart", request, services_pb2.RestartServiceReply, None)

    async def promote_service(self, name: str) -> Applied:
        """Continues an update beyond its canaries or after a pause, and returns it."""
        with _writing():
            service = await self.service(name)
            version = service.view.update.version
            request = services_pb2.PromoteServiceRequest(
                tenant=service.tenant, name=service.name, version=version
            )
            await self._write("Services/Promote", request, services_pb2.PromoteServiceReply, None)
        return Applied(f"{service.tenant}/{service.name}", version, False)

    async def rollback_service(self, name: str, version: int | None = None) -> Applied:
        """Starts an update to an earlier version, by default the last stable one, and returns it."""
        with _writing():
            service = await self.service(name)
            request = services_pb2.RollbackServiceRequest(
                tenant=service.tenant, name=service.name, version=version
            )
            reply = await self._write("Services/Rollback", request, services_pb2.RollbackServiceReply, None)
        return Applied(f"{service.tenant}/{service.name}", reply.version, reply.version != service.version)

    async def stop_service(self, name: str) -> None:
        """Stops all instances, until the service is applied again."""
        with _writing():
            service = await self.service(name)
            request = jobs_pb2.StopJobRequest(tenant=service.tenant, job=service.name)
            await self._write("Jobs/Stop", request, jobs_pb2.StopJobReply, None)

    async def delete_service(self, name: str, *, timeout: float | None = None) -> None:
        """Stops a service, waits for its instances to exit, and deletes it. Its volumes are kept."""
        with _writing():
            await self.stop_service(name)
            service = await self.wait_for_service(name, timeout=timeout)
            request = jobs_pb2.DeleteJobRequest(tenant=service.tenant, job=service.name)
            await self._write("Jobs/Delete", request, jobs_pb2.DeleteJobReply, None)

    async def _get_service(self, name: str, awaited_version: int | None) -> Service:
        tenant, name = await self._split_name(name)
        request = services_pb2.GetServiceRequest(tenant=tenant, name=name, awaited_version=awaited_version)
        reply = await self._pool.call("Services/Get", request, services_pb2.GetServiceReply)
        return Service.from_view(reply.service)

    async def _start(
        self,
        job: Spec | Job | str,
        params: Mapping[str, object] | None,
        as_of: date | datetime | str | None,
        force: bool,
        idempotency_key: str | None,
    ) -> str:
        formatted = {name: as_text(value) for name, value in (params or {}).items() if value is not None}
        request = await self._prepare_submit(job)
        request.start = True
        request.force = force
        request.params.update(formatted)
        if as_of:
            request.as_of = as_of if isinstance(as_of, str) else as_of.isoformat()

        reply = await self._write("Jobs/Submit", request, jobs_pb2.SubmitReply, idempotency_key)
        for note in reply.date_notes:
            warnings.warn_explicit(note, UserWarning, request.job, 0)
        if reply.triggers_inactive:
            print(f"warning: the triggers of `{request.job}` are inactive until `apply`", file=sys.stderr)
        return reply.run

    async def _write(
        self, method: str, request: _WriteRequest, reply: type[Reply], idempotency_key: str | None
    ) -> Reply:
        key = idempotency_key or secrets.token_hex(16)
        # Users choose keys such as "nightly", so scope them to avoid collisions between tenants or runs.
        scope = request.tenant if isinstance(request, _TenantRequest) else f"{method}/{request.run}"
        request.idempotency_key = hashlib.sha256(f"{scope}/{key}".encode()).digest()[:16]
        return await self._pool.call(method, request, reply, key)

    async def _default_tenant(self) -> str:
        if not self._tenant:
            caller = await self._pool.call(
                "Tokens/WhoAmI", tokens_pb2.WhoAmIRequest(), tokens_pb2.WhoAmIReply
            )
            self._tenant = caller.tenant or "default"
        return self._tenant

    async def _split_name(self, job: str) -> tuple[str, str]:
        if job.endswith((".yaml", ".yml", ".json")):
            raise Invalid(f"strings are job names; to load a file, use berth.Spec.read({job!r})")
        tenant, _, name = job.rpartition("/")
        return tenant or await self._default_tenant(), name

    async def _prepare_submit(self, job: Spec | Job | str) -> jobs_pb2.SubmitRequest:
        if isinstance(job, str):
            tenant, name = await self._split_name(job)
            return jobs_pb2.SubmitRequest(tenant=tenant, job=name)
        spec = await self._parse_and_validate(job)
        if upload := await self._read_upload(job, spec):
            spec.upload = await _blobs.upload(self._pool, spec.tenant, upload)
        return jobs_pb2.SubmitRequest(tenant=spec.tenant, job=spec.name, spec=spec)

    async def _read_upload(self, source: Spec | Job, spec: JobSpec) -> _upload.Upload | None:
        extra_files = {**source.extra_files} if isinstance(source, Job) else {}
        extra_files.update(await _pins.resolve(self._pool, spec, source.upload))
        if source.upload is None and not extra_files:
            return None
        upload = await asyncio.to_thread(_upload.Upload, source.upload, extra_files)
        if upload.description:
            print(upload.description, file=sys.stderr)
        return upload

    async def _parse_and_validate(self, spec: Spec | Job) -> JobSpec:
        text = jobs_pb2.ParseRequest(
            text=resolved_text(spec), name=spec.name, tenant=await self._default_tenant()
        )
        parsed = await self._pool.call("Jobs/Parse", text, jobs_pb2.ParseReply)
        if not parsed.HasField("spec"):
            raise Invalid(parsed.report, violations=errors_among(parsed.violations))
        request = jobs_pb2.ValidateRequest(spec=parsed.spec)
        violations = (await self._pool.call("Jobs/Validate", request, jobs_pb2.ValidateReply)).violations
        report = "\n".join("; ".join(filter(None, [f"{v.path}: {v.message}", v.help])) for v in violations)
        if any(v.severity == SEVERITY_ERROR for v in violations):
            raise Invalid(report, violations=errors_among(violations))
        for warning in filter(
            None, [*(spec.warnings if isinstance(spec, Job) else []), parsed.report, report]
        ):
            warnings.warn_explicit(warning, SpecWarning, spec.name, 0)
        return parsed.spec


@contextmanager
def _writing(key: str | None = None) -> Iterator[None]:
    """Encloses a write and the lookups before it. `key` is the caller's idempotency key."""
    # Checked before any request, because a connection error in a task would hide the remedy.
    if _context.defined_jobs is not None:
        raise GraphError(
            "tasks and the CLI import this module, and each import would repeat this request; "
            "move it under `if __name__ == '__main__':`"
        )
    try:
        yield
    except Unavailable as error:
        if not key:
            raise
        # An earlier call may have sent the same key, so only a leader can say that it had no effect.
        message = f"the request may have been applied earlier; retry with idempotency_key={key!r}\n{error}"
        raise OutcomeUnknown(message, key) from error


def _id(run: Run | str) -> str:
    return run.id if isinstance(run, Run) else run
