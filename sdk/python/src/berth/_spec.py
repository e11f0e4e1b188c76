"""Job specs, as text or built in Python. The servers validate them; see `docs/reference/spec.md`."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Mapping
from datetime import date, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

from . import _context
from ._authoring.origins import SourceMap, walk
from ._errors import Invalid

if TYPE_CHECKING:
    from typing import Unpack

    from ._fields import JobFields, TaskFields

    StrPath = str | os.PathLike[str]

MOUNT_POINT = "/berth/files"


class Spec:
    """A spec in YAML or JSON. `name` identifies it in error messages.

    One directory can be uploaded with the spec, and is available to tasks as `${spec.dir}`. `upload` is your
    own project, whose ignore files and declared dependencies apply. `data` may come from anyone: all of its
    regular files are uploaded, none is interpreted, and symlinks are left out. It excludes `python` tasks.
    """

    def __init__(
        self, text: str, name: str = "spec", *, upload: StrPath | None = None, data: StrPath | None = None
    ) -> None:
        self.text = text
        self.name = name
        self.upload, self.data = _directories(upload, data)
        self._directory = ""

    def __repr__(self) -> str:
        return f"<Spec {self.name}>"

    @staticmethod
    def read(path: StrPath, *, upload: StrPath | None = None, data: StrPath | None = None) -> Spec:
        """Reads a file. Without an upload, `${spec.dir}` is its directory, which must exist on the nodes."""
        spec = Spec(Path(path).read_text("utf-8-sig"), os.fspath(path), upload=upload, data=data)
        spec._directory = str(Path(path).resolve().parent)
        return spec


class Job:
    """A spec built in Python. Its fields have the same names and structure as in YAML.

    `upload` and `data` are those of `Spec`.
    """

    def __init__(
        self,
        name: str,
        *,
        upload: StrPath | None = None,
        data: StrPath | None = None,
        **fields: Unpack[JobFields],
    ) -> None:
        self.name = name
        self.upload, self.data = _directories(upload, data)
        self._document: dict[str, Any] = {"apiVersion": "berth/v1", "kind": "Job", "name": name, **fields}
        self._module = _context.running_module()
        self._source_map = SourceMap(_context.call_sites([*fields, "name"]))
        self.warnings: list[str] = []
        """What is probably a mistake in the job's code. Applying the job reports it."""

        if _context.defined_jobs is not None:
            _context.defined_jobs.append(self)

    def __repr__(self) -> str:
        return f"<Job {self.name}>"

    def add(self, name: str, **fields: Unpack[TaskFields]) -> str:
        """Adds a task or a group. Returns its name, for use in `after`. `if_` stands for `if`."""
        renamed = {key.removesuffix("_"): value for key, value in fields.items()}
        self._document.setdefault("tasks", []).append({"name": name, **renamed})
        self._source_map.sites[name] = _context.call_sites(fields)
        return name

    def __call__(self, **params: object) -> Any:
        """In a job function, adds a task that runs this job, which must be registered, and waits for it."""
        return _context.call_job(self, params)

    @property
    def extra_files(self) -> Mapping[str, str]:
        """The generated files that are added to the upload, by path."""
        return {}

    @property
    def text(self) -> str:
        """The spec as JSON, which `berth job apply` also accepts."""
        spec = self._spec()
        for field in walk(spec):
            if problem := _explain_unsupported(field.value):
                origin = self._source_map.locate(field.task, field.keys)
                raise Invalid(f"{origin}: `{'.'.join(field.keys)}`: {problem}")

        return json.dumps(spec, indent=2, ensure_ascii=False, default=_to_json)

    def _spec(self) -> dict[str, Any]:
        return self._document


def _directories(upload: StrPath | None, data: StrPath | None) -> list[Path | None]:
    if upload is not None and data is not None:
        raise Invalid("a job uploads one directory; pass either `upload` or `data`")
    if "" in (upload, data):
        raise Invalid("the path of the directory to upload is empty; for the current one, pass '.'")
    return [None if path is None else Path(path).absolute() for path in (upload, data)]


def spec_dir(spec: Spec | Job) -> str:
    """Returns the path that `${spec.dir}` stands for, or an empty string if there is none."""
    if spec.upload or spec.data:
        return MOUNT_POINT
    return spec._directory if isinstance(spec, Spec) else ""


def as_text(value: object) -> str:
    """Formats a value as a spec or parameter string."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, timedelta):
        return f"{value // timedelta(milliseconds=1)}ms"
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, (list, tuple, Mapping)):
        return json.dumps(value, ensure_ascii=False, default=_to_json)
    if value is None or isinstance(value, (set, bytes)):
        raise Invalid(
            f"a parameter cannot be {type(value).__name__}; use a string, number, bool, date, list or dict"
        )
    return str(value)


def _explain_unsupported(value: object) -> str | None:
    """Returns why a spec cannot contain a value, regardless of the values inside it."""
    scalars = (str, int, float, type(None))
    if isinstance(value, Mapping):
        return None if all(isinstance(key, scalars) for key in value) else "keys must be strings"
    if isinstance(value, float) and not math.isfinite(value):
        return f"a spec cannot contain {value}; use a finite number"
    if isinstance(value, (*scalars, list, tuple, timedelta, date, Path)):
        return None
    if isinstance(value, type) and issubclass(value, BaseException):
        return "only a task function's `retry.on` and `retry.not_on` accept classes, derived from Exception"
    return f"a spec cannot contain {type(value).__name__}; use strings, numbers, lists and dicts"


def _to_json(value: object) -> object:
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, (timedelta, date, Path)):
        return as_text(value)
    raise Invalid(str(_explain_unsupported(value)))
