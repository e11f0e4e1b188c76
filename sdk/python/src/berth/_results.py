"""Reads the outputs of tasks and the return values of functions, including those in the blob store."""

import asyncio
from io import BytesIO
from typing import Any

from . import _blobs, _runs
from ._errors import Invalid, NotFound
from ._pool import Pool
from ._values import FILE_PREFIX, RESULT, UNSTORED, CodecError, Decoder, archive, from_line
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


def with_known_outputs(writers: list[Task]) -> list[Task]:
    """Returns `writers`, unless combining their outputs would leave out those of a marked task."""
    for task in writers:
        if task.view.outputs_unknown:
            name = f"{task.name}[{task.index}]" if task.view.array else task.name
            raise Invalid(f"the outputs of task `{name}` are unknown, because it was marked as succeeded")
    return writers


async def output_file(pool: Pool, tenant: str, writers: list[Task], key: str, index: int | None) -> bytes:
    values = [(task, value) for task in with_known_outputs(writers) for value in task.outputs.get(key, [])]
    if not values:
        raise NotFound(f"the task has no output `{key}`")
    if index is None and len(values) > 1:
        raise Invalid(f"the output `{key}` has {len(values)} values; select one with `index`")
    if index is not None and not -len(values) <= index < len(values):
        raise NotFound(f"the output `{key}` has no value at index {index}")

    # A task can write text that looks like a file, and so name any blob of its tenant.
    task, value = values[index or 0]
    digest = value.removeprefix(FILE_PREFIX)
    if digest == value or digest not in task.view.output_files:
        raise Invalid(f"the output `{key}` is text; read it with `outputs`, or write a file as `{key}<PATH`")
    return await _blobs.read(pool, tenant, digest)


async def result(pool: Pool, run: Run, name: str, allow_pickle: bool) -> Any:
    missing = NotFound(f"`{name}` has no result: it did not succeed, or it is not a function task")
    step = next((step for step in run.view.steps if step.name == name), None)
    if not step or not (step.tolerated or step.state in (STEP_STATE_SUCCEEDED, STEP_STATE_SKIPPED)):
        raise missing

    views = [view async for view in _runs.tasks(pool, run.id, name, with_outputs=True)]
    if any(UNSTORED in view.outputs for view in views):
        raise NotFound(f"`{name}` has no result: its value could not be stored, and its log has the reason")

    lines = [line for view in views if RESULT in view.outputs for line in view.outputs[RESULT].values]
    if len(lines) != (step.succeeded if step.array else 1) or any(view.outputs_unknown for view in views):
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
