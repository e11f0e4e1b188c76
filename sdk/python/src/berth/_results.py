"""Reads the outputs of tasks and the return values of functions, including those in the blob store."""

import asyncio
from io import BytesIO
from typing import Any

from . import _blobs, _runs
from ._errors import Invalid, NotFound
from ._pool import Pool
from ._values import FILE_PREFIX, RESULT, CodecError, Decoder, archive, from_line
from ._views import Run, Task
from .v1.runs_pb2 import STEP_STATE_SKIPPED, STEP_STATE_SUCCEEDED


async def tasks(pool: Pool, run: str, name: str | None) -> list[Task]:
    found = [Task.from_view(view) async for view in _runs.tasks(pool, run, name, with_outputs=True)]
    large = [(task, key, output) for task in found for key, output in task.view.large_outputs.items()]
    if not large:
        return found

    tenant = (await _runs.get(pool, run)).tenant
    for task, key, output in large:
        pages = [await _blobs.read(pool, tenant, page) for page in output.pages]
        # Every value ends with a line break, so the last part is empty.
        task.outputs[key] = b"".join(pages).decode().split("\n")[:-1]
    return found


async def result(pool: Pool, run: Run, name: str, allow_pickle: bool) -> Any:
    missing = NotFound(f"`{name}` has no result: it did not succeed, or it is not a function task")
    step = next((step for step in run.view.steps if step.name == name), None)
    if not step or not (step.tolerated or step.state in (STEP_STATE_SUCCEEDED, STEP_STATE_SKIPPED)):
        raise missing

    views = _runs.tasks(pool, run.id, name, with_outputs=True)
    lines = [line async for view in views if RESULT in view.outputs for line in view.outputs[RESULT].values]
    if len(lines) != (step.succeeded if step.array else 1):
        raise missing

    try:
        values = [await _decode(pool, run.tenant, line, allow_pickle) for line in lines]
    except CodecError as error:
        raise Invalid(f"cannot read the result of `{name}`: {error}") from None
    return values if step.array else values[0]


async def _decode(pool: Pool, tenant: str, line: str, allow_pickle: bool) -> Any:
    if not line.startswith(FILE_PREFIX):
        return Decoder(allow_pickle).decode(from_line(line))
    content = await _blobs.read(pool, tenant, line.removeprefix(FILE_PREFIX))
    return await asyncio.to_thread(archive.read, BytesIO(content), allow_pickle)
