"""Resolves the dependencies of a spec's `python` tasks, as the CLI's `spec_file/pins.rs` does."""

import asyncio
import hashlib
import warnings
from contextlib import suppress
from pathlib import Path

from . import _blobs, _dependencies
from ._dependencies import Declaration, DependencyError
from ._errors import Invalid, NotFound, SpecWarning
from ._pool import Pool
from .v1 import jobs_pb2, stubs
from .v1.job_spec_pb2 import JobSpec


async def resolve(pool: Pool, spec: JobSpec, root: Path | None) -> dict[str, str]:
    """Returns the pins by their path in the upload."""
    if not (declarations := _declarations(spec)):
        return {}

    # Start from the pins of the registered job, so that applying it again does not upgrade its packages.
    upload = ""
    with suppress(NotFound):
        request = jobs_pb2.GetJobRequest(tenant=spec.tenant, job=spec.name, with_spec=True)
        upload = (await pool.call(stubs.Jobs.Get, request)).job.spec.upload
    if upload:
        for path, declaration in declarations.items():
            with suppress(NotFound):
                previous = await _blobs.read_uploaded_file(pool, upload, path)
                declarations[path] = declaration._replace(previous=previous.decode())

    try:
        files, messages = await asyncio.to_thread(_dependencies.pin, root, declarations)
    except DependencyError as error:
        raise Invalid(f"cannot apply {spec.name}: {error}") from None

    for message in messages:
        warnings.warn_explicit(message, SpecWarning, spec.name, 0)
    return files


def warn_if_unpinned(spec: JobSpec) -> None:
    """Warns that the packages of a spec which this client does not resolve can change between runs."""
    for declaration in _declarations(spec).values():
        if declaration.requirements or _dependencies.inline_metadata(declaration.code or ""):
            message = (
                "each node resolves the dependencies itself; to pin those of your own spec, pass `upload`"
            )
            warnings.warn_explicit(message, SpecWarning, spec.name, 0)
            return


def _declarations(spec: JobSpec) -> dict[str, Declaration]:
    found: dict[str, Declaration] = {}
    for task in spec.tasks:
        if not task.HasField("python"):
            continue

        python = task.python
        entry = python.WhichOneof("entry") or ""
        parts = [entry, getattr(python, entry), python.dependencies, python.index.url, *python.requirements]
        digest = hashlib.sha256("\0".join(parts).encode()).hexdigest()

        declaration = Declaration(
            script=python.script or None,
            code=python.code or None,
            dependencies=python.dependencies or None,
            requirements=list(python.requirements),
            index_url=python.index.url or None,
            has_password=bool(python.index.password_secret),
            variables=[variable.name for variable in task.env if variable.name.startswith("UV_")],
        )
        found.setdefault(f".berth-pins/{digest}.txt", declaration)
    return found
