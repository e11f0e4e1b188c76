"""The client for async programs. The plain client calls this one."""

import asyncio
import hashlib
import json
import os
import secrets
import warnings
from collections.abc import AsyncGenerator, Mapping, Sequence
from datetime import datetime
from typing import Any, Self

from . import _config, _folder, _runs
from ._errors import Error, Invalid, NotFound, OutcomeUnknown, RunFailed, SpecWarning
from ._logs import Line, Reading
from ._passing import RESULT
from ._pool import Pool, Reply
from ._spec import Job, Spec, as_text, for_servers
from ._views import Applied, Run, Task
from .v1 import jobs_pb2, runs_pb2, tokens_pb2
from .v1.errors_pb2 import SEVERITY_ERROR
from .v1.job_spec_pb2 import JobSpec

_Write = jobs_pb2.SubmitRequest | runs_pb2.CancelRunRequest | runs_pb2.RetryRunRequest


class AsyncClient:
    """A connection to a cluster, for one event loop. It goes on at another server when one fails.

    Without arguments it finds the cluster as the command line does. `tenant` owns jobs that name no other.
    `timeout` is the most seconds for one request, over all servers.

    A run is named by a `Run`, by its id, or by the first digits of that. Writes take any text as a `key`:
    for a day, the same request with the same key gets the first answer and changes nothing.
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
        self._pool = Pool(_config.find(servers, token, context), timeout)
        self._tenant = tenant or os.environ.get("BERTH_TENANT")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections. Runs go on."""
        self._pool.close()

    async def validate(self, spec: Spec | Job) -> None:
        """Raises `Invalid` with every mistake if the cluster would refuse the spec."""
        checked = await self._checked(spec)
        await _folder_parts(spec, checked.tenant)

    async def apply(self, spec: Spec | Job, *, key: str | None = None) -> Applied:
        """Registers a job, so that its schedule holds. Starts no run."""
        request = await self._submission(spec)
        reply = await self._write("Jobs/Submit", request, jobs_pb2.SubmitReply, key)
        return Applied(f"{request.tenant}/{request.job}", reply.version, reply.changed)

    async def start(
        self,
        job: Spec | Job | str,
        params: Mapping[str, object] | None = None,
        *,
        as_of: datetime | None = None,
        key: str | None = None,
    ) -> str:
        """Starts a run for the instant `as_of` or for now, and returns its id.

        `job` is a spec, which is also registered, or the name of a registered job: `NAME` or `TENANT/NAME`.
        A parameter that is `None` counts as not given.
        """
        given = {name: as_text(value) for name, value in (params or {}).items() if value is not None}
        request = await self._submission(job)
        request.start = True
        request.params.update(given)
        if as_of:
            request.as_of_ms = round(as_of.timestamp() * 1000)
        return (await self._write("Jobs/Submit", request, jobs_pb2.SubmitReply, key)).run

    async def wait(self, run: Run | str, *, timeout: float | None = None, check: bool = True) -> Run:
        """Waits for the end of a run. With `check`, raises `RunFailed` unless it has succeeded.

        After `timeout` seconds it raises `TimeoutError`, and the run goes on.
        """
        try:
            ended = await asyncio.wait_for(_runs.end(self._pool, _id(run)), timeout)
        except TimeoutError:
            raise TimeoutError(f"run {_id(run)} is not over after {timeout} s, and goes on") from None
        if check and ended.status != "succeeded":
            raise RunFailed(ended)
        return ended

    async def run(
        self, job: Spec | Job | str, params: Mapping[str, object] | None = None, *, key: str | None = None
    ) -> Run:
        """Starts a run and waits for its success: `start`, then `wait`.

        Once the run has started, it raises only `RunFailed` or `OutcomeUnknown`.
        """
        key = key or secrets.token_hex(16)
        run = await self.start(job, params, key=key)
        try:
            return await self.wait(run)
        except RunFailed:
            raise
        except Error as error:
            message = f"run {run} has started, but its end is not known; repeat the call with key={key!r}"
            raise OutcomeUnknown(message, key, run) from error

    async def get(self, run: Run | str) -> Run:
        """The run as it is now."""
        return await _runs.get(self._pool, _id(run))

    async def runs(self, job: str | None = None, *, active: bool = False) -> AsyncGenerator[Run, None]:
        """The runs of a job, or else of the tenant, newest first. With `active`, only those not over."""
        tenant, name = await self._named(job or "")
        request = runs_pb2.ListRunsRequest(tenant=tenant, job=name, active_only=active)
        while True:
            page = await self._pool.call("Runs/List", request, runs_pb2.ListRunsReply)
            for view in page.runs:
                yield Run.of(view)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    async def tasks(self, run: Run | str, task: str | None = None) -> list[Task]:
        """All tasks of a run, or all indexes of one."""
        return [Task.of(view) async for view in _runs.tasks(self._pool, _id(run), task, with_outputs=True)]

    async def outputs(self, run: Run | str, task: str) -> dict[str, list[str]]:
        """The values that a task has left, by key. Those of an array come in the order of its indexes."""
        outputs: dict[str, list[str]] = {}
        for one in await self.tasks(run, task):
            for key, values in one.outputs.items():
                outputs.setdefault(key, []).extend(values)
        return outputs

    async def result(self, run: Run | str, task: str) -> Any:
        """What the function of a task has returned; after `map`, a list."""
        step = next((step for step in (await self.get(run)).view.steps if step.name == task), None)
        values = (await self.outputs(run, task)).get(RESULT, [])
        if not step or step.state != runs_pb2.STEP_STATE_SUCCEEDED or len(values) != step.size:
            raise NotFound(f"`{task}` has no result: it has not succeeded, or it is no function")
        results = [json.loads(value) for value in values]
        return results if step.array else results[0]

    def logs(
        self, run: Run | str, task: str | None = None, *, follow: bool = False
    ) -> AsyncGenerator[Line, None]:
        """The lines of all attempts, of one task or of all. With `follow`, until the run is over."""
        return Reading(self._pool, _id(run), task, follow).lines()

    async def cancel(self, run: Run | str, *, key: str | None = None) -> None:
        """Asks a run to end. `wait` tells when it has."""
        await self._write(
            "Runs/Cancel", runs_pb2.CancelRunRequest(run=_id(run)), runs_pb2.CancelRunReply, key
        )

    async def retry(self, run: Run | str, *tasks: str, current: bool = False, key: str | None = None) -> None:
        """Repeats what has failed in a run that is over, and also `tasks` with all that comes after them.

        With `current`, the run goes on with the newest version of its job.
        """
        request = runs_pb2.RetryRunRequest(run=_id(run), current=current)
        getattr(request, "from").extend(tasks)
        await self._write("Runs/Retry", request, runs_pb2.RetryRunReply, key)

    async def _write(self, method: str, request: _Write, reply: type[Reply], key: str | None) -> Reply:
        key = key or secrets.token_hex(16)
        # People choose keys such as "nightly", and those of two tenants or runs must not meet.
        scope = request.tenant if isinstance(request, jobs_pb2.SubmitRequest) else f"{method}/{request.run}"
        request.key = hashlib.sha256(f"{scope}/{key}".encode()).digest()[:16]
        return await self._pool.call(method, request, reply, key)

    async def _usual_tenant(self) -> str:
        if not self._tenant:
            caller = await self._pool.call(
                "Tokens/WhoAmI", tokens_pb2.WhoAmIRequest(), tokens_pb2.WhoAmIReply
            )
            self._tenant = caller.tenant or "default"
        return self._tenant

    async def _named(self, job: str) -> tuple[str, str]:
        if job.endswith((".yaml", ".yml", ".json")):
            raise Invalid(f"a string is taken as a job name: for a file, write berth.Spec.read({job!r})")
        tenant, _, name = job.rpartition("/")
        return tenant or await self._usual_tenant(), name

    async def _submission(self, job: Spec | Job | str) -> jobs_pb2.SubmitRequest:
        if isinstance(job, str):
            tenant, name = await self._named(job)
            return jobs_pb2.SubmitRequest(tenant=tenant, job=name)
        spec = await self._checked(job)
        for part in await _folder_parts(job, spec.tenant):
            await self._pool.call("Jobs/Upload", part, jobs_pb2.UploadReply)
            spec.upload = part.name
        return jobs_pb2.SubmitRequest(tenant=spec.tenant, job=spec.name, spec=spec)

    async def _checked(self, spec: Spec | Job) -> JobSpec:
        text = jobs_pb2.ParseRequest(
            text=for_servers(spec), name=spec.name, tenant=await self._usual_tenant()
        )
        parsed = await self._pool.call("Jobs/Parse", text, jobs_pb2.ParseReply)
        if not parsed.HasField("spec"):
            raise Invalid(parsed.report, found=parsed.violations)
        request = jobs_pb2.ValidateRequest(spec=parsed.spec)
        found = (await self._pool.call("Jobs/Validate", request, jobs_pb2.ValidateReply)).violations
        report = "\n".join("; ".join(filter(None, [f"{one.path}: {one.message}", one.help])) for one in found)
        if any(one.severity == SEVERITY_ERROR for one in found):
            raise Invalid(report, found=found)
        for warning in filter(None, [parsed.report, report]):
            warnings.warn_explicit(warning, SpecWarning, spec.name, 0)
        return parsed.spec


async def _folder_parts(spec: Spec | Job, tenant: str) -> list[jobs_pb2.UploadRequest]:
    return await asyncio.to_thread(_folder.parts, spec.upload, tenant) if spec.upload else []


def _id(run: Run | str) -> str:
    return run.id if isinstance(run, Run) else run
