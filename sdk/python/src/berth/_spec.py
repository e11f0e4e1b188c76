"""Specs, as text or built in Python. The servers check them; `docs/reference.md` explains the fields."""

import json
import os
import re
from collections.abc import Mapping, Sequence
from datetime import date, timedelta
from pathlib import Path
from typing import Any, TypedDict, Unpack

from ._errors import Invalid
from ._folder import SEEN_AT
from ._later import Later

Table = Mapping[str, Any]
Span = str | timedelta
Location = str | os.PathLike[str]

_SPEC_DIR = re.compile(r"(?<!\$)\$\{spec\.dir\}")


class JobFields(TypedDict, total=False):
    tenant: str
    priority: int
    schedule: Table
    notify: str | Table | Sequence[str | Table]
    timeout: Span
    queue_timeout: Span
    deadline: Span | Table
    after: Sequence[str] | Table
    events: Table
    inputs: str | Table | Sequence[str | Table]
    outputs: str | Table | Sequence[str | Table]
    window: str | Table
    on_stale: str
    params: Table


class SharedFields(TypedDict, total=False):
    """The fields that the task of a function can have, too."""

    after: Sequence[object]
    when: str
    exec: Table
    docker: Table
    resources: Table
    env: Table
    retry: Table
    timeout: Span
    stop_grace: Span
    network: str
    on_disconnect: str | Table
    constraints: str | Sequence[str]
    volumes: Sequence[str]
    files: Table
    distinct: str
    spread: Table
    gang: bool
    gang_timeout: Span
    rights: Table
    inputs: str | Table | Sequence[str | Table]
    outputs: str | Table | Sequence[str | Table]
    preconditions: str | Table | Sequence[str | Table]
    postconditions: str | Table | Sequence[str | Table]


class TaskFields(SharedFields, total=False):
    count: int | str | Sequence[str]
    transfer: Table
    wait: str | Table | Sequence[str | Table]
    remote: Table
    fake: Table


class Spec:
    """The text of a spec, in YAML or JSON. Messages call it `name`.

    The folder `upload` comes along with it, and tasks find that at `${spec.dir}`.
    """

    def __init__(self, text: str, name: str = "spec", *, upload: Location | None = None) -> None:
        self.text, self.name = text, name
        self.upload = None if upload is None else Path(upload).absolute()

    def __repr__(self) -> str:
        return f"<Spec {self.name}>"

    @staticmethod
    def read(path: Location, *, upload: Location | None = None) -> "Spec":
        """Reads a file. Without `upload`, `${spec.dir}` becomes its directory, which the nodes must see."""
        text = Path(path).read_text("utf-8")
        if upload is not None:
            return Spec(text, os.fspath(path), upload=upload)
        directory = str(Path(path).resolve().parent)
        parts = _SPEC_DIR.split(text)
        if len(parts) > 1 and not re.fullmatch(r"[\w ./+=@~-]+", directory):
            raise Invalid(
                f"{directory!r} cannot stand in a spec: use only letters, digits, spaces and ./_-+=@~"
            )
        return Spec(directory.join(parts), os.fspath(path))


class Job:
    """A spec that a program builds. Its fields have the same names and forms as in YAML."""

    def __init__(self, name: str, *, upload: Location | None = None, **fields: Unpack[JobFields]) -> None:
        self.name = name
        self.upload = None if upload is None else Path(upload).absolute()
        self._document: dict[str, Any] = {"apiVersion": "berth/v1", "kind": "Job", "name": name, **fields}

    def __repr__(self) -> str:
        return f"<Job {self.name}>"

    def add(self, name: str, **fields: Unpack[TaskFields]) -> str:
        """Adds a task. Returns its name, for the `after` of others."""
        self._document.setdefault("tasks", []).append({"name": name, **fields})
        return name

    @property
    def text(self) -> str:
        """The spec as JSON, which `berth job apply` takes, too."""
        return json.dumps(self._document, indent=2, ensure_ascii=False, default=_plain)


def for_servers(spec: Spec | Job) -> str:
    """The text of a spec, with the place at which tasks see its folder."""
    return _SPEC_DIR.sub(SEEN_AT, spec.text) if spec.upload else spec.text


def as_text(value: object) -> str:
    """A value as specs and parameters write it."""
    match value:
        case bool():
            return str(value).lower()
        case timedelta():
            return f"{value // timedelta(milliseconds=1)}ms"
        case date():
            return value.isoformat()
        case None | list() | tuple() | set() | Mapping() | bytes():
            raise Invalid(
                f"a parameter cannot be {type(value).__name__}: give text, a number, a bool or a date"
            )
        case _:
            return str(value)


def _plain(value: object) -> object:
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, timedelta | date | Path | Later):
        return as_text(value)
    raise Invalid(f"a spec cannot hold {type(value).__name__}: use text, numbers, lists and dicts")
